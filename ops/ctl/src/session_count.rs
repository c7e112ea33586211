//! Counts the sessions that a deletion would destroy, for the question before it.

use std::collections::{HashMap, HashSet};
use std::time::Duration;

use bytes::Bytes;
use kvkeep_branch_ids::is_branch_of;
use kvkeep_client::proto::NamespaceInfo;
use kvkeep_client::sessions::ListSessions;
use kvkeep_client::{SessionInfo, Sessions};
use kvkeep_core::{Handle, NamespaceId, WeightsVersion};
use kvkeep_crypto::hash_of_names;
use tokio::time::timeout;

use crate::archive_pages::BATCH_SESSIONS;
use crate::failure::Outcome;
use crate::server::Server;
use crate::units::counted;

/// What a question adds to a count that lacks some of the archive.
pub const UNREADABLE: &str = " (the archive cannot be read completely, and may hold more)";

/// Returns how long a question waits for its count.
pub fn time_limit(server: &Server) -> Duration {
    server.client.config().deadline
}

/// Returns words such as "at least 3 sessions" for a tenant, or for `only` one of its namespaces.
pub async fn of_tenant(server: &Server, tenant: &str, only: Option<&NamespaceInfo>) -> Outcome<String> {
    let namespaces = match only {
        Some(namespace) => vec![namespace.clone()],
        None => server.namespaces().await?,
    };
    let folders = namespaces.iter().filter(|n| n.tenant == tenant).map(|n| (n.namespace_id, folder(n))).collect();
    let mut count = SessionCount { server, tenant, only, folders, seen: HashSet::new() };
    let gap = timeout(time_limit(server), count.add_all()).await.unwrap_or(Err(CountGap::Late));
    Ok(in_words(counted(count.seen.len(), "session", "sessions"), gap))
}

/// Returns words such as " and 2 branches", or none for a session without branches. `holder` is `None` if only the archive has it.
pub async fn of_branches(
    server: &Server,
    namespace: &NamespaceInfo,
    id: &str,
    holder: Option<&Sessions>,
) -> Outcome<String> {
    let tenant = &namespace.tenant;
    let only = Some(namespace);
    let mut count = SessionCount { server, tenant, only, folders: HashMap::new(), seen: HashSet::new() };
    let adding = async {
        let Some(sessions) = holder else { return count.add_archived().await };
        count.add_sessions(sessions.branches(id, &server.call).await.map_err(|_| CountGap::Cluster)?)
    };
    let gap = timeout(time_limit(server), adding).await.unwrap_or(Err(CountGap::Late));
    Ok(match count.seen.iter().filter(|(_, other)| is_branch_of(other, id)).count() {
        0 if gap.is_ok() => String::new(),
        branches => format!(" and {}", in_words(counted(branches, "branch", "branches"), gap)),
    })
}

fn in_words(count: String, gap: Result<(), CountGap>) -> String {
    let why = match gap {
        Ok(()) => return count,
        Err(CountGap::Many) => "",
        Err(CountGap::Late) => " (there was no time to count all: raise --timeout-ms)",
        Err(CountGap::Cluster) => " (the server cannot list them)",
        Err(CountGap::Archive) => UNREADABLE,
    };
    format!("at least {count}{why}")
}

/// Returns the folder of a namespace in the archive, which can also hold a namesake with another layout.
fn folder(namespace: &NamespaceInfo) -> String {
    hex::encode(hash_of_names(&[namespace.tenant.as_bytes(), namespace.name.as_bytes(), &namespace.fingerprint]))
}

/// Why a count is only a lower bound.
enum CountGap {
    Many,
    Late,
    Cluster,
    Archive,
}

struct SessionCount<'a> {
    server: &'a Server,
    tenant: &'a str,
    only: Option<&'a NamespaceInfo>,
    /// The folders of the namespaces that the cluster has, by their ids.
    folders: HashMap<u32, String>,
    /// Folder and id of each session.
    seen: HashSet<(String, String)>,
}

impl SessionCount<'_> {
    async fn add_all(&mut self) -> Result<(), CountGap> {
        if !self.folders.is_empty() {
            self.add_listed().await?;
        }
        if self.server.has("archive") { self.add_archived().await } else { Ok(()) }
    }

    /// Adds the active and the idle sessions, which takes neither an administrator nor a pass over other namespaces.
    async fn add_listed(&mut self) -> Result<(), CountGap> {
        let server = self.server;
        let namespace = NamespaceId(self.only.map_or(0, |n| n.namespace_id));
        let weights_version = WeightsVersion(self.only.map_or(0, |n| n.weights_version));
        let client = server.client_of(self.tenant).await.map_err(|_| CountGap::Cluster)?;
        let sessions = client.attach(Handle { namespace, weights_version }).sessions();
        let which = ListSessions { all_namespaces: self.only.is_none(), ..ListSessions::default() };
        // The whole list can fail on its first page if the archive is away.
        let active = sessions.list_active(&which, BATCH_SESSIONS, &server.call).await;
        self.add_sessions(active.map_err(|_| CountGap::Cluster)?.0)?;
        let mut next = server.has("archive").then(Bytes::new);
        while let Some(token) = next {
            let page = sessions.list_page(&which, &token, 0, &server.long_call()).await;
            let page = page.map_err(|_| CountGap::Archive)?;
            self.add_sessions(page.sessions)?;
            next = Some(page.next_page_token).filter(|token| !token.is_empty());
        }
        Ok(())
    }

    /// Adds the sessions of which the cluster knows nothing, such as those of a lost cluster.
    async fn add_archived(&mut self) -> Result<(), CountGap> {
        let server = self.server;
        let only = self.only.map(folder);
        let mut next = Some(String::new());
        let admin = server.client.admin();
        while let Some(token) = next {
            let page = admin.archive_page(None, &token, &server.long_call()).await.map_err(|_| CountGap::Archive)?;
            for copy in page.sessions {
                let folder = copy.copy_id.split('/').nth(1).unwrap_or_default().to_owned();
                if copy.tenant == self.tenant && only.as_ref().is_none_or(|only| *only == folder) {
                    // A replaced copy is another session than the one that has its id.
                    self.add(folder, if copy.state == "replaced" { copy.copy_id } else { copy.session_id })?;
                }
            }
            next = Some(page.next_page_token).filter(|token| !token.is_empty());
        }
        let status = admin.archive(&server.call).await;
        if status.is_ok_and(|status| status.unreadable_objects == 0) { Ok(()) } else { Err(CountGap::Archive) }
    }

    fn add_sessions(&mut self, sessions: Vec<SessionInfo>) -> Result<(), CountGap> {
        sessions.into_iter().try_for_each(|session| {
            self.add(self.folders.get(&session.handle.namespace.0).cloned().unwrap_or_default(), session.id)
        })
    }

    fn add(&mut self, folder: String, id: String) -> Result<(), CountGap> {
        self.seen.insert((folder, id));
        if self.seen.len() < BATCH_SESSIONS { Ok(()) } else { Err(CountGap::Many) }
    }
}
