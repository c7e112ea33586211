//! Loads the KV cache of a session into DRAM before the engine asks for it.

use kvkeep_client::ErrorKind::Refused;
use kvkeep_client::sessions::{ManifestBlock, Restore};
use kvkeep_client::{Call, Result, Sessions};
use kvkeep_core::{Durability, ErrorKind, Tier};

/// Starts to load a session. Returns `false` if its blocks belong to former weights.
///
/// A restore counts as a use, so the engine's lookup would follow it as a second one, and teach the eviction policy that every session returns
/// at once. A prefetch does not count, but reaches neither the archive nor other nodes.
pub async fn load_from(sessions: &Sessions, id: &str, call: &Call) -> Result<bool> {
    if let Some(session) = if_known(sessions.get(id, call).await)? {
        if !session.weights_current {
            return Ok(false);
        }
        let blocks = sessions.manifest_all(id, call).await?;
        if session.durability != Durability::Durable || blocks.iter().all(ManifestBlock::is_here) {
            let prefix = blocks.into_iter().take_while(ManifestBlock::is_here);
            let keys: Vec<_> = prefix.filter(|b| b.tier == Some(Tier::Nvme)).filter_map(|b| b.key).collect();
            sessions.namespace().client().attach(session.handle).prefetch(&keys, Tier::Dram, call).await?;
            return Ok(true);
        }
    }
    Ok(sessions.restore(id, &Restore::default(), call).await?.finish().await?.weights_current)
}

/// Returns `None` if the namespace does not have the session, or has been removed.
pub fn if_known<T>(result: Result<T>) -> Result<Option<T>> {
    match result {
        Err(e) if matches!(e.kind(), Refused(ErrorKind::UnknownSession | ErrorKind::UnknownNamespace)) => Ok(None),
        result => result.map(Some),
    }
}
