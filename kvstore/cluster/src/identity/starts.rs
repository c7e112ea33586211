//! [`Starts`]: which process is the member, if several have copies of one data folder.
//!
//! ```text
//! a process                                        each other node, as its witness
//! announces the mark of its folder ── hello ─────> refuses a mark below the newest that it knows, and a second process
//!                                                  tells the others which process it follows
//! stores a higher mark <────────── heartbeat ───── approves it, unless one of them follows a rival
//! takes part in raft
//! ```
//! A mark is synced before it is announced, so a power cut never takes it back, whereas a copy stays behind once the original has
//! been admitted or has applied a change. A refused copy gets no raft messages, and therefore cannot catch up with the original.
//! A copy goes unnoticed only if no node that it reaches, directly or through one other, has heard of the original's progress.

use std::collections::BTreeMap;
use std::time::Duration;

use kvkeep_core::MemberId;

use crate::SILENT_AFTER;

/// Shortest time between two writes that record only further applied changes.
const RECORD_PROGRESS_EVERY: Duration = Duration::from_secs(1);
/// A running witness stores the progress of another node only after this time, so that all nodes can be restored from snapshots
/// that were not taken at the same moment.
const SNAPSHOT_SKEW: Duration = Duration::from_secs(300);
/// Maximum number of reports that are kept from one node, which is four times the size of a cluster.
const MAX_REPORTS: usize = 256;

/// How far a data folder has come. The marks of one folder only grow.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct FolderMark {
    /// The sum of the applied indexes of its raft groups.
    pub applied: u64,
    /// The number of its starts that were admitted.
    pub starts: u64,
    /// The random number of the last of them.
    pub start: u32,
}

/// What a process says about itself.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Process {
    /// The random number of its start.
    pub start: u32,
    /// `None`: its release has no marks.
    pub mark: Option<FolderMark>,
}

/// What a witness tells the others about one node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct StartReport {
    /// The node.
    pub node: MemberId,
    /// The highest mark that the witness has heard of.
    pub newest: FolderMark,
    /// The start whose heartbeats it receives.
    pub follows: Option<u32>,
    /// That start may be the member.
    pub approves: bool,
}

/// What a data folder stores.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct StoredMarks {
    /// Its own mark.
    pub own: FolderMark,
    /// The marks of the other nodes, and that of a newer copy of this folder.
    pub known: BTreeMap<MemberId, FolderMark>,
}

/// Why a process is not the member.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum StartRefusal {
    /// Its node has reached this higher mark.
    Outdated(FolderMark),
    /// Another process with its number is running.
    Rival,
}

#[derive(Clone, Debug)]
struct Followed {
    process: Process,
    since: Duration,
    /// `None`: its connection has ended.
    heard: Option<Duration>,
    is_approved: bool,
    reports: Vec<StartReport>,
}

impl Followed {
    fn report_on(&self, node: MemberId) -> Option<&StartReport> {
        self.reports.iter().find(|report| report.node == node)
    }
}

#[derive(Clone, Debug, Default)]
struct Peer {
    newest: FolderMark,
    /// Becomes `lasting` after [`SNAPSHOT_SKEW`].
    ageing: FolderMark,
    /// The mark that is stored.
    lasting: FolderMark,
    followed: Option<Followed>,
    is_unreachable: bool,
}

impl Peer {
    fn with(mark: FolderMark) -> Self {
        Self { newest: mark, ageing: mark, lasting: mark, ..Self::default() }
    }

    fn note(&mut self, mark: FolderMark) {
        if mark > self.newest && mark.start != self.newest.start {
            self.ageing = mark;
            self.lasting = mark;
        }
        self.newest = self.newest.max(mark);
    }

    fn running(&self, now: Duration) -> Option<&Followed> {
        self.followed.as_ref().filter(|followed| followed.heard.is_some_and(|heard| now < heard + SILENT_AFTER))
    }
}

/// This start of a node, and those of the other nodes. All times are on the monotonic clock of this node.
#[derive(Clone, Debug)]
pub struct Starts {
    own: MemberId,
    start: u32,
    stored: StoredMarks,
    /// The highest mark of this node that another start has reached.
    elsewhere: FolderMark,
    is_approved: bool,
    is_admitted: bool,
    peers: BTreeMap<MemberId, Peer>,
    reports: Vec<StartReport>,
    version: u64,
    written_at: Duration,
    aged_at: Duration,
}

impl Starts {
    /// Begins with what the data folder has stored. `start` is a random number.
    pub fn new(own: MemberId, start: u32, stored: StoredMarks) -> Self {
        let others = stored.known.iter().filter(|(node, _)| **node != own);
        Self {
            own,
            start,
            elsewhere: stored.known.get(&own).copied().unwrap_or_default(),
            peers: others.map(|(node, mark)| (*node, Peer::with(*mark))).collect(),
            stored,
            is_approved: false,
            is_admitted: false,
            reports: Vec::new(),
            version: 0,
            written_at: Duration::ZERO,
            aged_at: Duration::ZERO,
        }
    }

    /// The mark that this process announces.
    pub fn mark(&self) -> FolderMark {
        self.stored.own
    }

    /// Whether this process may send and receive raft messages.
    pub fn is_member(&self) -> bool {
        self.is_admitted && !self.is_outdated()
    }

    /// Whether the raft messages of another process count: this one is a member, and the sender has not been replaced.
    pub fn lets_through(&self, node: MemberId, start: u32) -> bool {
        let followed = self.peers.get(&node).and_then(|peer| peer.followed.as_ref());
        self.is_member() && followed.is_some_and(|followed| followed.process.start == start)
    }

    /// Whether another copy of this folder has come further.
    pub fn is_outdated(&self) -> bool {
        self.elsewhere > self.stored.own
    }

    /// Notes the highest mark that another node knows for this one.
    pub fn told(&mut self, mark: FolderMark) {
        if mark.start != self.start {
            self.elsewhere = self.elsewhere.max(mark);
        }
    }

    /// The highest known mark of another node.
    pub fn newest(&self, node: MemberId) -> FolderMark {
        let reported = || {
            let witnesses = self.peers.values().filter_map(|peer| peer.followed.as_ref());
            witnesses.filter_map(|witness| witness.report_on(node)).map(|report| report.newest).max()
        };
        self.peers.get(&node).map(|peer| peer.newest).or_else(reported).unwrap_or_default()
    }

    /// The start of another node whose heartbeats arrive.
    pub fn follows(&self, node: MemberId, now: Duration) -> Option<u32> {
        self.peers.get(&node)?.running(now).map(|followed| followed.process.start)
    }

    /// Decides whether this node may talk to a process.
    ///
    /// # Errors
    /// The reason why it is not the member.
    pub fn judge(&self, node: MemberId, process: Process, now: Duration) -> Result<(), StartRefusal> {
        let newest = self.newest(node);
        // A later mark of the same process can arrive sooner through a third node.
        if process.mark.is_some_and(|mark| mark < newest && newest.start != process.start) {
            return Err(StartRefusal::Outdated(newest));
        }
        let Some(rival) = self.follows(node, now).filter(|rival| *rival != process.start) else { return Ok(()) };
        let rivals_mark = self.peers.get(&node).and_then(|peer| peer.followed.as_ref()?.process.mark);
        let is_ahead = process.mark.zip(rivals_mark).is_some_and(|(mark, rivals)| {
            // Both of these can seem to be ahead, since the rival announces its progress with a delay.
            let is_copy_of_rival = mark.start == rival;
            let was_replaced = mark.start == process.start && mark.starts < rivals.starts;
            mark > rivals && !is_copy_of_rival && !was_replaced
        });
        if is_ahead { Ok(()) } else { Err(StartRefusal::Rival) }
    }

    /// A process has opened its control connection, or has sent a heartbeat on it. `reports` is empty if they have not changed.
    ///
    /// # Errors
    /// As [`Self::judge`]. The connection must end.
    pub fn heard(
        &mut self,
        node: MemberId,
        process: Process,
        reports: &[StartReport],
        now: Duration,
    ) -> Result<(), StartRefusal> {
        self.judge(node, process, now)?;
        let reports = &reports[..reports.len().min(MAX_REPORTS)];
        let peer = self.peer(node);
        peer.note(process.mark.unwrap_or_default());
        peer.followed.take_if(|followed| followed.process.start != process.start);
        let first = || Followed { process, since: now, heard: None, is_approved: false, reports: Vec::new() };
        let followed = peer.followed.get_or_insert_with(first);
        followed.process.mark = followed.process.mark.max(process.mark);
        followed.heard = Some(now);
        followed.is_approved |= process.mark.is_none_or(|mark| mark.start == process.start);
        if !reports.is_empty() {
            followed.reports = reports.to_vec();
        }
        // An older release approves every process with which it connects.
        self.is_approved |= process.mark.is_none();
        for report in reports {
            if report.node == self.own {
                self.told(report.newest);
                self.is_approved |= report.approves && report.follows == Some(self.start);
            } else if let Some(peer) = self.peers.get_mut(&report.node) {
                peer.note(report.newest);
            }
        }
        Ok(())
    }

    /// The control connection of a process has ended.
    pub fn disconnected(&mut self, node: MemberId, start: u32) {
        let followed = self.peers.get_mut(&node).and_then(|peer| peer.followed.as_mut());
        if let Some(followed) = followed.filter(|followed| followed.process.start == start) {
            followed.heard = None;
        }
    }

    /// Notes whether a node could be called. No approval waits for the reports of one that could not.
    pub fn dialed(&mut self, node: MemberId, is_reached: bool) {
        self.peer(node).is_unreachable = !is_reached;
    }

    /// Forgets the nodes that have left the cluster.
    pub fn retain(&mut self, is_member: impl Fn(MemberId) -> bool) {
        self.peers.retain(|node, _| is_member(*node));
    }

    fn peer(&mut self, node: MemberId) -> &mut Peer {
        let newest = self.newest(node);
        self.peers.entry(node).or_insert_with(|| Peer::with(newest))
    }

    /// The reports for the other nodes as of the last [review](Self::review), and a number that grows when they need them again.
    pub fn reports(&self) -> (u64, &[StartReport]) {
        (self.version, &self.reports)
    }

    /// Approves processes and updates the reports. Call it several times a second. Returns whether the others need the reports.
    pub fn review(&mut self, now: Duration) -> bool {
        let approved: Vec<_> = self.peers.keys().copied().filter(|node| self.may_approve(*node, now)).collect();
        for node in approved {
            if let Some(followed) = &mut self.peer(node).followed {
                followed.is_approved = true;
            }
        }
        let report = |(node, peer): (&MemberId, &Peer)| StartReport {
            node: *node,
            newest: peer.newest,
            follows: peer.running(now).map(|followed| followed.process.start),
            approves: peer.running(now).is_some_and(|followed| followed.is_approved),
        };
        let reports: Vec<_> = self.peers.iter().map(report).collect();
        // A running member announces its own progress.
        let gist = |report: &StartReport| {
            let mut gist = *report;
            if report.follows == Some(report.newest.start) {
                gist.newest.applied = 0;
            }
            gist
        };
        let has_changed = !reports.iter().map(gist).eq(self.reports.iter().map(gist));
        self.version += u64::from(has_changed);
        self.reports = reports;
        has_changed
    }

    /// Whether all witnesses follow the same process, or have had the time to name a better one.
    fn may_approve(&self, node: MemberId, now: Duration) -> bool {
        let peer = &self.peers[&node];
        let Some(candidate) = peer.running(now).filter(|followed| !followed.is_approved) else { return false };
        if self.judge(node, candidate.process, now).is_err() {
            return false;
        }
        let start = candidate.process.start;
        let mut is_unanimous = true;
        for (_, other) in self.peers.iter().filter(|(other, _)| **other != node) {
            let Some(witness) = other.running(now) else {
                is_unanimous &= other.followed.is_some() || other.is_unreachable;
                continue;
            };
            match witness.report_on(node).and_then(|report| Some((report.follows?, report.approves))) {
                Some((followed, _)) if followed == start => {}
                Some((rival, is_approved)) if is_approved || rival > start => return false,
                _ => is_unanimous &= witness.process.mark.is_none(),
            }
        }
        is_unanimous || now >= candidate.since + SILENT_AFTER
    }

    /// What the data folder must store next. Sync it, and then call [`Self::written`]. `applied` is the sum of the applied
    /// indexes, or `None` while the raft groups are being opened and after one has failed.
    pub fn next_write(&mut self, applied: Option<u64>, is_stopping: bool, now: Duration) -> Option<StoredMarks> {
        if now >= self.aged_at + SNAPSHOT_SKEW {
            self.aged_at = now;
            for peer in self.peers.values_mut() {
                peer.lasting = std::mem::replace(&mut peer.ageing, peer.newest);
            }
        }
        let mut own = self.stored.own;
        if let Some(applied) = applied {
            own.applied = own.applied.max(applied);
            if self.is_approved && own.start != self.start && own >= self.elsewhere {
                own.starts += 1;
                own.start = self.start;
            }
        }
        let to_store = |peer: &Peer| if is_stopping { peer.newest } else { peer.lasting };
        let mut known: BTreeMap<_, _> = self.peers.iter().map(|(node, peer)| (*node, to_store(peer))).collect();
        known.extend((self.elsewhere > own).then_some((self.own, self.elsewhere)));
        let is_progress_due = !self.is_admitted || is_stopping || now >= self.written_at + RECORD_PROGRESS_EVERY;
        let is_due = known != self.stored.known || own != self.stored.own && is_progress_due;
        is_due.then_some(StoredMarks { own, known })
    }

    /// Notes the end of a write. A failed one admits the process too, since a full disk must not cost the cluster a vote.
    pub fn written(&mut self, marks: StoredMarks, is_stored: bool, now: Duration) {
        self.is_admitted |= marks.own.start == self.start;
        self.written_at = now;
        if is_stored {
            self.stored = marks;
        }
    }
}

#[cfg(test)]
mod tests;
