//! The record that a session which is about to expire has changed since its last upload. Its copy can have a longer time to live, and
//! would return in its place until the expiry has deleted it. The record is an internal session, and is true even if a client changes
//! the session in time.

use kvkeep_core::session::{Declared, Session, SessionCommand, SessionId, SessionName, SessionTable};
use kvkeep_core::{NamespaceId, Result};

use super::group::SessionGroup;

/// Time for which a record is kept, in milliseconds.
const TTL_MS: u64 = 1_200_000;

fn prefix(uid: u64) -> String {
    format!("outdated {uid:016x} ")
}

/// Records that all copies of a session with an older state than this one are outdated.
pub(crate) async fn record(group: &SessionGroup, namespace: NamespaceId, session: &Session) -> Result<()> {
    let id = SessionId::internal(&format!("{}{}", prefix(session.uid), session.changed_ms));
    let open = SessionCommand::Open {
        name: SessionName { namespace, id },
        tenant: session.tenant,
        weights_version: session.weights_version,
        uid: rand::random::<u64>().max(1),
        declared: Declared { ttl_ms: TTL_MS, ..Declared::default() },
        from: None,
    };
    group.change(&open).await.map(drop)
}

/// Returns whether the state of a session with this time of its last change is outdated.
pub(crate) fn includes(table: &SessionTable, namespace: NamespaceId, uid: u64, changed_ms: u64) -> bool {
    let prefix = SessionId::internal(&prefix(uid));
    let records = table.from(SessionTable::first_name(namespace, prefix.as_str()));
    let mut times = records.map_while(|(name, _)| name.id.as_str().strip_prefix(prefix.as_str())?.parse::<u64>().ok());
    times.any(|newer_ms| changed_ms < newer_ms)
}
