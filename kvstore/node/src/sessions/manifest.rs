//! The tiers of each block of a session, and why a block is missing.

use std::collections::BTreeSet;

use bytes::Bytes;
use futures_util::{StreamExt as _, stream};
use kvkeep_cluster::sessions::{LocalBlocks as _, OtherNodes as _};
use kvkeep_core::catalogue::NamespaceRecord;
use kvkeep_core::session::{Session, SessionName};
use kvkeep_core::{Digest, Durability, Key, MissReason, PartId, PartStatus, Tier};
use kvkeep_proto::v1;
use kvkeep_store::{BlockStore, Caller};
use kvkeep_wire::convert;

use super::Sessions;

/// Number of blocks that a manifest fetches together, and of parts that it copies at the same time.
const FETCH_BATCH: usize = 32;

impl Sessions {
    /// Copies blocks of a session from other nodes. Unlike a restore, this needs no space for the whole session.
    pub(crate) async fn fetch_blocks(
        &self,
        caller: Caller,
        namespace: &NamespaceRecord,
        session: &Session,
        first_block: u64,
        count: usize,
    ) {
        let handle = session.handle(namespace.id);
        let Some(remote) = self.replicas.remote.as_ref().filter(|_| handle == namespace.handle()) else { return };
        let replicas = self.replicas.sources(session);
        // The replicas of other sessions hold only their token ids, and any node can have their blocks.
        let sources = (session.durability == Durability::Durable && !replicas.is_empty()).then_some(&replicas[..]);
        let indexes = u32::try_from(first_block).unwrap_or(u32::MAX)..u32::MAX;
        let blocks: Vec<_> = indexes.zip(session.manifest.from(first_block).take(count)).collect();
        for batch in blocks.chunks(FETCH_BATCH) {
            let mut parts = Vec::new();
            for &(index, digest) in batch {
                parts.extend(namespace.layout.parts_at(index).map(|(group, rank)| PartId { digest, group, rank }));
            }
            let copies = stream::iter(parts).for_each_concurrent(FETCH_BATCH, |id| async move {
                remote.copy_part(caller, handle, id, sources).await;
            });
            copies.await;
            if !batch.iter().all(|(_, digest)| self.blocks.inventory.is_whole(digest)) {
                break;
            }
        }
    }

    /// Describes a block of a session. `is_current`: the session has the current weights version of its namespace.
    pub(crate) fn manifest_block(
        &self,
        digest: &Digest,
        key: Option<Key>,
        is_current: bool,
        is_archived: impl FnOnce() -> bool,
    ) -> v1::ManifestBlock {
        let parts = self.blocks.inventory.located(digest);
        let is_complete = self.blocks.inventory.is_whole(digest);
        let reason = match is_current {
            false => Some(MissReason::Weights),
            true => (!is_complete).then(|| why_missing(&self.blocks, digest)),
        };
        let block = v1::ManifestBlock {
            digest: Bytes::copy_from_slice(digest.as_bytes()),
            key: key.map_or_else(Bytes::new, |key| Bytes::copy_from_slice(key.as_bytes())),
            bytes: parts.iter().map(|p| u64::from(p.len)).sum(),
            ..Default::default()
        };
        if let Some(reason) = reason {
            let why = if is_archived() { "only the archive has it: a restore loads it" } else { sentence(reason) };
            let (status, why) = (convert::status_to_proto(PartStatus::Miss), why.to_owned());
            return v1::ManifestBlock { status, reason: convert::reason_to_proto(reason), why, ..block };
        }
        let slowest = parts.iter().map(|p| if p.slot.is_some() { Tier::Dram } else { Tier::Nvme }).max();
        let (in_dram, on_nvme) = (parts.iter().all(|p| p.slot.is_some()), parts.iter().all(|p| p.place.is_some()));
        let complete = [(in_dram, Tier::Dram), (on_nvme, Tier::Nvme)].into_iter().filter(|(has_all, _)| *has_all);
        let suffices = |least: &_| self.blocks.inventory.is_whole_with(digest, |part| part.durability >= *least);
        v1::ManifestBlock {
            status: convert::status_to_proto(PartStatus::Hit),
            tier: convert::tier_opt_to_proto(slowest),
            tiers: complete.map(|(_, tier)| convert::tier_to_proto(tier)).collect(),
            durability: BTreeSet::from_iter(parts.iter().map(|p| p.durability))
                .into_iter()
                .rfind(suffices)
                .map_or(0, convert::durability_to_proto),
            ..block
        }
    }

    /// Marks the blocks of a durable session that this node lacks as remote, if other nodes store them.
    pub(crate) fn name_holders(&self, name: &SessionName, session: &Session, blocks: &mut [v1::ManifestBlock]) {
        let members = self.replicas.members();
        let holders: Vec<_> = session.complete_replicas().filter(|node| members.get(*node).is_some()).collect();
        if self.replicas.needs_blocks(name, session) && !holders.is_empty() && !holders.contains(&self.group.member()) {
            let nodes = holders.iter().map(ToString::to_string).collect::<Vec<_>>().join(", ");
            let why = format!("it is not on this node, but on the nodes {nodes}: a restore loads it");
            for block in blocks.iter_mut().filter(|block| !block.why.is_empty()) {
                block.tier = convert::tier_to_proto(Tier::Remote);
                block.reason = convert::reason_opt_to_proto(None);
                block.why.clone_from(&why);
            }
        }
    }
}

/// Why a block of a session is not completely cached. Every block of a session was cached once.
pub(crate) fn why_missing(blocks: &BlockStore, digest: &Digest) -> MissReason {
    if !blocks.inventory.located(digest).is_empty() {
        return MissReason::Incomplete;
    }
    let removed = blocks.inventory.view(digest).and_then(|v| v.gone);
    removed.or_else(|| blocks.journal.why_absent(digest)).unwrap_or(MissReason::Evicted)
}

/// A reason as a sentence.
pub fn sentence(reason: MissReason) -> &'static str {
    match reason {
        MissReason::NeverStored => "nothing was ever stored under its key",
        MissReason::Evicted => "it was evicted from its last tier, or was lost before the server started",
        MissReason::Expired => "its time to live has ended",
        MissReason::Refused => "its put was refused",
        MissReason::Quarantined => "its checksum was wrong, so its bytes are not used",
        MissReason::Weights => "the weights have changed, and its bytes belong to the old ones",
        MissReason::Layout => "the stored parts do not fit the layout",
        MissReason::Late => "it could not be read before the deadline",
        MissReason::Removed => "it was removed",
        MissReason::Incomplete => "some of its ranks or groups are not cached",
        MissReason::Pending => "it is being written",
        MissReason::Io => "the device failed to read it",
        MissReason::Restart => "it was only in memory when the server stopped",
        MissReason::Unreachable => "the server that has it did not answer",
        MissReason::Cancelled => "the client cancelled the call",
        MissReason::Throttled => "the server was overloaded, and did not look for it",
    }
}
