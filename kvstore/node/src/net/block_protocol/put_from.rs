//! Put from registered memory: reserve, copy and commit in one call.
//!
//! Lower bound for a part of 1 MiB: one pass over the memory of the client, with its checksum, into the slot,
//! and no system call except for the two messages. The checksum is computed from the copied bytes, because the client
//! can change its memory at any time.

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use kvkeep_core::{Error, ErrorKind, Result};
use kvkeep_proto::v1;
use kvkeep_proto::v1::part_answer::Answer as PartAnswer;
use kvkeep_store::failpoint;
use kvkeep_store::reservations::ReservationId;
use kvkeep_tiers::client_memory::CancelFlag;
use tokio_util::sync::CancellationToken;

use super::scatter::{Copied, Scatter, cancel_flag, side_by_side};
use crate::api::put::{PutKind, commit_to_proto};
use crate::api::{Api, ApiCall};
use crate::clients::connection::ClientHello;
use crate::config::machine::cores;

/// One call.
pub struct PutFrom {
    api: Arc<Api>,
    /// Caller and context.
    pub call: ApiCall,
    request: v1::ReserveRequest,
    from: Vec<Scatter>,
    sums: Vec<v1::PartSums>,
    cancel_flag: Option<CancelFlag>,
}

/// The data that all copying tasks of a call share.
struct Copying {
    api: Arc<Api>,
    call: ApiCall,
    /// Index, reservation and memory of each part. `None`: the part is stored, and only its durability changes.
    parts: Vec<(usize, ReservationId, Option<Scatter>)>,
    cancel_flag: Option<CancelFlag>,
    next: AtomicUsize,
}

impl PutFrom {
    /// Checks a call.
    pub fn open(api: &Arc<Api>, hello: &ClientHello, request: v1::PutFromRequest) -> Result<Self> {
        let mut reserve = request.reserve.unwrap_or_default();
        let call = api.call(hello, reserve.ctx.take())?;
        let lengths: Vec<u64> = reserve.blocks.iter().flat_map(|p| &p.parts).map(|p| p.length).collect();
        let bad = |what: &'static str| Error::new(ErrorKind::InvalidArgument, what);
        if request.from.len() != lengths.len() || (!request.sums.is_empty() && request.sums.len() != lengths.len()) {
            return Err(bad("put_from needs one entry in `from` for each part, and as many in `sums`, or none")
                .with("parts", lengths.len())
                .with("from", request.from.len())
                .with("sums", request.sums.len()));
        }
        let from = Scatter::open_all(api, hello.instance, request.from)?;
        if let Some((scatter, length)) = from.iter().zip(lengths).find(|(scatter, length)| scatter.bytes() != *length) {
            return Err(bad("the runs of a part must have as many bytes as the part")
                .with("runs_bytes", scatter.bytes())
                .with("part_bytes", length));
        }
        let cancel_flag = cancel_flag(api, hello.instance, request.cancel_flag)?;
        Ok(Self { api: api.clone(), call, request: reserve, from, sums: request.sums, cancel_flag })
    }

    /// Serves the call.
    pub async fn run(self, stop: CancellationToken) -> Result<v1::PutFromReply> {
        let Self { api, call, request, from, mut sums, cancel_flag } = self;
        let reserve = api.reserve(&call, request, PutKind::InOneCall).await?;
        failpoint::at("put_from.reserved");
        let reserved = reserve.answers.iter().zip(from).enumerate();
        let parts = reserved.filter_map(|(index, (answer, scatter))| match &answer.answer {
            Some(PartAnswer::Slot(slot)) => Some((index, ReservationId(slot.reservation_id), Some(scatter))),
            Some(PartAnswer::Upgrade(slot)) => Some((index, ReservationId(slot.reservation_id), None)),
            _ => None,
        });
        let (parts, next) = (parts.collect(), AtomicUsize::new(0));
        let copying = Arc::new(Copying { api: api.clone(), call: call.clone(), parts, cancel_flag, next });
        let copies = copying.parts.iter().filter(|(_, _, scatter)| scatter.is_some()).count();
        let transfer = api.clients.admission.begin(call.caller.tenant);
        let copied = side_by_side(cores().min(copies), || Arc::clone(&copying).work(stop.clone())).await;
        drop(transfer);
        // If a task has stopped early, its reservation lacks bytes, and the commit fails for that part.
        let mut failed: HashMap<usize, Error> = copied.into_iter().flatten().flatten().collect();
        failpoint::at("put_from.copied");
        let good = copying.parts.iter().filter(|(index, ..)| !failed.contains_key(index));
        let good = good.map(|(index, id, _)| v1::CommitPart {
            reservation_id: id.0,
            crc32: sums.get_mut(*index).map(|s| std::mem::take(&mut s.crc32)).unwrap_or_default(),
        });
        let good = v1::CommitRequest { ctx: None, parts: good.collect() };
        let committed = if good.parts.is_empty() { Vec::new() } else { api.commit(&call, good).await?.results };
        let mut committed = committed.into_iter();
        let results = copying.parts.iter().filter_map(|(index, id, _)| match failed.remove(index) {
            Some(error) => Some(commit_to_proto((*id, Err(error)))),
            None => committed.next(),
        });
        let results = results.collect();
        call.grants.end_reservations();
        failpoint::at("put_from.committed");
        Ok(v1::PutFromReply { reserve: Some(reserve), commit: Some(v1::CommitReply { results }) })
    }
}

impl Copying {
    /// Copies parts into their slots until none is left. Returns the parts that failed; their reservations are abandoned.
    async fn work(self: Arc<Self>, stop: CancellationToken) -> Vec<(usize, Error)> {
        let mut failed = Vec::new();
        loop {
            let part = self.next.fetch_add(1, Ordering::Relaxed);
            let Some((index, id, scatter)) = self.parts.get(part) else { return failed };
            let Some(scatter) = scatter else { continue };
            let copied = if stop.is_cancelled() {
                Err(Error::new(ErrorKind::Expired, "the call was cancelled"))
            } else {
                let this = Arc::clone(&self);
                scatter.copy(move || this.copy(part)).await
            };
            if let Err(error) = copied {
                self.api.blocks.abandon(self.call.caller, std::iter::once(*id));
                failed.push((*index, error));
            }
            if scatter.bytes() >= 1 << 20 {
                tokio::task::yield_now().await;
            }
        }
    }

    fn copy(&self, part: usize) -> Result<()> {
        let (_, id, Some(scatter)) = &self.parts[part] else { return Ok(()) };
        let read = |slot: &mut [u8], sums: &mut _| scatter.read(slot, sums, self.cancel_flag.as_ref());
        // If the client cancels after the copy, the copied bytes are still valid.
        match self.api.blocks.fill(self.call.caller, *id, read)? {
            Copied::Yes => Ok(()),
            Copied::Revoked => {
                self.api.telemetry.counters.revoked_copies.one();
                Err(Error::new(ErrorKind::Expired, "the client took its memory back"))
            }
        }
    }
}
