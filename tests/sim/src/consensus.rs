//! The product's raft groups on a simulated node: requests, the state machine of the sessions, and the transport.

use std::future::poll_fn;
use std::sync::Arc;
use std::task::{Poll, Waker};
use std::time::Duration;

use kvkeep_core::session::{Session, SessionCommand, SessionTable};
use kvkeep_core::{Error, ErrorKind, MemberId, Result};
use kvkeep_raft::{
    ApplyOutput, CommittedEntry, GroupHandle, Member, Message, MessageType, NodeId, Proposed, RaftGroupId,
    RaftTransport, SnapshotReceiver, SnapshotSink, StateMachine, StateMachineError, StateWrites,
};
use parking_lot::{Mutex, RwLock};

use crate::Bug;
use crate::kubernetes::send_raft;
use crate::machine::SessionMachine;
use crate::network::Cluster;
use crate::node::Host;
use crate::world::World;

/// As in `kvstore/node/src/catalogue/consensus.rs`.
const RETRY_FOR: Duration = Duration::from_secs(5);
const RETRY_EVERY: Duration = Duration::from_millis(25);
const READ_TIMEOUT: Duration = Duration::from_secs(5);

/// Wakes the task that runs the raft engine.
#[derive(Default)]
pub struct Signal(Mutex<(bool, Option<Waker>)>);

impl Signal {
    pub fn set(&self) {
        let mut state = self.0.lock();
        state.0 = true;
        if let Some(waker) = state.1.take() {
            waker.wake();
        }
    }

    pub async fn wait(&self) {
        let wait = poll_fn(|context| {
            let mut state = self.0.lock();
            if std::mem::take(&mut state.0) {
                return Poll::Ready(());
            }
            state.1 = Some(context.waker().clone());
            Poll::Pending
        });
        wait.await;
    }
}

/// A raft group on one node.
#[derive(Clone)]
pub struct SimGroup {
    pub handle: GroupHandle,
    pub events: Arc<Signal>,
    pub world: Arc<World>,
}

impl SimGroup {
    /// Waits until this node has applied all acknowledged changes.
    pub async fn barrier(&self) -> Result<()> {
        let asked = self.handle.read_barrier().map_err(|e| raft_error(&e))?.queued().ok_or_else(unavailable)?;
        self.events.set();
        let read = self.world.timeout(READ_TIMEOUT, asked).await.ok_or_else(unavailable)?;
        read.map(drop).map_err(|e| raft_error(&e))
    }

    /// The members in the state of this node.
    pub async fn members(&self) -> Result<Vec<Member>> {
        let asked = self.handle.members().map_err(|e| raft_error(&e))?.queued().ok_or_else(unavailable)?;
        self.events.set();
        asked.await.map_err(|e| raft_error(&e))
    }

    /// Makes a change, and returns the answer of the state machine.
    pub async fn change<T: Send + 'static>(&self, command: Vec<u8>) -> Result<T> {
        let until = self.world.now() + RETRY_FOR;
        loop {
            match self.propose(command.clone()).await {
                Err(error) if error.is_retryable() && self.world.now() < until => self.world.sleep(RETRY_EVERY).await,
                answer => return answer.map_err(|e| raft_error(&e))?,
            }
        }
    }

    async fn propose<T: 'static>(&self, command: Vec<u8>) -> kvkeep_raft::error::Result<Result<T>> {
        let proposed = self.handle.propose(command)?;
        self.events.set();
        match proposed {
            Proposed::Queued(pending) => pending.await?.take(),
            Proposed::Overloaded { .. } => Ok(Err(Error::new(ErrorKind::Throttled, "too many changes are waiting"))),
        }
    }

    pub fn receive(&self, message: Message) {
        self.handle.receive(message);
        self.events.set();
    }
}

fn unavailable() -> Error {
    Error::new(ErrorKind::Unavailable, "no majority answers")
}

fn raft_error(e: &kvkeep_raft::Error) -> Error {
    let kind = if e.kind() == kvkeep_raft::ErrorKind::Unknown { ErrorKind::Late } else { ErrorKind::Unavailable };
    Error::new(kind, "the change was not made, or its result is unknown").with("cause", e)
}

/// The state machine of the product. Some planted bugs change its commands.
pub struct Machine {
    pub inner: SessionMachine,
    pub sessions: Arc<RwLock<SessionTable>>,
    pub cluster: Arc<Cluster>,
    pub member: MemberId,
}

impl Machine {
    fn plant(&self, bytes: &[u8]) -> Option<Vec<u8>> {
        let mut command = SessionCommand::decode(bytes).ok()?;
        let sessions = self.sessions.read();
        match (&mut command, self.cluster.bug?) {
            (SessionCommand::Append { acks, .. }, Bug::StaleAcks) => {
                acks.iter_mut().for_each(|ack| ack.gc_epoch = sessions.gc_epoch(ack.node));
            }
            (SessionCommand::Report { node, complete, .. }, Bug::LateReport) => {
                for (name, _, checked) in complete {
                    let replicas = sessions.get(name).map(|session| &session.replicas);
                    let replica = replicas.into_iter().flatten().find(|replica| replica.node == *node);
                    *checked = replica.map_or(*checked, |replica| replica.incomplete_since);
                }
            }
            (SessionCommand::RemoveReplica { complete, .. }, Bug::EarlyRemoval) => complete.clear(),
            (SessionCommand::Enter { since, .. }, Bug::OldLookup) => *since = u64::MAX,
            (SessionCommand::Leave(leaving), Bug::LeaveChanged) => {
                for one in leaving {
                    let now = sessions.get(&one.name)?;
                    one.revision = now.revision();
                    one.properties = Session::clone(now);
                }
            }
            _ => return None,
        }
        Some(command.encode())
    }
}

impl StateMachine for Machine {
    fn clear(&mut self) {
        self.inner.clear();
    }

    fn load(&mut self, key: &[u8], value: &[u8]) -> Result<(), StateMachineError> {
        self.inner.load(key, value)
    }

    fn loaded(&mut self) -> Result<(), StateMachineError> {
        self.inner.loaded()
    }

    fn apply(
        &mut self,
        entry: CommittedEntry<'_>,
        writes: &mut StateWrites<'_>,
    ) -> Result<ApplyOutput, StateMachineError> {
        let planted = self.plant(entry.command);
        let command = planted.as_deref().unwrap_or(entry.command);
        let disks = &self.cluster.disks;
        self.cluster.promises.lock().applied(self.member, entry.index, entry.clock_ms, command, disks);
        self.inner.apply(CommittedEntry { command, ..entry }, writes)
    }
}

/// Sends raft's messages through the simulated network.
pub struct Transport {
    pub cluster: Arc<Cluster>,
    pub host: Host,
}

impl RaftTransport for Transport {
    fn send(&self, id: RaftGroupId, messages: Vec<Message>) {
        for message in messages {
            if let Some(server) = &self.host.server {
                send_raft(server, id, message);
                continue;
            }
            let to = MemberId(message.to);
            if message.get_msg_type() != MessageType::MsgPropose && self.cluster.world.chance(1) {
                let again = message.clone();
                self.cluster.send(self.host.process, to, move |node| async move { node.group(id).receive(again) });
            }
            self.cluster.send(self.host.process, to, move |node| async move { node.group(id).receive(message) });
        }
    }

    fn open_snapshot(&self, id: RaftGroupId, to: NodeId) -> kvkeep_raft::error::Result<Box<dyn SnapshotSink>> {
        let from = self.host.process;
        let node = self.cluster.route(from, MemberId(to.number())).and_then(|to| {
            let is_cut = self.cluster.links.lock().cut.contains(&(from, to))
                || self.cluster.world.chance(20)
                || self.cluster.is_refused(from, to);
            self.cluster.nodes.lock().get(&to).cloned().filter(|_| !is_cut)
        });
        let Some(node) = node else {
            return Err(kvkeep_raft::Error::new(kvkeep_raft::ErrorKind::Io, "the member cannot be reached"));
        };
        let receiver = node.group(id).handle.receive_snapshot()?;
        Ok(Box::new(Snapshot { events: Arc::clone(&node.group(id).events), receiver }))
    }
}

/// A snapshot on its way to another node.
struct Snapshot {
    events: Arc<Signal>,
    receiver: SnapshotReceiver,
}

impl SnapshotSink for Snapshot {
    fn write(&mut self, piece: &[u8]) -> kvkeep_raft::error::Result<()> {
        self.receiver.write(piece)
    }

    fn finish(self: Box<Self>) -> kvkeep_raft::error::Result<()> {
        Box::new(self.receiver).finish()?;
        self.events.set();
        Ok(())
    }
}
