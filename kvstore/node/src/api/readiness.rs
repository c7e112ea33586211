//! Whether this node is ready, which `kvkeep status` and gRPC's health check report. [`kvkeep_cluster::membership::readiness`] decides
//! how long a node of a cluster waits after its start.

use std::sync::Arc;
use std::time::Duration;

use kvkeep_cluster::membership::readiness::{Comeback, Wait};
use kvkeep_cluster::membership::{is_removed, predecessors};
use kvkeep_proto::v1;
use tokio::sync::watch;
use tokio::time::{Instant, sleep};

use crate::catalogue::Registry;
use crate::cluster::{ClusterMember, Membership};
use crate::sessions::Sessions;
use crate::sessions::health::problem;

/// Shortest pause between two checks.
const CHECK_EVERY: Duration = Duration::from_millis(200);
/// The pause after a pass over all sessions is this many times as long as the pass.
const PAUSE_FACTOR: u32 = 4;
/// Time between two attempts to remove the member whose place this node has taken.
const RETIRE_EVERY: Duration = Duration::from_secs(2);
/// An ordinary start is ready within this time, so a status waits for that instead of failing a script that has just started the node.
const USUAL_WAIT: Duration = Duration::from_secs(2);

/// The reasons why this node may not be ready.
pub(crate) struct Readiness {
    catalogue: Arc<Registry>,
    sessions: Arc<Sessions>,
    cluster: Option<Arc<ClusterMember>>,
    /// `None`: the wait after the start is over.
    wait: watch::Sender<Option<Wait>>,
    opened: Instant,
}

impl Readiness {
    pub fn new(catalogue: &Arc<Registry>, sessions: &Arc<Sessions>, cluster: Option<&Arc<ClusterMember>>) -> Arc<Self> {
        Arc::new(Self {
            catalogue: Arc::clone(catalogue),
            sessions: Arc::clone(sessions),
            cluster: cluster.cloned(),
            wait: watch::Sender::new(cluster.map(|_| Wait::Majority)),
            opened: Instant::now(),
        })
    }

    /// Whether this node was removed from its cluster.
    pub fn is_removed(&self) -> bool {
        let Some(cluster) = &self.cluster else { return false };
        let is_recorded = is_removed(cluster.connections.member(), &self.catalogue.members().borrow());
        is_recorded || cluster.connections.is_refused_as_removed(self.catalogue.group().leader())
    }

    /// Returns the problem if this node runs on an outdated copy of its data folder.
    pub fn outdated_folder(&self) -> Option<v1::Problem> {
        self.cluster.as_ref()?.folder_problem()
    }

    fn raft_failure(&self) -> Option<kvkeep_core::Error> {
        self.catalogue.failure().or_else(|| self.sessions.group.failure())
    }

    /// Whether clients should turn to another node, because this one needs an operator.
    pub fn is_out_of_service(&self) -> bool {
        self.is_removed() || self.outdated_folder().is_some() || self.raft_failure().is_some()
    }

    /// Returns why this node is not ready. `None`: it is.
    pub fn obstacle(&self) -> Option<v1::Problem> {
        if self.is_removed() {
            return Some(problem("this node was removed from the cluster", "use another node"));
        }
        if let Some(outdated) = self.outdated_folder() {
            return Some(outdated);
        }
        if let Some(error) = self.raft_failure() {
            return Some(problem(
                format!("raft has failed on this node: {error}"),
                "check the disk, then restart the node",
            ));
        }
        self.wait.borrow().map(describe)
    }

    /// Gives a node that has only just opened the time to become ready.
    pub async fn settle(&self) {
        let mut wait = self.wait.subscribe();
        let _ = tokio::time::timeout_at(self.opened + USUAL_WAIT, wait.wait_for(Option::is_none)).await;
    }

    /// Waits until the cluster has made up for the absence of this node, and has removed the members whose place it has taken.
    pub async fn come_back(self: Arc<Self>) {
        let Some(cluster) = &self.cluster else { return };
        let membership: &Membership = &cluster.membership;
        let mut comeback = Comeback::new(membership.is_new());
        loop {
            let began = Instant::now();
            let wait = comeback.check(membership, &*self.sessions.replicas).await;
            self.wait.send_replace(wait);
            match wait {
                None => break,
                Some(Wait::Copies(_) | Wait::Vote) => sleep(CHECK_EVERY.max(began.elapsed() * PAUSE_FACTOR)).await,
                Some(_) => sleep(CHECK_EVERY).await,
            }
        }
        tracing::info!("this node is ready, so the next one may stop");
        while !predecessors::retire(membership, membership.is_new()).await.unwrap_or(false) {
            sleep(RETIRE_EVERY).await;
        }
    }
}

fn describe(wait: Wait) -> v1::Problem {
    let what = match wait {
        Wait::Majority => "has not reached a majority of the cluster since its start".to_owned(),
        Wait::OwnDisk => "is comparing its sessions with its disk".to_owned(),
        Wait::Member(node) => format!("is waiting for a connection with node {node}"),
        Wait::Copies(1) => "is waiting until 1 durable session has all its copies".to_owned(),
        Wait::Copies(sessions) => format!("is waiting until {sessions} durable sessions have all their copies"),
        Wait::Vote => "is waiting until the cluster has a voter to spare, which can take a minute".to_owned(),
    };
    problem(
        format!("this node {what}"),
        "stop no other node until this one is ready. `kvkeep cluster status` shows more",
    )
}
