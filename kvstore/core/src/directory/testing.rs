//! Shared code for the tests of the directory: small layouts, numbered digests, and a check of all data that the directory
//! stores redundantly.

use std::collections::HashMap;

use super::lease_table::{LeaseLimits, LeaseRequest};
use super::policy::obstacle;
use crate::checksum::ChunkSums;
use crate::ids::{
    Digest, GroupId, Handle, InstanceId, Instant, Key, LeaseId, NamespaceId, PartId, RankId, RequestId, TenantId,
    Version, WeightsVersion,
};
use crate::layout::{Group, KvLayout, Rule, SizeRule, Topology};
use crate::part::{Lifetime, NvmePlace, PartMeta, SlotRef};
use crate::types::{Durability, PolicyKind, RequestInfo};

use super::entry::{DirectoryEntry, EntryId, Level};
use super::{Directory, DirectoryLimits, Inserted, Placed};

pub(crate) const HANDLE: Handle = Handle { namespace: NamespaceId(1), weights_version: WeightsVersion(1) };

/// Groups as (rule, blocks per part, ranks), with one token per block.
pub(crate) fn layout(groups: &[(Rule, u32, u16)]) -> KvLayout {
    let group = |&(rule, tokens_per_part, ranks): &(Rule, u32, u16)| Group {
        rule,
        tokens_per_part,
        ranks,
        replicated: false,
        size: SizeRule::UpTo(4096),
    };
    let layout = KvLayout {
        model: "m".into(),
        dtype: "bf16".into(),
        memory_layout: "l".into(),
        hash_algorithm: "h".into(),
        hash_seed: String::new(),
        tokens_per_block: 1,
        topology: Topology { canonical: false, tp: 1, pp: 1, cp: 1 },
        groups: groups.iter().map(group).collect(),
        prefill_us_per_token: 0,
        prefill_doubles_at_tokens: 0,
        near_row_values: 0,
    };
    layout.validate().unwrap();
    layout
}

pub(crate) fn plain() -> KvLayout {
    layout(&[(Rule::All, 1, 1)])
}

pub(crate) fn digest(n: u32) -> Digest {
    let mut bytes = [0; 16];
    bytes[..8].copy_from_slice(&u64::from(n).wrapping_mul(0x9E37_79B9_7F4A_7C15).to_be_bytes());
    bytes[12..].copy_from_slice(&n.to_le_bytes());
    Digest::from_slice(&bytes).unwrap()
}

pub(crate) fn part(n: u32, group: u16, rank: u16) -> PartId {
    PartId { digest: digest(n), group: GroupId(group), rank: RankId(rank) }
}

pub(crate) fn slot(n: u64) -> SlotRef {
    SlotRef::from_raw(n + 1).unwrap()
}

pub(crate) fn place(n: u64) -> NvmePlace {
    NvmePlace::from_raw(n + 1).unwrap()
}

pub(crate) fn meta(id: PartId, index: u32, parent: Option<u32>) -> PartMeta {
    PartMeta {
        id,
        tenant: TenantId(0),
        handle: HANDLE,
        key: Key::new(b"k").unwrap(),
        version: Version(1),
        durability: Durability::Cached,
        retained_by: crate::types::RetainedBy::Caller,
        lifetime: Lifetime::FOREVER,
        index,
        parent: parent.map(digest),
        len: 100,
        sums: ChunkSums::default(),
    }
}

pub(crate) fn directory() -> Directory {
    Directory::new(DirectoryLimits::default(), PolicyKind::Lru)
}

pub(crate) fn small_leases() -> LeaseLimits {
    LeaseLimits { leases_per_instance: 3, blocks_per_instance: 12, instances: 2, ..LeaseLimits::default() }
}

pub(crate) fn ask(instance: u8, request: &[u8], fresh: u64) -> LeaseRequest {
    LeaseRequest {
        instance: InstanceId([instance; 16]),
        request: RequestId::new(request).unwrap(),
        fresh: LeaseId(fresh),
        handle: HANDLE,
        ttl: std::time::Duration::from_secs(10),
        counted: None,
    }
}

/// Stores all parts of block `n` of the prefix 0, 1, 2 ... on the upper level, and on the lower one if requested.
pub(crate) fn put(dir: &mut Directory, layout: &KvLayout, n: u32, parent: Option<u32>, index: u32, nvme: bool) {
    for (group, rank) in layout.parts_at(index) {
        let id = PartId { digest: digest(n), group, rank };
        let copy = u64::from(n) * 64 + u64::from(group.0) * 8 + u64::from(rank.0);
        let m = meta(id, index, parent);
        let stored = dir.insert(&m, layout, Placed::Upper(slot(copy)), &RequestInfo::default(), Instant(1)).unwrap();
        assert_eq!(stored, Inserted::Stored);
        if nvme {
            assert!(dir.set_place(&id, Version(1), place(copy)));
        }
    }
}

/// Stores block `n` of a tenant on the upper level. It is the only one of its prefix.
pub(crate) fn put_for(dir: &mut Directory, layout: &KvLayout, tenant: TenantId, n: u32) {
    let handle = Handle { namespace: NamespaceId(tenant.0), ..HANDLE };
    let m = PartMeta { tenant, handle, ..meta(part(n, 0, 0), 0, None) };
    let stored = dir.insert(&m, layout, Placed::Upper(slot(n.into())), &RequestInfo::default(), Instant(1)).unwrap();
    assert_eq!(stored, Inserted::Stored);
}

/// The digests of a prefix with the blocks `0..len`.
pub(crate) fn put_prefix(dir: &mut Directory, layout: &KvLayout, len: u32, nvme: bool) {
    for n in 0..len {
        put(dir, layout, n, n.checked_sub(1), n, nvme);
    }
}

/// Recomputes all data that the directory stores redundantly, and checks that every evictable block is in a list.
pub(crate) fn audit(dir: &Directory) {
    let all: Vec<(EntryId, &DirectoryEntry)> =
        (0..dir.slab.end()).filter_map(|i| dir.slab.live(i).map(|e| (EntryId(i), e))).collect();
    assert_eq!(all.len(), dir.slab.len() as usize);
    let mut children: HashMap<EntryId, (u32, [u32; 2])> = HashMap::new();
    for (id, e) in &all {
        assert_eq!(dir.slab.find(&e.digest), Some(*id));
        let folded: Vec<_> = dir.slab.folded_before(e).collect();
        assert!(dir.slab.run_before(e).is_none_or(|run| run.child == *id && e.resident(Level::Lower)));
        assert!(folded.iter().all(|e| dir.slab.find(&e.digest).is_none() && dir.slab.contains(&e.digest)));
        let e = folded.first().unwrap_or(e);
        if let Some(parent) = dir.slab.ancestor(*id) {
            let p = dir.slab.live(parent.0).expect("a parent is never vacant");
            assert!(p.index < e.index && p.layout == e.layout);
            let counts = children.entry(parent).or_default();
            counts.0 += 1;
            for level in Level::BOTH {
                counts.1[level as usize] += u32::from(e.resident(level));
            }
        }
    }
    let mut listed = [0; 2];
    let mut spare = [0; 2];
    let mut trim = 0;
    let mut leased = 0;
    let mut own_lifetimes = 0;
    for (id, e) in &all {
        let counts = children.get(id).copied().unwrap_or_default();
        assert_eq!((e.children, e.resident_children), counts, "{e:?}");
        assert!(!e.parts.is_empty() || e.children > 0 || e.leases > 0, "an unnecessary entry: {e:?}");
        assert_eq!(e.has(DirectoryEntry::DURABLE), e.durability() == Durability::Durable);
        own_lifetimes += usize::from(e.has(DirectoryEntry::EXPIRES));
        let pins = dir.pins.get(&e.digest).copied().unwrap_or_default();
        assert_eq!(DirectoryEntry::PINNED.map(|pinned| e.has(pinned)), pins.map(|n| n > 0));
        leased += u32::from(e.leases > 0);
        trim += u32::from(e.has(DirectoryEntry::TRIM));
        for level in Level::BOTH {
            let l = level as usize;
            assert_eq!(e.resident(level), e.parts.iter().any(|p| p.on(level)));
            spare[l] += u32::from(e.has(DirectoryEntry::SPARE_LISTED[l]));
            listed[l] += u32::from(e.seat[l] != 0);
            if e.resident(level) {
                let kept = obstacle(&dir.slab, *id, level);
                assert!(e.seat[l] != 0 || kept.is_some(), "evictable but in no list of {level:?}: {e:?}");
            } else {
                assert_eq!(e.seat[l], 0);
            }
        }
    }
    let folded: Vec<_> = all.iter().flat_map(|(_, e)| dir.slab.folded_before(e)).collect();
    assert_eq!(folded.len(), dir.cold_blocks() as usize);
    own_lifetimes += folded.iter().filter(|e| e.has(DirectoryEntry::EXPIRES)).count();
    dir.quotas.audit(all.iter().map(|(_, e)| *e).chain(&folded));
    assert_eq!(leased, dir.leased);
    dir.lease_budget.audit(&dir.slab);
    assert_eq!(trim, dir.trim.len());
    assert_eq!(spare, Level::BOTH.map(|level| dir.spare.iter().map(|order| order[level as usize].len()).sum::<u32>()));
    for level in Level::BOTH {
        let mut walked = 0;
        dir.policy.hottest(&dir.slab, level, &mut |id| {
            assert!(dir.slab[id].resident(level));
            walked += 1;
            true
        });
        assert_eq!(walked, listed[level as usize]);
    }
    let mut counts: HashMap<EntryId, u32> = HashMap::new();
    for info in dir.leases().list(usize::MAX) {
        let lease = dir.leases.by_id.get(&info.id).expect("listed");
        assert_eq!(lease.blocks.len(), info.blocks as usize);
        lease.blocks.iter().for_each(|id| *counts.entry(*id).or_default() += 1);
    }
    for (id, e) in &all {
        assert_eq!(e.leases, counts.get(id).copied().unwrap_or(0));
    }
    assert_eq!(dir.lifetimes.audit(), own_lifetimes);
}
