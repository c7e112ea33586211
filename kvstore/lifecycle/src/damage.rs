//! Recognizes sessions that have lost data in the cluster.
//!
//! When no replica has all data of a session, its archived copy may be the only complete one, and the next upload must
//! not overwrite it. Such a copy can be *set aside*: the session gets a new uid, so that its uploads begin another
//! copy.

use std::sync::Arc;

use kvkeep_core::session::{Session, SessionCommand, SessionName};
use kvkeep_core::{Durability, Result};

use crate::ports::{Ports, SessionPlace};

/// The version of the commands with [`SessionCommand::Replace`].
const REPLACE_VERSION: u32 = 3;

/// Returns whether the log says that no replica has all durable data of a session.
pub(crate) fn is_reported(ports: &Ports, session: &Session) -> bool {
    !session.replicas.is_empty() && session.complete_replicas().all(|member| ports.log.is_removed(member))
}

/// Returns whether a session has durable data, and no other member is known to have all of it.
fn has_no_other_copy(Ports { log, .. }: &Ports, session: &Session) -> bool {
    !session.replicas.is_empty()
        && session.complete_replicas().all(|member| member == log.member() || log.is_removed(member))
}

/// Returns whether a session has lost data. It looks at the blocks, because a loss takes a moment to reach the log.
/// Blocks the calling thread.
pub(crate) fn has_lost_data(ports: &Ports, place: &SessionPlace, session: &Session) -> bool {
    let needs_blocks =
        session.durability == Durability::Durable && session.handle(place.namespace.id) == place.namespace.handle();
    let is_whole_here = || {
        session.replicas.iter().any(|replica| replica.node == ports.log.member())
            && session.token_blocks.iter().all(|block| ports.blocks.keeps(&block.digest))
            && (!needs_blocks || session.manifest.iter().all(|digest| ports.blocks.keeps(&digest)))
    };
    has_no_other_copy(ports, session) && !is_whole_here()
}

/// Returns whether a session has lost data, without blocking the calling thread.
pub(crate) async fn is_damaged(ports: &Ports, place: &SessionPlace, session: &Arc<Session>) -> bool {
    let owned = (ports.clone(), place.clone(), Arc::clone(session));
    has_no_other_copy(ports, session)
        && ports.runtime().blocking(move || has_lost_data(&owned.0, &owned.1, &owned.2)).await == Ok(true)
}

/// Fails if another node may be unable to apply a replacement.
pub(crate) fn check_replaceable(ports: &Ports) -> Result<()> {
    if ports.has_idle_commands() { Ok(()) } else { ports.log.check_commands(REPLACE_VERSION) }
}

/// Gives a session a new uid. Its archived copy stays as `replaced`, and the next upload begins another one.
pub(crate) async fn set_copy_aside(ports: &Ports, place: &SessionPlace, session: &Session) -> Result<()> {
    replace(ports, place, session, place.name.clone(), Session { uid: ports.new_uid(), ..session.clone() }).await
}

/// Lets the session `by` take the place of `old`, with the uid and the properties of `new`. It fails if `old` has changed.
pub(crate) async fn replace(
    ports: &Ports,
    place: &SessionPlace,
    old: &Session,
    by: SessionName,
    new: Session,
) -> Result<()> {
    check_replaceable(ports)?;
    let id = place.name.id.clone();
    let expected = old.revision();
    let uid = new.uid;
    ports.log.change(SessionCommand::Replace { name: by, id, expected, uid, properties: Box::new(new) }).await?;
    if uid != old.uid {
        let copy = place.folder.copy(old.uid);
        tracing::warn!(namespace = ?place.namespace.name, session = %place.name.id, %copy, "the archived copy of a session differs from it, and stays as `replaced`: `kvkeep archive restore ID --as NEW_ID` restores it");
    }
    Ok(())
}
