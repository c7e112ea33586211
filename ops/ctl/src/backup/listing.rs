//! Lists what a cluster has.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use kvkeep_client::proto::NamespaceInfo;
use kvkeep_client::sessions::ListSessions;
use kvkeep_client::{Client, ErrorKind, Namespace};
use kvkeep_core::reserved_names::SYSTEM_PREFIX;
use kvkeep_core::{ErrorKind as CoreKind, Handle, NamespaceId, WeightsVersion};

use crate::failure::Outcome;
use crate::server::Server;

const PAGE_SESSIONS: u32 = 1000;

/// Returns the namespaces that clients have created, by their tenant.
pub async fn namespaces(server: &Server) -> Outcome<BTreeMap<String, Vec<NamespaceInfo>>> {
    let mut by_tenant = BTreeMap::<_, Vec<_>>::new();
    for info in server.namespaces().await?.into_iter().filter(|info| !info.name.starts_with(SYSTEM_PREFIX)) {
        by_tenant.entry(info.tenant.clone()).or_default().push(info);
    }
    Ok(by_tenant)
}

pub fn attach(client: &Client, info: &NamespaceInfo) -> Namespace {
    let namespace = NamespaceId(info.namespace_id);
    client.attach(Handle { namespace, weights_version: WeightsVersion(info.weights_version) })
}

/// Returns the ids of all sessions and branches of a namespace.
pub async fn session_ids(server: &Server, namespace: &Namespace) -> Outcome<BTreeSet<String>> {
    let sessions = namespace.sessions();
    let mut ids = BTreeSet::new();
    let mut token = Bytes::new();
    loop {
        let page = sessions.list_page(&ListSessions::default(), &token, PAGE_SESSIONS, &server.long_call()).await?;
        ids.extend(page.sessions.into_iter().map(|session| session.id));
        token = page.next_page_token;
        if token.is_empty() {
            return Ok(ids);
        }
    }
}

/// Returns the notes of a namespace. An older server cannot list them, and yields only the one whose name is known.
pub async fn notes(server: &Server, namespace: &Namespace) -> Outcome<BTreeMap<String, String>> {
    const OWNER: &str = "owner";
    if server.has("backup") {
        return Ok(namespace.notes(&server.call).await?);
    }
    match namespace.note(OWNER, None, &server.call).await {
        Err(e) if e.kind() == ErrorKind::Version => Ok(BTreeMap::new()),
        owner => Ok(owner?.map(|owner| (OWNER.to_owned(), owner)).into_iter().collect()),
    }
}

/// Returns `None` if the session or its namespace does not exist.
pub fn unless_gone<T>(outcome: Outcome<T>) -> Outcome<Option<T>> {
    let gone = [CoreKind::UnknownSession, CoreKind::UnknownNamespace].map(CoreKind::word);
    match outcome {
        Err(failure) if gone.contains(&failure.kind) => Ok(None),
        outcome => outcome.map(Some),
    }
}
