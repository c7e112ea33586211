//! How this node joins a cluster. [`super::membership`] is the other side.
//!
//! ```text
//! new node                                    a node of the cluster                     leader of each raft group
//! draws a number, stores it ── join ────────> adds the node to the catalogue ─────────> adds it as a learner
//! creates an empty raft log <── its id ──────                                           sends it the state
//! opens when it has the state                                                           can make it a voter after its probation
//! ```
//! After a crash at any point, the same command continues: the same number always gets the same id. Each leader compares the
//! catalogue with the members of its group, and makes one change at a time.

use std::collections::HashSet;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use kvkeep_core::{Error, ErrorKind, MemberId, Result};
use kvkeep_proto::v1::NoCluster;
use kvkeep_proto::v1::node_hello::{Join, Purpose};

use super::Cluster;
use super::founding::Founder;
use super::identity::{DIAL_TIMEOUT, join_number};

/// Time between two attempts to join.
const RETRY_EVERY: Duration = Duration::from_millis(500);
/// Every so many failed attempts to join, the log has a line.
const LOG_ATTEMPTS: usize = 10;

impl Cluster {
    /// Asks the nodes at `seeds` to add this one to their cluster, until one of them does. If this node is the first of them, it
    /// begins a cluster once a majority of them has answered that it has none. `is_forced` waives that majority.
    ///
    /// # Errors
    /// The error with which the cluster refuses this node; `Io` if the join number cannot be stored; `Unavailable` if this node
    /// stops.
    pub(crate) async fn join(self: &Arc<Self>, data_dir: &Path, seeds: &[String], is_forced: bool) -> Result<()> {
        let join = Join { join_number: join_number(data_dir)?, name: self.identity.name.clone(), ..Join::default() };
        let mut named = HashSet::from([self.identity.address.as_str()]);
        let others: Vec<_> = seeds.iter().map(String::as_str).filter(|seed| named.insert(*seed)).collect();
        let is_first = self.is_first_of(seeds);
        *self.no_cluster.lock() = Some(NoCluster { start: self.identity.start, is_first });
        let joined = self.ask_to_join(&others, join, is_first.then(|| Founder::new(self, &others, is_forced))).await;
        *self.no_cluster.lock() = None;
        joined
    }

    /// As [`Self::join`], for a node that keeps its number and its blocks, because the cluster was recovered without it.
    /// Returns the number of the recovered cluster.
    ///
    /// # Errors
    /// As [`Self::join`].
    pub(crate) async fn rejoin(
        self: &Arc<Self>,
        member: MemberId,
        join_number: u64,
        first_cluster_id: u64,
        seed: &str,
    ) -> Result<u64> {
        // This node has no number until the reply, so that nodes of the former cluster cannot connect to it.
        let join = Join { join_number, name: self.identity.name.clone(), first_cluster_id, node: member.0 };
        self.ask_to_join(&[seed], join, None).await?;
        Ok(self.identity.cluster_id())
    }

    /// Whether this node is the first of `seeds`, which begins the cluster.
    pub(crate) fn is_first_of(&self, seeds: &[String]) -> bool {
        seeds.first() == Some(&self.identity.address)
    }

    /// Asks the nodes one after the other. With a `founder`, this also ends when this node may begin a cluster.
    async fn ask_to_join(
        self: &Arc<Self>,
        seeds: &[&str],
        purpose: Join,
        mut founder: Option<Founder<'_>>,
    ) -> Result<()> {
        for (attempt, seed) in seeds.iter().cycle().enumerate() {
            let joining = self.identity.dial(seed, MemberId(0), Purpose::Join(purpose.clone()), DIAL_TIMEOUT);
            match joining.await {
                Ok((_, reply)) => {
                    self.identify(MemberId(reply.node), reply.cluster_id);
                    reply.nodes.iter().for_each(|node| self.set_address(MemberId(node.node), &node.address));
                    tracing::info!(node = reply.node, seed, "this node has joined the cluster");
                    return Ok(());
                }
                Err(error) if error.kind() != ErrorKind::Unavailable => return Err(error),
                Err(error) if attempt % LOG_ATTEMPTS == 0 => {
                    tracing::warn!(seed, %error, "cannot join the cluster yet; trying again");
                }
                Err(_) => {}
            }
            if let Some(founder) = &mut founder
                && founder.may_begin().await
            {
                break;
            }
            if self.stop.run_until_cancelled(tokio::time::sleep(RETRY_EVERY)).await.is_none() {
                let message = "this node was stopped before it could join the cluster";
                return Err(Error::new(ErrorKind::Unavailable, message));
            }
        }
        tracing::info!("no other node of --join has reported a cluster, so this node begins one");
        Ok(())
    }

    /// Sets the numbers of this node and of its cluster when they are known. 0: the cluster is unknown.
    pub(crate) fn identify(&self, member: MemberId, cluster_id: u64) {
        self.identity.witness.identify(member, cluster_id);
        // The order matters: other nodes can connect when this node has a number.
        if cluster_id != 0 {
            self.identity.cluster.store(cluster_id, Ordering::Release);
        }
        self.identity.member.store(member.0, Ordering::Release);
    }
}
