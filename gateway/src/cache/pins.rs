//! Protects sessions from eviction. The server limits pins to the tenant's quota.

use kvkeep_client::{Call, Client, Result};
use kvkeep_core::Tier;

use super::namespaces;
use crate::preload::if_known;

/// Returns whether the client's tenant has the session.
pub async fn set_pin(client: &Client, session: &str, is_pinned: bool) -> Result<bool> {
    let call = Call::default();
    let mut is_found = false;
    for handle in namespaces::of_engines(client, &call).await? {
        let sessions = client.attach(handle).sessions();
        let changed = if is_pinned {
            sessions.pin(session, Tier::Nvme, &call).await
        } else {
            sessions.unpin(session, &call).await
        };
        is_found |= if_known(changed)?.is_some();
    }
    Ok(is_found)
}
