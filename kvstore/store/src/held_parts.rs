//! Holds new parts in DRAM until the cluster has chosen the node whose disk gets them. Writing them here first would
//! evict blocks for space that is free again a moment later.
//!
//! They are readable meanwhile, and take the usual way to this node's disk as soon as a put or read lacks memory that no queued
//! write will free.

use std::collections::HashSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use kvkeep_core::directory::PooledDirectory;
use kvkeep_core::{Digest, HistoryEvent, MissReason, NamespaceId, PartMeta, Priority, RequestInfo, SlotRef, Tier};
use parking_lot::{Mutex, RwLock};
use tokio::sync::{Notify, OwnedSemaphorePermit, Semaphore};

use super::SLICE_KEYS;
use super::config::DramSection;
use super::dram_eviction::DramEvictor;
use super::removal::Remover;
use super::storage::Storage;
use super::write_behind::WriteBehind;
use super::write_queue::{DirtyPart, WriteQueue};

/// Longest time for which a part is held.
pub const MAX_HOLD: Duration = Duration::from_secs(2);
/// Whoever waits for memory looks for it again within this time.
const STARVED_FOR: Duration = Duration::from_millis(8);
/// Five eighths of DRAM are divided into this many shares, and a part takes at least one.
const SHARES: u32 = 65_536;
/// Time between two checks of a part that waits.
const POLL: Duration = Duration::from_millis(2);

/// A part that stays in DRAM as long as this value exists.
pub struct HeldPart {
    /// Its properties.
    pub meta: PartMeta,
    /// When it was put.
    pub since: Instant,
    slot: SlotRef,
    keep: bool,
    dirty: DirtyPart,
    _shares: OwnedSemaphorePermit,
}

/// The new parts that wait in DRAM until a node is chosen for them.
pub struct HeldParts {
    storage: Arc<Storage>,
    queue: Arc<WriteQueue>,
    behind: Arc<WriteBehind>,
    evictor: Arc<DramEvictor>,
    remover: Arc<Remover>,
    max_dirty_bytes: u64,
    namespaces: RwLock<HashSet<NamespaceId>>,
    shares: Arc<Semaphore>,
    share_bytes: u64,
    parts: Mutex<Vec<HeldPart>>,
    added: Notify,
    is_closing: AtomicBool,
}

impl HeldParts {
    pub(super) fn new(
        storage: &Arc<Storage>,
        queue: &Arc<WriteQueue>,
        behind: &Arc<WriteBehind>,
        evictor: &Arc<DramEvictor>,
        remover: &Arc<Remover>,
        config: &DramSection,
    ) -> Self {
        Self {
            storage: Arc::clone(storage),
            queue: Arc::clone(queue),
            behind: Arc::clone(behind),
            evictor: Arc::clone(evictor),
            remover: Arc::clone(remover),
            max_dirty_bytes: config.max_dirty_bytes.0,
            namespaces: RwLock::default(),
            shares: Arc::new(Semaphore::new(SHARES as usize)),
            share_bytes: (config.bytes.0 / 8 * 5 / u64::from(SHARES)).max(1),
            parts: Mutex::default(),
            added: Notify::new(),
            is_closing: AtomicBool::new(false),
        }
    }

    /// Sets whether the new parts of a namespace are held. If so, somebody must [take](Self::take) them.
    pub fn set_held(&self, namespace: NamespaceId, is_held: bool) {
        match is_held {
            true => self.namespaces.write().insert(namespace),
            false => self.namespaces.write().remove(&namespace),
        };
    }

    /// Holds a part of a put, or queues it for NVMe.
    pub(super) async fn push(&self, meta: &PartMeta, slot: SlotRef, keep: bool, dirty: DirtyPart, info: &RequestInfo) {
        // A hint or a priority would not reach the policy of another node.
        let is_ordinary = info.hint.is_none() && info.priority.is_none_or(|priority| priority == Priority::Normal);
        let is_held = is_ordinary && self.namespaces.read().contains(&meta.handle.namespace);
        let shares = || u64::from(meta.len).div_ceil(self.share_bytes) as u32;
        let Some(Ok(shares)) = is_held.then(|| Arc::clone(&self.shares).try_acquire_many_owned(shares())) else {
            return self.behind.push(meta, slot, keep, dirty).await;
        };
        let meta = meta.clone();
        let since = Instant::now();
        self.parts.lock().push(HeldPart { meta, since, slot, keep, dirty, _shares: shares });
        self.added.notify_one();
    }

    /// Waits until [`Self::take`] may return parts.
    pub async fn added(&self) {
        self.added.notified().await;
    }

    /// The parts that were put since the last call.
    pub fn take(&self) -> Vec<HeldPart> {
        std::mem::take(&mut self.parts.lock())
    }

    /// The bytes that wait for the disk of this node. Unlike the store's usage, this takes no lock.
    pub fn queued_bytes(&self) -> u64 {
        self.queue.dirty_bytes()
    }

    /// Whether a part must not wait any longer.
    pub fn is_due(&self, part: &HeldPart) -> bool {
        self.queue.dirty_bytes() == 0 && self.evictor.starved.lock().is_some_and(|at| at.elapsed() < STARVED_FOR)
            || part.since.elapsed() >= MAX_HOLD
            || self.is_closing.load(Ordering::Relaxed)
    }

    /// Waits until a part [is due](Self::is_due).
    pub async fn until_due(&self, part: &HeldPart) {
        while !self.is_due(part) {
            tokio::time::sleep(POLL).await;
        }
    }

    /// Waits until a part is due, or a burst of puts needs its share.
    pub async fn until_crowded(&self, part: &HeldPart) {
        while !self.is_due(part) && self.shares.available_permits() > SHARES as usize / 2 {
            tokio::time::sleep(POLL).await;
        }
    }

    /// Queues parts for the disk of this node.
    pub async fn write_here(&self, parts: Vec<HeldPart>) {
        for part in parts {
            while self.queue.dirty_bytes() > self.max_dirty_bytes.saturating_sub(part.meta.len.into())
                && !self.is_due(&part)
            {
                tokio::time::sleep(POLL).await;
            }
            self.behind.push(&part.meta, part.slot, part.keep, part.dirty).await;
        }
    }

    /// Removes blocks that another node has stored, unless their namespace is not held any more. Returns those that stay.
    pub async fn hand_over(&self, namespace: NamespaceId, digests: &[Digest]) -> Vec<Digest> {
        let mut staying = Vec::new();
        for slice in digests.chunks(SLICE_KEYS) {
            let mut dropped = Vec::new();
            {
                let namespaces = self.namespaces.read();
                let mut directory = self.storage.directory.lock();
                for digest in slice {
                    let leave = || PooledDirectory(&mut directory).hand_over(digest);
                    let Some(parts) = namespaces.contains(&namespace).then(leave).flatten() else {
                        staying.push(*digest);
                        continue;
                    };
                    let what = HistoryEvent::Evicted;
                    let why = Some(MissReason::Evicted);
                    let record = |part| (part, Some(self.storage.journal.record(digest, what, why, Tier::Dram, None)));
                    dropped.extend(parts.into_iter().map(record));
                }
            }
            self.remover.evict_copies(dropped).await;
        }
        staying
    }

    /// Waits until no part is held, for a clean stop.
    pub(super) async fn drain(&self, until: Instant) {
        self.is_closing.store(true, Ordering::Relaxed);
        let _ = tokio::time::timeout_at(until.into(), self.shares.acquire_many(SHARES)).await;
    }
}
