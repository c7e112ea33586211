//! One get from another node, and its repetition for the parts that have not arrived intact.

use std::sync::Arc;

use bytes::Bytes;
use kvkeep_core::{LeaseId, MissReason, TenantId};
use kvkeep_proto::v1;
use kvkeep_proto::v1::envelope::Message;
use kvkeep_store::BlockStore;
use kvkeep_store::read_coalescing::ReadOutcome;
use kvkeep_store::transfer::TransferReason;
use kvkeep_wire::calls::{CallConnection, CallError};
use kvkeep_wire::convert;
use tokio::sync::oneshot;

use super::rdma_reads::RdmaReads;
use super::replies::{HolderAnswer, read_part};
use super::wanted_parts::{Arrival, WantedPart};
use crate::rdma::RdmaLink;
use crate::telemetry::traces::CallSpan;

/// A prefix that another node has offered.
#[derive(Clone, Copy, Debug)]
pub(crate) struct OfferedPrefix {
    /// The lease of the other node.
    pub lease: LeaseId,
    pub why: TransferReason,
}

/// Gets parts. Removes those with an outcome from `parts`.
pub(super) async fn read_parts(
    blocks: &Arc<BlockStore>,
    links: &[Arc<RdmaLink>],
    connection: &mut CallConnection,
    tenant: TenantId,
    parts: &mut Vec<WantedPart>,
    offer: Option<OfferedPrefix>,
) -> Result<(), CallError> {
    let needs_tcp =
        |part: &WantedPart| part.why.is_for_client_memory() || blocks.views.is_confidential(part.handle.namespace);
    let links = if links.is_empty() || parts.iter().any(needs_tcp) { &[] } else { links };
    get_parts(blocks, links, connection, tenant, parts, offer, true).await?;
    if !parts.is_empty() {
        // The other node has not verified these parts. Now it does: it removes damaged copies, and reads others if it has them.
        get_parts(blocks, &[], connection, tenant, parts, offer, false).await?;
    }
    Ok(())
}

/// Gets parts in one call, and removes them from `parts`. With `client_verifies`, those remain that have arrived damaged or
/// whose RDMA read has failed. Without it, a damaged part is a miss.
async fn get_parts(
    blocks: &Arc<BlockStore>,
    links: &[Arc<RdmaLink>],
    connection: &mut CallConnection,
    tenant: TenantId,
    parts: &mut Vec<WantedPart>,
    offer: Option<OfferedPrefix>,
    client_verifies: bool,
) -> Result<(), CallError> {
    let item = |part: &WantedPart| v1::GetItem {
        digest: Bytes::copy_from_slice(part.id.digest.as_bytes()),
        group: u32::from(part.id.group.0),
        rank: u32::from(part.id.rank.0),
        ..Default::default()
    };
    // The parts can belong to several gets. The other node continues the trace of the first one that has a trace.
    let traceparent = parts.iter().find_map(|part| part.span).map(CallSpan::traceparent).unwrap_or_default();
    let request = v1::GetRequest {
        ctx: Some(v1::CallContext { traceparent, ..Default::default() }),
        handle: parts.first().map(|part| convert::handle_to_proto(part.handle)),
        items: parts.iter().map(item).collect(),
        lease_id: offer.map_or(0, |offer| offer.lease.0),
        client_verifies,
        accepts_frames: true,
        rdma_cards: links.iter().map(|link| link.index).collect(),
        ..Default::default()
    };
    let mut damaged = Vec::new();
    let call = connection.begin(Message::Get(request), None, connection.timeout).await?;
    let mut reads = RdmaReads::new(blocks, links, connection.timeout);
    // A get is answered only with its last part, and waking its task for each one would cost as much as the copies.
    let mut in_client = Vec::new();
    let announce = |(done, outcome): (oneshot::Sender<Arrival>, Arrival)| drop(done.send(outcome));
    let mut result = loop {
        let Some(part) = parts.first_mut() else { break Ok(()) };
        if !part.why.is_for_client_memory() {
            // This part may wait for a slot, which must not delay the gets that are complete.
            in_client.drain(..).for_each(announce);
        }
        let answer = match read_part(blocks, connection, call, tenant, part).await {
            Ok(answer) => answer,
            Err(error) => break Err(error),
        };
        let part = parts.remove(0);
        match answer {
            HolderAnswer::Lent(announced, from) => reads.begin(part, *announced, &from).await,
            HolderAnswer::Ended(Arrival::Read(ReadOutcome::No(_, MissReason::Quarantined))) if client_verifies => {
                damaged.push(part);
            }
            HolderAnswer::Ended(arrival @ Arrival::Relayed(_, None)) => in_client.push((part.done, arrival)),
            HolderAnswer::Ended(arrival) => part.end(arrival),
        }
    };
    in_client.into_iter().for_each(announce);
    let failed = reads.finish().await;
    parts.splice(..0, failed.into_iter().chain(damaged));
    if result.is_ok() && !links.is_empty() {
        result = end_loan(connection, call).await;
    }
    result
}

/// Lets the other node reuse the slots that it has lent for a call. There is no reply.
async fn end_loan(connection: &mut CallConnection, call: u64) -> Result<(), CallError> {
    let cancel = Message::Cancel(v1::CancelRequest { call, ..Default::default() });
    connection.begin(cancel, None, connection.timeout).await.map(drop)
}
