//! The block protocol of the fake server. Each connection processes one call at a time.

use std::net::SocketAddr;

use crate::convert;
use bytes::{Bytes, BytesMut};
use kvkeep_core::{ChunkSums, Error, ErrorKind};
use kvkeep_proto::v1;
use kvkeep_proto::v1::Envelope;
use kvkeep_proto::v1::envelope::Message;
use kvkeep_wire::reader::FrameReader;
use kvkeep_wire::{frame, stream};
use tokio::net::TcpListener;
use tonic::Status;

use super::support::{CHUNK_BYTES, Fake, RESERVE_BYTES, State, Step, hello};

pub async fn serve(fake: Fake, listener: TcpListener) {
    while let Ok((stream, peer)) = listener.accept().await {
        let fake = fake.clone();
        tokio::spawn(async move { connection(&fake, peer, stream::tcp(stream)).await });
    }
}

/// Answers calls. A failure without a detail closes the connection.
pub async fn connection(
    fake: &Fake,
    peer: SocketAddr,
    (read, mut write): (stream::ReadHalf, stream::WriteHalf),
) -> Option<()> {
    let mut frames = FrameReader::new(read);
    let mut chunks = Vec::new();
    while let Some(head) = frames.head().await.ok()? {
        let Envelope { call, end, message, .. } = frames.envelope(head.envelope as usize).await.ok()?;
        let mut data = BytesMut::new();
        frames.payload_tail(&mut data, head.payload as usize, |_| ()).await.ok()?;
        let message = match message? {
            Message::Write(chunk) if !end => {
                chunks.push(v1::WriteRequest { data: data.freeze(), ..chunk });
                continue;
            }
            message => message,
        };
        let is_hello = matches!(message, Message::Hello(_));
        if !is_hello && !fake.state.lock().greeted.contains(&peer) {
            return None; // the connection is from before the restart
        }
        let mut steps = match answer(fake, peer, message, &mut chunks).await {
            Ok(steps) => steps.into_iter().peekable(),
            Err(status) => vec![Step::Fail(status)].into_iter().peekable(),
        };
        while let Some(step) = steps.next() {
            let (mut envelope, mut data) =
                (Envelope { call, end: steps.peek().is_none(), ..Default::default() }, Bytes::new());
            match step {
                Step::Answer(message) => envelope.message = Some(*message),
                Step::Reply(mut reply) => {
                    data = std::mem::take(&mut reply.data);
                    envelope.message = Some(Message::GetReply(reply));
                }
                Step::Fail(status) => envelope.error = Some(convert::detail_from_status(&status)?),
                Step::Stall => std::future::pending().await,
            }
            let mut out = BytesMut::new();
            frame::encode(&envelope, data.len(), &mut out);
            write.write_frame(&out, &data, None, None, || false).await.ok()?;
        }
    }
    Some(())
}

async fn answer(
    fake: &Fake,
    peer: SocketAddr,
    message: Message,
    chunks: &mut Vec<v1::WriteRequest>,
) -> Result<Vec<Step>, Status> {
    let reply = match message {
        Message::Hello(r) => fake.call("hello", peer, r, |state, _| Ok(Message::HelloReply(hello(state)))).await?,
        Message::Lookup(r) => fake.call("lookup", peer, r, |state, r| Ok(Message::LookupReply(find(state, r)))).await?,
        Message::Get(r) => return fake.call("get", peer, r, |state, r| Ok(get(state, &r))).await,
        Message::Reserve(r) => {
            fake.call("reserve", peer, r, |state, r| Ok(Message::ReserveReply(reserve(state, r)))).await?
        }
        Message::Write(_) => {
            let chunks = std::mem::take(chunks);
            fake.call("write", peer, chunks, |state, r| Ok(Message::WriteReply(write(state, r)))).await?
        }
        Message::Commit(r) => {
            fake.call("commit", peer, r, |state, r| Ok(Message::CommitReply(commit(state, &r)))).await?
        }
        Message::Release(r) => {
            fake.call("release", peer, r, |state, r| Ok(Message::ReleaseReply(release(state, &r)))).await?
        }
        Message::Lease(r) => {
            fake.call("lease", peer, r, |_, _| Ok(Message::LeaseReply(v1::LeaseReply::default()))).await?
        }
        Message::Touch(r) => {
            let touch = |state: &mut State, r: v1::TouchRequest| {
                state.largest_batch = state.largest_batch.max(r.keys.len());
                Ok(Message::TouchReply(v1::TouchReply { touched: r.keys.len() as u32 }))
            };
            fake.call("touch", peer, r, touch).await?
        }
        _ => return Err(Status::unimplemented("not here")),
    };
    Ok(vec![Step::Answer(Box::new(reply))])
}

fn find(state: &mut State, request: v1::LookupRequest) -> v1::LookupReply {
    state.deadlines.push(request.ctx.unwrap().deadline_ms);
    state.largest_batch = state.largest_batch.max(request.queries.len());
    let results = request.queries.iter().map(|q| {
        let here = q.keys.iter().take_while(|k| state.blocks.contains_key(&((*k).clone(), 0, 0))).count();
        v1::LookupResult { prefix_blocks: here as u32, prefix_tokens: here as u64 * 16, ..Default::default() }
    });
    v1::LookupReply { results: results.collect() }
}

fn get(state: &mut State, request: &v1::GetRequest) -> Vec<Step> {
    state.largest_batch = state.largest_batch.max(request.items.len());
    let replies = get_replies(state, request);
    match &mut state.bend {
        Some(bend) => bend(replies),
        None => replies.into_iter().map(Step::Reply).collect(),
    }
}

fn release(state: &mut State, request: &v1::ReleaseRequest) -> v1::ReleaseReply {
    let released = request.reservation_ids.iter().filter(|id| state.reservations.remove(id).is_some()).count();
    v1::ReleaseReply { released: (released + request.lease_ids.len()) as u32 }
}

fn get_replies(state: &State, request: &v1::GetRequest) -> Vec<v1::GetReply> {
    let chunk = (request.chunk_bytes as usize).min(CHUNK_BYTES as usize);
    let mut replies = Vec::new();
    for (i, item) in request.items.iter().enumerate() {
        let item_index = i as u32;
        let Some(data) = state.blocks.get(&(item.key.clone(), item.group, item.rank)) else {
            replies.push(v1::GetReply {
                item: item_index,
                status: v1::PartStatus::Miss as i32,
                reason: v1::MissReason::NeverStored as i32,
                last: true,
                ..Default::default()
            });
            continue;
        };
        let end = if item.length == 0 { data.len() } else { (item.offset + item.length) as usize };
        let mut at = item.offset as usize;
        while at < end {
            let to = end.min(at + chunk);
            let first = at == item.offset as usize;
            replies.push(v1::GetReply {
                item: item_index,
                status: v1::PartStatus::Hit as i32,
                offset: at as u64,
                data: data.slice(at..to),
                last: to == end,
                part_bytes: if first { data.len() as u64 } else { 0 },
                version: if first { 99 } else { 0 },
                crc32: if first { ChunkSums::of(data).as_slice().to_vec() } else { Vec::new() },
                tier: v1::Tier::Dram as i32,
                ..Default::default()
            });
            at = to;
        }
    }
    replies
}

fn reserve(state: &mut State, request: v1::ReserveRequest) -> v1::ReserveReply {
    let mut reply = v1::ReserveReply { reservation_ms: 1000, ..Default::default() };
    let mut bytes = 0;
    for block in &request.blocks {
        let wanted: u64 = block.parts.iter().map(|p| p.length).sum();
        if bytes > 0 && bytes + wanted > RESERVE_BYTES {
            break;
        }
        bytes += wanted;
        reply.granted_blocks += 1;
        for part in &block.parts {
            let id = (block.key.clone(), part.group, part.rank);
            let answer = if state.blocks.contains_key(&id) {
                reply.lease_id = 77;
                v1::part_answer::Answer::Present(v1::part_answer::Present {
                    tier: v1::Tier::Dram as i32,
                    durability: v1::Durability::Cached as i32,
                    version: 99,
                })
            } else {
                state.next_reservation += 1;
                let reservation_id = state.next_reservation;
                state.reservations.insert(reservation_id, (id, part.length, BytesMut::new()));
                v1::part_answer::Answer::Slot(v1::part_answer::Slot { reservation_id })
            };
            reply.answers.push(v1::PartAnswer { answer: Some(answer) });
        }
    }
    state.reserves.push(request);
    reply
}

fn write(state: &mut State, chunks: Vec<v1::WriteRequest>) -> v1::WriteReply {
    let mut results: Vec<v1::WriteResult> = Vec::new();
    for chunk in chunks {
        if results.last().is_none_or(|r| r.reservation_id != chunk.reservation_id) {
            results.push(v1::WriteResult { reservation_id: chunk.reservation_id, ..Default::default() });
        }
        let result = results.last_mut().unwrap();
        let landed = state.reservations.get_mut(&chunk.reservation_id);
        match landed {
            Some((_, length, buffer))
                if buffer.len() as u64 == chunk.offset && chunk.data.len() <= CHUNK_BYTES as usize =>
            {
                buffer.extend_from_slice(&chunk.data);
                assert!(buffer.len() as u64 <= *length);
                result.bytes = buffer.len() as u64;
            }
            _ => result.error = Some(convert::error_to_proto(&Error::new(ErrorKind::Expired, "no such reservation"))),
        }
    }
    v1::WriteReply { results }
}

fn commit(state: &mut State, request: &v1::CommitRequest) -> v1::CommitReply {
    let results = request
        .parts
        .iter()
        .map(|part| {
            let mut result = v1::CommitResult { reservation_id: part.reservation_id, ..Default::default() };
            match state.reservations.remove(&part.reservation_id) {
                Some((id, length, bytes)) => {
                    assert_eq!(bytes.len() as u64, length);
                    assert_eq!(ChunkSums::of(&bytes).as_slice(), part.crc32, "the client's sums");
                    state.blocks.insert(id, bytes.freeze());
                    (result.version, result.durability) = (99, 1);
                }
                None => {
                    result.error =
                        Some(convert::error_to_proto(&Error::new(ErrorKind::Expired, "no such reservation")));
                }
            }
            result
        })
        .collect();
    v1::CommitReply { results }
}
