//! Finds the branches of a session in the complete listing of a small archive. Copies from release 0.2.0 do not name their branches.

use std::collections::{BTreeSet, HashMap};
use std::sync::Arc;
use std::time::{Duration, Instant};

use kvkeep_archive::{Archive, NameHash};
use kvkeep_core::Result;
use kvkeep_core::session::SessionId;
use kvkeep_wire::branch_ids;

use super::view::ArchiveView;
use crate::tasks::cut_short;

/// Time between two checks whether the archive was read.
const LISTING_POLL: Duration = Duration::from_millis(20);

/// The ids of archived branches, by their namespace and their prefix.
type ByPrefix = HashMap<(NameHash, String), BTreeSet<SessionId>>;

/// The branches in the archive, and the listing from which they are known. The paths of objects have only hashes of ids, so finding
/// them takes a pass over the whole inventory.
#[derive(Default)]
pub(super) struct ArchivedBranches(tokio::sync::Mutex<(Option<Instant>, ByPrefix)>);

impl ArchivedBranches {
    pub(super) async fn of(
        &self,
        archive: &Arc<Archive>,
        namespace: NameHash,
        id: &SessionId,
    ) -> Result<BTreeSet<SessionId>> {
        let (mut known, listed) = (self.0.lock().await, archive.complete());
        if listed.is_none() {
            *known = Default::default();
        } else if known.0 != listed {
            let archive = Arc::clone(archive);
            *known = (listed, tokio::task::spawn_blocking(move || search(&archive)).await.map_err(|_| cut_short())?);
        }
        Ok(known.1.get(&(namespace, branch_ids::prefix(id.as_str()))).cloned().unwrap_or_default())
    }
}

fn search(archive: &Archive) -> ByPrefix {
    let mut found = ByPrefix::new();
    for (name, head) in archive.inventory().within(None) {
        if let Some(session) = head.as_ref().ok().and_then(|object| object.description.session.as_ref())
            && let Some(prefix) = branch_ids::prefix_in(session.id.as_str())
        {
            found.entry((name.copy.namespace, prefix.to_owned())).or_default().insert(session.id.clone());
        }
    }
    found
}

/// Waits for the first listing as long as a get would.
pub(super) async fn wait_for_listing(view: &ArchiveView) {
    let until = Instant::now() + Duration::from_millis(view.archive.config.get_timeout_ms.into());
    while view.surveyed().is_none() && view.archive.bucket.failure().is_none() && Instant::now() < until {
        tokio::time::sleep(LISTING_POLL).await;
    }
}
