//! Persistent sessions: `cached` ones whose appends also flush the blocks to this node's NVMe tier, where they stay evictable.

use kvkeep_core::session::{Declared, Session, SessionId, SessionName};
use kvkeep_core::{Digest, Durability, Error, ErrorKind, Result};
use kvkeep_store::BlockStore;
use kvkeep_wire::session_kind::{PERSISTENT_ATTRIBUTE, SessionKind};

use super::group::SessionGroup;

fn kind_of(session: &Session) -> SessionKind {
    SessionKind::of(session.declared_durability(), &session.attributes)
}

/// Declared attributes replace all others. This amends them, so that the kind and the client's own do not displace each other.
pub(super) async fn declare_kind(
    group: &SessionGroup,
    has_disks: impl FnOnce() -> bool,
    name: &SessionName,
    parent: Option<&SessionId>,
    declared: &mut Declared,
) -> Result<()> {
    if declared.attributes.is_empty() {
        return Ok(());
    }
    let is_asked = SessionKind::of(Durability::Cached, &declared.attributes) == SessionKind::Persistent;
    if is_asked && !has_disks() {
        let message = "persistent sessions need an NVMe tier, and this node has none";
        return Err(Error::new(ErrorKind::InvalidArgument, message));
    }
    let mut before = group.get(name).await?;
    if before.is_none()
        && let Some(id) = parent
    {
        before = group.stored().get(&SessionName { namespace: name.namespace, id: id.clone() }).cloned();
        declared.durability = declared.durability.or(is_asked.then_some(Durability::Cached));
    }
    let was_persistent = before.as_deref().map(kind_of) == Some(SessionKind::Persistent);
    if !is_asked && !was_persistent {
        return Ok(());
    }
    declared.attributes.remove(PERSISTENT_ATTRIBUTE);
    let durability = declared.durability.or(before.as_deref().map(Session::declared_durability));
    if durability == Some(Durability::Durable) || was_persistent && declared.attributes.is_empty() {
        return Ok(());
    }
    if let Some(before) = before.filter(|_| declared.attributes.is_empty()) {
        declared.attributes.clone_from(&before.attributes);
    }
    SessionKind::Persistent.request(&mut declared.attributes);
    Ok(())
}

/// Flushes the blocks of a persistent session after an append. The earlier ones count too, because an engine computes evicted blocks
/// again without appending them.
pub(super) async fn persist(blocks: &BlockStore, name: &SessionName, before: &Session, appended: &[Digest]) {
    if kind_of(before) != SessionKind::Persistent {
        return;
    }
    let all: Vec<_> = before.manifest.iter().chain(appended.iter().copied()).collect();
    // The token ids are safe, so this only costs hits. `status` reports the device.
    if let Err(error) = blocks.nvme_writer.flush_blocks(&all).await {
        tracing::warn!(session = %name.id, %error, "blocks of a persistent session may not survive a power cut");
    }
}
