//! Reserve and commit: the first and the last step of a put. Between them, each protocol writes the bytes in its own way.

use std::sync::Arc;
use std::time::Duration;

use kvkeep_core::{Durability, Error, ErrorKind, GroupId, Key, Priority, RankId, Result, RetainedBy};
use kvkeep_memory::values::ValueLayout;
use kvkeep_proto::v1;
use kvkeep_store::commit::CommittedPart;
use kvkeep_store::failpoint;
use kvkeep_store::put::{NewBlock, NewPart, PartAnswer, PutRequest};
use kvkeep_store::reservations::ReservationId;
use kvkeep_store::upload::Uploaded;
use kvkeep_store::writer::{GivesWay, Rivalry};
use kvkeep_wire::convert;

use super::call_meter::CallMeter;
use super::grants::PutGrant;
use super::{Api, ApiCall, finish, narrow};
use crate::telemetry::traces::CallSpan;

/// The calls that a put is made of.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum PutKind {
    /// The client reserves, and commits with another call.
    InSteps,
    /// The server takes all steps within one call, and its reply has an answer for each part.
    InOneCall,
    /// The same for a call whose success means that all parts are stored.
    Streamed,
    /// Such a call has no bytes for these parts any more, and waits for another put of them.
    Skipped,
}

impl Api {
    /// Answers for each part of a put whether its bytes are needed, and reserves memory for those that are.
    pub async fn reserve(
        &self,
        call: &ApiCall,
        request: v1::ReserveRequest,
        kind: PutKind,
    ) -> Result<v1::ReserveReply> {
        let mut meter = CallMeter::start(&self.telemetry, call, "reserve");
        let parts: usize = request.blocks.iter().map(|p| p.parts.len().max(1)).sum();
        self.config.limits.keys_within(parts.max(request.value_layouts.len()))?;
        let request = put_request(call, request, kind)?;
        meter.keys = parts;
        meter.bytes = request.blocks.iter().flat_map(|block| &block.parts).map(|part| u64::from(part.len)).sum();
        let can_drop = request.durability == Durability::Cached && !request.keep && !call.is_node;
        if can_drop && let Err(overloaded) = self.clients.admission.check(call.caller.tenant) {
            self.telemetry.counters.throttled_puts.one();
            return Err(overloaded);
        }
        if let Some(cluster) = self.cluster.as_ref().filter(|_| !call.is_node) {
            cluster.split_blocks.note(call.caller, &request);
        }
        let namespace = request.handle.namespace;
        let reserved = self.blocks.reserve(call.caller, request, call.deadline).await;
        meter.waits.disk = reserved.as_ref().map_or(Duration::ZERO, |reserves| reserves.disk_wait);
        meter.waits.memory = meter.elapsed().saturating_sub(meter.waits.disk);
        let reserves = reserved?;
        call.grants.add_put(PutGrant { caller: call.caller, writer: reserves.writer, lease: reserves.lease });
        if !call.is_node {
            self.telemetry.compute_times.report(namespace, call.context.compute_us_per_token);
        }
        failpoint::at("reserve.granted");
        Ok(v1::ReserveReply {
            answers: reserves.answers.into_iter().map(answer_to_proto).collect(),
            granted_blocks: reserves.granted_blocks,
            lease_id: convert::lease_to_proto(reserves.lease),
            reservation_ms: self.config.limits.reservation_ms,
        })
    }

    /// Makes parts readable, and acknowledges them when they have their durability.
    pub async fn commit(&self, call: &ApiCall, request: v1::CommitRequest) -> Result<v1::CommitReply> {
        let mut meter = CallMeter::start(&self.telemetry, call, "commit");
        self.config.limits.keys_within(request.parts.len())?;
        // A put in one call has a `reserve` before, which has the span of the call.
        meter.span = meter.span.map(CallSpan::sibling);
        meter.keys = request.parts.len();
        failpoint::at("commit.asked");
        let parts = request.parts.into_iter().map(|p| (ReservationId(p.reservation_id), p.crc32)).collect();
        let (blocks, caller, info) = (Arc::clone(&self.blocks), call.caller, call.context.info);
        let committing = async move { blocks.commit(caller, info, parts).await };
        let committed = finish(call, "the deadline passed before the commit; it may still be made", committing).await;
        meter.waits.disk = meter.elapsed();
        Ok(v1::CommitReply { results: committed?.into_iter().map(commit_to_proto).collect() })
    }
}

/// The message for the result of one part.
pub fn commit_to_proto((id, result): (ReservationId, Result<CommittedPart>)) -> v1::CommitResult {
    let reservation_id = id.0;
    match result {
        Ok(CommittedPart { version, durability, superseded }) => v1::CommitResult {
            reservation_id,
            version: version.0,
            durability: convert::durability_to_proto(durability),
            superseded,
            error: None,
        },
        Err(e) => v1::CommitResult { reservation_id, error: Some(convert::error_to_proto(&e)), ..Default::default() },
    }
}

/// The reply to a write.
pub fn write_reply(uploaded: Vec<Uploaded>) -> v1::WriteReply {
    let results = uploaded.into_iter().map(|Uploaded { id, error, bytes }| v1::WriteResult {
        reservation_id: id.0,
        bytes: u64::from(bytes),
        error: error.as_ref().map(convert::error_to_proto),
    });
    v1::WriteReply { results: results.collect() }
}

fn value_layout(layout: &v1::ValueLayout) -> Result<ValueLayout> {
    ValueLayout::new(layout.runs.iter().map(|run| (run.offset, run.length, run.dtype.as_str())))
}

fn values_of(part: &v1::PutPart, layouts: &[ValueLayout]) -> Result<Option<ValueLayout>> {
    let Some(index) = part.value_layout.checked_sub(1) else { return Ok(None) };
    let layout = layouts.get(index as usize).ok_or_else(|| {
        Error::new(ErrorKind::InvalidArgument, "a part names a value layout that the request lacks")
            .with("value_layout", part.value_layout)
            .with("value_layouts", layouts.len())
    })?;
    layout.check_size(part.length as usize)?;
    Ok(Some(layout.clone()))
}

fn put_request(call: &ApiCall, request: v1::ReserveRequest, kind: PutKind) -> Result<PutRequest> {
    let layouts = request.value_layouts.iter().map(value_layout).collect::<Result<Vec<_>>>()?;
    let part = |part: &v1::PutPart| {
        let too_large = || {
            Error::new(ErrorKind::TooLarge, "the part is too large: a part has less than 4GiB")
                .with("bytes", part.length)
        };
        Ok(NewPart {
            group: GroupId(narrow("group", part.group)?),
            rank: RankId(narrow("rank", part.rank)?),
            len: u32::try_from(part.length).map_err(|_| too_large())?,
            values: values_of(part, &layouts)?,
        })
    };
    let block = |block: v1::PutBlock| {
        let parts = block.parts.iter().map(part).collect::<Result<_>>()?;
        Ok(NewBlock { key: Key::new(&block.key)?, parts, token_ids: block.token_ids.into() })
    };
    let blocks = request.blocks.into_iter().map(block).collect::<Result<_>>()?;
    let mut info = call.context.info;
    if request.priority != 0 {
        info.priority = Some(Priority::of_number(request.priority));
    }
    let durability = convert::durability_from_proto(request.durability)?;
    let keep = convert::retention_from_proto(request.retention)? == convert::Retention::Keep;
    Ok(PutRequest {
        handle: convert::handle_from_proto(request.handle)?,
        request: call.context.request_id.clone(),
        info,
        parent: if request.parent_key.is_empty() { None } else { Some(Key::new(&request.parent_key)?) },
        first_block: request.first_block,
        blocks,
        unordered: request.unordered,
        durability,
        retained_by: RetainedBy::Caller,
        keep,
        rivalry: Rivalry {
            gives_way: match kind {
                PutKind::InSteps | PutKind::InOneCall if keep || durability == Durability::Durable => GivesWay::Never,
                PutKind::InSteps | PutKind::InOneCall | PutKind::Skipped => GivesWay::Always,
                PutKind::Streamed => GivesWay::WithoutRoom,
            },
            is_replaceable: kind == PutKind::InSteps && !request.irreplaceable,
        },
        max_bytes: request.max_bytes,
        ttl: (request.ttl_ms != 0).then(|| Duration::from_millis(request.ttl_ms)),
    })
}

fn answer_to_proto(answer: PartAnswer) -> v1::PartAnswer {
    use v1::part_answer::{Answer, InProgress, Present, Slot};
    let answer = match answer {
        PartAnswer::Present { tier, durability, version, .. } => Answer::Present(Present {
            tier: convert::tier_to_proto(tier),
            durability: convert::durability_to_proto(durability),
            version: version.0,
        }),
        PartAnswer::Upgrade(id) => Answer::Upgrade(Slot { reservation_id: id.0 }),
        PartAnswer::InProgress { retry_after } => {
            Answer::InProgress(InProgress { retry_after_ms: convert::millis_to_proto(retry_after) })
        }
        PartAnswer::Slot(id) => Answer::Slot(Slot { reservation_id: id.0 }),
        PartAnswer::Refused(error) => Answer::Refused(convert::error_to_proto(&error)),
    };
    v1::PartAnswer { answer: Some(answer) }
}
