//! [`RaftGroup`]: one raft group on this node, without threads and clocks. `log` is the log that raft reads, `state` the
//! stored state of the state machine, `waiting` the requests that must be answered, and `learners` the messages that can wait.
//!
//! The correctness depends on the order of a turn:
//!
//! ```text
//! take proposals, reads, messages, ticks
//! while raft has something ready:
//!     send the messages of a leader at once             (it may replicate entries that it has not persisted itself)
//!     snapshot, entries, hard state -> the turn's batch; they can be read from memory before raft continues
//!     committed entries -> state machine; its writes, the last applied index and a commit that is not lower -> same batch
//!     answer the proposals: committed entries were persisted before
//! the batch is written and synced, with those of other groups and turns
//! persisted: report it to raft; send the messages of a follower
//! ```
//! A member that does not lead the group forwards its proposals to the leader, and answers them when it applies their entries.
//! A snapshot takes longer ([`crate::snapshot`]). When the batch is persisted, the state machine reads the snapshot on
//! another thread. Until this has ended, raft gets no report of persisted entries, and so has nothing to apply.

mod learners;
pub(crate) mod log;
pub(crate) mod state;
#[cfg(test)]
mod tests;
pub(crate) mod waiting;

use std::sync::Arc;
use std::sync::OnceLock;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};

use parking_lot::Mutex;
use prost_for_raft::Message as _;
use raft::eraftpb::{ConfChange, ConfChangeV2, Entry, EntryType, Message, MessageType, Snapshot};
use raft::{Changer, Progress, ProgressState, RawNode, SnapshotStatus, StateRole};

use self::learners::LearnerBatches;
use self::log::GroupLog;
use self::state::{IncomingSnapshot, ReceivedState, clear_unused, load, refused};
use self::waiting::{PendingRequests, Permit, ProposalResult, Responder};
use crate::error::{Error, ErrorKind, Result};
use crate::format::entry::{self, ForwardedId};
use crate::format::records::check_members;
use crate::ids::{NodeId, RaftGroupId};
use crate::journal::Journal;
use crate::logger::logger;
use crate::machine::{ApplyOutput, CommittedEntry, StateMachine, StateWrites};
use crate::members::{Member, MemberChange, conf_change};
use crate::settings::RaftSettings;
use crate::store::WriteOp;

/// Number of requests that a node can send to the leader per millisecond on average, as a power of 2.
const FORWARDED_BITS: u32 = 16;

/// The state of a group that its handles can read.
#[derive(Debug, Default)]
pub(crate) struct GroupStatus {
    /// Number of requests that were accepted but not answered.
    pub requests: Arc<AtomicUsize>,
    /// Number of messages from other members that were received but not processed.
    pub messages: Arc<AtomicUsize>,
    pub failed: OnceLock<Error>,
    /// 0 if there is none.
    pub leader: AtomicU64,
    pub term: AtomicU64,
    pub applied: AtomicU64,
    pub incoming: Mutex<IncomingSnapshot>,
}

/// An event of one group.
pub(crate) enum GroupEvent {
    Propose { command: Vec<u8>, responder: Responder<ProposalResult> },
    ChangeMembers { changes: Vec<MemberChange>, responder: Responder<ProposalResult> },
    Read(Responder<u64>),
    Members(Responder<Vec<Member>>),
    TransferLeader(NodeId),
    Message(Box<Message>, Permit),
    Snapshot(Box<Message>),
    Unreachable(NodeId),
}

impl GroupEvent {
    /// Answers the event with an error, because the group does not exist.
    pub fn refuse(self, error: Error) {
        match self {
            Self::Propose { responder, .. } | Self::ChangeMembers { responder, .. } => responder.respond(Err(error)),
            Self::Read(responder) => responder.respond(Err(error)),
            Self::Members(responder) => responder.respond(Err(error)),
            Self::TransferLeader(_) | Self::Message(..) | Self::Snapshot(_) | Self::Unreachable(_) => {}
        }
    }
}

/// The results of one group in a turn. They are kept separate from those of the other groups until they are complete.
#[derive(Debug, Default)]
pub(crate) struct Staged {
    pub changes: Vec<WriteOp>,
    pub sync: bool,
    /// Number of the last ready; 0 if there was none.
    pub number: u64,
    /// Messages to send at once.
    pub now: Vec<Message>,
    /// Messages to send when the batch is durable. This includes snapshots, which are read from the store.
    pub after: Vec<Message>,
}

/// A snapshot that has replaced log and state, but that the state machine has not read yet.
#[derive(Clone, Copy, Debug)]
struct Installing {
    /// The number of the `Ready` with this snapshot.
    number: u64,
    index: u64,
    /// Number of the last ready that was persisted. It is reported to raft later, because raft would otherwise apply the
    /// entries after the snapshot.
    persisted: u64,
}

/// One group.
pub struct RaftGroup {
    id: RaftGroupId,
    node: RawNode<GroupLog>,
    /// `None` while it reads a snapshot on another thread.
    machine: Option<Box<dyn StateMachine>>,
    /// Proposals of this turn that were not passed to raft yet.
    proposals: Vec<(Entry, Responder<ProposalResult>)>,
    waiting: PendingRequests,
    learners: LearnerBatches,
    /// Number of requests for reads.
    read_requests: u64,
    installing: Option<Installing>,
    status: Arc<GroupStatus>,
    settings: RaftSettings,
}

impl RaftGroup {
    /// Opens a group of the journal's store and loads the last stored state into its state machine.
    ///
    /// # Errors
    /// `UnknownGroup`, `Corrupt`, `NewerVersion`, `Machine`, `Io`.
    pub(crate) fn open(
        journal: &Journal,
        settings: &RaftSettings,
        id: RaftGroupId,
        mut machine: Box<dyn StateMachine>,
        status: Arc<GroupStatus>,
    ) -> Result<Self> {
        let log = GroupLog::open(Arc::clone(journal.store()), id, settings)?;
        load(id, journal, &mut *machine)?;
        clear_unused(id, journal, log.applied().area.other())?;
        let applied = log.applied().index;
        status.applied.store(applied, Ordering::Release);
        let node = RawNode::new(&settings.raft(applied), log, &logger(id)).map_err(|e| broken("open", id, &e))?;
        let mut group = Self {
            id,
            node,
            machine: Some(machine),
            proposals: Vec::new(),
            // The numbers of requests to the leader follow from the time, so that a restart does not use one again.
            waiting: PendingRequests::new(settings.proposal_ticks(), (settings.clock)() << FORWARDED_BITS),
            learners: LearnerBatches::default(),
            read_requests: 0,
            installing: None,
            status,
            settings: settings.clone(),
        };
        // A sole voter need not wait for an election timeout.
        if group.is_sole_voter() {
            group.node.campaign().map_err(|e| broken("campaign", id, &e))?;
        }
        Ok(group)
    }

    pub(crate) fn id(&self) -> RaftGroupId {
        self.id
    }

    pub(crate) fn waits(&self) -> bool {
        !self.waiting.is_empty()
    }

    pub(crate) fn take(&mut self, event: GroupEvent) -> Result<()> {
        match event {
            GroupEvent::Propose { command, responder } => self.propose(&command, responder),
            GroupEvent::ChangeMembers { changes, responder } => return self.change_members(&changes, responder),
            GroupEvent::Message(message, permit) => {
                drop(permit);
                return self.receive(*message);
            }
            GroupEvent::Snapshot(message) => return self.receive_snapshot(*message),
            GroupEvent::Read(responder) => self.read(responder),
            GroupEvent::Members(responder) => responder.respond(Ok(self.members())),
            GroupEvent::TransferLeader(to) => self.node.transfer_leader(to.number()),
            GroupEvent::Unreachable(member) => self.node.report_unreachable(member.number()),
        }
        Ok(())
    }

    fn leads(&self) -> bool {
        self.node.raft.state == StateRole::Leader
    }

    fn propose(&mut self, command: &[u8], responder: Responder<ProposalResult>) {
        let data = entry::stamped((self.settings.clock)(), command);
        self.proposals.push((Entry { data, ..Entry::default() }, responder));
    }

    /// Passes all proposals of a turn to raft together, because raft sends a message to each member in every call.
    fn propose_all(&mut self) -> Result<()> {
        if self.proposals.is_empty() {
            return Ok(());
        }
        let proposals = std::mem::take(&mut self.proposals);
        if !self.leads() {
            return self.forward(proposals);
        }
        let (entries, responders) = proposals.into_iter().unzip();
        let proposed = self.node.raft.step(self.proposal_message(entries));
        self.proposed(proposed, responders)
    }

    fn proposal_message(&self, entries: Vec<Entry>) -> Message {
        let mut message = Message { from: self.settings.node.number(), entries, ..Message::default() };
        message.set_msg_type(MessageType::MsgPropose);
        message
    }

    /// Sends proposals to the leader. This node has their results when it applies their entries.
    fn forward(&mut self, proposals: Vec<(Entry, Responder<ProposalResult>)>) -> Result<()> {
        let (node, term) = (self.settings.node.number(), self.node.raft.term);
        let mut first = None;
        let mut entries = Vec::with_capacity(proposals.len());
        for (entry, responder) in proposals {
            let number = self.waiting.forward(term, responder);
            first.get_or_insert(number);
            entries.push(Entry { context: ForwardedId { node, number, term }.encode(), ..entry });
        }
        // Raft sends the message to the leader.
        let error = match self.node.raft.step(self.proposal_message(entries)) {
            Ok(()) => return Ok(()),
            Err(raft::Error::ProposalDropped) => self.not_leader("the group has no leader at the moment"),
            Err(e) => broken("forward", self.id, &e),
        };
        self.waiting.refuse_forwarded(first.unwrap_or_default(), &error);
        if error.kind() == ErrorKind::NotLeader { Ok(()) } else { Err(error) }
    }

    /// Accepts the proposals of another member only in the term in which it has sent them. So a member can be certain that a
    /// command of an earlier term is lost.
    fn accept_forwarded(&mut self, message: &mut Message) {
        let (term, stamp_ms, leads) = (self.node.raft.term, (self.settings.clock)(), self.leads());
        message.entries.retain(|e| leads && ForwardedId::decode(&e.context).is_some_and(|id| id.term == term));
        for entry in &mut message.entries {
            entry::stamp_again(&mut entry.data, stamp_ms);
        }
    }

    fn proposed(&mut self, proposed: raft::Result<()>, responders: Vec<Responder<ProposalResult>>) -> Result<()> {
        let error = match proposed {
            // This says only where the entries are in the log. Their result is known when entries with these indexes are
            // applied.
            Ok(()) => {
                let (last, term) = (self.node.raft.raft_log.last_index(), self.node.raft.term);
                let first = last + 1 - responders.len() as u64;
                for (index, responder) in (first..).zip(responders) {
                    self.waiting.proposed(index, term, responder);
                }
                return Ok(());
            }
            Err(raft::Error::ProposalDropped) => self.not_leader("the group accepts no proposals at the moment"),
            Err(e) => broken("propose", self.id, &e),
        };
        responders.into_iter().for_each(|r| r.respond(Err(error.clone())));
        if error.kind() == ErrorKind::NotLeader { Ok(()) } else { Err(error) }
    }

    fn change_members(&mut self, changes: &[MemberChange], responder: Responder<ProposalResult>) -> Result<()> {
        let change = conf_change(changes);
        if let Err(e) = self.check_change(changes, &change) {
            responder.respond(Err(e));
            return Ok(());
        }
        let proposed = self.node.propose_conf_change(Vec::new(), change);
        self.proposed(proposed, vec![responder])
    }

    /// Raft replaces a change that comes too early by an empty entry, and all members stop at an impossible change.
    /// Therefore both are refused here.
    fn check_change(&self, changes: &[MemberChange], change: &ConfChangeV2) -> Result<()> {
        if !self.leads() {
            return Err(self.not_leader("this node does not lead the group"));
        }
        let invalid = |message| Error::new(ErrorKind::InvalidArgument, message).with("group", self.id);
        if changes.is_empty() {
            return Err(invalid("the list of member changes is empty"));
        }
        let keeps_vote = |c: &MemberChange| c.node() != self.settings.node || matches!(c, MemberChange::AddVoter(_));
        if !changes.iter().all(keeps_vote) {
            return Err(invalid("the leader cannot remove itself: transfer the leadership first"));
        }
        if self.node.raft.has_pending_conf() || !self.node.store().applied().members.voters_outgoing.is_empty() {
            return Err(Error::new(ErrorKind::Conflict, "the members are being changed already; try again")
                .with("group", self.id));
        }
        let mut changer = Changer::new(self.node.raft.prs());
        let changed = match change.enter_joint() {
            Some(auto_leave) => changer.enter_joint(auto_leave, &change.changes),
            None => changer.simple(&change.changes),
        };
        let (members, _) = changed.map_err(|e| invalid("the members cannot be changed like this").with("cause", e))?;
        check_members(&members.to_conf_state())
    }

    fn members(&self) -> Vec<Member> {
        let members = &self.node.store().applied().members;
        let matched = |node| self.node.raft.prs().get(node).filter(|_| self.leads()).map_or(0, |p| p.matched);
        let outgoing = members.voters_outgoing.iter().filter(|node| !members.voters.contains(node));
        let voters = members.voters.iter().chain(outgoing).map(|node| (node, true));
        let all = voters.chain(members.learners.iter().map(|node| (node, false)));
        all.filter_map(|(&node, votes)| Some(Member { node: NodeId::new(node).ok()?, votes, matched: matched(node) }))
            .collect()
    }

    fn not_leader(&self, message: &'static str) -> Error {
        let error = Error::new(ErrorKind::NotLeader, message).with("group", self.id);
        match self.node.raft.leader_id {
            0 => error,
            leader => error.with("leader", leader),
        }
    }

    fn read(&mut self, responder: Responder<u64>) {
        let id = self.waiting.read(responder);
        self.ask_for_read(id);
    }

    /// The leader counts by this context which members have confirmed it. So no other request may have the same one, on any member,
    /// after any restart, and if a read is requested again: a late confirmation would count for it, and for all reads before it.
    fn ask_for_read(&mut self, id: u64) {
        self.read_requests += 1;
        let context = [self.settings.node.number(), self.read_requests, id].map(u64::to_be_bytes);
        self.node.read_index(context.concat());
    }

    fn receive(&mut self, mut message: Message) -> Result<()> {
        if message.get_msg_type() == MessageType::MsgPropose {
            self.accept_forwarded(&mut message);
            if message.entries.is_empty() {
                return Ok(());
            }
            self.learners.awaits(message.from, self.node.raft.raft_log.last_index() + message.entries.len() as u64);
        }
        // A leader announces a commit only up to what this member has acknowledged, so it was synced once.
        let last = self.node.raft.raft_log.last_index();
        let is_current = message.term >= self.node.raft.term;
        if message.get_msg_type() == MessageType::MsgHeartbeat && is_current && message.commit > last {
            let lost = "the log lacks entries that this node has acknowledged, as an outdated copy of its data folder does: start the \
                        node on its newest folder, or on an empty one with --join";
            let error = Error::new(ErrorKind::Corrupt, lost).with("group", self.id);
            return Err(error.with("acknowledged", message.commit).with("last", last));
        }
        // See `tick`.
        if message.get_msg_type() == MessageType::MsgTimeoutNow && self.is_installing() {
            return Ok(());
        }
        match self.node.step(message) {
            // The message is from a node that is not a member (any more, or yet), or of a kind that members do not send.
            Ok(()) => Ok(()),
            Err(raft::Error::StepPeerNotFound | raft::Error::StepLocalMsg | raft::Error::ProposalDropped) => Ok(()),
            Err(e) => Err(broken("take a message", self.id, &e)),
        }
    }

    /// The state is already in the unused area of the store.
    fn receive_snapshot(&mut self, message: Message) -> Result<()> {
        self.receive(message)?;
        if self.node.snap().is_none() {
            // The snapshot is from a former leader, or not needed any more. The next one clears the area.
            self.status.incoming.lock().installing = false;
        }
        Ok(())
    }

    fn is_installing(&self) -> bool {
        self.installing.is_some() || self.node.snap().is_some()
    }

    pub(crate) fn tick(&mut self) {
        // The proposals of a sole voter depend only on its own disk. Their result will be known, and the caller may need it.
        if !self.is_sole_voter() {
            self.waiting.tick();
        }
        // A candidate must have persisted and applied its snapshot, or raft panics. So its clock stops until then.
        if !self.is_installing() {
            self.node.tick();
        }
        self.learners.tick(self.node.raft.raft_log.last_index());
        self.ask_for_reads();
    }

    fn is_sole_voter(&self) -> bool {
        let members = &self.node.store().applied().members;
        members.voters == [self.node.raft.id] && members.voters_outgoing.is_empty()
    }

    fn ask_for_reads(&mut self) {
        for id in self.waiting.reads_without_index() {
            self.ask_for_read(id);
        }
    }

    /// Adds everything that is ready to the turn.
    pub(crate) fn ready(&mut self, staged: &mut Staged) -> Result<()> {
        self.propose_all()?;
        while self.node.has_ready() {
            let mut rd = self.node.ready();
            staged.number = rd.number();
            staged.sync |= rd.must_sync();
            for message in rd.take_messages() {
                let is_snapshot = message.get_msg_type() == MessageType::MsgSnapshot;
                if is_snapshot { &mut staged.after } else { &mut staged.now }.push(message);
            }
            for read in rd.take_read_states() {
                if let Some(id) = read.request_ctx.last_chunk() {
                    self.waiting.read_index(u64::from_be_bytes(*id), read.index);
                }
            }
            if !rd.snapshot().is_empty() {
                self.install(rd.number(), rd.snapshot(), &mut staged.changes)?;
            }
            let entries = rd.take_entries();
            self.node.mut_store().append(entries, &mut staged.changes);
            if let Some(hs) = rd.hs() {
                self.node.mut_store().set_hard(hs.clone(), &mut staged.changes);
            }
            staged.after.extend(rd.take_persisted_messages());
            let committed = rd.take_committed_entries();
            // After a power cut, this node must not wait for the vote of a member that was removed and has stopped.
            staged.sync |= committed.iter().any(|e| e.get_entry_type() != EntryType::EntryNormal);
            self.node.advance_append_async(rd);
            self.apply(committed, &mut staged.changes)?;
        }
        let leads = self.leads();
        let progress = self.node.raft.prs();
        let follows = |member| progress.get(member).is_some_and(|p| p.state == ProgressState::Replicate);
        let can_wait = |member| leads && !progress.conf().voters().contains(member) && follows(member);
        staged.now = self.learners.filter(std::mem::take(&mut staged.now), can_wait);
        if self.installing.is_none() {
            self.waiting.answer_reads(self.node.store().applied().index);
        }
        self.status.leader.store(self.node.raft.leader_id, Ordering::Release);
        self.status.term.store(self.node.raft.term, Ordering::Release);
        Ok(())
    }

    fn install(&mut self, number: u64, snapshot: &Snapshot, changes: &mut Vec<WriteOp>) -> Result<()> {
        let meta = snapshot.get_metadata();
        self.node.mut_store().install(meta, ReceivedState::decode(&snapshot.data)?, changes)?;
        self.waiting.snapshot_installed(meta.index);
        self.installing = Some(Installing { number, index: meta.index, persisted: 0 });
        Ok(())
    }

    fn apply(&mut self, entries: Vec<Entry>, changes: &mut Vec<WriteOp>) -> Result<()> {
        let Some(last) = entries.last().map(|e| e.index) else { return Ok(()) };
        let area = self.node.store().applied().area;
        let begins_term = entries.iter().any(|e| e.data.is_empty());
        for e in entries {
            let mut clock_ms = self.node.store().applied().clock_ms;
            let mut reply: ApplyOutput = Box::new(());
            // Check the type first, because leaving a joint configuration is a change of members without data.
            match e.get_entry_type() {
                kind @ (EntryType::EntryConfChange | EntryType::EntryConfChangeV2) => {
                    let changed = match kind {
                        EntryType::EntryConfChange => {
                            ConfChange::decode(&e.data[..]).map(|change| self.node.apply_conf_change(&change))
                        }
                        _ => ConfChangeV2::decode(&e.data[..]).map(|change| self.node.apply_conf_change(&change)),
                    };
                    let members = changed
                        .map_err(|err| unreadable(self.id, &e, &err))?
                        .map_err(|e| broken("change members", self.id, &e))?;
                    self.node.mut_store().set_members(members)?;
                    // A leader can inherit its own removal from the one before it. Raft would let it go on, and then panic.
                    if self.leads() && !self.node.raft.promotable() {
                        let term = self.node.raft.term;
                        self.node.raft.become_follower(term, raft::INVALID_ID);
                    }
                }
                // The first entry in the term of a leader.
                EntryType::EntryNormal if e.data.is_empty() => {}
                EntryType::EntryNormal => {
                    let (stamp_ms, command) = entry::unstamped(&e.data)?;
                    clock_ms = clock_ms.max(stamp_ms);
                    let committed = CommittedEntry { index: e.index, term: e.term, clock_ms, command };
                    let machine = self.machine.as_mut().ok_or_else(|| away(self.id))?;
                    reply = machine
                        .apply(committed, &mut StateWrites::new(self.id, area, changes))
                        .map_err(|r| refused(self.id, &r).with("index", e.index))?;
                }
            }
            self.node.mut_store().entry_applied(&e, clock_ms);
            self.waiting.term_applied(e.term);
            match ForwardedId::decode(&e.context) {
                Some(id) if id.node == self.settings.node.number() => {
                    self.waiting.forwarded_applied(id.number, e.index, reply);
                }
                _ => self.waiting.applied(e.index, e.term, reply),
            }
        }
        self.node.mut_store().write_applied(changes);
        if self.node.store().is_long() {
            let others = self.others();
            self.node.mut_store().cut(others.into_iter(), changes)?;
        }
        self.node.advance_apply_to(last);
        self.status.applied.store(last, Ordering::Release);
        // Raft drops reads while nothing is committed in its term. It may accept them now.
        if begins_term {
            self.ask_for_reads();
        }
        Ok(())
    }

    /// The last entries that the other members have, or will have after the snapshot that is being sent. The leader keeps
    /// the entries after them.
    fn others(&self) -> Vec<u64> {
        let has = |p: &Progress| match p.state {
            ProgressState::Snapshot => p.pending_snapshot,
            ProgressState::Probe => p.next_idx.saturating_sub(1),
            ProgressState::Replicate => p.matched,
        };
        let other = |id: &u64| self.leads() && *id != self.settings.node.number();
        self.node.raft.prs().iter().filter(|(id, _)| other(id)).map(|(_, p)| has(p)).collect()
    }

    /// Index of the last entry that the state machine has applied.
    pub(crate) fn applied(&self) -> u64 {
        self.node.store().applied().index
    }

    /// Reports that all turns up to the one with this ready are durable, including the state as of `applied`. If this state
    /// is from a snapshot, the state machine must read it: the caller passes it back with [`Self::loaded`].
    #[must_use]
    pub(crate) fn persisted(&mut self, number: u64, applied: u64) -> Option<Box<dyn StateMachine>> {
        self.node.mut_store().trim(applied);
        match &mut self.installing {
            Some(installing) if installing.number <= number => {
                installing.persisted = number;
                self.machine.take()
            }
            _ => {
                self.node.on_persist_ready(number);
                None
            }
        }
    }

    /// Takes the state machine back after it has read the snapshot.
    pub(crate) fn loaded(&mut self, machine: Box<dyn StateMachine>) {
        self.machine = Some(machine);
        if let Some(installed) = self.installing.take() {
            self.node.on_persist_ready(installed.persisted);
            self.node.advance_apply_to(installed.index);
            self.status.applied.store(installed.index, Ordering::Release);
            self.status.incoming.lock().installing = false;
        }
    }

    /// Reports whether a snapshot has arrived at another member.
    pub(crate) fn snapshot_sent(&mut self, to: u64, arrived: bool) {
        let status = if arrived { SnapshotStatus::Finish } else { SnapshotStatus::Failure };
        self.node.report_snapshot(to, status);
    }

    /// Ends this group. Others continue.
    pub(crate) fn fail(mut self, error: Error) {
        tracing::error!(group = %self.id, %error, "raft group failed");
        let error = self.node.store().take_failure().unwrap_or(error);
        let error = self.status.failed.get_or_init(|| error).clone();
        self.status.leader.store(0, Ordering::Release);
        self.proposals.drain(..).for_each(|(_, responder)| responder.respond(Err(error.clone())));
        self.waiting.fail(&error);
    }
}

fn broken(doing: &'static str, group: RaftGroupId, cause: &raft::Error) -> Error {
    Error::new(ErrorKind::Broken, "raft refused").with("group", group).with("doing", doing).with("cause", cause)
}

fn away(group: RaftGroupId) -> Error {
    Error::new(ErrorKind::Broken, "an entry was to be applied while the state machine reads a snapshot")
        .with("group", group)
}

fn unreadable(group: RaftGroupId, entry: &Entry, cause: &prost_for_raft::DecodeError) -> Error {
    Error::new(ErrorKind::Corrupt, "a committed change of members cannot be read")
        .with("group", group)
        .with("index", entry.index)
        .with("cause", cause)
}
