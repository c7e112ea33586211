//! Shared, immutable copies of the catalogue's namespaces, for fast access.

use std::collections::HashMap;
use std::sync::Arc;

use kvkeep_core::catalogue::{NamespaceRecord, WeightsAge};
use kvkeep_core::confidential::may_travel_plain;
use kvkeep_core::{Error, ErrorKind, Handle, NamespaceId, Result, TenantId};
use parking_lot::RwLock;

pub use kvkeep_core::reserved_names::SYSTEM_PREFIX;

/// The namespaces by id. An entry is replaced when its namespace changes.
#[derive(Default)]
pub struct Views(RwLock<HashMap<NamespaceId, Arc<NamespaceRecord>>>);

impl Views {
    /// Adds or replaces a namespace.
    pub fn set(&self, namespace: NamespaceRecord) {
        self.0.write().insert(namespace.id, Arc::new(namespace));
    }

    /// Removes a namespace. Its handles are unknown from now on.
    pub fn remove(&self, id: NamespaceId) {
        self.0.write().remove(&id);
    }

    /// Replaces all namespaces.
    pub fn replace<'a>(&self, namespaces: impl Iterator<Item = &'a NamespaceRecord>) {
        let all = namespaces.map(|n| (n.id, Arc::new(n.clone()))).collect();
        *self.0.write() = all;
    }

    /// The namespace, if it belongs to this tenant. The weights version is not checked.
    pub fn get(&self, tenant: TenantId, id: NamespaceId) -> Result<Arc<NamespaceRecord>> {
        // A namespace of another tenant gives the same error as one that does not exist.
        self.any(id).filter(|n| n.tenant == tenant).ok_or_else(|| unknown(id))
    }

    /// The same for a handle from a client, which cannot use the server's own namespaces.
    pub fn of_client(&self, tenant: TenantId, id: NamespaceId) -> Result<Arc<NamespaceRecord>> {
        self.get(tenant, id).and_then(|n| if n.name.starts_with(SYSTEM_PREFIX) { Err(unknown(id)) } else { Ok(n) })
    }

    /// Whether the namespace belongs to the server. Such a namespace is removed only with its tenant.
    pub fn is_system(&self, id: NamespaceId) -> bool {
        self.0.read().get(&id).is_some_and(|n| n.name.starts_with(SYSTEM_PREFIX))
    }

    /// Whether the parts of a namespace must not travel without TLS, which includes those of an unknown one.
    pub fn is_confidential(&self, id: NamespaceId) -> bool {
        self.0.read().get(&id).is_none_or(|n| !may_travel_plain(&n.name, &n.layout))
    }

    /// The namespace, whichever tenant owns it.
    pub fn any(&self, id: NamespaceId) -> Option<Arc<NamespaceRecord>> {
        self.0.read().get(&id).cloned()
    }

    /// Compares the weights of stored blocks with those of their namespace. Blocks are stored only in known namespaces, so an
    /// unknown namespace was removed.
    pub fn weights_age(&self, handle: Handle) -> WeightsAge {
        self.0.read().get(&handle.namespace).map_or(WeightsAge::Old, |n| n.weights_age(handle.weights_version))
    }

    /// Whether the handle has the current weights version of its namespace.
    pub fn is_current(&self, handle: Handle) -> bool {
        self.weights_age(handle) == WeightsAge::Current
    }

    /// All namespaces, ordered by id.
    pub fn all(&self) -> Vec<Arc<NamespaceRecord>> {
        let mut all: Vec<_> = self.0.read().values().cloned().collect();
        all.sort_by_key(|n| n.id);
        all
    }
}

fn unknown(id: NamespaceId) -> Error {
    Error::new(ErrorKind::UnknownNamespace, "no such namespace (it may have been removed): register it first")
        .with("namespace_id", id)
}
