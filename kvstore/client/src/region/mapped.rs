//! Mapped memory: processes on the server's host that it trusts read blocks in place, without a copy.
//!
//! A lease protects the slots. [`Client::release`](crate::Client::release) ends it, and
//! [`Client::post_release`](crate::Client::post_release) does so without waiting. The server does not reuse a slot
//! while a client has it mapped under a lease, even if the lease expires before the client notices. Readers still
//! compare the generation of the slot after each copy.

use std::collections::HashMap;
use std::os::fd::{AsFd as _, OwnedFd};
use std::sync::atomic::Ordering;
use std::sync::{Arc, OnceLock, Weak};
use std::time::{Duration, Instant};

use kvkeep_core::ids::{GroupId, RankId, Version};
use kvkeep_core::slot_seqlock::{EntryReader, is_still};
use kvkeep_core::{MissReason, PartStatus};
use kvkeep_proto::v1;
use kvkeep_proto::v1::envelope::Message;
use kvkeep_wire::mapped_table::{self, Record, RecordPlace};
use parking_lot::Mutex;
use rustix::process::{Resource, getrlimit};
use tokio::task::JoinHandle;

use super::memory::Memory;
use super::pinned_files::PinnedFile;
use crate::block_protocol::conn::Conn;
use crate::convert;
use crate::error::{Error, Result};

/// A file is unmapped when it was not used for this long, because a mapping keeps the memory of a file that the server has removed.
const MAX_IDLE: Duration = Duration::from_secs(10);

/// Arena files of the server that this process has mapped.
#[derive(Default)]
pub(crate) struct Files {
    /// Each file by its nonce, with the time of its last use.
    mapped: Mutex<HashMap<u64, (Arc<Memory>, Instant)>>,
    /// The same for those that are mapped for writing. Each keeps a descriptor.
    writable: Mutex<HashMap<u64, (Arc<PinnedFile>, Instant)>>,
    expiry: OnceLock<JoinHandle<()>>,
}

/// Whether the page table of a new mapping is filled at once.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum PageTable {
    Filled,
    OnDemand,
}

/// One part.
#[derive(Clone, Debug)]
pub struct MappedPart {
    /// Index of its key in the query.
    pub item: usize,
    /// Number of the KV-cache group.
    pub group: GroupId,
    /// Rank in the group.
    pub rank: RankId,
    /// Whether the part is a hit. `loading` means that it is only on NVMe: get it, or prefetch it and look it up again.
    pub status: PartStatus,
    /// Reason of a miss.
    pub reason: Option<MissReason>,
    /// The bytes of a hit.
    pub block: Option<MappedBytes>,
}

/// A part in the memory of the server.
#[derive(Clone, Debug)]
pub struct MappedBytes {
    file: Arc<Memory>,
    offset: usize,
    len: usize,
    entry: usize,
    generation: u64,
    /// Version of the put that stored the bytes.
    pub version: Version,
}

/// Maps zeroes in a forked child where its parent had the blocks of these parts.
pub(crate) fn after_fork(parts: &[MappedPart]) {
    let mut last: Option<&Arc<Memory>> = None;
    for MappedBytes { file, .. } in parts.iter().filter_map(|part| part.block.as_ref()) {
        if !last.is_some_and(|known| Arc::ptr_eq(known, file)) {
            file.map_zeroes();
        }
        last = Some(file);
    }
}

impl MappedBytes {
    /// Returns the number of bytes.
    pub fn len(&self) -> usize {
        self.len
    }

    /// Always `false`, because a part has at least one byte.
    pub fn is_empty(&self) -> bool {
        self.len == 0
    }

    /// Returns the address of the bytes in this process. The memory is read-only. Call [`Self::is_still_there`] after
    /// each copy from it.
    pub fn as_ptr(&self) -> *const u8 {
        self.file.as_ptr().wrapping_add(self.offset)
    }

    /// Whether the slot has held this part without interruption until now. If not, discard the bytes that you read.
    ///
    /// A forked child does not have the mapping. There this returns `false`, and [`Self::as_ptr`] is invalid, or points
    /// to zeroes after [`MappedPrefix::after_fork`](crate::MappedPrefix::after_fork).
    pub fn is_still_there(&self) -> bool {
        self.file.is_mapped() && is_still(self, self.generation)
    }

    /// Returns the file of the part, and its offset there.
    pub(crate) fn start(&self) -> (&Memory, usize) {
        (&self.file, self.offset)
    }

    /// Copies the bytes. Returns `false` if the part was evicted. The content of `to` is then undefined.
    ///
    /// # Panics
    /// If `to` has another length than the part.
    #[must_use]
    pub fn copy_to(&self, to: &mut [u8]) -> bool {
        assert_eq!(to.len(), self.len, "the buffer must have the size of the part");
        if !self.file.is_mapped() {
            return false;
        }
        self.file.copy_out(self.offset, to);
        self.is_still_there()
    }
}

impl EntryReader for MappedBytes {
    fn load_first(&self, at: usize) -> u32 {
        u32::from_le(self.file.word(self.entry + at).load(Ordering::Acquire))
    }
}

impl Files {
    /// Reads the table of mapped parts. Opens files that are not mapped yet over the connection of the call.
    pub(crate) async fn read(
        self: &Arc<Self>,
        conn: &mut Conn,
        parts: &v1::MappedParts,
        table: PageTable,
    ) -> Result<Vec<MappedPart>> {
        let records =
            mapped_table::from_proto(parts).ok_or_else(|| Error::protocol("the table of mapped parts is truncated"))?;
        let mut out = Vec::with_capacity(records.len());
        // The parts of one call are mostly in one file.
        let mut last: Option<(u64, Arc<Memory>)> = None;
        for Record { item, group, rank, status, reason, place: location } in records {
            let block = match status {
                PartStatus::Hit => {
                    let file = match last.take_if(|(nonce, _)| *nonce == location.file) {
                        Some((_, file)) => file,
                        None => self.file(conn, location.file, table).await?,
                    };
                    last = Some((location.file, Arc::clone(&file)));
                    Some(block(file, &location)?)
                }
                _ => None,
            };
            out.push(MappedPart { item: item as usize, group, rank, status, reason, block });
        }
        Ok(out)
    }

    /// Unmaps the files that nobody uses or has used within this time.
    pub(crate) fn unmap_unused(&self, idle: Duration) {
        self.mapped.lock().retain(|_, (file, used)| Arc::strong_count(file) > 1 || used.elapsed() < idle);
        self.writable.lock().retain(|_, (file, used)| Arc::strong_count(file) > 1 || used.elapsed() < idle);
    }

    /// Returns a file that is mapped for writing. Such files take at most a quarter of the descriptors that the process may have.
    pub(crate) async fn writable(self: &Arc<Self>, conn: &mut Conn, nonce: u64) -> Result<Option<Arc<PinnedFile>>> {
        {
            let mut files = self.writable.lock();
            if let Some((file, used)) = files.get_mut(&nonce).filter(|(file, _)| file.memory().is_mapped()) {
                *used = Instant::now();
                return Ok(Some(Arc::clone(file)));
            }
            if getrlimit(Resource::Nofile).current.is_some_and(|limit| files.len() as u64 >= limit / 4) {
                let unused = files.iter().filter(|(_, (file, _))| Arc::strong_count(file) == 1);
                let Some((&oldest, _)) = unused.min_by_key(|(_, (_, used))| *used) else { return Ok(None) };
                files.remove(&oldest);
            }
        }
        let (descriptor, bytes) = open_file(conn, nonce, true).await?;
        let file = Arc::new(PinnedFile::for_processor(descriptor, bytes)?);
        self.writable.lock().insert(nonce, (Arc::clone(&file), Instant::now()));
        self.expiry.get_or_init(|| tokio::spawn(Self::expire(Arc::downgrade(self))));
        Ok(Some(file))
    }

    /// Unmaps idle files until the client has ended.
    async fn expire(files: Weak<Self>) {
        loop {
            tokio::time::sleep(MAX_IDLE / 2).await;
            let Some(files) = files.upgrade() else { return };
            files.unmap_unused(MAX_IDLE);
        }
    }

    async fn file(self: &Arc<Self>, conn: &mut Conn, nonce: u64, table: PageTable) -> Result<Arc<Memory>> {
        if let Some((file, used)) = self.mapped.lock().get_mut(&nonce).filter(|(file, _)| file.is_mapped()) {
            *used = Instant::now();
            return Ok(Arc::clone(file));
        }
        let (descriptor, bytes) = open_file(conn, nonce, false).await?;
        let mapped = Memory::map_arena(descriptor.as_fd(), bytes, false);
        let mapped =
            mapped.map_err(|e| Error::config("an arena file cannot be mapped").with("bytes", bytes).caused_by(e))?;
        let mapped = Arc::new(if table == PageTable::Filled { mapped.populated() } else { mapped });
        self.mapped.lock().insert(nonce, (Arc::clone(&mapped), Instant::now()));
        self.expiry.get_or_init(|| tokio::spawn(Self::expire(Arc::downgrade(self))));
        Ok(mapped)
    }
}

/// Asks the server for a file of its arena. Returns its descriptor and size.
pub(crate) async fn open_file(conn: &mut Conn, nonce: u64, writable: bool) -> Result<(OwnedFd, usize)> {
    let request = Message::OpenFile(v1::OpenFileRequest { file: nonce, writable });
    let Message::OpenFileReply(reply) = conn.call("open_file", request).await? else {
        return Err(Error::protocol("the answer to open_file has the wrong type"));
    };
    let descriptor =
        conn.frames().take_descriptor().ok_or_else(|| Error::protocol("the answer to open_file has no descriptor"))?;
    let bytes =
        usize::try_from(reply.length).map_err(|_| Error::protocol("an arena file is larger than the address space"))?;
    Ok((descriptor, bytes))
}

/// Checks that a hit is within its file.
fn block(file: Arc<Memory>, location: &RecordPlace) -> Result<MappedBytes> {
    let bytes = file.len() as u64;
    let fits = |at: u64, len: u64| at.checked_add(len).is_some_and(|end| end <= bytes);
    let length = u64::from(location.length);
    let entry = usize::try_from(location.entry).ok().filter(|at| at.is_multiple_of(8) && fits(location.entry, 64));
    match (entry, fits(location.offset, length) && length > 0, convert::version_from_proto(location.version)) {
        (Some(entry), true, Some(version)) => Ok(MappedBytes {
            file,
            offset: location.offset as usize,
            len: location.length as usize,
            entry,
            generation: location.generation,
            version,
        }),
        _ => Err(Error::protocol("a mapped part is outside of its file")),
    }
}
