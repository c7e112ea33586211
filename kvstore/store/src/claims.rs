//! Lets only one task at a time write a given part to NVMe.
//!
//! The NVMe index has one copy per part, and the last write wins. It could replace a copy that the directory refers to. So
//! only one task at a time writes a given part, from its search in the directory until the directory has the result. A
//! [`Claim`] is the right to do so: [`Claims::claim`] returns it together with the result of the search, and
//! `NvmeWriter::put_nvme` requires it.
//!
//! Several copies in the index would force every read and every start to choose one. Instead, a durable put waits while another
//! task writes its part, and reports the stored durability, which is at least the requested one. The write queue counts
//! units of 4 KiB, because parts range from 1 byte to 128 MiB. A part is marked as queued before it enters the directory.
//!
//! A part that is loaded into DRAM stays on NVMe, so it is written only once, but both tiers together hold only as much as
//! NVMe.

use std::collections::HashSet;
use std::sync::Arc;

use kvkeep_core::directory::Located;
use kvkeep_core::{PartId, Promise};
use parking_lot::Mutex;
use tokio::sync::Notify;

use super::storage::Storage;

/// The right to write one part to NVMe. Dropping it releases the part.
pub(super) struct Claim<'a> {
    claims: &'a Claims,
    pub(super) id: PartId,
    /// All promises for the part when it was claimed. `None`: it was not stored.
    pub(super) promise: Option<Promise>,
}

impl Drop for Claim<'_> {
    fn drop(&mut self) {
        self.claims.claimed.lock().remove(&self.id);
        self.claims.released.notify_waiters();
    }
}

/// The parts that are being written to NVMe.
pub(super) struct Claims {
    storage: Arc<Storage>,
    claimed: Mutex<HashSet<PartId>>,
    released: Notify,
}

impl Claims {
    pub(super) fn new(storage: &Arc<Storage>) -> Arc<Self> {
        Arc::new(Self { storage: Arc::clone(storage), claimed: Mutex::default(), released: Notify::new() })
    }

    /// Waits until no other task writes this part to NVMe, and then returns its location.
    pub(super) async fn claim(&self, id: PartId) -> (Claim<'_>, Option<Located>) {
        loop {
            let mut released = std::pin::pin!(self.released.notified());
            released.as_mut().enable();
            if self.claimed.lock().insert(id) {
                break;
            }
            released.await;
        }
        let directory = self.storage.directory.read();
        let promise = directory.promises().promised(&id).map(|known| known.promise);
        (Claim { claims: self, id, promise }, directory.locate(&id.digest, id.group, id.rank))
    }
}
