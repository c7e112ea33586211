//! The promises of acknowledged appends, compared with the disks after each step.
//!
//! The first rule is the promise in `docs/operation/cluster.md`, whatever the reply to the append says. The others are those of
//! `kvstore/core/src/session/replica_tests.rs`:
//!
//! ```text
//! once an append has returned, the whole session up to its end is on `COPIES` disks
//! a replica that counts as complete has all blocks that its session needs
//! each block is on at least as many disks as have acknowledged it
//! ```
//! A lost disk takes one promised copy of each of its blocks. A replica that becomes complete restores it.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use kvkeep_core::session::{ReplicaAck, Session, SessionCommand, SessionName, SessionOutcome, SessionTable};
use kvkeep_core::{Digest, Durability, MemberId};

use crate::disk::{Disk, number};

/// Number of nodes that must have a durable block.
pub const COPIES: usize = 2;

/// The committed commands, in a state machine that never fails.
#[derive(Default)]
pub struct Promises {
    /// The newest state that a node has applied.
    pub sessions: SessionTable,
    /// Command and index of each entry.
    log: BTreeMap<u64, Vec<u8>>,
    /// Number of copies that each block of a session must have.
    copies: BTreeMap<(u64, Digest), usize>,
    /// The blocks whose append has returned.
    acknowledged: BTreeSet<(u64, Digest)>,
    /// Nodes whose disk was lost, and that have not reported the lost blocks yet.
    pub lost_disks: BTreeSet<MemberId>,
    /// Removals of replicas that were proposed when no disk was known to be lost.
    excused: BTreeSet<Vec<u8>>,
    /// Removals of replicas whose node the admin had removed.
    given_up: BTreeSet<Vec<u8>>,
    /// The moments at which copies were lost with a disk.
    losses: Vec<u64>,
    /// The moment of the last truncation of each session.
    truncated: BTreeMap<u64, u64>,
    last_moment: u64,
    /// The first rule that was broken.
    pub broken: Option<String>,
    /// Whether disks or sessions have changed since the last check.
    pub is_changed: bool,
}

/// The blocks that the replicas of a session must have.
pub fn needed(session: &Session) -> impl Iterator<Item = Digest> + '_ {
    let blocks = (session.durability == Durability::Durable).then(|| session.manifest.iter());
    blocks.into_iter().flatten().chain(session.token_blocks.iter().map(|text| text.digest))
}

impl Promises {
    /// Records the first broken rule.
    pub fn fail(&mut self, rule: impl FnOnce() -> String) {
        if self.broken.is_none() {
            self.broken = Some(rule());
        }
    }

    /// A number that is greater than all earlier ones.
    pub fn moment(&mut self) -> u64 {
        self.last_moment += 1;
        self.last_moment
    }

    /// An append that began at a moment has returned. With it, the session had this many blocks and blocks of token ids.
    pub fn acknowledged(
        &mut self,
        name: &SessionName,
        uid: u64,
        (blocks, texts): (usize, usize),
        began: u64,
        copies: usize,
    ) {
        let Some(session) = self.sessions.get(name).filter(|session| session.uid == uid) else { return };
        // After a truncation, the session can have the blocks of another append in the same place.
        if self.truncated.get(&uid).is_some_and(|at| *at > began) {
            return;
        }
        let promised = copies.saturating_sub(self.losses.iter().filter(|at| **at > began).count());
        let blocks = session.manifest.iter().take(if session.durability == Durability::Durable { blocks } else { 0 });
        for digest in blocks.chain(session.token_blocks.iter().take(texts).map(|text| text.digest)) {
            let copies = self.copies.entry((uid, digest)).or_default();
            *copies = promised.max(*copies);
            self.acknowledged.insert((uid, digest));
        }
        self.is_changed = true;
    }

    /// A node has applied a command. The first one to do so decides what it is.
    pub fn applied(
        &mut self,
        node: MemberId,
        index: u64,
        clock_ms: u64,
        command: &[u8],
        disks: &BTreeMap<MemberId, Arc<Disk>>,
    ) {
        if let Some(known) = self.log.get(&index) {
            if known != command {
                self.fail(|| format!("{node} has applied another command at index {index} than the others"));
            }
            return;
        }
        if let Some((last, _)) = self.log.last_key_value().filter(|(last, _)| **last > index) {
            let last = *last;
            return self.fail(|| format!("{node} has applied index {index} after {last}, but no other node had"));
        }
        self.log.insert(index, command.to_vec());
        self.is_changed = true;
        let command_bytes = command;
        let Ok(command) = SessionCommand::decode(command_bytes) else {
            return self.fail(|| format!("the command at index {index} cannot be read"));
        };
        let is_valid = |ack: &&ReplicaAck| ack.gc_epoch != 0 && self.sessions.gc_epoch(ack.node) == ack.gc_epoch;
        let valid = Vec::from_iter(command.acks().iter().filter(is_valid).map(|ack| ack.node));
        let inner = match command.clone() {
            SessionCommand::Enter { command, .. } | SessionCommand::IfCopies { command, .. } => *command,
            command => command,
        };
        let built_uid = match &inner {
            SessionCommand::Rename { name, .. } | SessionCommand::Replace { name, .. } => {
                self.sessions.get(name).map(|built| built.uid)
            }
            _ => None,
        };
        let outcome = self.sessions.apply(command, index, clock_ms, &mut Vec::new());
        match (inner, outcome) {
            (
                SessionCommand::Rename { name, id, .. } | SessionCommand::Replace { name, id, .. },
                Ok(SessionOutcome::Changed),
            ) => {
                self.returned(&SessionName { id, ..name }, built_uid.unwrap_or_default());
            }
            (
                SessionCommand::Append { name, digests, text, .. },
                Ok(SessionOutcome::Appended { repeated: false, .. }),
            ) => self.appended(&name, &digests, text.map(|text| text.digest), &valid),
            (
                SessionCommand::Open { name, from: Some((parent, _)), .. },
                Ok(SessionOutcome::Opened { created: true }),
            ) => {
                let parent = SessionName { namespace: name.namespace, id: parent };
                self.forked(&name, &parent);
            }
            (SessionCommand::Truncate { name, .. }, _) => {
                let moment = self.moment();
                self.truncated.extend(self.sessions.get(&name).map(|session| (session.uid, moment)));
            }
            (SessionCommand::Report { complete, .. }, _) => {
                complete.iter().for_each(|(name, ..)| self.completed(name));
            }
            // The admin has given up this copy, but never the last one.
            (SessionCommand::RemoveReplica { name, complete, .. }, _)
                if self.given_up.remove(command_bytes) && !complete.is_empty() =>
            {
                self.lower(&name, disks);
            }
            // Nobody can know of a disk that is lost at the same time.
            (SessionCommand::RemoveReplica { name, complete, .. }, _)
                if self.excused.remove(command_bytes) && complete.iter().any(|node| self.lost_disks.contains(node)) =>
            {
                self.lower(&name, disks);
            }
            // As many disks as copies were lost, and nobody can know which of the silent replicas still has the blocks.
            (SessionCommand::RemoveReplica { name, .. }, _) if self.lost_replicas(&name) >= COPIES => {
                self.lower(&name, disks)
            }
            _ => {}
        }
    }

    fn lost_replicas(&self, name: &SessionName) -> usize {
        let replicas = self.sessions.get(name).into_iter().flat_map(|session| &session.replicas);
        replicas.filter(|replica| self.lost_disks.contains(&replica.node)).count()
    }

    fn appended(&mut self, name: &SessionName, digests: &[Digest], text: Option<Digest>, valid: &[MemberId]) {
        let Some(session) = self.sessions.get(name) else { return };
        let blocks = if session.durability == Durability::Durable { digests } else { &[] };
        let is_stored = |node: &&MemberId| {
            !self.lost_disks.contains(*node) && session.replicas.iter().any(|replica| replica.node == **node)
        };
        let stored = valid.iter().filter(is_stored).count().min(COPIES);
        for digest in blocks.iter().copied().chain(text) {
            self.copies.insert((session.uid, digest), stored);
            self.acknowledged.remove(&(session.uid, digest));
        }
    }

    fn forked(&mut self, name: &SessionName, parent: &SessionName) {
        let (Some(session), Some(parent)) = (self.sessions.get(name), self.sessions.get(parent)) else { return };
        for digest in needed(session) {
            let copies = self.copies.get(&(parent.uid, digest)).copied().unwrap_or_default();
            self.copies.insert((session.uid, digest), copies);
        }
    }

    /// A session has the blocks and replicas of the one that was built from its copy.
    fn returned(&mut self, name: &SessionName, built_uid: u64) {
        let (moment, Some(session)) = (self.moment(), self.sessions.get(name)) else { return };
        self.truncated.insert(session.uid, moment);
        for digest in needed(session) {
            let copies = self.copies.get(&(built_uid, digest)).copied().unwrap_or_default();
            self.copies.insert((session.uid, digest), copies);
        }
    }

    fn completed(&mut self, name: &SessionName) {
        let Some(session) = self.sessions.get(name) else { return };
        let complete = session.complete_replicas().filter(|node| !self.lost_disks.contains(node)).count().min(COPIES);
        for digest in needed(session) {
            let copies = self.copies.entry((session.uid, digest)).or_default();
            *copies = complete.max(*copies);
        }
    }

    fn lower(&mut self, name: &SessionName, disks: &BTreeMap<MemberId, Arc<Disk>>) {
        let moment = self.moment();
        self.losses.push(moment);
        let Some(session) = self.sessions.get(name) else { return };
        for digest in needed(session) {
            let holders = session.replicas.iter().filter_map(|replica| disks.get(&replica.node));
            let found = holders.filter(|disk| disk.has_durable(&digest)).count();
            let copies = self.copies.entry((session.uid, digest)).or_default();
            *copies = found.min(*copies);
        }
    }

    /// A node proposes to remove a replica, because it regards these as complete.
    pub fn removal_proposed(&mut self, command: &SessionCommand, knows_better: impl Fn(MemberId) -> bool) {
        if let SessionCommand::RemoveReplica { complete, .. } = command
            && !complete.iter().any(|node| self.lost_disks.contains(node) && knows_better(*node))
        {
            self.excused.insert(command.encode());
        }
    }

    /// A node proposes to remove the replica on a node that is no longer a member.
    pub fn give_up(&mut self, removal: &SessionCommand) {
        self.given_up.insert(removal.encode());
    }

    /// Whether another disk can be lost: all blocks have enough copies.
    pub fn is_redundant(&self) -> bool {
        let is_safe = |session: &Session| {
            needed(session).all(|digest| self.copies.get(&(session.uid, digest)).is_some_and(|n| *n >= COPIES))
        };
        self.lost_disks.is_empty() && self.sessions.iter().all(|(_, session)| is_safe(session))
    }

    /// Describes an acknowledged block for which `is_lost` holds, although fewer disks were lost than it had copies.
    pub fn find_lost(&self, is_lost: impl Fn(&Session, &Digest) -> bool) -> Option<String> {
        self.find_acknowledged(|session, digest| self.copies[&(session.uid, *digest)] > 0 && is_lost(session, digest))
    }

    /// Describes an acknowledged block for which `is_lost` holds, however many disks were lost.
    pub fn find_acknowledged(&self, is_lost: impl Fn(&Session, &Digest) -> bool) -> Option<String> {
        self.sessions.iter().find_map(|(name, session)| {
            let lost = needed(session)
                .find(|digest| self.acknowledged.contains(&(session.uid, *digest)) && is_lost(session, digest))?;
            Some(format!("block {} of session {} with the replicas {:?}", number(&lost), name.id, session.replicas))
        })
    }

    /// A node has lost all of its blocks.
    pub fn lose_disk(&mut self, node: MemberId, disk: &Disk) {
        for (_, session) in self.sessions.of_replica(node) {
            let others = session
                .complete_replicas()
                .filter(|other| *other != node && !self.lost_disks.contains(other))
                .count()
                .min(COPIES);
            for digest in needed(&session).filter(|digest| disk.has_durable(digest)) {
                let copies = self.copies.entry((session.uid, digest)).or_default();
                *copies = copies.saturating_sub(1).max(others);
            }
        }
        let moment = self.moment();
        self.losses.push(moment);
        disk.lose_blocks();
        self.lost_disks.insert(node);
        self.is_changed = true;
    }

    /// Compares all sessions with the disks, if anything has changed.
    pub fn check(&mut self, disks: &BTreeMap<MemberId, Arc<Disk>>) {
        if self.broken.is_some() || !std::mem::take(&mut self.is_changed) {
            return;
        }
        for (name, session) in self.sessions.iter() {
            for digest in needed(session) {
                let has = |node: MemberId| disks[&node].has_durable(&digest);
                let lacks = session.complete_replicas().find(|node| !self.lost_disks.contains(node) && !has(*node));
                let found = session.replicas.iter().filter(|replica| has(replica.node)).count();
                let promised = self.copies.get(&(session.uid, digest)).copied().unwrap_or_default();
                let (id, block) = (&name.id, number(&digest));
                let broken = match lacks {
                    Some(node) => format!("node {node} counts as complete for session {id} and lacks block {block}"),
                    None if found < promised => {
                        format!(
                            "block {block} of session {id} has {found} of {promised} copies: {:?}",
                            session.replicas
                        )
                    }
                    None => continue,
                };
                self.broken = Some(broken);
                return;
            }
        }
    }
}
