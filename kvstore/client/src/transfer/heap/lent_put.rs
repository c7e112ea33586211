//! A put with a single copy from memory that the server cannot access: the server lends its slots, and threads of the SDK fill them.
//!
//! ```text
//! reserve on loan ──> engine ── copy, with checksums ──> arena ──> commit
//! ```

use std::collections::hash_map::Entry;
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering::Relaxed};

use kvkeep_core::checksum::RunningSums;
use kvkeep_core::{ChunkSums, SUM_CHUNK_BYTES};
use kvkeep_proto::v1;
use kvkeep_proto::v1::part_answer::Answer;

use crate::block_protocol::conn::Conn;
use crate::call::Call;
use crate::error::{Error, Result};
use crate::namespace::Namespace;
use crate::put::{PartOutcome, Put, ReservedPart};
use crate::region::MemorySlice;
use crate::region::loan::BorrowedSlots;
use crate::region::pinned_files::{FilesByNonce, PinnedFile};
use crate::rpc::{BlockRequest as _, Tries, bounded};
use crate::transfer::pinning::list_files;
use crate::transfer::progress::PutProgress;
use crate::transfer::reserve::{ReleasedAtEnd, blocks_of_call, give_back, is_throttled, read_commit, read_reserve};

const METHOD: &str = "put_from";
/// A step reserves this fraction of what the server grants at once, so that other calls of the engine find room.
const RESERVE_SHARE: u64 = 4;

/// Stores the first blocks of a put, and records them in `progress`. Another path must store the rest, and report why it fails.
pub(super) async fn put_on_loan(
    namespace: &Namespace,
    put: &Put<MemorySlice>,
    call: &Call,
    progress: &mut PutProgress,
) {
    let client = &namespace.client;
    let shared = &namespace.client.shared;
    let present = ReleasedAtEnd(client, v1::ReleaseRequest::default());
    let mut lent = LentPut { namespace, put, call, tries: shared.begin(call), present, uncommitted: Vec::new() };
    while !progress.is_done() && lent.is_allowed().await {
        match lent.step(progress.left.start).await {
            Ok(Some((granted, some))) if !progress.must_repeat(&some) => progress.advance(granted, some),
            Ok(_) => break,
            Err(error) => {
                shared.heap.note_failure(&error);
                break;
            }
        }
    }
    if !lent.uncommitted.is_empty() {
        // They also end with their loan, but the next path could still find them in progress.
        give_back(&lent.tries, call, lent.uncommitted).await;
    }
}

struct LentPut<'a> {
    namespace: &'a Namespace,
    put: &'a Put<MemorySlice>,
    call: &'a Call,
    tries: Tries<'a>,
    /// The leases on parts that the server has already.
    present: ReleasedAtEnd<'a>,
    /// The reservations of the current step.
    uncommitted: Vec<u64>,
}

/// A loan, and the copies that fill it.
struct LentSlots {
    _borrowed: BorrowedSlots,
    copies: Vec<SlotCopy>,
}

struct SlotCopy {
    /// The index of the part in its step.
    item: usize,
    from: MemorySlice,
    file: Arc<PinnedFile>,
    offset: usize,
    sums: Vec<AtomicU32>,
    /// A value may not be finite. The commit then omits the checksums, so that the server reads the part and decides.
    is_suspect: AtomicBool,
}

impl SlotCopy {
    /// Copies a range that begins at a chunk of the checksums.
    fn copy(&self, Range { start, end }: Range<u64>) {
        let file = self.file.memory();
        let mut sums = RunningSums::with_peaks(self.from.values.is_some());
        // With small pages, the fault of a read maps 16 of them, and that of a write only one.
        for at in (start..end).step_by(SUM_CHUNK_BYTES) {
            file.copy_out(self.offset + at as usize, std::hint::black_box(&mut [0]));
        }
        self.from.drain(start, end - start, (file, self.offset + start as usize), Some(&mut sums));
        // The file is mapped at the start of a page, so the offset has the alignment of the address.
        if let (Some(values), Some(peaks)) = (&self.from.values, &sums.peaks) {
            self.is_suspect.fetch_or(!values.is_cleared_by(peaks, self.offset), Relaxed);
        }
        for (kept, sum) in self.sums[start as usize / SUM_CHUNK_BYTES..].iter().zip(sums.finish().as_slice()) {
            kept.store(*sum, Relaxed);
        }
    }
}

impl LentPut<'_> {
    async fn is_allowed(&self) -> bool {
        let client = &self.namespace.client;
        let ask = || async {
            bounded(METHOD, self.tries.left(METHOD)?, list_files(client)).await.map(|listed| listed.writable)
        };
        client.shared.hello().has("loans_in_any_file")
            && matches!(client.shared.heap.may_write.get_or_try_init(ask).await, Ok(true))
    }

    /// Stores as many of the blocks from `first` on as the server grants. `None`: it has not lent their slots.
    async fn step(&mut self, first: usize) -> Result<Option<(usize, Vec<PartOutcome>)>> {
        let shared = &self.namespace.client.shared;
        let blocks = &self.put.blocks[first..];
        let hello = shared.hello();
        let mut bytes = 0;
        let fit = blocks.iter().take_while(|block| {
            bytes += block.byte_count();
            bytes <= hello.max_reserve_bytes / RESERVE_SHARE
        });
        let asked = first..first + blocks_of_call(&blocks[..fit.count()], &hello);
        let mut connection = self.tries.connection(METHOD).await?;
        let left = self.tries.left(METHOD)?;
        let answer = bounded(METHOD, left, self.reserve(connection.conn(), &asked, self.call.to_proto(left))).await;
        let Some((reply, slots)) = shared.block_answered(connection, answer)? else { return Ok(None) };
        let (granted, mut outcomes, reserved) = read_reserve(&self.put.blocks[asked], reply)?;
        let needed = reserved.iter().filter(|part| part.data.is_some()).map(|part| part.outcome);
        if !needed.eq(slots.copies.iter().map(|copy| copy.item)) || outcomes.iter().any(is_throttled) {
            return Ok(None);
        }
        if !reserved.is_empty() {
            let sizes = slots.copies.iter().map(|copy| copy.from.len()).collect();
            let filled = Arc::clone(&slots);
            shared.heap.copiers.run(sizes, move |part, range| filled.copies[part].copy(range)).await;
            read_commit(&reserved, self.commit(&reserved, &slots).await?, &mut outcomes)?;
        }
        self.uncommitted.clear();
        Ok(Some((granted, outcomes)))
    }

    /// `None`: the server or this process has no descriptor to spare.
    async fn reserve(
        &mut self,
        conn: &mut Conn,
        asked: &Range<usize>,
        ctx: v1::CallContext,
    ) -> Result<Option<(v1::ReserveReply, Arc<LentSlots>)>> {
        let reserve = Some(self.namespace.reserve_request(self.put, asked, ctx));
        let request = v1::ReserveOnLoanRequest { reserve, loan_files: Vec::new(), any_file: true };
        let reply = v1::ReserveOnLoanRequest::unpack(conn.call(METHOD, request.pack()).await?)?;
        let reserve = reply.reserve.unwrap_or_default();
        let socket = conn.frames().take_descriptor();
        self.present.1.lease_ids.extend((reserve.lease_id != 0).then_some(reserve.lease_id));
        self.uncommitted.extend(reserve.answers.iter().filter_map(|part| match &part.answer {
            Some(Answer::Slot(slot) | Answer::Upgrade(slot)) => Some(slot.reservation_id),
            _ => None,
        }));
        let Some(loan) = reply.loan else { return Ok(None) };
        let parts = Vec::from_iter(self.put.blocks[asked.clone()].iter().flat_map(|block| &block.parts));
        let mut files = FilesByNonce::new();
        let mut copies = Vec::with_capacity(loan.slots.len());
        for slot in &loan.slots {
            let file = match files.entry(slot.file) {
                Entry::Occupied(known) => Arc::clone(known.get()),
                Entry::Vacant(new) => match self.namespace.client.shared.files.writable(conn, slot.file).await? {
                    Some(file) => Arc::clone(new.insert(file)),
                    None => return Ok(None),
                },
            };
            let item = slot.item as usize;
            let from = parts.get(item).ok_or_else(|| Error::protocol("a lent slot belongs to no part"))?.data.clone();
            let sums = (0..ChunkSums::count_for(from.len() as usize)).map(|_| AtomicU32::new(0)).collect();
            copies.push(SlotCopy {
                item,
                from,
                file,
                offset: slot.offset as usize,
                sums,
                is_suspect: AtomicBool::new(false),
            });
        }
        let mut borrowed = BorrowedSlots::within(files);
        borrowed.add(&loan, socket, 0, |item| Some(parts[item].data.len()))?;
        if !borrowed.begin_writing() {
            return Err(Error::broken());
        }
        Ok(Some((reserve, Arc::new(LentSlots { _borrowed: borrowed, copies }))))
    }

    async fn commit(&self, reserved: &[ReservedPart<'_, MemorySlice>], slots: &LentSlots) -> Result<v1::CommitReply> {
        let request = |ctx| {
            let mut copies = slots.copies.iter();
            let parts = reserved.iter().map(|part| {
                let cleared = part.data.and_then(|_| copies.next()).filter(|copy| !copy.is_suspect.load(Relaxed));
                let sums = cleared.map_or(&[][..], |copy| &copy.sums);
                v1::CommitPart {
                    reservation_id: part.reservation_id,
                    crc32: sums.iter().map(|sum| sum.load(Relaxed)).collect(),
                }
            });
            v1::CommitRequest { ctx: Some(ctx), parts: parts.collect() }
        };
        self.namespace.client.shared.call_once(&self.tries, self.call, request).await
    }
}
