//! A node of a cluster within the process of a test, because simulated cards reach only the memory of their own process.

use std::sync::Arc;

use kvkeep_core::{Handle, MemberId, PartId};
use kvkeep_rdma::{Card, CardOptions};
use kvkeep_store::Caller;
use kvkeep_store::get::Fetched;
use tokio::task::JoinHandle;
use tokio_util::sync::CancellationToken;

use crate::clients::connection::Instances;
use crate::cluster::Cluster;
use crate::config::{Config, data_folder};
use crate::node::Node;
use crate::server;

/// A node that serves its ports, without TLS and without handling signals.
pub struct EmbeddedNode {
    /// Its components.
    pub node: Arc<Node>,
    stop: CancellationToken,
    serving: JoinHandle<anyhow::Result<()>>,
}

impl EmbeddedNode {
    /// Starts a node with a resolved configuration, whose `rdma.devices` are opened with `open_card`.
    pub async fn start(
        config: Config,
        open_card: impl Fn(&CardOptions) -> kvkeep_rdma::Result<Card> + Send + Sync + 'static,
    ) -> anyhow::Result<Self> {
        let stop = CancellationToken::new();
        let instances = Instances::new(config.listen.max_connections, config.instance_grace());
        let cluster = Cluster::new(&config, stop.clone())?;
        let starting = server::bind(&config, None, Arc::clone(&instances), cluster.clone(), stop.clone()).await?;
        data_folder::prepare(&config.data_dir)?;
        if let Some(cluster) = cluster.as_ref().filter(|_| !config.cluster.join.is_empty()) {
            cluster.join(&config.data_dir, &config.cluster.join, config.cluster.begin).await?;
        }
        let (node, background) =
            tokio::task::spawn_blocking(move || Node::open_member(config, instances, cluster)).await??;
        if let Some(cluster) = &node.api.cluster {
            cluster.remote.links.cards.substitute(Box::new(open_card));
        }
        node.start(background);
        let serving = crate::tasks::spawn(starting.open(Arc::clone(&node)).await?.serve());
        Ok(Self { node, stop, serving })
    }

    /// Copies a part from another node, as a restore does. `None`: this node already has it, or did not get it.
    pub async fn copy_part(&self, caller: Caller, handle: Handle, id: PartId, from: MemberId) -> Option<Fetched> {
        self.node.api.cluster.as_ref()?.remote.copy_part(caller, handle, id, Some(&[from])).await
    }

    /// Stops the node cleanly.
    pub async fn stop(self) -> anyhow::Result<()> {
        self.stop.cancel();
        let served = self.serving.await?;
        self.node.close().await;
        served
    }
}
