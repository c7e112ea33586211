//! Tells the harm that tenants have done to their own sessions from a failure of the cluster, which looks alike.
//!
//! The former is a warning of `cluster status`, since no tenant may hold up the cluster's maintenance. Only each node itself knows
//! whether there is more to it, and then reports a problem of its own.

use std::collections::BTreeMap;

use kvkeep_cluster::sessions::{LocalBlocks as _, Members, OtherNodes as _, ReplicaNode, SessionLog as _};
use kvkeep_core::session::{Session, SessionName};
use kvkeep_core::size::ByteSize;
use kvkeep_core::{MemberId, TenantId};
use kvkeep_proto::v1;
use kvkeep_store::BlockStore;

use super::replicate::Replicas;
use crate::catalogue::Registry;
use crate::cluster::room_for_sessions;

/// Maximum number of tenants that a warning names.
const NAMED_TENANTS: usize = 5;

/// Returns words such as "tenant acme, zeno and 2 more", with the largest amounts first.
fn named(amounts: &BTreeMap<TenantId, u64>, catalogue: &Registry) -> String {
    let mut tenants = Vec::from_iter(amounts);
    tenants.sort_by_key(|(_, amount)| std::cmp::Reverse(**amount));
    let names: Vec<_> = tenants.iter().take(NAMED_TENANTS).map(|(tenant, _)| catalogue.tenant_name(**tenant)).collect();
    match tenants.len() - names.len() {
        0 => format!("tenant {}", names.join(", ")),
        more => format!("tenant {} and {more} more", names.join(", ")),
    }
}

/// Whether enough replicas of a session answer, but too few of them are complete.
pub(super) fn lacks_only_blocks(session: &Session, members: &Members, wanted: usize) -> bool {
    let verified = || session.replicas.iter().filter(|replica| members.is_verified(replica.node));
    verified().count() >= wanted && verified().filter(|replica| replica.is_complete()).count() < wanted
}

/// Returns the warning for the sessions of which clients have removed blocks, given their number for each tenant.
pub(super) fn removal_warning(sessions: &BTreeMap<TenantId, u64>, catalogue: &Registry) -> Option<v1::Problem> {
    let count: u64 = sessions.values().sum();
    let lack = if count == 1 { "session lacks" } else { "sessions lack" };
    (count > 0).then(|| v1::Problem {
        problem: format!("{}: {count} durable {lack} blocks that a client has removed", named(sessions, catalogue)),
        next_step: "`kvkeep fsck` lists them. A session is complete again once an engine has stored these blocks, or after `kvkeep \
                    session import FILE`. Otherwise truncate or delete it"
            .to_owned(),
    })
}

/// Returns a problem if this node lacks more of such sessions than their clients have removed. Blocks the calling thread.
pub(super) fn further_losses(replicas: &Replicas) -> Option<v1::Problem> {
    let members = replicas.members();
    let leaves = |node: MemberId| !members.get(node).is_some_and(ReplicaNode::takes_replicas);
    let mut reader = replicas.removed_blocks.reader();
    let mut lacks_more = |name: &SessionName, session: &Session| {
        // Further replicas are temporary, and nothing completes them.
        let kept = members.kept(&session.replicas, replicas.wanted_copies(), leaves);
        let removed = reader.removed(name.namespace);
        let has_blocks = || session.manifest.iter().all(|digest| removed.contains(&digest) || replicas.keeps(&digest));
        kept.iter().any(|replica| replica.node == replicas.member() && !replica.is_complete())
            && replicas.needs_blocks(name, session)
            && !(session.token_blocks.iter().all(|text| replicas.keeps(&text.digest)) && has_blocks())
    };
    let damaged = replicas.removed_blocks.damaged_sessions();
    let count = damaged.iter().filter(|(name, session)| lacks_more(name, session)).count();
    let have = if count == 1 { "session has" } else { "sessions have" };
    (count > 0).then(|| v1::Problem {
        problem: format!(
            "{count} {have} lost blocks or token ids on this node, besides those that a client has removed"
        ),
        next_step:
            "wait until this node has copied them from another one. If none has them, `kvkeep fsck` lists the sessions"
                .to_owned(),
    })
}

/// Returns why this node has no room for durable sessions. `None`: it has some, or has no disk.
pub(super) fn cause_of_full_disk(blocks: &BlockStore, catalogue: &Registry) -> Option<v1::Problem> {
    let nvme = blocks.usage().nvme.filter(|_| room_for_sessions(blocks) == 0)?;
    let mut durable = BTreeMap::<TenantId, u64>::new();
    for namespace in blocks.views.all() {
        *durable.entry(namespace.tenant).or_default() += blocks.inventory.usage(namespace.handle()).durable_bytes;
    }
    durable.retain(|_, bytes| *bytes > 0);
    if nvme.poisoned || nvme.segment_bytes + nvme.growable_bytes == 0 {
        return Some(v1::Problem {
            problem: "the NVMe tier takes no writes, because a flush has failed or its file system is full".to_owned(),
            next_step: "run `kvkeep status` on this node".to_owned(),
        });
    }
    let bytes = ByteSize(durable.values().sum()).rounded();
    (!durable.is_empty()).then(|| v1::Problem {
        problem: format!("{}: durable data of {bytes} fills the NVMe tier", named(&durable, catalogue)),
        next_step: "set quotas (kvkeep tenant set-quota), so that no tenant takes the space of the others".to_owned(),
    })
}
