//! The stored sessions that the views list: a bounded number, of the client's own tenant.

use std::cmp::Reverse;

use kvkeep_client::sessions::ListSessions;
use kvkeep_core::Handle;
use kvkeep_core::ids::{NamespaceId, WeightsVersion};
use serde_json::{Value, json};

use crate::failure::Outcome;
use crate::output::fields;
use crate::server::Server;
use crate::show;

/// Number of sessions that are listed.
const MAX_LISTED: usize = 100;

/// Returns the sessions, last changed first, and a note that says which ones they are or why there are none.
pub async fn list(server: &Server) -> Value {
    let tenant = &server.client.hello().tenant;
    let (sessions, note) = match first_sessions(server).await {
        Ok((sessions, true)) => (
            sessions,
            format!(
                "The tenant {tenant} has more than these {MAX_LISTED}, which are the first by namespace and id. \
                 `kvkeep session list` finds the others."
            ),
        ),
        Ok((sessions, false)) => {
            let count = match sessions.len() {
                0 => "no sessions".to_owned(),
                1 => "one session".to_owned(),
                count => format!("{count} sessions"),
            };
            (sessions, format!("The tenant {tenant} has {count}. --tenant shows those of another tenant."))
        }
        Err(failure) => (Vec::new(), format!("The sessions cannot be listed: {}", failure.message)),
    };
    json!({ "sessions": sessions, "note": note })
}

/// Also returns whether there are more.
async fn first_sessions(server: &Server) -> Outcome<(Vec<Value>, bool)> {
    let all = server.client.attach(Handle { namespace: NamespaceId(0), weights_version: WeightsVersion(0) });
    let which = ListSessions { all_namespaces: true, ..ListSessions::default() };
    let (mut sessions, more) = all.sessions().list_active(&which, MAX_LISTED, &server.call).await?;
    sessions.sort_by_key(|session| Reverse(session.changed_unix_ms));
    let namespaces = if sessions.is_empty() { Vec::new() } else { server.namespaces().await? };
    let sessions = sessions.iter().map(|s| {
        fields!(s =>
            session_id: s.id,
            namespace: show::namespace_label(&namespaces, s.handle.namespace.0),
            durability: s.kind().word(), blocks, tokens, changed_unix_ms,
        )
    });
    Ok((sessions.collect(), more))
}
