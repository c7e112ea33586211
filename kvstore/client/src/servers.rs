//! [`Servers`]: the servers of an endpoint, and the one that a client uses.
//!
//! An endpoint can list several nodes of a cluster. A task then pings the chosen one. If it is silent, the client turns to the first
//! one in the list that answers, and it returns to an earlier one that has answered for a while. So all processes of an engine
//! agree on a node without talking to each other.

use std::sync::Arc;
use std::time::Duration;

use futures_util::StreamExt as _;
use futures_util::future::join_all;
use futures_util::stream::FuturesUnordered;
use parking_lot::Mutex;
use tokio::sync::{Notify, watch};
use tokio::time::Instant;

use crate::clusters::ClusterWatch;
use crate::config::ClientConfig;
use crate::connection::{Greeting, GrpcConnection};
use crate::endpoint::Target;
use crate::error::{Error, Result};

/// A ping may take this much longer than a block connection may be silent.
const PING_MARGIN: Duration = Duration::from_millis(200);
/// The client returns to a server that has answered all pings for this time.
const RETURN_AFTER: Duration = Duration::from_secs(2);

/// One server of an endpoint.
pub(crate) struct Server {
    pub(crate) target: Target,
    pub(crate) connections: Vec<GrpcConnection>,
}

/// The state after a round of pings.
#[derive(Clone, Copy, Default)]
pub(crate) struct ServerChoice {
    pub(crate) index: usize,
    /// How often a server was left because it did not answer.
    failovers: u64,
    rounds: u64,
}

/// The servers of an endpoint, with the one that currently receives the calls.
pub(crate) struct Servers {
    all: Vec<Server>,
    choice: watch::Sender<ServerChoice>,
    ping_now: Arc<Notify>,
    /// The id of the cluster whose nodes can be chosen, or 0 if the chosen server has none. `None`: it has not answered yet.
    cluster: Mutex<Option<u64>>,
    pub(crate) clusters: ClusterWatch,
}

impl Servers {
    /// Prepares the connections without connecting.
    pub(crate) fn new(config: &ClientConfig) -> Result<Self> {
        let server = |target| {
            let connections = (0..config.connections).map(|_| GrpcConnection::lazy(config, &target));
            Ok(Server { connections: connections.collect::<Result<_>>()?, target })
        };
        let all: Vec<_> = config.targets()?.into_iter().map(server).collect::<Result<_>>()?;
        let clusters = ClusterWatch::new(all.len());
        Ok(Self {
            all,
            choice: watch::Sender::default(),
            ping_now: Arc::default(),
            cluster: Mutex::default(),
            clusters,
        })
    }

    pub(crate) fn choice(&self) -> ServerChoice {
        *self.choice.borrow()
    }

    /// The server for the next call.
    pub(crate) fn current(&self) -> &Server {
        &self.all[self.choice().index]
    }

    /// Begins a round of pings, because a call has failed.
    pub(crate) fn request_pings(&self) {
        self.ping_now.notify_one();
    }

    /// Returns when the client has left a server that did not answer, after the choice `since`.
    pub(crate) async fn failed_over(&self, since: ServerChoice) {
        if self.all.len() == 1 {
            return std::future::pending().await;
        }
        let _ = self.choice.subscribe().wait_for(|choice| choice.failovers != since.failovers).await;
    }

    /// Waits for a whole round of pings, and returns whether the client uses another server than at the choice `since`.
    pub(crate) async fn find_other(&self, since: ServerChoice) -> bool {
        let mut choices = self.choice.subscribe();
        let began = self.choice().rounds;
        // The round that is running may have had its answer before the failure.
        while self.all.len() > 1 && self.choice().index == since.index && self.choice().rounds < began + 2 {
            self.request_pings();
            let _ = choices.changed().await;
        }
        self.choice().index != since.index
    }

    /// Notes the answer of the chosen server to a hello.
    pub(crate) fn greeted_by(&self, hello: &Greeting) {
        self.cluster.lock().get_or_insert(hello.cluster_id);
        self.clusters.uses(&self.current().target, hello);
    }

    /// Returns whether a server answers and can replace the chosen one. The handles of namespaces are only valid in one cluster.
    async fn ping(&self, index: usize, config: &ClientConfig, within: Duration) -> bool {
        let hello = match self.all[index].connections[0].hello(config, within).await {
            Ok(hello) => hello,
            // The caller should get the refusal of the chosen server.
            Err(error) => return index == self.choice().index && !error.is_unreachable(),
        };
        self.clusters.saw(index, &hello);
        if hello.is_out_of_service {
            return false;
        }
        let mut cluster = self.cluster.lock();
        if index != self.choice().index {
            return hello.cluster_id != 0 && cluster.is_none_or(|id| id == hello.cluster_id);
        }
        // A single server can become the first node of a cluster.
        if cluster.is_none_or(|id| id == 0) {
            *cluster = Some(hello.cluster_id);
        }
        *cluster == Some(hello.cluster_id)
    }

    /// Returns the first server in the list that answers. The chosen one gets another chance, in case this process has stalled.
    async fn find_first(&self, config: &ClientConfig, grace: Duration) -> Option<usize> {
        let current = self.choice().index;
        let ping = |index| async move { (index, self.ping(index, config, config.connect_timeout).await) };
        let mut pings: FuturesUnordered<_> = (0..self.all.len()).map(ping).collect();
        let mut answers = vec![None; self.all.len()];
        let mut until = Instant::now() + config.connect_timeout;
        answers[current] = Some(false);
        while let Ok(Some((index, answer))) = tokio::time::timeout_at(until, pings.next()).await {
            answers[index] = Some(answer);
            if answer && index == current {
                return Some(current);
            }
            if answers.iter().find(|answer| **answer != Some(false)) == Some(&Some(true)) {
                break;
            }
            if answer {
                until = until.min(Instant::now() + grace);
            }
        }
        answers.iter().position(|answer| *answer == Some(true))
    }

    /// Makes a round of pings, and returns the choice after it. `answers_since`: for the servers before the chosen one.
    pub(crate) async fn ping_all(
        &self,
        config: &ClientConfig,
        answers_since: &mut Vec<Option<Instant>>,
    ) -> ServerChoice {
        let mut choice = self.choice();
        let within = config.liveness_timeout + PING_MARGIN;
        let current = choice.index;
        let answers = join_all((0..=current).map(|index| self.ping(index, config, within))).await;
        answers_since.resize(current, None);
        for (since, answer) in answers_since.iter_mut().zip(&answers) {
            *since = since.or(Some(Instant::now())).filter(|_| *answer);
        }
        let next = match answers[current] {
            true => answers_since.iter().position(|since| since.is_some_and(|since| since.elapsed() >= RETURN_AFTER)),
            false => self.find_first(config, within).await,
        };
        if let Some(id) = self.clusters.cluster_of(current).filter(|_| !answers[current] && next.is_none()) {
            // If the chosen server has changed its cluster and no node of the former one answers, the cluster was reinstalled.
            *self.cluster.lock() = Some(id);
        }
        if let Some(index) = next.filter(|next| *next != current) {
            let from = &self.all[current].target;
            let to = &self.all[index].target;
            match answers[current] {
                true => tracing::info!(%from, %to, "the client returns to a server that answers again"),
                false => tracing::warn!(%from, %to, "a server does not answer, so the client uses another one"),
            }
            choice.index = index;
            choice.failovers += u64::from(!answers[current]);
        }
        ServerChoice { rounds: choice.rounds + 1, ..choice }
    }

    /// Lets calls follow the result of [`Self::ping_all`].
    pub(crate) fn choose(&self, choice: ServerChoice) {
        self.choice.send_replace(choice);
    }

    /// Notified when a round of pings is wanted at once. `None`: there is only one server.
    pub(crate) fn ping_requests(&self) -> Option<Arc<Notify>> {
        (self.all.len() > 1).then(|| Arc::clone(&self.ping_now))
    }
}

/// The error of a call whose server the client has left.
pub(crate) fn left_server(method: &'static str) -> Error {
    Error::new(crate::error::ErrorKind::Unreachable, "the server does not answer")
        .maybe_executed()
        .with("method", method)
}
