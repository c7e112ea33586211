//! A put in one call. The server reserves, writes and commits a few blocks at a time, so a put of any size holds little memory.
//!
//! It writes a part even if another put is writing it, because the bytes arrive anyway and the other put may never finish. Only if
//! nothing more can be reserved does it skip such a part, and wait for it at the end. It must not wait while bytes are still arriving,
//! because unread bytes fill the flow-control window of a connection that the other writer may share.

use std::collections::HashSet;
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use kvkeep_core::{Error, ErrorKind, InstanceId, SUM_CHUNK_BYTES};
use kvkeep_proto::v1;
use kvkeep_proto::v1::part_answer::Answer;
use kvkeep_store::BlockStore;
use kvkeep_store::reservations::ReservationId;
use kvkeep_wire::convert::status_from_detail;
use tokio::time::Instant;
use tonic::{Code, Status, Streaming};

use super::rights::refusal;
use crate::api::put::PutKind;
use crate::api::{Api, ApiCall, within};
use crate::telemetry::traces::CallSpan;

/// Most bytes that are reserved at a time, unless one block has more.
const STEP_BYTES: u64 = 16 << 20;
/// Time between two looks at a part that another client is writing.
const LOOK_EVERY: Duration = Duration::from_millis(20);

fn invalid(message: &'static str) -> Error {
    Error::new(ErrorKind::InvalidArgument, message)
}

/// Returns the next message of a client's stream, or `None` at its end.
pub async fn next_message<T>(messages: &mut Streaming<T>, deadline: Instant) -> Result<Option<T>, Status> {
    let late = |_| refusal(Error::new(ErrorKind::Late, "the write did not end before its deadline"));
    let explained = |status: Status| match status.code() {
        Code::OutOfRange => {
            refusal(Error::new(ErrorKind::TooLarge, "a message is too large: send a part in chunks of 1 MiB"))
        }
        _ => status,
    };
    tokio::time::timeout_at(deadline, messages.message()).await.map_err(late)?.map_err(explained)
}

fn sum_count(part: &v1::PutPart) -> usize {
    part.length.div_ceil(SUM_CHUNK_BYTES as u64) as usize
}

/// One reserve with its commit. It is an instance of its own, so that it shares no limit with the other callers that name none, and
/// leaves nothing behind.
struct PutStep {
    blocks: Arc<BlockStore>,
    call: ApiCall,
}

impl Drop for PutStep {
    fn drop(&mut self) {
        self.blocks.end_instance(self.call.caller.instance);
    }
}

/// One call of `Put`.
pub struct StreamedPut<'a> {
    api: &'a Api,
    call: &'a ApiCall,
    /// Without its blocks.
    request: v1::ReserveRequest,
    blocks: Vec<v1::PutBlock>,
    /// The checksums of the parts that have not arrived yet.
    sums: std::vec::IntoIter<u32>,
    /// The data of the first message, until it is used.
    first_data: Bytes,
    messages: Streaming<v1::PutRequest>,
    /// The parts that other clients were writing, with the indexes of their blocks.
    skipped: Vec<(usize, v1::PutPart)>,
    reply: v1::PutReply,
}

impl<'a> StreamedPut<'a> {
    /// Checks the first message.
    pub fn new(
        api: &'a Api,
        call: &'a ApiCall,
        first: v1::PutRequest,
        messages: Streaming<v1::PutRequest>,
    ) -> Result<Self, Error> {
        let mut request =
            first.reserve.ok_or_else(|| invalid("the first message of a put must have the field `reserve`"))?;
        let blocks = std::mem::take(&mut request.blocks);
        if let Some(index) = blocks.iter().position(|block| block.parts.is_empty()) {
            return Err(invalid("each block of a put must list its parts with their lengths").with("block", index));
        }
        let parts = || blocks.iter().flat_map(|block| &block.parts);
        within("limits.max_batch_keys", parts().count(), api.config.limits.max_batch_keys)?;
        let mut listed = HashSet::new();
        for (index, block) in blocks.iter().enumerate() {
            if !block.parts.iter().all(|part| listed.insert((&block.key[..], part.group, part.rank))) {
                return Err(
                    invalid("the put lists a part twice: each needs its own key, group or rank").with("block", index)
                );
            }
        }
        let expected = parts().map(sum_count).fold(0, usize::saturating_add);
        if !first.crc32.is_empty() && first.crc32.len() != expected {
            let error = invalid("a put must have one checksum for each 64 KiB of each part, or none at all");
            return Err(error.with("checksums", first.crc32.len()).with("expected", expected));
        }
        let sums = first.crc32.into_iter();
        Ok(Self {
            api,
            call,
            request,
            blocks,
            sums,
            first_data: first.data,
            messages,
            skipped: Vec::new(),
            reply: v1::PutReply::default(),
        })
    }

    pub async fn run(mut self) -> Result<v1::PutReply, Status> {
        let mut next = self.store(self.step_from(0)).await?;
        while next < self.blocks.len() {
            next = self.store(self.step_from(next)).await?;
        }
        for (index, part) in std::mem::take(&mut self.skipped) {
            self.wait_for(index, part).await?;
        }
        Ok(self.reply)
    }

    fn step_from(&self, first: usize) -> Range<usize> {
        let mut bytes = 0;
        let fitting = self.blocks[first..].iter().take_while(|block| {
            bytes = block.parts.iter().map(|part| part.length).fold(bytes, u64::saturating_add);
            bytes <= STEP_BYTES
        });
        first..self.blocks.len().min(first + fitting.count().max(1))
    }

    /// Reserves blocks, of which the first has this index in the put.
    async fn reserve(
        &mut self,
        index: usize,
        blocks: Vec<v1::PutBlock>,
        kind: PutKind,
    ) -> Result<(PutStep, v1::ReserveReply), Status> {
        let mut request = v1::ReserveRequest { blocks, ..self.request.clone() };
        request.first_block = request.first_block.saturating_add(index as u32);
        if let Some(parent) = self.blocks[..index].last() {
            request.parent_key = parent.key.clone();
        }
        let mut call = self.call.clone();
        call.caller.instance = InstanceId(rand::random());
        call.span = call.span.map(CallSpan::sibling);
        let step = PutStep { blocks: Arc::clone(&self.api.blocks), call };
        let reply = self.api.reserve(&step.call, request, kind).await.map_err(refusal)?;
        Ok((step, reply))
    }

    /// Stores those of the blocks for which there is memory, at least the first. Returns the index of the next one.
    async fn store(&mut self, indexes: Range<usize>) -> Result<usize, Status> {
        let (step, reserved) =
            self.reserve(indexes.start, self.blocks[indexes.clone()].to_vec(), PutKind::Streamed).await?;
        let end = indexes.start + reserved.granted_blocks as usize;
        let parts =
            (indexes.start..end).flat_map(|index| self.blocks[index].parts.iter().map(move |part| (index, *part)));
        let parts: Vec<_> = parts.collect();
        let mut commits = Vec::new();
        for ((index, part), answer) in parts.into_iter().zip(reserved.answers) {
            let crc32 = self.sums.by_ref().take(sum_count(&part)).collect();
            let mut slot = None;
            match answer.answer {
                Some(Answer::Refused(error)) => return Err(status_from_detail(&error)),
                Some(Answer::Slot(granted)) => {
                    slot = Some(ReservationId(granted.reservation_id));
                    commits.push(v1::CommitPart { reservation_id: granted.reservation_id, crc32 });
                }
                Some(Answer::Upgrade(granted)) => commits.push(upgrade(granted)),
                Some(Answer::Present(_)) => {}
                Some(Answer::InProgress(_)) | None => self.skipped.push((index, part)),
            }
            self.receive(index, part.length, slot).await?;
            self.reply.stored_parts += u32::from(slot.is_some());
            self.reply.present_parts += u32::from(slot.is_none());
        }
        if end == self.blocks.len() && self.next_data().await?.is_some() {
            return Err(refusal(Error::new(ErrorKind::WrongSize, "the put has more bytes than its parts")));
        }
        self.commit(step, commits).await?;
        Ok(end)
    }

    /// Receives the bytes of a part of the block `index`, and writes them to its slot if it has one.
    async fn receive(&mut self, index: usize, length: u64, slot: Option<ReservationId>) -> Result<(), Status> {
        let mut offset = 0;
        while offset < length {
            let data = self.next_data().await?.unwrap_or_default();
            let end = offset + data.len() as u64;
            if data.is_empty() || end > length {
                let message =
                    "the bytes of a part must add up to its length, and the next part must begin in a new message";
                let error = Error::new(ErrorKind::WrongSize, message);
                return Err(refusal(error.with("block", index).with("length", length).with("received", end)));
            }
            if let Some(id) = slot {
                // If the reservation has expired, the commit says so.
                self.api.blocks.writer(self.call.caller).chunk(id, offset, &data).map_err(refusal)?;
            }
            offset = end;
        }
        Ok(())
    }

    /// `None`: the stream has ended.
    async fn next_data(&mut self) -> Result<Option<Bytes>, Status> {
        let mut data = std::mem::take(&mut self.first_data);
        while data.is_empty() {
            let Some(message) = next_message(&mut self.messages, self.call.deadline).await? else { return Ok(None) };
            if message.reserve.is_some() || !message.crc32.is_empty() {
                return Err(refusal(invalid(
                    "only the first message of a put can have the fields `reserve` and `crc32`",
                )));
            }
            data = message.data;
        }
        Ok(Some(data))
    }

    async fn commit(&mut self, step: PutStep, parts: Vec<v1::CommitPart>) -> Result<(), Status> {
        if parts.is_empty() {
            return Ok(());
        }
        let committed = self.api.commit(&step.call, v1::CommitRequest { ctx: None, parts }).await.map_err(refusal)?;
        let superseded = committed.results.iter().filter(|result| result.superseded).count() as u32;
        self.reply.stored_parts -= superseded;
        self.reply.present_parts += superseded;
        match committed.results.into_iter().find_map(|result| result.error) {
            None => Ok(()),
            // The client knows nothing of reservations.
            Some(error) if error.kind == ErrorKind::Expired.word() => {
                let message = "a part has arrived too slowly, or was evicted during the put: repeat the put";
                Err(refusal(Error::new(ErrorKind::Unavailable, message).with("cause", error.message)))
            }
            Some(error) => Err(status_from_detail(&error)),
        }
    }

    /// Waits until another client has stored a part, and gives it the durability of this put.
    async fn wait_for(&mut self, index: usize, part: v1::PutPart) -> Result<(), Status> {
        loop {
            let block = v1::PutBlock { parts: vec![part], ..self.blocks[index].clone() };
            let (step, mut reserved) = self.reserve(index, vec![block], PutKind::Skipped).await?;
            match reserved.answers.pop().and_then(|answer| answer.answer) {
                Some(Answer::Present(_)) => return Ok(()),
                Some(Answer::Upgrade(granted)) => return self.commit(step, vec![upgrade(granted)]).await,
                Some(Answer::Refused(error)) => return Err(status_from_detail(&error)),
                Some(Answer::InProgress(_)) if Instant::now() + LOOK_EVERY < self.call.deadline => {
                    tokio::time::sleep(LOOK_EVERY).await;
                }
                _ => {
                    let message = "limits.max_reserved_bytes left no room to write a block beside another put, which has not \
                                   stored it: repeat the put";
                    return Err(refusal(Error::new(ErrorKind::Throttled, message).with("block", index)));
                }
            }
        }
    }
}

fn upgrade(granted: v1::part_answer::Slot) -> v1::CommitPart {
    v1::CommitPart { reservation_id: granted.reservation_id, crc32: Vec::new() }
}
