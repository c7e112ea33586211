//! Pins of sessions. This module pins the blocks of these sessions in the directory, and follows the changes of the sessions.

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;

use kvkeep_core::directory::Level;
use kvkeep_core::session::{Manifest, SessionName};
use kvkeep_core::{Digest, TenantId, Tier};
use kvkeep_store::{BlockStore, Caller, SLICE_KEYS};

use super::group::SessionGroup;

/// The pins of all sessions in the directory.
pub(super) struct Pins {
    group: SessionGroup,
    blocks: Arc<BlockStore>,
    /// The lock admits one change at a time.
    pinned: tokio::sync::Mutex<HashMap<SessionName, SessionPins>>,
}

struct SessionPins {
    tenant: TenantId,
    tier: Tier,
    manifest: Manifest,
    /// Number of blocks that are pinned, from the first one on.
    blocks: u64,
    /// Size of these blocks.
    bytes: u64,
}

/// Sessions can be pinned only to DRAM and NVMe.
fn level_of(tier: Tier) -> Level {
    if tier == Tier::Nvme { Level::Lower } else { Level::Upper }
}

/// The shares of the tiers in which pins must stay: the quotas, and what these leave to all other tenants together.
struct PinShares<'a> {
    blocks: &'a BlockStore,
    quotas: HashMap<TenantId, [Option<u64>; 2]>,
}

impl<'a> PinShares<'a> {
    fn of(blocks: &'a BlockStore) -> Self {
        Self {
            blocks,
            quotas: blocks.quotas.usage().iter().map(|usage| (usage.quota.tenant, usage.quota.bytes)).collect(),
        }
    }

    fn capacity(&self, level: Level) -> u64 {
        if level == Level::Lower { self.blocks.config.nvme.bytes.0 } else { self.blocks.config.dram.bytes.0 }
    }

    /// Names the share of a session: its level, and its tenant if that has a quota there.
    fn key(&self, pins: &SessionPins) -> (Level, Option<TenantId>) {
        let level = level_of(pins.tier);
        (level, self.quotas.get(&pins.tenant).and_then(|bytes| bytes[level as usize]).map(|_| pins.tenant))
    }

    /// The size of that share.
    fn bytes(&self, pins: &SessionPins) -> u64 {
        let level = level_of(pins.tier);
        self.blocks.quotas.share(pins.tenant, level, self.capacity(level))
    }
}

impl Pins {
    pub(super) fn new(group: &SessionGroup, blocks: &Arc<BlockStore>) -> Self {
        Self { group: group.clone(), blocks: Arc::clone(blocks), pinned: Default::default() }
    }

    /// Changes the pins in the directory to match the current state of a session, which may also be unpinned or deleted.
    /// Must be called after each change of the pin or the blocks.
    pub(super) async fn settle_pins(&self, name: &SessionName) {
        let mut pins = self.pinned.lock().await;
        let now = match self.group.get(name).await {
            Ok(now) => now,
            Err(error) => {
                tracing::warn!(session = %name.id, %error, "cannot read a session: its pins stay unchanged until it changes");
                return;
            }
        };
        let wanted = now.and_then(|s| Some((s.pinned?, s.manifest.clone(), s.tenant)));
        let before = pins.remove(name);
        let Some((tier, manifest, tenant)) = wanted else {
            if let Some(old) = before {
                self.unpin(&old, 0).await;
            }
            return;
        };
        let mut now = SessionPins { tenant, tier, manifest, blocks: 0, bytes: 0 };
        let was_limited = before.as_ref().is_some_and(|old| old.blocks < old.manifest.len());
        if let Some(old) = before {
            if old.tier == tier && old.manifest.iter().zip(now.manifest.iter()).all(|(a, b)| a == b) {
                now.blocks = old.blocks.min(now.manifest.len());
                // After a truncation, this is the average size.
                let share = u128::from(old.bytes) * u128::from(now.blocks) / u128::from(old.blocks.max(1));
                now.bytes = u64::try_from(share).unwrap_or(u64::MAX);
            }
            self.unpin(&old, now.blocks).await;
        }
        // Others need the rest of the tier: a pinned block cannot be evicted. A block that several sessions pin counts for
        // each of them.
        let shares = PinShares::of(&self.blocks);
        let in_tier = || pins.values().filter(|pins| pins.tier == tier);
        let in_share = in_tier().filter(|pins| shares.key(pins) == shares.key(&now));
        let left_in_tier = (shares.capacity(level_of(tier)) / 2).saturating_sub(in_tier().map(|pins| pins.bytes).sum());
        let left = left_in_tier.min(shares.bytes(&now).saturating_sub(in_share.map(|pins| pins.bytes).sum()));
        let fresh = self.pin_more(name, &mut now, left).await;
        if now.blocks < now.manifest.len() && !was_limited {
            let (pinned, blocks) = (now.blocks, now.manifest.len());
            tracing::warn!(session = %name.id, %tier, pinned, blocks, "half of the tier, or the tenant's whole share of it, is pinned: the other blocks of the session can be evicted");
        }
        if tier == Tier::Dram {
            self.blocks.prefetcher.prefetch(Caller::node(tenant), &fresh);
        }
        pins.insert(name.clone(), now);
    }

    /// Reduces the pins that exceed their share because a quota has changed, and tells the store what the others leave for leases.
    pub(super) async fn keep_within_shares(&self) {
        let shares = PinShares::of(&self.blocks);
        let mut pins = self.pinned.lock().await;
        let mut used = BTreeMap::new();
        let mut beyond = Vec::new();
        for (name, session) in pins.iter().filter(|_| !shares.quotas.is_empty()) {
            let (sum, share) = used.entry(shares.key(session)).or_insert_with(|| (0, shares.bytes(session)));
            if *sum + session.bytes > *share {
                beyond.push(name.clone());
            }
            *sum = (*sum + session.bytes).min(*share);
        }
        let common = |level| used.get(&(level, None)).map_or(0, |(sum, _)| *sum);
        self.blocks.quotas.set_common_pinned_bytes([Level::Upper, Level::Lower].map(common));
        for name in &beyond {
            if let Some(old) = pins.remove(name) {
                self.unpin(&old, 0).await;
            }
        }
        drop(pins);
        for name in &beyond {
            self.settle_pins(name).await;
        }
    }

    /// Pins the next blocks of a session, until its pinned blocks have `max_bytes`. Returns them. A missing part counts with
    /// the largest size that the layout allows, because it is pinned when it is stored again.
    async fn pin_more(&self, name: &SessionName, pins: &mut SessionPins, max_bytes: u64) -> Vec<Digest> {
        let mut fresh = Vec::new();
        let Some(namespace) = self.blocks.views.any(name.namespace) else { return fresh };
        let layout = &namespace.layout;
        let max_part = layout.groups.iter().map(|group| group.size.max()).max().unwrap_or_default();
        let (first, level) = (pins.blocks, level_of(pins.tier));
        fresh.extend(pins.manifest.from(first));
        let fits = |stored, bytes| {
            let missing = layout.parts_at(pins.blocks as u32).count().saturating_sub(stored);
            let bytes = pins.bytes + bytes + max_part * missing as u64;
            if bytes <= max_bytes {
                (pins.blocks, pins.bytes) = (pins.blocks + 1, bytes);
            }
            bytes <= max_bytes
        };
        self.blocks.retention.pin_while(&fresh, level, fits).await;
        fresh.truncate((pins.blocks - first) as usize);
        fresh
    }

    /// Removes the pins of a session from its block `first` on.
    async fn unpin(&self, pins: &SessionPins, first: u64) {
        let digests = pins.manifest.from(first).take(pins.blocks.saturating_sub(first) as usize);
        for slice in Vec::from_iter(digests).chunks(SLICE_KEYS) {
            self.blocks.retention.unpin(slice, level_of(pins.tier));
            tokio::task::yield_now().await;
        }
    }
}
