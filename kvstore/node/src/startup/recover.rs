//! `kvkeepd recover` and `--rejoin`: continue a cluster after most of its voting nodes were lost for good.
//!
//! ```text
//! recover    the log of one node: it becomes the only voter, and the cluster gets a new number
//! --rejoin   all other nodes that are left: they forget their log, keep their number and their blocks, and get the new state
//! ```
//! A node of the former cluster has the old number, so the nodes of the new one refuse it. docs/decisions/0030-recovery.md has
//! the reasons.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use anyhow::Context as _;
use kvkeep_core::catalogue::{MemberRecord, cluster_id};
use kvkeep_core::{MemberId, Result};
use kvkeep_raft::{Journal, NodeId, RaftGroupId, RocksLog, StoredGroup};

use crate::catalogue;
use crate::catalogue::consensus::{Consensus, raft_error, unusable};
use crate::catalogue::machine::{member_key, read_identity, read_member, recovery_mark};
use crate::cluster::{Cluster, recovered_cluster, store_recovered_cluster};
use crate::config::data_folder;
use crate::sessions;

/// Longest time in which a node that has returned already asks again at a start.
const ASK_AGAIN: Duration = Duration::from_secs(5);

/// The log of a node that does not run.
struct StoppedLog {
    journal: Journal,
    node: NodeId,
}

/// The cluster to which a log belongs.
struct LogIdentity {
    cluster_id: u64,
    /// The number of the cluster before its first recovery.
    first_cluster_id: u64,
    /// The random number with which the node joined.
    join_number: u64,
}

impl StoppedLog {
    /// `None`: the folder has no log.
    fn open(data_dir: &Path) -> Result<Option<Self>> {
        let folder = Consensus::folder(data_dir);
        if !folder.exists() {
            return Ok(None);
        }
        let failed = |e: kvkeep_raft::Error| unusable(&e, &folder);
        let log = RocksLog::open(&folder).map_err(|e| failed(e.into()))?;
        let Some(node) = Journal::owner(&log).map_err(failed)? else { return Ok(None) };
        let journal = Journal::open(Arc::new(log), node).map_err(failed)?;
        Ok(Some(Self { journal, node }))
    }

    fn groups() -> Result<[RaftGroupId; 2]> {
        Ok([catalogue::GROUP, sessions::group::id()?])
    }

    fn value(&self, key: &[u8]) -> Result<Option<Vec<u8>>> {
        self.journal.value(catalogue::GROUP, key).map_err(|e| raft_error(&e))
    }

    /// `None`: the node waits for its first state.
    fn identity(&self) -> Result<Option<LogIdentity>> {
        let Some((secret, recovery)) = read_identity(|key| self.value(key))? else { return Ok(None) };
        Ok(Some(LogIdentity {
            cluster_id: cluster_id(secret, recovery),
            first_cluster_id: cluster_id(secret, 0),
            join_number: self.record(self.node)?.map_or(0, |record| record.join_number),
        }))
    }

    fn record(&self, node: NodeId) -> Result<Option<MemberRecord>> {
        Ok(self.value(&member_key(MemberId(node.number())))?.and_then(|value| read_member(&value)))
    }

    fn name(&self, node: NodeId) -> Result<String> {
        let record = self.record(node)?;
        let name =
            record.map_or_else(|| node.to_string(), |member| format!("{node} ({}, {})", member.name, member.address));
        Ok(kvkeep_input::printable(&name))
    }
}

/// The node to which a data folder belongs, and whether a second node has ever joined its cluster. `None`: the folder is new.
pub(crate) fn membership(data_dir: &Path) -> Result<Option<(MemberId, bool)>> {
    let Some(log) = StoppedLog::open(data_dir)? else { return Ok(None) };
    let second = MemberId(MemberId::FIRST.0 + 1);
    Ok(Some((MemberId(log.node.number()), log.value(&member_key(second))?.is_some())))
}

/// `kvkeepd recover`. Without `yes`, it only says what it would do.
///
/// # Errors
/// If the node runs, has no cluster, or is its only voter already.
pub(crate) fn recover(data_dir: &Path, yes: bool) -> anyhow::Result<()> {
    let no_node =
        || format!("the folder {} has no node of a cluster: name its data folder with --data-dir", data_dir.display());
    anyhow::ensure!(data_dir.exists(), no_node());
    let _lock = data_folder::lock(data_dir)?;
    let log = StoppedLog::open(data_dir)?.with_context(no_node)?;
    let groups = StoppedLog::groups()?;
    let [namespaces, sessions] = groups.map(|group| log.journal.stored(group).map_err(|e| raft_error(&e)));
    let (Some(namespaces), Some(sessions)) = (namespaces?, sessions?) else {
        anyhow::bail!("this node has never received the state of its cluster: recover the cluster from another node")
    };
    anyhow::ensure!(
        !log.record(log.node)?.is_some_and(|record| record.removed),
        "this node was removed from its cluster, and cannot continue it: recover the cluster from another node. To use this host \
         again, start it with an empty data folder and --join"
    );
    anyhow::ensure!(
        sessions.voters != [log.node] || namespaces.voters != [log.node],
        "this node is the only voting node already, so there is nothing to recover: start it"
    );
    print!("{}", explanation(&log, &namespaces, &sessions)?);
    if !yes {
        eprintln!("Nothing was changed. To recover the cluster from this node, repeat the command with --yes");
        return Ok(());
    }
    let mark = recovery_mark(rand::random::<u64>().max(1));
    let [catalogue, sessions] = groups;
    let recovered = log.journal.recover(&[(catalogue, vec![mark]), (sessions, Vec::new())]);
    recovered.and_then(|()| log.journal.close()).map_err(|e| raft_error(&e))?;
    println!(
        "\nDone: this node is the only voting node. Next steps:\n\
         1. Start it as always.\n\
         2. Start every other remaining node with --rejoin ADDRESS. ADDRESS is the --nodes-listen of this node.\n\
         3. Remove the lost nodes: kvkeep node remove NODE"
    );
    Ok(())
}

fn explanation(log: &StoppedLog, namespaces: &StoredGroup, sessions: &StoredGroup) -> Result<String> {
    let voters =
        sessions.voters.iter().map(|node| Ok(format!("  {}\n", log.name(*node)?))).collect::<Result<String>>()?;
    let newest = |group: &StoredGroup| format!("{}-{}", group.last.0, group.last.1);
    Ok(format!(
        "This is node {}. The voting nodes of its cluster are:\n{voters}\n\
         Newest change of sessions:   {}\n\
         Newest change of namespaces: {}\n\n\
         WARNING: `recover` is only for a cluster that has lost most of these nodes FOR GOOD, with their disks.\n\n\
         - If the lost nodes can return, start them instead. Then nothing is lost.\n\
         - This node continues with its own state. Changes that it has not received are lost.\n\
         - If several nodes are left, run this command on each of them without --yes. Recover only the one with the\n  \
           newest changes: compare the numbers before the dash first, then those after it.\n\
         - If a lost node returns later, start it with --rejoin. Two lost nodes without it could continue the old\n  \
           cluster. Its changes would be lost.\n",
        log.name(log.node)?,
        newest(sessions),
        newest(namespaces),
    ))
}

/// Lets a node return to its cluster, which was recovered without it. Does nothing if the node is a member of the recovered
/// cluster already.
///
/// # Errors
/// The error with which the cluster refuses this node; errors of the raft log.
pub(crate) async fn rejoin(cluster: &Arc<Cluster>, data_dir: &Path, seed: &str) -> anyhow::Result<()> {
    let folder = data_dir.to_path_buf();
    let open = move || {
        let _lock = folder.exists().then(|| data_folder::lock(&folder)).transpose()?;
        let Some(log) = StoppedLog::open(&folder)? else { return Ok(None) };
        Ok::<_, kvkeep_core::Error>(Some((MemberId(log.node.number()), log.identity()?)))
    };
    let known = tokio::task::spawn_blocking(open).await??;
    let (member, identity) = known.with_context(|| {
        format!("the folder {} has no node of a cluster: use --join to add a new node", data_dir.display())
    })?;
    // Without a state, the log was reset at an earlier start, and the cluster sends the new state.
    let Some(identity) = identity else { return Ok(()) };
    let asking = cluster.rejoin(member, identity.join_number, identity.first_cluster_id, seed);
    let answer = if recovered_cluster(data_dir) == Some(identity.cluster_id) {
        // It has returned already. The cluster could have been recovered once more since then.
        let Ok(answer) = tokio::time::timeout(ASK_AGAIN, asking).await else { return Ok(()) };
        answer
    } else {
        asking.await
    };
    let recovered = answer.context("cannot return to the cluster")?;
    // This comes before the reset: without a state, the node accepts only nodes of this cluster.
    store_recovered_cluster(data_dir, recovered)?;
    if recovered == identity.cluster_id {
        tracing::info!(node = %member, "this node is a member of the recovered cluster already");
        return Ok(());
    }
    let folder = data_dir.to_path_buf();
    let reset = move || {
        let _lock = data_folder::lock(&folder)?;
        let Some(log) = StoppedLog::open(&folder)? else { return Ok(()) };
        log.journal.reset(&StoppedLog::groups()?).and_then(|()| log.journal.close()).map_err(|e| raft_error(&e))
    };
    tokio::task::spawn_blocking(reset).await??;
    tracing::warn!(node = %member, "this node has forgotten the state of its former cluster, and keeps its blocks");
    Ok(())
}
