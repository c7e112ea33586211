//! Checks that the NVMe index has every copy that the directory refers to. `fsck` and the tests of this crate use it. A copy
//! that is missing in the index is lost when the part is dropped from DRAM.

use kvkeep_core::directory::Located;
use kvkeep_tiers::nvme::IndexEntry;

use super::SLICE_KEYS;
use super::claims::Claims;
use super::storage::Storage;

/// Result of the check.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct IndexCheck {
    /// Copies on NVMe in the directory.
    pub copies: u64,
    /// Copies that the index does not have at this place, or has with a lower durability.
    pub missing: u64,
}

/// Compares the directory with the index.
pub(super) struct IndexChecker<'a> {
    pub(super) storage: &'a Storage,
    pub(super) claims: &'a Claims,
}

impl IndexChecker<'_> {
    /// Searches the index for every copy on NVMe in the directory.
    pub(super) async fn run(&self) -> IndexCheck {
        let mut check = IndexCheck::default();
        let mut cursor = Some(0);
        while let Some(at) = cursor {
            let (views, next) = self.storage.directory.lock().scan(at, SLICE_KEYS as u32);
            cursor = next;
            let parts = views.into_iter().flat_map(|view| view.parts);
            let named: Vec<Located> = parts.filter(|part| part.place.is_some()).collect();
            check.copies += named.len() as u64;
            for named in self.not_indexed(named).await {
                check.missing += u64::from(self.is_missing(named).await);
            }
        }
        check
    }

    /// The copies that differ in the index.
    async fn not_indexed(&self, named: Vec<Located>) -> Vec<Located> {
        let entries = self.storage.index_entries(named.iter().map(|part| (part.handle, part.id)).collect()).await;
        let is_indexed =
            |part: &Located, e: &IndexEntry| Some(e.place) == part.place && e.meta.durability >= part.durability;
        let differing =
            named.into_iter().zip(entries).filter(|(part, e)| !e.as_ref().is_some_and(|e| is_indexed(part, e)));
        differing.map(|(part, _)| part).collect()
    }

    /// Checks one differing copy again, while no other task writes its part.
    async fn is_missing(&self, named: Located) -> bool {
        let id = named.id;
        let (_claim, _) = self.claims.claim(id).await;
        let still_named = || {
            let found = self.storage.locate(&id);
            found.is_some_and(|found| found.place == named.place)
        };
        // An evicted copy is removed from the directory before it is removed from the index. Therefore the directory is read
        // twice.
        still_named() && !self.not_indexed(vec![named]).await.is_empty() && still_named()
    }
}
