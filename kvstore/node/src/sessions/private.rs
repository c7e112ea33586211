//! Private sessions. Each has a namespace of its own, so it shares no block and has its own data key. Its deletion removes the namespace.

use kvkeep_core::catalogue::NamespaceRecord;
use kvkeep_core::reserved_names::PRIVATE_PREFIX;
pub(crate) use kvkeep_core::reserved_names::is_private;
use kvkeep_core::session::SessionId;
use kvkeep_core::{Error, ErrorKind, Handle, Result};
use kvkeep_crypto::hash_of_names;
use kvkeep_store::Caller;

use crate::node::Node;

fn hash(name: &str) -> String {
    hex::encode(hash_of_names(&[name.as_bytes()]))
}

/// Whether a namespace belongs to the private session with this id.
pub(super) fn is_owner(namespace: &str, id: &SessionId) -> bool {
    is_private(namespace) && namespace.ends_with(&hash(id.as_str()))
}

impl Node {
    /// Returns the name of the namespace for a copy of a session under another id. A private one needs a namespace of its own.
    pub(crate) fn namespace_for_copy(namespace: &str, id: &SessionId) -> String {
        match namespace.rsplit_once('/').filter(|_| is_private(namespace)) {
            Some((shared, _)) => format!("{shared}/{}", hash(id.as_str())),
            None => namespace.to_owned(),
        }
    }

    /// Returns the handle for a private session. Its namespace gets the layout and the weights of `handle`.
    ///
    /// # Errors
    /// `Config` without encryption; `StaleWeights`; errors of the registration.
    pub(crate) async fn private_handle(&self, caller: Caller, handle: Handle, id: &SessionId) -> Result<Handle> {
        let shared = self.current_namespace(caller, handle)?;
        if self.keys.is_none() {
            return Err(Error::new(ErrorKind::Config, "private sessions need a server with encryption (--key-file)"));
        }
        let NamespaceRecord { name, layout, weights_id, .. } = &*shared;
        if is_private(name) {
            return Ok(handle);
        }
        let name = format!("{PRIVATE_PREFIX}{}/{}", hash(name), hash(id.as_str()));
        let own = self.register_namespace(caller, name, layout.clone(), weights_id.clone()).await?;
        if own.weights_current {
            return Ok(own.namespace.handle());
        }
        self.update_weights(caller, own.namespace.handle(), weights_id.clone()).await
    }
}
