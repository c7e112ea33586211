//! On every route, a put reserves slots before its bytes move, and commits them afterwards. This file builds and reads those messages.

use std::ops::Range;
use std::sync::atomic::Ordering;
use std::time::Duration;

use kvkeep_core::{Durability, ErrorKind as CoreKind};
use kvkeep_memory::values;
use kvkeep_proto::v1;
use kvkeep_proto::v1::part_answer::Answer;

use crate::call::Call;
use crate::client::Client;
use crate::connection::Greeting;
use crate::convert;
use crate::error::{Error, ErrorKind, Result};
use crate::namespace::Namespace;
use crate::put::{PartOutcome, Put, PutBlock, PutData, ReservedPart};
use crate::region::MemorySlice;
use crate::rpc::Tries;
use crate::value_layouts::ValueLayouts;

/// Longest wait for giving reservations back after a failed step.
const RELEASE_TIMEOUT: Duration = Duration::from_millis(500);

/// Releases the lease and the unused reservations of a reserve, also if its call is dropped. Others can then store the parts.
pub(crate) struct ReleasedAtEnd<'a>(pub(crate) &'a Client, pub(crate) v1::ReleaseRequest);

impl Drop for ReleasedAtEnd<'_> {
    fn drop(&mut self) {
        if self.1 != v1::ReleaseRequest::default()
            && let Ok(runtime) = tokio::runtime::Handle::try_current()
        {
            let client = self.0.clone();
            let request = std::mem::take(&mut self.1);
            runtime.spawn(async move { client.post(request, &Call::default()).await });
        }
    }
}

impl Namespace {
    /// Remembers whether the server needed all parts of a put.
    pub(super) fn decide_next_put(&self, reply: &v1::ReserveReply) {
        let needed = |part: &v1::PartAnswer| matches!(part.answer, Some(Answer::Slot(_)));
        self.client.shared.reserve_first.store(!reply.answers.iter().all(needed), Ordering::Relaxed);
    }

    /// Returns the reserve request for some blocks of a put.
    pub(crate) fn reserve_request<D: PutData>(
        &self,
        put: &Put<D>,
        asked: &Range<usize>,
        ctx: v1::CallContext,
    ) -> v1::ReserveRequest {
        let shared = &self.client.shared;
        let mut layouts = ValueLayouts::default();
        let blocks = put.blocks[asked.clone()].iter().map(|block| block.to_proto(&mut layouts)).collect();
        if layouts.runs() > 0
            && !shared.hello().has(values::FEATURE)
            && !shared.warned_of_unchecked_values.swap(true, Ordering::Relaxed)
        {
            tracing::warn!(
                "this server also stores blocks that contain NaN or infinity: upgrade it to have them refused"
            );
        }
        v1::ReserveRequest {
            ctx: Some(ctx),
            handle: self.handle_for_put(),
            parent_key: put.parent_of(asked.start).unwrap_or_default(),
            first_block: put.first_block.saturating_add(asked.start as u32),
            blocks,
            value_layouts: layouts.to_proto(),
            unordered: put.unordered,
            durability: convert::durability_to_proto(put.durability.unwrap_or(Durability::Cached)),
            retention: convert::retention_to_proto(put.retention),
            max_bytes: 0,
            ttl_ms: put.ttl.map_or(0, |d| u64::try_from(d.as_millis()).unwrap_or(u64::MAX)),
            priority: put.priority,
            irreplaceable: true,
        }
    }
}

/// Returns how many of these blocks fit into one call, at least one. The server counts parts and runs, not blocks.
pub(crate) fn blocks_of_call<D: PutData>(blocks: &[PutBlock<D>], hello: &Greeting) -> usize {
    /// Upper bound for a part or a run in a request, and for a block without its key.
    const ENTRY_BYTES: usize = 48;
    /// Upper bound for a token id.
    const TOKEN_BYTES: usize = 5;
    let mut parts = 0;
    let mut runs = 0;
    let mut bytes = 0;
    let mut layouts = ValueLayouts::default();
    let fit = blocks.iter().take_while(|&block| {
        for part in &block.parts {
            layouts.add(part.data.value_layout());
        }
        let own_runs: u64 = block.parts.iter().filter_map(|p| p.data.shared_slice()).map(MemorySlice::run_count).sum();
        parts += block.parts.len().max(1);
        runs += own_runs;
        bytes += block.key.len() + TOKEN_BYTES * block.token_ids.len();
        bytes += ENTRY_BYTES * (1 + block.parts.len() + own_runs as usize);
        parts <= hello.limits.max_batch_keys
            && runs <= u64::from(hello.limits.max_runs)
            && bytes + ENTRY_BYTES * layouts.runs() <= hello.list_bytes()
    });
    fit.count().max(1)
}

/// Reads the results of a commit.
pub(crate) fn read_commit<D>(
    slots: &[ReservedPart<'_, D>],
    reply: v1::CommitReply,
    outcomes: &mut [PartOutcome],
) -> Result<()> {
    if reply.results.len() != slots.len()
        || reply.results.iter().zip(slots).any(|(r, s)| r.reservation_id != s.reservation_id)
    {
        return Err(Error::protocol("the answer to a commit has other reservations than the request"));
    }
    for (result, slot) in reply.results.into_iter().zip(slots) {
        outcomes[slot.outcome] = read_result(result)?;
    }
    Ok(())
}

/// Reads the answer to a reserve. Returns the number of granted blocks, one result per part, and the parts that must be
/// committed.
pub(crate) fn read_reserve<D>(
    asked: &[PutBlock<D>],
    reply: v1::ReserveReply,
) -> Result<(usize, Vec<PartOutcome>, Vec<ReservedPart<'_, D>>)> {
    let granted = reply.granted_blocks as usize;
    if granted == 0 {
        let nothing = kvkeep_core::Error::new(CoreKind::Throttled, "the server granted no block of the put");
        return Err(nothing.with("blocks", asked.len()).into());
    }
    let blocks = asked
        .get(..granted)
        .ok_or_else(|| Error::protocol("the server granted more blocks than requested").with("granted", granted))?;
    let parts: Vec<_> = blocks.iter().flat_map(|p| &p.parts).collect();
    if reply.answers.len() != parts.len() {
        return Err(Error::protocol("the answer to a reserve has another number of parts than granted")
            .with("parts", parts.len())
            .with("answers", reply.answers.len()));
    }
    let mut outcomes = Vec::with_capacity(parts.len());
    let mut slots = Vec::new();
    for (part, answer) in parts.into_iter().zip(reply.answers) {
        // The commit replaces this result.
        let mut slot = |reservation_id, data| {
            slots.push(ReservedPart { outcome: outcomes.len(), reservation_id, data });
            match reservation_id {
                0 => Err(Error::protocol("a slot has no reservation")),
                _ => Ok(PartOutcome::Refused(Error::protocol("the part was not committed"))),
            }
        };
        let outcome = match answer.answer {
            Some(Answer::Present(p)) => PartOutcome::AlreadyPresent {
                tier: convert::tier_opt_from_proto(p.tier),
                durability: convert::durability_from_proto(p.durability)?,
                version: convert::version_from_proto(p.version),
            },
            Some(Answer::InProgress(p)) => {
                PartOutcome::InProgressElsewhere { retry_after: Duration::from_millis(p.retry_after_ms.into()) }
            }
            Some(Answer::Refused(detail)) => PartOutcome::Refused(Error::from_detail(detail)),
            Some(Answer::Slot(s)) => slot(s.reservation_id, Some(&part.data))?,
            Some(Answer::Upgrade(s)) => slot(s.reservation_id, None)?,
            None => return Err(Error::protocol("the answer to a reserve lacks a part")),
        };
        outcomes.push(outcome);
    }
    Ok((granted, outcomes, slots))
}

fn read_result(result: v1::CommitResult) -> Result<PartOutcome> {
    if let Some(detail) = result.error {
        return Ok(PartOutcome::Refused(Error::from_detail(detail)));
    }
    let durability = convert::durability_from_proto(result.durability)?;
    let version = convert::version_from_proto(result.version);
    Ok(match (result.superseded, version) {
        (true, version) => PartOutcome::AlreadyPresent { tier: None, durability, version },
        (false, Some(version)) => PartOutcome::Stored { version, durability },
        (false, None) => return Err(Error::protocol("a committed part has no version")),
    })
}

/// Whether the server has refused a part because of a limit that may soon have room again.
pub(super) fn is_throttled(outcome: &PartOutcome) -> bool {
    matches!(outcome, PartOutcome::Refused(error) if error.is_throttled())
}

/// Whether the reservation of a part has ended before its commit.
pub(super) fn has_expired(outcome: &PartOutcome) -> bool {
    matches!(outcome, PartOutcome::Refused(error) if error.kind() == ErrorKind::Refused(CoreKind::Expired))
}

/// Gives reservations back, so that the next attempt does not find them. If the time is over, that happens in the background.
pub(super) async fn give_back(tries: &Tries<'_>, call: &Call, reservations: Vec<u64>) {
    let brief = call.clone().within(tries.left("release").unwrap_or_default().min(RELEASE_TIMEOUT));
    let _ = tries.shared.release(Vec::new(), reservations, Vec::new(), &brief).await;
}
