//! The replicated state of a cluster: raft groups that share one log in `DATA/raft`. All nodes are members of both groups, and at
//! most five of them vote. A node without a cluster is the only member.
//!
//! ```text
//! group 0   the catalogue: tenants, layouts, namespaces
//! group 1   sessions
//! ```
//! A node that does not lead a group forwards its changes to the leader, and answers when it has applied them itself. So it can
//! read its own changes at once.
//!
//! If the rules of a state machine refuse a command, that is an answer of the state machine. The errors of this module mean
//! that a command was not accepted, or that its result is unknown.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use kvkeep_core::versions::NEWER_RELEASE;
use kvkeep_core::{Error, ErrorKind, MemberId, Result};
use kvkeep_raft::{
    GroupHandle, Journal, Keyspace, LogStore, Member, NoTransport, NodeId, Proposed, RaftGroupId, RaftHost,
    RaftSettings, RaftTransport, RocksLog, StampClock, StateMachine,
};
use kvkeep_tiers::nvme::make_dir;
use tokio::runtime::Handle;

/// A change that was certainly not made is proposed again for this long. In this time, the group elects a new leader.
const RETRY_FOR: Duration = Duration::from_secs(5);
/// Pause between two attempts.
const RETRY_EVERY: Duration = Duration::from_millis(25);
/// Longest time for a read to learn the newest index of its group.
const READ_TIMEOUT: Duration = Duration::from_secs(5);
/// Time between two checks whether a node that joins has its first state.
const STATE_POLL: Duration = Duration::from_millis(10);
/// A node that waits for its first state warns after this time, and again whenever the wait has doubled.
const STATE_WARNING_AFTER: Duration = Duration::from_secs(15);
/// Longest time for another node to take over the leadership when this node stops. An election would take as long.
const HAND_OVER_TIMEOUT: Duration = Duration::from_secs(2);
/// Time for one node to take over, before the next one is tried.
const HAND_OVER_ATTEMPT: Duration = Duration::from_millis(500);
/// Time between two checks whether another node leads.
const HAND_OVER_POLL: Duration = Duration::from_millis(5);

/// First state of a group: keys and values of its state machine.
pub type FirstState = Vec<(Vec<u8>, Vec<u8>)>;

/// The other nodes of a cluster, as far as the replicated state needs them.
pub(crate) trait Peers: RaftTransport {
    /// The number of this node. 0 until it has joined.
    fn member(&self) -> MemberId;

    /// The duration of a tick of raft's clock. A group replaces a silent leader after 10 to 20 of them.
    fn tick(&self) -> Duration;

    /// Lets a raft group receive messages.
    fn add_group(&self, id: RaftGroupId, group: GroupHandle);

    /// Fails if this node is stopping.
    fn check_running(&self) -> Result<()>;

    /// Fails if another node may be unable to apply the commands of this version of the catalogue.
    fn check_commands(&self, version: u32) -> Result<()>;
}

/// The groups of this node.
pub struct Consensus {
    host: RaftHost,
    journal: Arc<Journal>,
    folder: PathBuf,
    node: NodeId,
    /// `None`: this node has no cluster.
    cluster: Option<Arc<dyn Peers>>,
}

impl Consensus {
    /// Returns the folder of the log.
    pub fn folder(data_dir: &Path) -> PathBuf {
        data_dir.join("raft")
    }

    /// Opens the log in `data_dir`. If it does not exist, it is created for the node that `cluster` has joined as, or for the
    /// first node. `clock` returns the time for commands, in milliseconds since 1970. Must be called within a tokio runtime.
    ///
    /// # Errors
    /// `Config` if another process uses the log, `Corrupt`, `Io`.
    pub fn open(data_dir: &Path, clock: StampClock, cluster: Option<Arc<dyn Peers>>) -> Result<Self> {
        let folder = Self::folder(data_dir);
        // RocksDB flushes the content of the folder, but not its name.
        make_dir(&folder).map_err(|e| {
            Error::new(ErrorKind::Io, "cannot create the folder of the raft log")
                .with("path", folder.display())
                .with("cause", e)
        })?;
        let log = RocksLog::open(&folder).map_err(|e| unusable(&e.into(), &folder))?;
        Self::over(Arc::new(log), folder, clock, cluster)
    }

    /// Starts the raft groups with an open log. `folder` is only for errors.
    pub(crate) fn over(
        log: Arc<dyn LogStore<Keyspace>>,
        folder: PathBuf,
        clock: StampClock,
        cluster: Option<Arc<dyn Peers>>,
    ) -> Result<Self> {
        let owner = Journal::owner(&*log).map_err(|e| unusable(&e, &folder))?;
        let joined = || NodeId::new(cluster.as_ref()?.member().0).ok();
        let node = owner.or_else(joined).unwrap_or(NodeId::ALONE);
        let journal = Journal::open(log, node).map(Arc::new).map_err(|e| unusable(&e, &folder))?;
        let transport: Arc<dyn RaftTransport> = match &cluster {
            Some(cluster) => Arc::clone(cluster) as _,
            None => Arc::new(NoTransport),
        };
        let mut settings = RaftSettings::new(node, clock);
        settings.tick = cluster.as_ref().map_or(settings.tick, |cluster| cluster.tick());
        let host = RaftHost::start(Arc::clone(&journal), settings, transport).map_err(|e| raft_error(&e))?;
        Ok(Self { host, journal, folder, node, cluster })
    }

    /// Returns the log and its folder, for changes before a group is open.
    pub(crate) fn log(&self) -> (&Journal, &Path) {
        (&self.journal, &self.folder)
    }

    /// Returns the number of this node.
    pub fn member(&self) -> MemberId {
        MemberId(self.node.number())
    }

    /// Whether the log has this group.
    ///
    /// # Errors
    /// `Corrupt`, `Io`.
    pub fn holds(&self, group: RaftGroupId) -> Result<bool> {
        self.journal.holds(group).map_err(|e| unusable(&e, &self.folder))
    }

    /// Returns a value of the state machine of a group, as of the start of this node.
    ///
    /// # Errors
    /// `Corrupt`, `Io`.
    pub fn value(&self, group: RaftGroupId, key: &[u8]) -> Result<Option<Vec<u8>>> {
        self.journal.value(group, key).map_err(|e| unusable(&e, &self.folder))
    }

    /// Opens a group. If the log does not have it, the first node of a cluster begins with the state `first`, and every other node
    /// waits for the state from the cluster. Blocks.
    ///
    /// # Errors
    /// `Corrupt`, `Io`; `Unavailable` if this node stops while it waits.
    pub fn group(
        &self,
        id: RaftGroupId,
        machine: Box<dyn StateMachine>,
        first: impl FnOnce() -> FirstState,
    ) -> Result<ConsensusGroup> {
        if !self.holds(id)? {
            let created = match self.node {
                NodeId::ALONE => self.journal.create(id, &[NodeId::ALONE], &first()),
                _ => self.journal.join(id),
            };
            created.map_err(|e| unusable(&e, &self.folder))?;
        }
        let handle = self.host.open(id, machine).map_err(|e| unusable(&e, &self.folder).with("group", id))?;
        let group = ConsensusGroup { handle, is_shared: self.cluster.is_some() };
        if let Some(cluster) = &self.cluster {
            cluster.add_group(id, group.handle.clone());
            if group.handle.applied() == 0 {
                tracing::info!(group = %id, "waiting for the state of a raft group from the cluster");
            }
            let began = std::time::Instant::now();
            let mut warn_after = STATE_WARNING_AFTER;
            while group.handle.applied() == 0 {
                cluster.check_running()?;
                if began.elapsed() >= warn_after {
                    tracing::warn!(
                        seconds = warn_after.as_secs(),
                        "the cluster's state has not arrived. Run `kvkeep cluster status` on another node to see whether the \
                         leader reaches this node's address and accepts its certificate"
                    );
                    warn_after *= 2;
                }
                std::thread::sleep(STATE_POLL);
            }
        }
        // The last committed entries may not be applied yet. A sole voter can wait for that. With other voters, the node
        // would wait for a majority of them, and a stopped cluster could never start. So it begins with the last applied
        // state.
        if group.is_alone()? {
            group.barrier_blocking()?;
        }
        Ok(group)
    }

    /// Finishes the accepted commands, then stops. Blocks.
    pub fn stop(&self) -> Result<()> {
        self.host.stop().map_err(|e| raft_error(&e))
    }
}

/// One raft group.
#[derive(Clone)]
pub struct ConsensusGroup {
    handle: GroupHandle,
    /// Other nodes can be members of the group.
    is_shared: bool,
}

impl ConsensusGroup {
    /// Proposes a command and returns the answer of the state machine. The command is synced in the log and applied then.
    ///
    /// # Errors
    /// `Throttled` if too many commands are waiting (this one was not accepted), `Unavailable` if the group has failed, stops, or
    /// has no leader.
    pub async fn propose<T: 'static>(&self, command: Vec<u8>) -> Result<T> {
        if !self.is_shared {
            return self.propose_once(command).await?.map_err(|e| raft_error(&e));
        }
        let until = tokio::time::Instant::now() + RETRY_FOR;
        loop {
            match self.propose_once(command.clone()).await? {
                Err(error) if error.is_retryable() && tokio::time::Instant::now() < until => {
                    tokio::time::sleep(RETRY_EVERY).await;
                }
                answer => return answer.map_err(|e| raft_error(&e)),
            }
        }
    }

    async fn propose_once<T: 'static>(&self, command: Vec<u8>) -> Result<kvkeep_raft::error::Result<T>> {
        match self.handle.propose(command).map_err(|e| raft_error(&e))? {
            Proposed::Queued(pending) => Ok(pending.await.and_then(|answer| answer.take::<T>())),
            Proposed::Overloaded { retry_after } => Err(Error::new(
                ErrorKind::Throttled,
                "too many changes of sessions and namespaces are waiting; this one was not made, try again",
            )
            .retry_after(retry_after)),
        }
    }

    /// Waits until this node has applied all changes that were acknowledged before, on any node. A node without a cluster has
    /// always done so.
    ///
    /// # Errors
    /// `Unavailable` if the group has no leader.
    pub async fn barrier(&self) -> Result<()> {
        if !self.is_shared {
            return Ok(());
        }
        let asked = self.handle.read_barrier().map_err(|e| raft_error(&e))?.queued().ok_or_else(busy)?;
        let no_leader = |_| {
            let message = "no majority of the cluster answers: sessions can be read when it is back";
            Error::new(ErrorKind::Unavailable, message)
        };
        tokio::time::timeout(READ_TIMEOUT, asked).await.map_err(no_leader)?.map(|_| ()).map_err(|e| raft_error(&e))
    }

    /// As [`Self::barrier`], but tries again for this time, so that a group can elect a leader. Returns whether it succeeded.
    /// Must be called within a tokio runtime, on a thread that can block.
    pub fn catch_up_blocking(&self, timeout: Duration) -> bool {
        let catching_up = async {
            while let Err(error) = self.barrier().await {
                tracing::info!(%error, "waiting for the newest namespaces of the cluster");
                tokio::time::sleep(RETRY_EVERY).await;
            }
        };
        Handle::current().block_on(async { tokio::time::timeout(timeout, catching_up).await.is_ok() })
    }

    /// Returns the members of the group.
    ///
    /// # Errors
    /// As [`Self::propose`].
    pub async fn members(&self) -> Result<Vec<Member>> {
        let asked = self.handle.members().map_err(|e| raft_error(&e))?.queued().ok_or_else(busy)?;
        asked.await.map_err(|e| raft_error(&e))
    }

    /// Returns the group's handle, for changes of its members.
    pub(crate) fn handle(&self) -> &GroupHandle {
        &self.handle
    }

    /// Transfers the leadership from this node to another one.
    ///
    /// # Errors
    /// `Unavailable` if this node is not the leader.
    pub fn transfer_leader(&self, to: NodeId) -> Result<()> {
        self.handle.transfer_leader(to).map_err(|e| raft_error(&e))
    }

    /// Lets another voter lead the group, if this node does: the one with the most entries among those that `answers` accepts.
    /// Returns when it leads, or after [`HAND_OVER_TIMEOUT`]. This node remains a member and can still forward changes.
    pub async fn hand_over(&self, answers: impl Fn(MemberId) -> bool) {
        let until = tokio::time::Instant::now() + HAND_OVER_TIMEOUT;
        let mut tried = Vec::new();
        while self.leads() && tokio::time::Instant::now() < until {
            let Ok(mut members) = self.members().await else { return };
            let can_lead = |m: &Member| m.votes && m.node != self.handle.node() && answers(MemberId(m.node.number()));
            members.retain(|member| can_lead(member) && !tried.contains(&member.node));
            let Some(next) = members.iter().max_by_key(|member| member.matched) else { return };
            tried.push(next.node);
            // This fails only if another node leads already.
            let _ = self.transfer_leader(next.node);
            let attempt = until.min(tokio::time::Instant::now() + HAND_OVER_ATTEMPT);
            // During a change of the leader, there is none for a moment.
            while self.leader().is_none_or(|leader| leader == self.member()) && tokio::time::Instant::now() < attempt {
                tokio::time::sleep(HAND_OVER_POLL).await;
            }
        }
    }

    /// Returns the node that leads the group, if there is one.
    pub fn leader(&self) -> Option<MemberId> {
        self.handle.leader().map(|node| MemberId(node.number()))
    }

    /// As [`Self::propose`]. Blocks.
    #[cfg(test)]
    pub fn propose_blocking<T: 'static>(&self, command: Vec<u8>) -> Result<T> {
        let proposed = self.handle.propose(command).map_err(|e| raft_error(&e))?;
        let answer = proposed.queued().ok_or_else(busy)?.wait().map_err(|e| raft_error(&e))?;
        answer.take::<T>().map_err(|e| raft_error(&e))
    }

    /// Returns the number of this node.
    pub fn member(&self) -> MemberId {
        MemberId(self.handle.node().number())
    }

    /// Returns whether this node leads the group.
    pub fn leads(&self) -> bool {
        self.handle.leads()
    }

    /// Returns the index of the last applied entry.
    pub fn applied(&self) -> u64 {
        self.handle.applied()
    }

    /// Returns the error because of which the group accepts no commands any more, if there was one.
    pub fn failure(&self) -> Option<Error> {
        self.handle.failure().map(|e| raft_error(&e))
    }

    /// Returns whether this node is the only voter.
    pub(crate) fn is_alone(&self) -> Result<bool> {
        Ok(self.members_blocking()?.iter().all(|member| !member.votes || member.node == self.handle.node()))
    }

    /// As [`Self::members`]. Blocks.
    pub(crate) fn members_blocking(&self) -> Result<Vec<Member>> {
        let asked = self.handle.members().map_err(|e| raft_error(&e))?;
        asked.queued().ok_or_else(busy)?.wait().map_err(|e| raft_error(&e))
    }

    /// Waits until all commands that were acknowledged before are applied.
    pub(crate) fn barrier_blocking(&self) -> Result<()> {
        let asked = self.handle.read_barrier().map_err(|e| raft_error(&e))?;
        asked.queued().ok_or_else(busy)?.wait().map_err(|e| raft_error(&e))?;
        Ok(())
    }
}

fn busy() -> Error {
    Error::new(ErrorKind::Throttled, "the raft group is overloaded; try again")
}

/// The error if a node cannot start because of its log.
pub(crate) fn unusable(e: &kvkeep_raft::Error, folder: &Path) -> Error {
    use kvkeep_raft::ErrorKind as Raft;
    let kind = if e.to_string().contains(NEWER_RELEASE) { Raft::NewerVersion } else { e.kind() };
    let (kind, message) = match kind {
        Raft::Corrupt | Raft::Broken => (
            ErrorKind::Corrupt,
            "the raft log is damaged, and all blocks need it. Copy the folder first. Then follow the cause. If it names no next \
             step, restore the folder from a backup. The last resort is to move the data folder away and start empty",
        ),
        Raft::NewerVersion => (ErrorKind::Config, "the raft log was written by a newer version: start that version"),
        Raft::Machine => (
            ErrorKind::Corrupt,
            "cannot read the commands in the raft log: start the version that wrote them, or restore the folder from a backup",
        ),
        // RocksDB also returns this error if a file was removed.
        Raft::Io => {
            (ErrorKind::Io, "cannot read or write the raft log: check the disk, or restore the folder from a backup")
        }
        _ => return raft_error(e).with("path", folder.display()),
    };
    Error::new(kind, message).with("path", folder.display()).with("cause", e)
}

/// Converts an error of raft.
pub(crate) fn raft_error(e: &kvkeep_raft::Error) -> Error {
    use kvkeep_raft::ErrorKind as Raft;
    let (kind, message) = match e.kind() {
        Raft::InvalidArgument => (ErrorKind::TooLarge, "the change is too large; split it"),
        Raft::Conflict => (ErrorKind::Config, "another process uses the raft log, or it belongs to another node"),
        Raft::Corrupt | Raft::NewerVersion | Raft::UnknownGroup | Raft::Machine | Raft::Broken => {
            (ErrorKind::Corrupt, "cannot read the raft log")
        }
        Raft::Io | Raft::Poisoned => {
            (ErrorKind::Io, "a write of the raft log has failed; restart the node to make further changes")
        }
        Raft::NotLeader | Raft::Superseded | Raft::Stopped => {
            (ErrorKind::Unavailable, "the change was not made; try again")
        }
        Raft::Unknown => (
            ErrorKind::Late,
            "it is unknown whether the change was made or will be made: check the state before you try again",
        ),
    };
    Error::new(kind, message).with("cause", e)
}
