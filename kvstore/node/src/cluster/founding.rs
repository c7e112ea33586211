//! The inquiries with which the first node of `--join` learns whether it may begin a cluster. [`kvkeep_cluster::founding`] decides.

use std::time::Instant;

use futures_util::future::join_all;
use kvkeep_cluster::founding::{Founding, FoundingVerdict, SeedAnswer};
use kvkeep_core::{ErrorKind, MemberId, Result};
use kvkeep_proto::v1::NoCluster;
use kvkeep_proto::v1::node_hello::{Inquiry, Purpose};

use super::Cluster;
use super::identity::DIAL_TIMEOUT;

/// Asks the other nodes of `--join` whether they have a cluster.
pub(super) struct Founder<'a> {
    cluster: &'a Cluster,
    others: &'a [&'a str],
    founding: Founding,
    began: Instant,
    /// The verdict that the log has explained last.
    explained: Option<FoundingVerdict>,
}

impl<'a> Founder<'a> {
    pub(super) fn new(cluster: &'a Cluster, others: &'a [&'a str], is_forced: bool) -> Self {
        let founding = Founding::new(cluster.identity.start, is_forced);
        Self { cluster, others, founding, began: Instant::now(), explained: None }
    }

    /// Makes a round of inquiries, and logs why this node must wait whenever the reason changes.
    pub(super) async fn may_begin(&mut self) -> bool {
        let answers = join_all(self.others.iter().map(|seed| self.ask(seed))).await;
        let caller = self.cluster.former_peer();
        let verdict = self.founding.decide(&answers, caller.is_some(), self.began.elapsed());
        if self.explained.replace(verdict) != Some(verdict) {
            self.explain(verdict, caller.as_deref());
        }
        verdict == FoundingVerdict::Begin
    }

    async fn ask(&self, seed: &str) -> SeedAnswer {
        let asking = self.cluster.identity.dial(seed, MemberId(0), Purpose::Inquiry(Inquiry {}), DIAL_TIMEOUT);
        seed_answer(asking.await.map(|(_, reply)| reply.no_cluster))
    }

    fn explain(&self, verdict: FoundingVerdict, caller: Option<&str>) {
        match verdict {
            FoundingVerdict::Begin | FoundingVerdict::TooEarly => {}
            FoundingVerdict::ClusterAt(index) => {
                tracing::warn!(
                    seed = self.others[index],
                    "this node begins no cluster, because another node of --join has one. It joins when that cluster has a majority"
                );
            }
            FoundingVerdict::OtherBegins(index) => {
                tracing::warn!(
                    seed = self.others[index],
                    "this node begins no cluster, because another node is also the first in its --join: give all nodes the same list"
                );
            }
            FoundingVerdict::Expected => {
                tracing::warn!(
                    caller,
                    "this node begins no cluster, because a member of an existing one calls it. Start the other nodes of --join or add \
                     the caller to that list. If you want a new cluster, add --begin-cluster"
                );
            }
            FoundingVerdict::NoMajority { answered, needed } => {
                tracing::warn!(
                    answered,
                    needed,
                    "this node begins no cluster until a majority of --join has answered that it has none. Start the other nodes, or \
                     add --begin-cluster if the cluster is new"
                );
            }
        }
    }
}

/// A node up to release 0.5 takes the inquiry for the hello of a node with the number 0. If it has a cluster, it accepts that while it
/// starts, and refuses it as a removed member afterwards.
fn seed_answer(reply: Result<Option<NoCluster>>) -> SeedAnswer {
    match reply {
        Ok(Some(NoCluster { start, is_first })) => SeedAnswer::NoCluster { start, is_first },
        Ok(None) => SeedAnswer::HasCluster,
        Err(error) if error.kind() == ErrorKind::Denied => SeedAnswer::HasCluster,
        Err(_) => SeedAnswer::Unknown,
    }
}

#[cfg(test)]
mod tests {
    use kvkeep_core::catalogue::removed_member;

    use super::*;
    use crate::clients::starting;

    #[test]
    fn the_refusal_of_an_older_member_shows_that_it_has_a_cluster() {
        assert_eq!(seed_answer(Err(removed_member(MemberId(0)))), SeedAnswer::HasCluster);
        assert_eq!(seed_answer(Err(starting())), SeedAnswer::Unknown);
    }
}
