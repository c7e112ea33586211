//! [`Witness`] connects the decisions of [`Starts`] with the messages between nodes and with a file in the data folder.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};
use std::{fs, io};

use kvkeep_cluster::identity::{FolderMark, Process, StartRefusal, StartReport, Starts, StoredMarks};
use kvkeep_core::{Error, ErrorKind, MemberId, Result};
use kvkeep_proto::v1;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tokio::sync::Notify;

use super::Cluster;

/// The file in the data folder.
const FILE: &str = "marks";
/// Longest time between two looks at the state.
const POLL: Duration = Duration::from_millis(250);
/// Pause after a write has failed.
const RETRY_AFTER: Duration = Duration::from_secs(5);
/// Number of raft groups of an open node.
const GROUPS: usize = 2;

pub(super) const TWO_NODES: &str =
    "two nodes have the same number: one of them runs on a copy of the other's data folder. Stop the copy";
const OTHER_IS_OUTDATED: &str = "it runs on an outdated copy of its data folder";
const IS_OUTDATED: &str =
    "this node runs on an outdated copy of its data folder: the cluster has seen a newer state of it";
const NEXT_STEP: &str = "stop this process. If the original still runs, two nodes have the same number, and that is all. \
                         Otherwise start the node on its newest data folder, or on an empty one with --join";

/// The node to which marks belong. Those of a former cluster mean nothing after a recovery.
#[derive(Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
struct Owner {
    /// 0: unknown.
    cluster: u64,
    node: u64,
}

type MarkFields = (u64, u64, u32);

#[derive(Default, Serialize, Deserialize)]
struct MarksFile {
    owner: Owner,
    own: MarkFields,
    known: Vec<(u64, MarkFields)>,
}

impl MarksFile {
    fn new(owner: Owner, marks: &StoredMarks) -> Self {
        let fields = |mark: &FolderMark| (mark.applied, mark.starts, mark.start);
        let known = marks.known.iter().map(|(node, mark)| (node.0, fields(mark))).collect();
        Self { owner, own: fields(&marks.own), known }
    }

    fn read(path: &Path) -> Self {
        let read = fs::read(path).and_then(|bytes| Ok(serde_json::from_slice(&bytes)?));
        read.unwrap_or_else(|error| {
            if error.kind() != io::ErrorKind::NotFound {
                tracing::warn!(%error, path = %path.display(), "cannot read how far this data folder had come");
            }
            Self::default()
        })
    }

    fn marks(&self) -> StoredMarks {
        let mark = |(applied, starts, start): MarkFields| FolderMark { applied, starts, start };
        let known = self.known.iter().map(|(node, fields)| (MemberId(*node), mark(*fields))).collect();
        StoredMarks { own: mark(self.own), known }
    }
}

struct State {
    owner: Owner,
    starts: Starts,
}

/// Knows which processes are the members, including this one.
pub(super) struct Witness {
    start: u32,
    path: PathBuf,
    began: Instant,
    state: Mutex<State>,
    /// Notified when a decision may be due.
    changed: Notify,
}

impl Witness {
    pub(super) fn new(start: u32, data_dir: &Path) -> Self {
        let state = State { owner: Owner::default(), starts: Starts::new(MemberId(0), start, StoredMarks::default()) };
        Self {
            start,
            path: data_dir.join(FILE),
            began: Instant::now(),
            state: Mutex::new(state),
            changed: Notify::new(),
        }
    }

    /// Loads the marks of this node, once its number is known. `cluster` is 0 while that is unknown.
    pub(super) fn identify(&self, node: MemberId, cluster: u64) {
        let fits = |owner: Owner| owner.node == node.0 && (cluster == 0 || [0, cluster].contains(&owner.cluster));
        let mut state = self.state.lock();
        if !fits(state.owner) {
            let file = Some(MarksFile::read(&self.path)).filter(|file| fits(file.owner)).unwrap_or_default();
            state.owner = Owner { cluster: file.owner.cluster, node: node.0 };
            state.starts = Starts::new(node, self.start, file.marks());
        }
        if cluster != 0 {
            state.owner.cluster = cluster;
        }
    }

    /// Whether this process may send and receive raft messages.
    pub(super) fn is_member(&self) -> bool {
        self.state.lock().starts.is_member()
    }

    /// Whether the raft messages of another process count.
    pub(super) fn lets_through(&self, node: MemberId, start: u32) -> bool {
        self.state.lock().starts.lets_through(node, start)
    }

    /// Fails if this process runs on an outdated copy of its data folder.
    pub(super) fn check_own(&self) -> Result<()> {
        match self.state.lock().starts.is_outdated() {
            true => Err(Error::new(ErrorKind::Unavailable, IS_OUTDATED).with("next_step", NEXT_STEP)),
            false => Ok(()),
        }
    }

    /// The same for an operator.
    pub(super) fn problem(&self) -> Option<v1::Problem> {
        let problem = || v1::Problem { problem: IS_OUTDATED.into(), next_step: NEXT_STEP.into() };
        self.check_own().is_err().then(problem)
    }

    /// The mark that this process announces.
    pub(super) fn mark(&self) -> Option<v1::FolderMark> {
        Some(mark_to_proto(self.state.lock().starts.mark()))
    }

    /// The highest known mark of another node.
    pub(super) fn newest(&self, node: MemberId) -> Option<v1::FolderMark> {
        Some(mark_to_proto(self.state.lock().starts.newest(node)))
    }

    fn told(&self, cluster: u64, mark: Option<v1::FolderMark>) {
        let mut state = self.state.lock();
        if let Some(mark) = mark.filter(|_| cluster != 0 && cluster == state.owner.cluster) {
            state.starts.told(mark_from_proto(mark));
        }
    }

    fn judge(&self, node: u64, start: u32, mark: Option<v1::FolderMark>) -> Result<(), StartRefusal> {
        let process = Process { start, mark: mark.map(mark_from_proto) };
        self.state.lock().starts.judge(MemberId(node), process, self.began.elapsed())
    }

    /// Checks both ends of a new connection. Returns the mark that the sender has not reached, if its folder is outdated.
    pub(super) fn check_hello(&self, hello: &v1::NodeHello) -> Result<Option<v1::FolderMark>> {
        self.told(hello.cluster_id, hello.receiver_mark);
        self.check_own().map_err(|_| Error::new(ErrorKind::Denied, OTHER_IS_OUTDATED))?;
        match self.judge(hello.node, hello.start, hello.mark) {
            Ok(()) => Ok(None),
            Err(StartRefusal::Outdated(newest)) => Ok(Some(mark_to_proto(newest))),
            Err(rival) => Err(refusal(rival).with("node", hello.node)),
        }
    }

    /// Checks both ends of a connection that this node has made.
    pub(super) fn check_reply(&self, reply: &v1::NodeHelloReply) -> Result<()> {
        if reply.outdated_by.is_some() {
            self.told(reply.cluster_id, reply.outdated_by);
            return Err(Error::new(ErrorKind::Unavailable, IS_OUTDATED));
        }
        // Older releases and the answer to a join do not describe the process.
        if reply.mark.is_none() {
            return Ok(());
        }
        self.judge(reply.node, reply.start, reply.mark).map_err(refusal)
    }

    /// Notes the beginning of a control connection, or a heartbeat on it. After an error, the connection must end.
    pub(super) fn heard(
        &self,
        node: MemberId,
        start: u32,
        mark: Option<v1::FolderMark>,
        reports: &[v1::StartReport],
    ) -> io::Result<()> {
        let process = Process { start, mark: mark.map(mark_from_proto) };
        let reports: Vec<_> = reports.iter().map(report_from_proto).collect();
        let is_news = !reports.is_empty() || self.follows(node) != Some(start);
        let heard = self.state.lock().starts.heard(node, process, &reports, self.began.elapsed());
        if is_news {
            self.changed.notify_waiters();
        }
        heard.map_err(refusal).and_then(|()| self.check_own()).map_err(io::Error::other)
    }

    pub(super) fn disconnected(&self, node: MemberId, start: u32) {
        self.state.lock().starts.disconnected(node, start);
        self.changed.notify_waiters();
    }

    /// Lets the next decisions be made at once.
    pub(super) fn wake(&self) {
        self.changed.notify_waiters();
    }

    pub(super) fn dialed(&self, node: MemberId, is_reached: bool) {
        self.state.lock().starts.dialed(node, is_reached);
    }

    pub(super) fn retain(&self, is_member: impl Fn(MemberId) -> bool) {
        self.state.lock().starts.retain(is_member);
    }

    /// The start of another node whose heartbeats arrive.
    pub(super) fn follows(&self, node: MemberId) -> Option<u32> {
        self.state.lock().starts.follows(node, self.began.elapsed())
    }

    /// The reports for a heartbeat, or none if the connection has carried them. `sent` is its last version.
    pub(super) fn reports(&self, sent: &mut Option<u64>) -> Vec<v1::StartReport> {
        let state = self.state.lock();
        let (version, reports) = state.starts.reports();
        if sent.replace(version) == Some(version) { Vec::new() } else { reports.iter().map(report_to_proto).collect() }
    }

    /// Stores what is due, and returns whether the other nodes should hear of it at once. Must not run twice at a time.
    async fn store(&self, applied: Option<u64>, is_stopping: bool) -> io::Result<bool> {
        let due = {
            let mut state = self.state.lock();
            let marks = state.starts.next_write(applied, is_stopping, self.began.elapsed());
            marks.map(|marks| (state.owner, marks))
        };
        let Some((owner, marks)) = due else { return Ok(false) };
        let bytes = serde_json::to_vec(&MarksFile::new(owner, &marks))?;
        let path = self.path.clone();
        let written = tokio::task::spawn_blocking(move || kvkeep_store::files::replace(&path, &bytes)).await?;
        let mut state = self.state.lock();
        let is_urgent = !state.starts.is_member() || is_stopping;
        if state.owner == owner {
            state.starts.written(marks, written.is_ok(), self.began.elapsed());
        }
        written.map(|()| is_urgent)
    }
}

/// Approves the starts of other nodes, until the connections end.
pub(super) async fn review_starts(cluster: Arc<Cluster>) {
    let witness = &cluster.identity.witness;
    let mut was_outdated = false;
    while !cluster.closed.is_cancelled() {
        let changed = witness.changed.notified();
        if witness.state.lock().starts.review(witness.began.elapsed()) {
            cluster.advertised.send_modify(|_| {});
            cluster.addresses.notify_waiters();
        }
        let is_outdated = witness.check_own().is_err();
        if is_outdated && !was_outdated {
            tracing::error!("{IS_OUTDATED}; {NEXT_STEP}");
        }
        was_outdated = is_outdated;
        let _ = tokio::time::timeout(POLL, changed).await;
    }
}

/// Keeps the file up to date, until the connections end. A slow disk must not delay [`review_starts`].
pub(super) async fn store_marks(cluster: Arc<Cluster>) {
    let witness = &cluster.identity.witness;
    while !cluster.closed.is_cancelled() {
        let changed = witness.changed.notified();
        let is_stopping = cluster.stop.is_cancelled();
        match witness.store(applied(&cluster), is_stopping).await {
            Ok(true) => cluster.advertised.send_modify(|_| {}),
            Ok(false) => {}
            Err(error) => {
                tracing::warn!(%error, path = %witness.path.display(), "cannot record how far this data folder has come");
                tokio::time::sleep(RETRY_AFTER).await;
            }
        }
        tokio::select! {
            _ = tokio::time::timeout(POLL, changed) => {}
            () = cluster.stop.cancelled(), if !is_stopping => {}
        }
    }
}

/// The sum of the applied indexes. `None`: a group has failed, or is about to be opened.
fn applied(cluster: &Cluster) -> Option<u64> {
    let groups = cluster.groups.read();
    // A node that joins opens its second group only after it has received the state of the first.
    let are_open = groups.len() >= GROUPS || groups.values().any(|group| group.applied() == 0);
    let work = groups.values().all(|group| group.failure().is_none());
    (are_open && work).then(|| groups.values().map(|group| group.applied()).sum())
}

fn refusal(refusal: StartRefusal) -> Error {
    match refusal {
        StartRefusal::Outdated(_) => Error::new(ErrorKind::Conflict, OTHER_IS_OUTDATED),
        StartRefusal::Rival => Error::new(ErrorKind::Conflict, TWO_NODES),
    }
}

fn mark_to_proto(FolderMark { applied, starts, start }: FolderMark) -> v1::FolderMark {
    v1::FolderMark { applied, starts, start }
}

fn mark_from_proto(v1::FolderMark { applied, starts, start }: v1::FolderMark) -> FolderMark {
    FolderMark { applied, starts, start }
}

fn report_to_proto(report: &StartReport) -> v1::StartReport {
    let StartReport { node, newest, follows, approves } = *report;
    v1::StartReport { node: node.0, newest: Some(mark_to_proto(newest)), follows, approves }
}

fn report_from_proto(report: &v1::StartReport) -> StartReport {
    let v1::StartReport { node, newest, follows, approves } = *report;
    StartReport { node: MemberId(node), newest: mark_from_proto(newest.unwrap_or_default()), follows, approves }
}
