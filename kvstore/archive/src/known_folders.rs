//! Tracks which folders of the archive a node has listed and keeps in memory.
//!
//! A small archive fits into a node's inventory completely, but a large one does not. The node then keeps the folders
//! of the cluster's sessions, and others only while it works with them.

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Instant;

use crate::names::{ObjectName, Scope};
use crate::object::ObjectIndex;

/// The lists of the blocks in some objects.
pub(crate) type ObjectIndexes = HashMap<ObjectName, Arc<ObjectIndex>>;

/// Keeps the objects of a folder in the inventory.
#[derive(Clone)]
pub struct FolderHold {
    /// The folder.
    pub folder: Scope,
    /// How often the folder was forgotten because of its deletion.
    deletions: Arc<AtomicU64>,
    /// The number of deletions when the hold began, or `None` if the folder was being deleted then.
    began_with: Option<u64>,
    /// What the listing for a client has read with the heads. The inventory does not keep it.
    pub(crate) indexes: ObjectIndexes,
}

impl FolderHold {
    /// Returns whether no deletion has hidden the folder since this hold began.
    pub(crate) fn is_intact(&self) -> bool {
        self.began_with == Some(self.deletions.load(Ordering::SeqCst))
    }
}

#[derive(Default)]
struct KnownFolder {
    /// The start of its last listing.
    listed: Option<Instant>,
    /// Each hold has a reference.
    deletions: Arc<AtomicU64>,
    /// The last search for unused folders has found it, and it was not held since.
    is_unused: bool,
}

#[derive(Default)]
pub(crate) struct KnownFolders {
    /// The start of the last listing of everything. `None`: there was none, or the archive has become too large.
    pub complete: Option<Instant>,
    folders: BTreeMap<Scope, KnownFolder>,
}

impl KnownFolders {
    /// Returns the start of the last listing that has included a folder.
    pub fn listed(&self, folder: Scope) -> Option<Instant> {
        self.complete.max(self.folders.get(&folder).and_then(|known| known.listed))
    }

    pub fn hold(&mut self, folder: Scope, is_deleted: bool) -> FolderHold {
        let known = self.folders.entry(folder).or_default();
        known.is_unused = false;
        let began_with = (!is_deleted).then_some(known.deletions.load(Ordering::SeqCst));
        FolderHold { folder, deletions: Arc::clone(&known.deletions), began_with, indexes: HashMap::new() }
    }

    pub fn set_listed(&mut self, hold: &FolderHold, began: Instant) {
        if let Some(known) = self.folders.get_mut(&hold.folder).filter(|_| hold.is_intact()) {
            known.listed = known.listed.max(Some(began));
        }
    }

    /// Records that a folder, or all of a namespace, is being deleted.
    pub fn set_deleted(&mut self, scope: Scope) {
        let is_within = |folder: &Scope| *folder == scope || folder.of_namespace() == scope;
        for (_, known) in self.folders.range_mut(scope..).take_while(|(folder, _)| is_within(folder)) {
            known.listed = None;
            known.deletions.fetch_add(1, Ordering::SeqCst);
        }
    }

    /// Returns at most this many folders after one.
    pub fn after(&self, after: Option<Scope>, most: usize) -> Vec<Scope> {
        let from = after.map_or(std::ops::Bound::Unbounded, std::ops::Bound::Excluded);
        self.folders.range((from, std::ops::Bound::Unbounded)).take(most).map(|(folder, _)| *folder).collect()
    }

    pub fn len(&self) -> usize {
        self.folders.len()
    }

    /// Records whether a folder is needed. It is dropped, and this returns `true`, if it was unneeded twice in a row. A session
    /// that is returning has its hold the first time, or is in the cluster the second time.
    pub fn drop_if_unused(&mut self, folder: Scope, is_needed: bool) -> bool {
        let Some(known) = self.folders.get_mut(&folder) else { return false };
        let is_unused = !is_needed && Arc::strong_count(&known.deletions) == 1;
        std::mem::replace(&mut known.is_unused, is_unused) && is_unused && self.folders.remove(&folder).is_some()
    }
}
