//! Reads the frames of a connection and starts calls.

use std::future::Future;
use std::io;
use std::os::fd::{AsFd as _, OwnedFd};
use std::sync::Arc;
use std::task::Poll;

use bytes::BytesMut;
use futures_util::TryFutureExt as _;
use kvkeep_core::{Error, ErrorKind, RequestId, Result};
use kvkeep_proto::v1;
use kvkeep_proto::v1::envelope::Message;
use kvkeep_proto::v1::{CallContext, Envelope};
use kvkeep_store::{Caller, failpoint};
use kvkeep_wire::convert;
use kvkeep_wire::frame::{self, Head, MAX_SUM_BYTES};
use kvkeep_wire::reader::FrameReader;
use kvkeep_wire::stream::{ReadHalf, WriteHalf};
use tokio_util::sync::CancellationToken;

use super::loan::{self, ReplyWithLoan};
use super::payload::OpenWrites;
use super::peer::{Peer, RunningCall, last_frame};
use super::whole_put::WholePut;
use super::{FRAME_TIMEOUT, MAX_FRAME, MAX_HELLO_BYTES, MAX_HELLOS, envelope, get_into, locate, payload, put_from};
use crate::api::lookup::{MAX_INLINE_KEYS, block_count, mapped_to_proto};
use crate::api::put::PutKind;
use crate::api::roles::role_of;
use crate::api::{Api, ApiCall, digests_from_proto};
use crate::clients::connection::{ClientHello, Connection, Via};
use crate::clients::memory::CallMemory;
use crate::tasks::cut_short;

/// Reads one connection.
struct ConnectionReader {
    peer: Arc<Peer>,
    frames: FrameReader,
    writes: OpenWrites,
    hellos: u32,
}

/// Serves a connection until it ends, violates the protocol, or the node stops.
pub async fn serve(
    api: Arc<Api>,
    connection: Arc<Connection>,
    frames: FrameReader,
    write: WriteHalf,
    stop: CancellationToken,
) {
    let peer = Peer::new(api, connection, write);
    let pulse = tokio::spawn(Arc::clone(&peer).pulse());
    // It also ends `pulse` if a request panics.
    let gone = peer.gone.clone().drop_guard();
    let mut reader = ConnectionReader { peer: Arc::clone(&peer), frames, writes: OpenWrites::default(), hellos: 0 };
    let ended = tokio::select! {
        biased;
        ended = reader.run(&stop) => ended,
        reason = peer.connection.expired() => Err(io::Error::new(io::ErrorKind::TimedOut, reason)),
    };
    if let Err(error) = ended {
        if error.kind() == io::ErrorKind::InvalidData {
            peer.api.telemetry.counters.block_violations.one();
        }
        tracing::debug!(via = ?peer.connection.via, %error, "a connection of the block protocol has ended");
    }
    if stop.is_cancelled() {
        // Running calls are answered before the connection closes. The server limits this wait.
        while peer.in_flight() > 0 && !peer.gone.is_cancelled() {
            tokio::time::sleep(std::time::Duration::from_millis(2)).await;
        }
    }
    drop(gone);
    let _ = pulse.await; // it returns nothing
}

/// Answers the first call of a connection with an error.
pub async fn refuse(error: Error, read: ReadHalf, mut write: WriteHalf) -> io::Result<()> {
    let mut frames = FrameReader::new(read);
    let Some(head) = frames.head().await? else { return Ok(()) };
    if head.envelope as usize > MAX_HELLO_BYTES {
        return Err(violation("an envelope over the limit of a hello"));
    }
    let call = frames.envelope(head.envelope as usize).await?.call;
    let mut answer = BytesMut::new();
    frame::encode(&last_frame(call, Err(error)), 0, &mut answer);
    write.write_frame(&answer, &[], None, None, || false).await
}

fn violation(what: &'static str) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, what)
}

impl ConnectionReader {
    async fn run(&mut self, stop: &CancellationToken) -> io::Result<()> {
        let limits = &self.peer.api.config.limits;
        let (max_envelope, max_payload) = (limits.max_envelope_bytes as usize, limits.max_chunk_bytes as usize);
        loop {
            let greeted = self.peer.connection.hello().is_some();
            self.frames.timeout = self.frames.has_begun().then_some(FRAME_TIMEOUT);
            let head = tokio::select! {
                // The order matters: a node that stops must not accept further calls from a client that never pauses.
                biased;
                () = stop.cancelled() => return Ok(()),
                () = self.peer.gone.cancelled() => return Ok(()),
                head = self.frames.head() => head?,
                call = self.writes.overdue() => {
                    self.writes.end(call);
                    let late = Error::new(ErrorKind::Late, "the write did not end before its deadline");
                    self.peer.answer(call, Err(late)).await;
                    continue;
                }
            };
            let Some(Head { envelope, payload }) = head else { return Ok(()) };
            let (envelope, payload) = (envelope as usize, payload as usize);
            if envelope > if greeted { max_envelope } else { MAX_HELLO_BYTES } {
                self.refuse_frame("limits.max_envelope_bytes", max_envelope, envelope).await;
                return Err(violation("an envelope over limits.max_envelope_bytes"));
            }
            if payload > if greeted { max_payload + MAX_SUM_BYTES } else { 0 } {
                self.refuse_frame("limits.max_chunk_bytes", max_payload, payload).await;
                return Err(violation("a payload over limits.max_chunk_bytes"));
            }
            self.frames.timeout = Some(FRAME_TIMEOUT);
            match tokio::time::timeout(MAX_FRAME, envelope::charge(&self.peer, &mut self.frames, envelope)).await?? {
                Ok(memory) => {
                    let envelope = self.frames.envelope(envelope).await?;
                    self.frame(envelope, payload, &memory).await?;
                }
                Err(error) => tokio::time::timeout(MAX_FRAME, self.skip_frame(envelope, payload, error)).await??,
            }
            if self.frames.has_descriptors() {
                return Err(violation("a file descriptor without a request that needs it"));
            }
        }
    }

    /// Sends the reason before the connection is closed. The frame is too long to skip it.
    async fn refuse_frame(&self, limit: &'static str, max: usize, asked: usize) {
        let error = Error::new(ErrorKind::TooLarge, "a frame is over this server's limit; the connection is closed")
            .with("limit", limit)
            .with("max", max)
            .with("asked", asked);
        self.peer.answer(0, Err(error)).await;
    }

    /// Ends the call of a frame for which there is no memory.
    async fn skip_frame(&mut self, envelope: usize, payload: usize, error: Error) -> io::Result<()> {
        let call = self.frames.skip_envelope(envelope).await?;
        self.frames.skip(payload).await?;
        self.peer.answer(call.unwrap_or(0), Err(error)).await;
        self.writes.end(call.ok_or_else(|| violation("a refused envelope that does not begin with its call"))?);
        Ok(())
    }

    async fn frame(&mut self, envelope: Envelope, payload: usize, memory: &CallMemory) -> io::Result<()> {
        let Envelope { call, end, message, .. } = envelope;
        let message = message.ok_or_else(|| violation("an envelope without a message that this server knows"))?;
        if payload > 0 && !matches!(message, Message::Write(_) | Message::PutFrom(_)) {
            return Err(violation("a payload after a message that has none"));
        }
        if let Message::Hello(hello) = message {
            self.hellos += 1;
            if self.hellos > MAX_HELLOS {
                return Err(violation("too many hellos"));
            }
            let api = &self.peer.api;
            let answer = api.hello(&self.peer.connection, &hello).await;
            let connection_id = self.peer.last_reply.connection_id;
            let answer = answer.map(|reply| Message::HelloReply(v1::HelloReply { connection_id, ..reply }));
            let refused = answer.is_err();
            self.peer.answer(call, answer).await;
            return if refused { Err(violation("a hello that was refused")) } else { Ok(()) };
        }
        let Some(hello) = self.peer.connection.hello().copied() else {
            self.peer.api.telemetry.counters.denied_calls.one();
            let error = Some(convert::hello_required());
            let _ = self.peer.send(&Envelope { call, end: true, error, ..Envelope::default() }, &[], None).await;
            return Err(violation("a call before hello"));
        };
        let (name, role) = role_of(&message);
        if let Err(error) = self.peer.api.check_role(&hello, self.peer.connection.token(), name, role) {
            tokio::time::timeout(MAX_FRAME, self.frames.skip(payload)).await??;
            if end {
                self.peer.answer(call, Err(error)).await;
            }
            return Ok(());
        }
        // Other nodes report an abandoned call on its own connection, whose id they do not know.
        if let Message::Release(release) = &message
            && let Some(abandoned) = release.abandoned_calls.iter().find(|abandoned| abandoned.connection_id == 0)
        {
            self.peer.last_reply.abandon(abandoned.call);
        }
        // A client opens the files of a reply before it can use that reply.
        if !matches!(message, Message::Cancel(_) | Message::OpenFile(_)) {
            self.peer.last_reply.confirm();
        }
        let answer = match message {
            Message::Write(write) => {
                let Self { peer, frames, writes, .. } = self;
                let frame = writes.frame(peer, frames, &hello, call, end, write, payload);
                tokio::time::timeout(MAX_FRAME, frame).await??
            }
            Message::PutFrom(request) if payload > 0 => {
                let frame = self.whole_put(&hello, call, request, payload, memory);
                tokio::time::timeout(MAX_FRAME, frame).await??.transpose()
            }
            Message::Cancel(cancel) => {
                let request =
                    RequestId::new(&cancel.request_id).map_err(|_| violation("a request id over 64 bytes"))?;
                self.peer.cancel(cancel.call, &request);
                None
            }
            Message::RegisterRegion(request) => {
                let descriptor = self.frames.take_descriptor();
                self.register_region(call, &hello, request, descriptor).err().map(Err)
            }
            message => self.request(call, &hello, message, memory).await.transpose(),
        };
        if let Some(answer) = answer {
            self.peer.answer(call, answer).await;
        }
        Ok(())
    }

    /// Serves a put whose bytes are in its frame. `None`: a task answers it later.
    async fn whole_put(
        &mut self,
        hello: &ClientHello,
        number: u64,
        mut request: v1::PutFromRequest,
        payload: usize,
        memory: &CallMemory,
    ) -> io::Result<Result<Option<Message>>> {
        let Self { peer, frames, .. } = self;
        let call = peer.api.call(hello, request.reserve.as_mut().and_then(|reserve| reserve.ctx.take()));
        let call = call.map(|call| ApiCall { memory: memory.clone(), ..call });
        let opened = call.and_then(|call| Ok((peer.start_call(number, &call, memory)?, call)));
        let written = match opened {
            Ok((running, call)) => {
                let put = WholePut::write(&peer.api, call, request, frames, payload).await?;
                put.map(|put| (running, put))
            }
            Err(error) => frames.skip(payload).await.map(|()| Err(error))?,
        };
        Ok(match written {
            Ok((running, put)) => self.spawn_call(running, put.commit()).await,
            Err(error) => Err(error),
        })
    }

    /// Serves a request. `None`: a task answers it later.
    async fn request(
        &self,
        number: u64,
        hello: &ClientHello,
        message: Message,
        memory: &CallMemory,
    ) -> Result<Option<Message>> {
        let api = self.peer.api.clone();
        let may_map = self.peer.connection.via.may_map(&api.config.auth);
        let open = |ctx: &mut Option<CallContext>| {
            api.call(hello, ctx.take()).map(|call| ApiCall { memory: memory.clone(), ..call })
        };
        let start = |call: &ApiCall| self.peer.start_call(number, call, memory);
        // Short requests are served here, because a task would take longer than they do.
        match message {
            Message::Heartbeat(beat) => Ok(Some(Message::Heartbeat(beat))),
            Message::Release(mut m) => Ok(Some(Message::ReleaseReply(api.release(&open(&mut m.ctx)?, m).await?))),
            Message::Touch(mut m) => {
                let call = open(&mut m.ctx)?;
                if m.keys.len() <= MAX_INLINE_KEYS {
                    return Ok(Some(Message::TouchReply(api.touch(&call, m).await?)));
                }
                let running = start(&call)?;
                self.spawn_call(running, async move { api.touch(&call, m).await.map(Message::TouchReply) }).await
            }
            Message::Lease(mut m) => {
                let call = open(&mut m.ctx)?;
                if api.cluster.is_none() {
                    let reply = Message::LeaseReply(api.lease(&call, m).await?);
                    self.peer.grant(number, reply, None, call.grants).await;
                    return Ok(None);
                }
                // The lease can be on another node.
                let running = start(&call)?;
                self.spawn_call(running, async move { api.lease(&call, m).await.map(Message::LeaseReply) }).await
            }
            Message::RemoveCopies(m) if hello.is_node => {
                let (removed, _) = api.sessions.replicas.remove_blocks(&digests_from_proto(&m.digests)?).await;
                Ok(Some(Message::RemoveCopiesReply(v1::RemoveCopiesReply { removed })))
            }
            Message::Status(m) if hello.is_node => {
                Ok(Some(Message::StatusReply(api.inspect_api.status(&open(&mut None)?, m).await?)))
            }
            Message::Replicate(m) if hello.is_node => {
                let running = self.peer.start(number, RequestId::default())?;
                let tenant = hello.tenant;
                let storing =
                    async move { api.sessions.replicas.store_replica(tenant, m).await.map(Message::ReplicateReply) };
                self.spawn_call(running, storing).await
            }
            Message::Offer(m) if hello.is_node => {
                let running = self.peer.start(number, RequestId::default())?;
                let tenant = hello.tenant;
                let copying = async move { api.nodes_api.copy_offered(tenant, m).await.map(Message::OfferReply) };
                self.spawn_call(running, copying).await
            }
            Message::ConnectRdma(m) if hello.is_node => {
                let running = self.peer.start(number, RequestId::default())?;
                let links = Arc::clone(&api.cluster.as_ref().ok_or_else(cut_short)?.remote.links);
                self.spawn_call(running, async move { Ok(Message::ConnectRdmaReply(links.accept(m).await)) }).await
            }
            Message::LatestEvent(mut m) => {
                Ok(Some(Message::LatestEventReply(api.inspect_api.latest_event(&open(&mut m.ctx)?, m)?)))
            }
            Message::Map(mut m) => Ok(Some(Message::MapReply(map(&api, open(&mut m.ctx)?, m, may_map)?))),
            Message::Locate(m) if may_map => Ok(Some(Message::LocateReply(locate::serve(&api, hello, m)?))),
            Message::Locate(_) => Err(may_not_map()),
            Message::OpenFile(m) => self.open_file(number, hello, m).await,
            Message::ListFiles(_) | Message::ReserveOnLoan(_) if !may_map => Err(may_not_map()),
            Message::ListFiles(m) => Ok(Some(Message::ListFilesReply(loan::list_files(&api, hello, m)))),
            Message::ReserveOnLoan(m) => {
                let mut reserve = m.reserve.unwrap_or_default();
                let call = open(&mut reserve.ctx)?;
                let files =
                    if loan::may_write(hello) { (!m.any_file).then_some(m.loan_files) } else { Some(Vec::new()) };
                self.spawn_lending(start(&call)?, async move { loan::reserve(&api, &call, reserve, files).await }).await
            }
            Message::Lookup(mut m) => {
                let call = open(&mut m.ctx)?;
                // A lookup can wait for another node.
                let is_local = api.cluster.is_none() || hello.is_node;
                if is_local && m.queries.iter().map(block_count).sum::<usize>() <= MAX_INLINE_KEYS {
                    let grants = Arc::clone(&call.grants);
                    let reply = Message::LookupReply(api.lookup(call, m.queries, may_map).await?);
                    self.peer.grant(number, reply, None, grants).await;
                    return Ok(None);
                }
                let running = start(&call)?;
                let lookup = async move { api.lookup(call, m.queries, may_map).await.map(Message::LookupReply) };
                self.spawn_call(running, lookup).await
            }
            Message::Reserve(mut m) => {
                let call = open(&mut m.ctx)?;
                let running = start(&call)?;
                let reserving = async move { api.reserve(&call, m, PutKind::InSteps).await.map(Message::ReserveReply) };
                self.spawn_call(running, reserving).await
            }
            Message::Commit(mut m) => {
                let call = open(&mut m.ctx)?;
                let running = start(&call)?;
                self.spawn_call(running, async move { api.commit(&call, m).await.map(Message::CommitReply) }).await
            }
            Message::Get(mut m) => {
                let get = api.get(open(&mut m.ctx)?, m)?;
                tokio::spawn(payload::get(Arc::clone(&self.peer), start(&get.call)?, get));
                Ok(None)
            }
            Message::GetInto(m) => {
                let get = get_into::GetInto::open(&api, hello, m)?;
                let running = start(&get.get.call)?;
                let stop = running.stop.clone();
                self.spawn_lending(running, get.run(stop)).await
            }
            Message::PutFrom(m) => {
                let put = put_from::PutFrom::open(&api, hello, m)?;
                let running = start(&put.call)?;
                let stop = running.stop.clone();
                self.spawn_call(running, async { put.run(stop).await.map(Message::PutFromReply) }).await
            }
            Message::UnregisterRegion(m) => {
                let running = self.peer.start(number, RequestId::default())?;
                let instance = hello.instance;
                let unregister = async move {
                    api.clients.regions.unregister(instance, m.region_id).await?;
                    Ok(Message::UnregisterRegionReply(v1::UnregisterRegionReply {}))
                };
                self.spawn_call(running, unregister).await
            }
            _ => {
                api.telemetry.counters.block_violations.one();
                self.peer.gone.cancel();
                Err(Error::new(ErrorKind::InvalidArgument, "only a server sends this message"))
            }
        }
    }

    /// Runs a call, in a task of its own if it has to wait. The task runs to its end even if the connection is lost.
    async fn spawn_call(
        &self,
        running: RunningCall,
        call: impl Future<Output = Result<Message>> + Send + 'static,
    ) -> Result<Option<Message>> {
        self.spawn_lending(running, call.map_ok(|reply| (reply, None))).await
    }

    /// The same for a call whose reply can have a loan.
    async fn spawn_lending(
        &self,
        running: RunningCall,
        call: impl Future<Output = Result<ReplyWithLoan>> + Send + 'static,
    ) -> Result<Option<Message>> {
        let mut call = Box::pin(call);
        // The first step is done here: to wake up another thread takes longer than to copy about 100 KiB.
        if let Poll::Ready(answer) = futures_util::poll!(&mut call) {
            end_call(&self.peer, running, answer).await;
            return Ok(None);
        }
        let peer = Arc::clone(&self.peer);
        tokio::spawn(async move { end_call(&peer, running, call.await).await });
        Ok(None)
    }

    /// Registers memory of the client as a region.
    fn register_region(
        &self,
        number: u64,
        hello: &ClientHello,
        request: v1::RegisterRegionRequest,
        descriptor: Option<OwnedFd>,
    ) -> Result<()> {
        let running = self.peer.start(number, RequestId::default())?;
        let (peer, instance) = (Arc::clone(&self.peer), hello.instance);
        tokio::spawn(async move {
            let (api, via) = (Arc::clone(&peer.api), peer.connection.via);
            // This fills the page table for the whole region, which takes too long for a thread of the runtime.
            let register = move || api.clients.regions.register(&api.config, instance, via, request, descriptor);
            let registered = tokio::task::spawn_blocking(register).await.unwrap_or_else(|_| Err(cut_short()));
            let (answer, pending) = match registered {
                Ok(pending) => (Ok(Message::RegisterRegionReply(pending.reply())), Some(pending)),
                Err(error) => (Err(error), None),
            };
            drop(running); // as in `end_call`
            // If the client does not get the reply, the region is unregistered.
            if peer.send(&last_frame(number, answer), &[], None).await.is_ok()
                && let Some(pending) = pending
            {
                pending.confirm();
            }
        });
        Ok(())
    }

    /// Sends the file descriptor of an arena file to a client that may map it.
    async fn open_file(
        &self,
        number: u64,
        hello: &ClientHello,
        request: v1::OpenFileRequest,
    ) -> Result<Option<Message>> {
        let v1::OpenFileRequest { file, writable } = request;
        if writable && !loan::may_write(hello) {
            return Err(Error::new(
                ErrorKind::Denied,
                "only root and the server's user can write to its memory, with the role write",
            ));
        }
        let (api, via) = (&self.peer.api, self.peer.connection.via);
        let caller = Caller { instance: hello.instance, tenant: hello.tenant };
        let (descriptor, length) = match via {
            Via::Unix { pid, .. } if via.may_map(&api.config.auth) => {
                api.blocks.open_arena_file(caller, pid, file, writable)?
            }
            _ => return Err(may_not_map()),
        };
        failpoint::at("open_file.sent");
        let reply = last_frame(number, Ok(Message::OpenFileReply(v1::OpenFileReply { file, length })));
        let _ = self.peer.send(&reply, &[], Some(descriptor.as_fd())).await; // as in `answer`
        Ok(None)
    }
}

async fn end_call(peer: &Peer, running: RunningCall, answer: Result<ReplyWithLoan>) {
    let number = running.call;
    let grants = running.grants.clone();
    let _memory = running.memory.clone();
    // The call must end before the client has the reply, because the client can then use its number again.
    drop(running);
    match (answer, grants) {
        (Ok((reply, loan)), Some(grants)) => peer.grant(number, reply, loan, grants).await,
        (answer, grants) => {
            drop(grants);
            peer.answer(number, answer.map(|(reply, _)| reply)).await;
        }
    }
}

fn may_not_map() -> Error {
    Error::new(ErrorKind::Denied, "only users in auth.map_uids can read the server's memory, over the Unix socket")
}

fn map(api: &Api, call: ApiCall, request: v1::MapRequest, may_map: bool) -> Result<v1::MapReply> {
    if !may_map {
        return Err(may_not_map());
    }
    let lease = convert::lease_from_proto(request.lease_id)
        .ok_or_else(|| Error::new(ErrorKind::InvalidArgument, "map needs the lease of the blocks (lease_id)"))?;
    let get = v1::GetRequest {
        handle: request.handle,
        items: request.items,
        lease_id: request.lease_id,
        ..Default::default()
    };
    let get = api.get(call, get)?;
    let reads = if get.current { &get.reads[..] } else { &[] };
    let parts = api.blocks.map_items(get.call.caller, lease, reads, request.want_sums)?;
    Ok(v1::MapReply { parts: Some(mapped_to_proto(parts)) })
}
