//! Private sessions. Each has a namespace of its own, so it shares no block and has its own data key. Its deletion removes the namespace.

use kvkeep_core::reserved_names::PRIVATE_PREFIX;
use kvkeep_core::session::SessionId;
use kvkeep_crypto::hash_of_names;

pub(crate) use kvkeep_core::reserved_names::is_private;

fn hash(name: &str) -> String {
    hex::encode(hash_of_names(&[name.as_bytes()]))
}

/// Whether a namespace belongs to the private session with this id.
pub(crate) fn is_owner(namespace: &str, id: &SessionId) -> bool {
    is_private(namespace) && namespace.ends_with(&hash(id.as_str()))
}

/// Returns the name of the namespace for a private session that was opened in the namespace `shared`.
pub(crate) fn private_namespace(shared: &str, id: &SessionId) -> String {
    format!("{PRIVATE_PREFIX}{}/{}", hash(shared), hash(id.as_str()))
}

/// Returns the name of the namespace for a copy of a session under another id. A private one needs a namespace of its own.
pub(crate) fn namespace_for_copy(namespace: &str, id: &SessionId) -> String {
    match namespace.rsplit_once('/').filter(|_| is_private(namespace)) {
        Some((shared, _)) => format!("{shared}/{}", hash(id.as_str())),
        None => namespace.to_owned(),
    }
}
