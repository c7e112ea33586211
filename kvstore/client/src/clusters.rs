//! Tells whether the servers of an endpoint belong to one cluster.
//!
//! A client uses only the nodes of one cluster, so a list with other servers does not protect it as its user believes, and two clients
//! with the same list can see different sessions. Clients warn of that, and [`ClusterSurvey`] lets a program ask.

use std::collections::BTreeSet;
use std::fmt;
use std::time::Duration;

use futures_util::future::join_all;
use parking_lot::Mutex;
use tokio::sync::watch;

use crate::config::ClientConfig;
use crate::connection::{Greeting, GrpcConnection};
use crate::endpoint::Target;

/// The first pause between two surveys of a client. It doubles each time, and returns to this when a server has restarted.
const FIRST_PAUSE: Duration = Duration::from_secs(1);
/// The longest pause between two surveys.
const MAX_PAUSE: Duration = Duration::from_secs(300);

/// The servers that can replace each other.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Affiliation {
    /// The nodes of the cluster with this id, which a recovery does not change.
    Cluster(u64),
    /// A server without a cluster, or of release 0.2. Its epoch is the same under all its addresses.
    Single(u64),
}

impl Affiliation {
    fn of(hello: &Greeting) -> Self {
        if hello.cluster_id == 0 { Self::Single(hello.server_epoch) } else { Self::Cluster(hello.cluster_id) }
    }
}

/// The servers of an endpoint that have answered, grouped by their cluster. Its text names them.
#[derive(Debug, Default)]
pub struct ClusterSurvey {
    groups: Vec<(Affiliation, Vec<String>)>,
}

impl ClusterSurvey {
    /// Asks all servers of a list, and leaves out those that refuse or do not answer `within` this time. A lone server is not asked.
    pub async fn take(config: &ClientConfig, within: Duration) -> Self {
        let targets = config.targets().ok().filter(|targets| targets.len() > 1).unwrap_or_default();
        // The servers must not mistake these short connections for those of the client.
        let config = &ClientConfig { instance: crate::process::fresh_instance(), ..config.clone() };
        let ask = |target| async move { GrpcConnection::lazy(config, target).ok()?.hello(config, within).await.ok() };
        let hellos = join_all(targets.iter().map(ask)).await;
        let mut survey = Self::default();
        for (target, hello) in targets.iter().zip(hellos) {
            let Some(affiliation) = hello.as_ref().map(Affiliation::of) else { continue };
            match survey.groups.iter_mut().find(|(known, _)| *known == affiliation) {
                Some((_, servers)) => servers.push(target.to_string()),
                None => survey.groups.push((affiliation, vec![target.to_string()])),
            }
        }
        survey
    }

    /// Whether some of the servers cannot replace each other. That includes servers without a cluster.
    pub fn is_mixed(&self) -> bool {
        self.groups.len() > 1
    }

    /// Whether the servers include nodes of at least two clusters.
    pub fn has_several_clusters(&self) -> bool {
        self.groups.iter().filter(|(affiliation, _)| matches!(affiliation, Affiliation::Cluster(_))).count() > 1
    }
}

impl fmt::Display for ClusterSurvey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut clusters = ["one cluster"].into_iter();
        let describe = |(affiliation, servers): &(Affiliation, Vec<String>)| {
            let owner = match affiliation {
                Affiliation::Cluster(_) => clusters.next().unwrap_or("another cluster"),
                Affiliation::Single(_) => "no cluster",
            };
            format!("{} ({owner})", servers.join(", "))
        };
        let groups: Vec<_> = self.groups.iter().map(describe).collect();
        let finding = match (self.has_several_clusters(), self.is_mixed()) {
            (true, _) => "belong to different clusters",
            (false, true) => "are not nodes of one cluster",
            (false, false) => "can replace each other",
        };
        write!(f, "the servers of the endpoint {finding}: {}", groups.join("; "))
    }
}

/// What a server has said about itself in its last hello.
#[derive(Clone, Copy, PartialEq, Eq)]
struct Sighting {
    cluster_id: u64,
    epoch: u64,
}

/// Warns if a client's servers belong to different clusters, or if its calls reach another cluster than before.
pub(crate) struct ClusterWatch {
    /// One for each server of the endpoint.
    sightings: watch::Sender<Vec<Option<Sighting>>>,
    /// The cluster that gets the calls, and the one before it. 0: none.
    used: Mutex<[u64; 2]>,
}

impl ClusterWatch {
    pub(crate) fn new(servers: usize) -> Self {
        Self { sightings: watch::Sender::new(vec![None; servers]), used: Mutex::default() }
    }

    /// Notes the answer of the server at `index` in the list.
    pub(crate) fn saw(&self, index: usize, hello: &Greeting) {
        let sighting = Some(Sighting { cluster_id: hello.cluster_id, epoch: hello.server_epoch });
        self.sightings.send_if_modified(|all| std::mem::replace(&mut all[index], sighting) != sighting);
    }

    /// Returns the cluster that a server has named last.
    pub(crate) fn cluster_of(&self, index: usize) -> Option<u64> {
        self.sightings.borrow()[index].map(|sighting| sighting.cluster_id)
    }

    /// Notes the answer of the server that gets the calls. A proxy in front of two clusters causes only one warning.
    pub(crate) fn uses(&self, server: &Target, hello: &Greeting) {
        let mut used = self.used.lock();
        let [last, former] = *used;
        if hello.cluster_id == 0 || hello.cluster_id == last {
            return;
        }
        *used = [hello.cluster_id, last];
        if last != 0 && hello.cluster_id != former {
            tracing::warn!(
                %server,
                "the server belongs to a different cluster than before, which lacks the sessions of the former one. Unless you have \
                 reinstalled the cluster, see `kvkeep cluster status`"
            );
        }
    }

    /// Returns the task that surveys the servers, from the first answer of one until this is dropped.
    pub(crate) fn keep_surveying(&self, config: ClientConfig) -> impl Future<Output = ()> + use<> {
        let mut sightings = self.sightings.subscribe();
        async move {
            let mut reported = BTreeSet::new();
            let mut pause = MAX_PAUSE;
            loop {
                pause = match tokio::time::timeout(pause, sightings.changed()).await {
                    Ok(Ok(())) => FIRST_PAUSE,
                    Ok(Err(_)) => return,
                    Err(_) => (pause * 2).min(MAX_PAUSE),
                };
                let survey = ClusterSurvey::take(&config, config.deadline).await;
                let found: BTreeSet<_> = survey.groups.iter().map(|(affiliation, _)| *affiliation).collect();
                if survey.is_mixed() && !found.is_subset(&reported) {
                    tracing::warn!(
                        "{survey}. They share no sessions or blocks, so this client does not fail over between them: correct the \
                         endpoint, or let the stray server join with an empty data folder"
                    );
                    reported = found;
                }
                // Behind a proxy, each ping can find another server.
                tokio::time::sleep(FIRST_PAUSE).await;
            }
        }
    }
}
