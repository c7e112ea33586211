//! One connection, as its calls use it: it sends replies and heartbeats, and has the list of running calls.

use std::collections::HashMap;
use std::io;
use std::os::fd::{AsFd as _, BorrowedFd, OwnedFd};
use std::sync::Arc;
use std::time::Duration;

use bytes::BytesMut;
use kvkeep_core::{Error, ErrorKind, RequestId, Result};
use kvkeep_proto::v1::{Envelope, Heartbeat, envelope::Message};
use kvkeep_wire::{convert, frame, reader::MAX_KEPT_BYTES, stream::WriteHalf};
use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio_util::sync::CancellationToken;

use super::{HEARTBEAT_EVERY, MAX_FRAME, SEND_TIMEOUT};
use crate::api::grants::CallGrants;
use crate::api::grants::last_replies::OpenLastReply;
use crate::api::grants::unfinished_puts::UnfinishedPuts;
use crate::api::{Api, ApiCall};
use crate::clients::connection::Connection;
use crate::clients::memory::CallMemory;

/// The memory of any call that outlasts its frame.
const CALL_BYTES: u64 = 8 << 10;

/// The connection of some calls.
pub struct Peer {
    /// Serves its requests.
    pub api: Arc<Api>,
    /// The connection, with the hello of the client.
    pub connection: Arc<Connection>,
    /// Cancelled when the connection is lost or has violated the protocol. The calls then stop copying.
    pub gone: CancellationToken,
    /// The last reply that has granted leases or reservations.
    pub last_reply: OpenLastReply,
    puts: UnfinishedPuts,
    out: tokio::sync::Mutex<Out>,
    calls: Mutex<HashMap<u64, RunningRequest>>,
    /// Notified when a call starts.
    busy: Notify,
    max_calls: usize,
}

struct Out {
    half: WriteHalf,
    head: BytesMut,
}

struct RunningRequest {
    request: RequestId,
    stop: CancellationToken,
}

/// A call that is running. It ends when this value is dropped.
pub struct RunningCall {
    peer: Arc<Peer>,
    /// The number that the client has given it.
    pub call: u64,
    /// Cancelled when the client cancels the call or is lost.
    pub stop: CancellationToken,
    /// Set for the requests that have a context.
    pub grants: Option<Arc<CallGrants>>,
    pub memory: CallMemory,
}

impl Drop for RunningCall {
    fn drop(&mut self) {
        self.peer.calls.lock().remove(&self.call);
    }
}

impl Peer {
    /// Serves the calls of a connection.
    pub fn new(api: Arc<Api>, connection: Arc<Connection>, half: WriteHalf) -> Arc<Self> {
        let max_calls = api.config.limits.max_calls_per_connection as usize;
        Arc::new(Self {
            last_reply: api.last_replies.open(rand::random::<u64>().max(1)),
            puts: UnfinishedPuts::new(&api.blocks, Duration::from_millis(api.config.limits.instance_grace_ms.into())),
            api,
            connection,
            gone: CancellationToken::new(),
            out: tokio::sync::Mutex::new(Out { half, head: BytesMut::new() }),
            calls: Mutex::default(),
            busy: Notify::new(),
            max_calls,
        })
    }

    /// Registers a call.
    ///
    /// # Errors
    /// `Conflict` if a call with this number runs already; `Throttled` if too many calls run.
    pub fn start(self: &Arc<Self>, call: u64, request: RequestId) -> Result<RunningCall> {
        let mut calls = self.calls.lock();
        if calls.len() >= self.max_calls {
            return Err(Error::new(ErrorKind::Throttled, "too many calls are running on this connection; try again")
                .with("limits.max_calls_per_connection", self.max_calls)
                .retry_after(std::time::Duration::from_millis(1)));
        }
        if calls.contains_key(&call) {
            return Err(Error::new(ErrorKind::Conflict, "a call with this number is running: use another number")
                .with("call", call));
        }
        let stop = self.gone.child_token();
        calls.insert(call, RunningRequest { request, stop: stop.clone() });
        drop(calls);
        self.busy.notify_one();
        Ok(RunningCall { peer: Arc::clone(self), call, stop, grants: None, memory: CallMemory::default() })
    }

    /// The same for a call with a context.
    pub fn start_call(self: &Arc<Self>, number: u64, call: &ApiCall, memory: &CallMemory) -> Result<RunningCall> {
        memory.take(CALL_BYTES)?;
        let mut running = self.start(number, call.context.request_id.clone())?;
        running.grants = Some(Arc::clone(&call.grants));
        running.memory = memory.clone();
        Ok(running)
    }

    /// Cancels a call by its number, or all calls of a request if the number is 0.
    pub fn cancel(&self, call: u64, request: &RequestId) {
        let calls = self.calls.lock();
        let hit = |(number, running): &(&u64, &RunningRequest)| {
            if call == 0 { running.request == *request } else { **number == call }
        };
        calls.iter().filter(hit).for_each(|(_, running)| running.stop.cancel());
    }

    /// The number of running calls.
    pub fn in_flight(&self) -> usize {
        self.calls.lock().len()
    }

    /// Waits until no frame is being sent.
    pub async fn idle(&self) {
        drop(self.out.lock().await);
    }

    /// Sends one frame.
    ///
    /// # Errors
    /// Errors of the socket. The connection cannot be used afterwards.
    pub async fn send(
        &self,
        envelope: &Envelope,
        payload: &[u8],
        descriptor: Option<BorrowedFd<'_>>,
    ) -> io::Result<()> {
        let mut out = self.out.lock().await;
        self.write(&mut out, envelope, payload, descriptor).await
    }

    /// As [`Self::send`], but the payload bypasses TLS if the connection has plain blocks.
    pub async fn send_plain(&self, envelope: &Envelope, payload: &[u8]) -> io::Result<()> {
        let Out { half, head } = &mut *self.out.lock().await;
        head.clear();
        frame::encode(envelope, payload.len(), head);
        if half.has_plain_blocks() {
            self.api.telemetry.counters.plain_sent_bytes.add(payload.len() as u64);
        }
        self.complete(half.write_plain_frame(head, payload, Some(SEND_TIMEOUT), || self.may_wait())).await
    }

    async fn write(
        &self,
        out: &mut Out,
        envelope: &Envelope,
        payload: &[u8],
        descriptor: Option<BorrowedFd<'_>>,
    ) -> io::Result<()> {
        out.head.clear();
        frame::encode(envelope, payload.len(), &mut out.head);
        if matches!(envelope.message, Some(Message::HelloReply(_))) {
            crate::clients::old_clients::hide_frame(&mut out.head);
        }
        let Out { half, head } = out;
        let sent =
            self.complete(half.write_frame(head, payload, descriptor, Some(SEND_TIMEOUT), || self.may_wait())).await;
        if head.len() > MAX_KEPT_BYTES {
            *head = BytesMut::new();
        }
        sent
    }

    fn may_wait(&self) -> bool {
        !self.connection.hello().is_some_and(|hello| self.api.clients.read_budgets.are_short_for(hello.tenant))
    }

    async fn complete(&self, sending: impl Future<Output = io::Result<()>>) -> io::Result<()> {
        let sent = tokio::time::timeout(MAX_FRAME, sending).await.unwrap_or_else(|late| Err(late.into()));
        if sent.is_err() {
            // A part of a frame may be sent already, so the client could not read any further frame.
            self.gone.cancel();
        }
        sent
    }

    /// Sends the last frame of a call.
    pub async fn answer(&self, call: u64, answer: Result<Message>) {
        // If this fails, the connection is lost, and `gone` is cancelled.
        let _ = self.send(&last_frame(call, answer), &[], None).await;
    }

    /// Sends a reply that can grant leases, reservations and a loan. They end if the client cannot receive it.
    pub async fn grant(&self, call: u64, reply: Message, loan: Option<OwnedFd>, grants: Arc<CallGrants>) {
        let has_grants = !grants.is_empty();
        self.puts.add(grants.puts());
        if has_grants && (self.gone.is_cancelled() || !self.last_reply.remember(call, grants)) {
            return;
        }
        let sent = self.send(&last_frame(call, Ok(reply)), &[], loan.as_ref().map(|loan| loan.as_fd())).await;
        if has_grants && sent.is_err() {
            self.last_reply.abandon(call);
        }
    }

    /// Sends heartbeats while calls are running. Ends with the connection.
    pub async fn pulse(self: Arc<Self>) {
        loop {
            tokio::select! {
                () = self.gone.cancelled() => return,
                () = self.busy.notified() => {}
            }
            loop {
                tokio::select! {
                    () = self.gone.cancelled() => return,
                    () = tokio::time::sleep(HEARTBEAT_EVERY) => {}
                }
                if self.in_flight() == 0 {
                    break;
                }
                // If it is locked, a frame is being sent, which also shows that the server is alive.
                if let Ok(mut out) = self.out.try_lock() {
                    let beat = Envelope { message: Some(Message::Heartbeat(Heartbeat {})), ..Envelope::default() };
                    if self.write(&mut out, &beat, &[], None).await.is_err() {
                        return;
                    }
                }
            }
        }
    }
}

/// The last frame of a call.
pub fn last_frame(call: u64, answer: Result<Message>) -> Envelope {
    let (message, error) = match answer {
        Ok(message) => (Some(message), None),
        Err(error) => (None, Some(convert::error_to_proto(&error))),
    };
    Envelope { call, end: true, message, error, ..Envelope::default() }
}
