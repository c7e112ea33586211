//! How a server with an empty folder joins the cluster or begins it, as in `kvstore/node/src/cluster/join.rs`.

use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use kvkeep_cluster::founding::{BEGIN_AFTER, Founding, FoundingVerdict, SeedAnswer};
use kvkeep_cluster::membership::{MemberLog as _, admit};
use kvkeep_core::MemberId;
use kvkeep_core::catalogue::MemberRecord;
use tokio::sync::oneshot;

use super::REPLACE_AFTER;
use super::connections::{DIAL_TIMEOUT, other_seeds, reach};
use super::server::Server;
use crate::Bug;
use crate::admin::{create_groups, roster};

const RETRY_EVERY: Duration = Duration::from_millis(500);
/// A server remembers for this long that a member has called it.
const EXPECTED_FOR: Duration = Duration::from_secs(15);

/// Creates the raft log. Returns the number of the node, and the members that it was told about.
pub async fn join(server: &Arc<Server>) -> (MemberId, Vec<MemberRecord>) {
    let (member, records) = ask_until_admitted(server).await.unwrap_or((MemberId::FIRST, Vec::new()));
    let pod = &server.pod;
    server.world().log(|| format!("{} has become node {member}", pod.name));
    if member == MemberId::FIRST && roster(&server.cluster).joined() > 0 {
        server.cluster.promises.lock().fail(|| format!("{} has begun a second cluster", pod.name));
    }
    create_groups(&server.cluster, &pod.volume.disk, member, &pod.name, &pod.address);
    pod.volume.folder.lock().member = Some(member);
    (member, records)
}

/// `None`: this server begins a cluster.
async fn ask_until_admitted(server: &Arc<Server>) -> Option<(MemberId, Vec<MemberRecord>)> {
    let drawn = 1 + server.world().random(u64::MAX - 1);
    let join_number = *server.pod.volume.folder.lock().join_number.get_or_insert(drawn);
    let mut founding = Founding::new(server.start, false);
    let mut attempts = 0;
    loop {
        let seeds = other_seeds(server);
        let asking = ask_to_join(server, &seeds[attempts % seeds.len()], join_number);
        if let Some(admitted) = server.world().timeout(DIAL_TIMEOUT, asking).await.flatten() {
            return Some(admitted);
        }
        attempts += 1;
        let begins = match server.cluster.bug {
            _ if !is_first(server) => false,
            Some(Bug::LoneFounder) => attempts >= seeds.len() && server.now() >= BEGIN_AFTER,
            _ => {
                let answers = join_all(seeds.iter().map(|seed| inquire(server, seed))).await;
                let is_expected = server.expected_at.lock().is_some_and(|at| server.now() < at + EXPECTED_FOR);
                founding.decide(&answers, is_expected, server.now()) == FoundingVerdict::Begin
            }
        };
        if begins {
            return None;
        }
        server.world().sleep(RETRY_EVERY).await;
    }
}

fn is_first(server: &Server) -> bool {
    server.pods().join_list().first() == Some(&server.pod.address)
}

async fn inquire(server: &Server, seed: &str) -> SeedAnswer {
    match reach(server, seed).await {
        None => SeedAnswer::Unknown,
        Some(other) if other.member().is_some() => SeedAnswer::HasCluster,
        Some(other) => SeedAnswer::NoCluster { start: other.start, is_first: is_first(&other) },
    }
}

async fn ask_to_join(server: &Server, seed: &str, join_number: u64) -> Option<(MemberId, Vec<MemberRecord>)> {
    let other = reach(server, seed).await?;
    let log = other.membership()?;
    let name = match server.cluster.bug {
        // Under a new name, nobody knows whose place it takes.
        Some(Bug::ReadyAtOnce) => format!("{}-{join_number}", server.pod.name),
        _ => server.pod.name.clone(),
    };
    let address = server.pod.address.clone();
    let (answer, reply) = oneshot::channel();
    other.spawn(async move {
        let admitted = admit(&*log, join_number, &name, &address, REPLACE_AFTER).await;
        drop(answer.send(admitted.map(|member| (member, log.records()))));
    });
    reply.await.ok()?.ok()
}
