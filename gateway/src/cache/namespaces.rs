//! The namespaces in which an engine may keep sessions. The gateway is not told which of them its engine uses.

use std::cmp::Reverse;
use std::time::{Duration, Instant};

use kvkeep_client::{Call, Client, Result, Sessions};
use kvkeep_core::reserved_names::{SYSTEM_PREFIX, is_private};
use kvkeep_core::{Handle, NamespaceId, WeightsVersion};
use parking_lot::Mutex;

use crate::ids::LOG_NAMESPACE;

/// Time after which the list is read again. An engine takes longer to start.
const MAX_AGE: Duration = Duration::from_secs(5);
/// Namespaces that are asked for one session.
const MAX_CANDIDATES: usize = 16;

/// Returns the namespaces of a client's tenant that can belong to an engine, newest first.
pub async fn of_engines(client: &Client, call: &Call) -> Result<Vec<Handle>> {
    let mut all = client.admin().namespaces(call).await?;
    // An administrator also gets those of other tenants.
    let hello = client.hello();
    all.retain(|n| n.tenant == hello.tenant);
    all.retain(|n| n.name != LOG_NAMESPACE && !n.name.starts_with(SYSTEM_PREFIX) && !is_private(&n.name));
    all.sort_by_key(|n| Reverse(n.namespace_id));
    let handle = |id, version| Handle { namespace: NamespaceId(id), weights_version: WeightsVersion(version) };
    Ok(all.iter().map(|n| handle(n.namespace_id, n.weights_version)).collect())
}

/// Orders namespaces by how likely the engine uses them. After an upgrade, the former one still has the sessions, but with blocks that no
/// engine will read.
pub struct Candidates {
    client: Client,
    list: Mutex<Listing>,
}

#[derive(Default)]
struct Listing {
    handles: Vec<Handle>,
    read_at: Option<Instant>,
}

impl Candidates {
    pub fn new(client: Client) -> Self {
        Self { client, list: Mutex::default() }
    }

    /// Returns the most likely namespaces first.
    pub async fn get(&self, call: &Call) -> Result<Vec<Sessions>> {
        if self.list.lock().read_at.is_none_or(|at| at.elapsed() > MAX_AGE) {
            let handles = of_engines(&self.client, call).await?;
            self.list.lock().update(handles);
        }
        let list = self.list.lock();
        Ok(list.handles.iter().take(MAX_CANDIDATES).map(|handle| self.client.attach(*handle).sessions()).collect())
    }

    /// Records that a namespace has the blocks of a request.
    pub fn confirm(&self, sessions: &Sessions) {
        self.list.lock().prefer(sessions.namespace().handle.namespace);
    }
}

impl Listing {
    /// New namespaces come first, and the others keep their order.
    fn update(&mut self, mut handles: Vec<Handle>) {
        handles.sort_by_cached_key(|handle| self.position(handle.namespace));
        // An empty list is not kept, because the engine may register its namespace at any moment.
        self.read_at = (!handles.is_empty()).then(Instant::now);
        self.handles = handles;
    }

    fn prefer(&mut self, namespace: NamespaceId) {
        if let Some(position) = self.position(namespace) {
            self.handles[..=position].rotate_right(1);
        }
    }

    fn position(&self, namespace: NamespaceId) -> Option<usize> {
        self.handles.iter().position(|handle| handle.namespace == namespace)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn handles(ids: &[u32]) -> Vec<Handle> {
        ids.iter().map(|id| Handle { namespace: NamespaceId(*id), weights_version: WeightsVersion(1) }).collect()
    }

    #[test]
    fn a_confirmed_namespace_is_asked_first_until_a_new_one_appears() {
        let mut list = Listing::default();
        list.update(handles(&[3, 2, 1]));
        list.prefer(NamespaceId(1));
        list.update(handles(&[3, 2, 1]));
        assert_eq!(list.handles, handles(&[1, 3, 2]));
        list.update(handles(&[5, 4, 2, 1]));
        assert_eq!(list.handles, handles(&[5, 4, 1, 2]));
    }
}
