//! Destroys the data key of a namespace after its removal. It compares the keys with the catalogue, so it continues after a crash.

use std::sync::Arc;
use std::time::Duration;

use kvkeep_core::{NamespaceId, Result};

use super::namespaces::Namespaces;
use crate::tasks::cut_short;

/// Time between two searches for keys of namespaces that were removed through another node.
const SEARCH_EVERY: Duration = Duration::from_secs(1);

impl Namespaces {
    /// Lists new keys as expected, and destroys the keys of removed namespaces, until the node stops.
    pub(super) async fn maintain_keys(self: Arc<Self>) {
        while self.keys.is_some()
            && self.blocks.stopping().run_until_cancelled(tokio::time::sleep(SEARCH_EVERY)).await.is_some()
        {
            if let Err(error) = self.destroy_keys_of_removed().await {
                tracing::warn!(%error, "cannot update the data keys");
            }
        }
    }

    /// Destroys the keys that this node has of removed namespaces. The next start expects all other keys.
    pub(super) async fn destroy_keys_of_removed(&self) -> Result<()> {
        let Some(keys) = &self.keys else { return Ok(()) };
        let is_removed = |namespace: &NamespaceId| self.catalogue.shared.is_removed(*namespace);
        let (mut expected, folder) = (Arc::clone(&keys.expected).lock_owned().await, Arc::clone(&keys.folder));
        let (removed, kept) = folder.list().into_iter().map(|(namespace, _)| namespace).partition(is_removed);
        let destroy = move || {
            // The list comes first, so that a crash leaves no destroyed key in it. A full disk must not prevent the destruction.
            let listed = expected.set(kept);
            for namespace in removed {
                folder.destroy(namespace)?;
                tracing::info!(target: "audit", call = "DestroyKey", object = format!("namespace {namespace}"), result = "ok");
            }
            listed
        };
        tokio::task::spawn_blocking(destroy).await.map_err(|_| cut_short())?
    }
}
