//! Reads the replies for one part from the connection.

use std::sync::Arc;

use kvkeep_codec::{FRAME_BYTES, Frames, Isa};
use kvkeep_core::checksum::RunningSums;
use kvkeep_core::{
    ChunkSums, Digest, Durability, Key, Lifetime, MissReason, PartMeta, PartStatus, RetainedBy, TenantId,
};
use kvkeep_proto::v1;
use kvkeep_proto::v1::envelope::Message;
use kvkeep_store::BlockStore;
use kvkeep_store::read_coalescing::ReadOutcome;
use kvkeep_tiers::dram::Reserved;
use kvkeep_wire::calls::{CallConnection, CallError};
use kvkeep_wire::convert;
use kvkeep_wire::reader::FrameReader;

use super::wanted_parts::{AnnouncedPart, Arrival, PartUse, WantedPart};
use crate::cluster::client_memory::ClientMemory;

/// What the replies for a part amount to.
pub(super) enum HolderAnswer {
    Ended(Arrival),
    /// The bytes remain to be read with RDMA.
    Lent(Box<AnnouncedPart>, v1::RdmaLocation),
}

/// The memory that receives a part.
enum PartMemory<'a> {
    Slot(Reserved),
    Client(&'a mut ClientMemory),
    /// The bytes are skipped, and this is the result.
    None(PartStatus, MissReason),
}

/// A part of which some replies have arrived.
struct ArrivingPart<'a> {
    meta: PartMeta,
    memory: PartMemory<'a>,
    at: usize,
    sums: RunningSums,
}

impl ArrivingPart<'_> {
    /// Adds the bytes of a reply: its payload, and then its compressed frames.
    async fn add(&mut self, from: &mut FrameReader, payload: usize, frames: &[u8]) -> Result<(), CallError> {
        let len = self.meta.len as usize;
        let start = self.at;
        let damaged = |_| violation("a compressed frame is damaged");
        self.at += payload;
        if self.at > len {
            return Err(violation("a part is longer than announced"));
        }
        match &mut self.memory {
            PartMemory::None(..) => from.skip(payload).await?,
            PartMemory::Slot(slot) => {
                let memory = slot.bytes_mut().map_err(|_| violation("a slot is in use"))?;
                from.payload(&mut memory[start..self.at], |_| {}).await?;
                for frame in Frames(frames) {
                    self.at += frame
                        .and_then(|frame| frame.decode(Isa::best(), &mut memory[self.at..]))
                        .map_err(damaged)?
                        .len();
                }
                self.sums.add(&memory[start..self.at]);
            }
            PartMemory::Client(memory) => {
                let mut is_open = memory.receive(from, start, payload, &mut self.sums).await?;
                for frame in Frames(frames) {
                    // The decoder must not work in memory that the client can change.
                    let mut buffer = vec![0; FRAME_BYTES.min(len - self.at)];
                    let bytes = frame.and_then(|frame| frame.decode(Isa::best(), &mut buffer)).map_err(damaged)?;
                    self.sums.add(bytes);
                    is_open &= memory.write(self.at, bytes);
                    self.at += bytes.len();
                }
                if !is_open {
                    self.memory = PartMemory::None(PartStatus::Miss, MissReason::Cancelled);
                }
            }
        }
        Ok(())
    }
}

/// The next reply of a get with the length of its payload, or else how the part has ended.
async fn next_reply(
    connection: &mut CallConnection,
    call: u64,
) -> Result<Result<(v1::GetReply, usize), Arrival>, CallError> {
    let (envelope, payload) = connection.next(call).await?;
    let reply = match envelope {
        v1::Envelope { error: Some(detail), .. } => return Err(CallError::Refused(Box::new(detail))),
        v1::Envelope { message: Some(Message::GetReply(reply)), .. } => reply,
        _ => return Err(violation("the answer to a get has the wrong type")),
    };
    let status = convert::status_from_proto(reply.status);
    if matches!(status, Ok(PartStatus::Hit)) {
        return Ok(Ok((reply, payload)));
    }
    connection.frames.skip(payload).await?;
    Ok(Err(match (status, convert::reason_opt_from_proto(reply.reason)) {
        (Ok(PartStatus::Throttled), Some(MissReason::Late)) => Arrival::NoRoomAtHolder,
        (_, reason) => Arrival::miss(reason.unwrap_or(MissReason::Evicted)),
    }))
}

/// Reads one part. The first reply has its properties, each reply the next bytes.
pub(super) async fn read_part(
    blocks: &Arc<BlockStore>,
    connection: &mut CallConnection,
    call: u64,
    tenant: TenantId,
    part: &mut WantedPart,
) -> Result<HolderAnswer, CallError> {
    let (mut reply, mut payload) = match next_reply(connection, call).await? {
        Ok(first) => first,
        Err(ended) => return Ok(HolderAnswer::Ended(ended)),
    };
    let meta =
        meta(blocks, part, tenant, &reply).ok_or_else(|| violation("the first reply for a part is incomplete"))?;
    let history = reply.stored.as_ref().map_or(0, |stored| stored.history);
    let has_wrong_key = matches!(&part.why, PartUse::Relay(key, _) if key.as_ref() != Some(&meta.key));
    if let Some(from) = reply.rdma.take().filter(|_| !has_wrong_key) {
        if payload > 0 || !reply.last || part.why.is_for_client_memory() {
            return Err(violation("a part is lent although its bytes must be sent"));
        }
        return Ok(HolderAnswer::Lent(Box::new(AnnouncedPart { meta, history }), from));
    }
    let memory = match &mut part.why {
        _ if has_wrong_key => PartMemory::None(PartStatus::Miss, MissReason::Quarantined),
        PartUse::Relay(_, Some(memory)) if memory.buffer.len() < meta.len as usize => {
            PartMemory::None(PartStatus::Miss, MissReason::Layout)
        }
        PartUse::Relay(_, Some(memory)) => PartMemory::Client(memory),
        // This waits for memory of this node only. The other node releases its memory after half a second.
        _ => match blocks.slot_for_transfer(tenant, meta.handle.namespace, meta.len).await {
            Some(slot) => PartMemory::Slot(slot),
            None => PartMemory::None(PartStatus::Throttled, MissReason::Late),
        },
    };
    let mut arriving = ArrivingPart { meta, memory, at: 0, sums: RunningSums::default() };
    loop {
        arriving.add(&mut connection.frames, payload, &reply.frames).await?;
        if reply.last {
            break;
        }
        (reply, payload) = match next_reply(connection, call).await? {
            Ok(next) => next,
            Err(ended) => return Ok(HolderAnswer::Ended(ended)),
        };
    }
    let ArrivingPart { meta, memory, at, sums } = arriving;
    let slot = match memory {
        PartMemory::None(status, reason) => {
            return Ok(HolderAnswer::Ended(Arrival::Read(ReadOutcome::No(status, reason))));
        }
        PartMemory::Slot(slot) => Some(slot),
        PartMemory::Client(_) => None,
    };
    if at != meta.len as usize || sums.finish() != meta.sums {
        tracing::error!(part = ?meta.id, "a part of another node has arrived damaged");
        return Ok(HolderAnswer::Ended(Arrival::miss(MissReason::Quarantined)));
    }
    blocks.counters.peer_tcp_bytes.add(meta.len.into());
    Ok(HolderAnswer::Ended(AnnouncedPart { meta, history }.deliver(blocks, slot, part.why.stored_for()).await))
}

fn violation(what: &'static str) -> CallError {
    std::io::Error::new(std::io::ErrorKind::InvalidData, what).into()
}

fn meta(blocks: &BlockStore, part: &WantedPart, tenant: TenantId, reply: &v1::GetReply) -> Option<PartMeta> {
    let stored = reply.stored.as_ref()?;
    let lifetime = match stored.expires_in_ms {
        0 => Lifetime::FOREVER,
        left => Lifetime::until(blocks.clock.block_unix_ms() + left),
    };
    Some(PartMeta {
        id: part.id,
        tenant,
        handle: part.handle,
        key: Key::new(&stored.key).ok()?,
        version: convert::version_from_proto(reply.version)?,
        durability: Durability::Cached,
        retained_by: RetainedBy::Caller,
        lifetime,
        index: stored.index,
        parent: Digest::from_slice(&stored.parent_digest).ok(),
        len: u32::try_from(reply.part_bytes).ok()?,
        sums: ChunkSums::from_slice(&reply.crc32),
    })
}
