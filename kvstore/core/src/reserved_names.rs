//! Names of namespaces and weights that have a meaning for the server.

/// Namespaces with this prefix belong to the server. Clients cannot register them.
pub const SYSTEM_PREFIX: &str = "system/";
/// The namespace of a private session is called `private/HASH_OF_NAMESPACE/HASH_OF_SESSION`.
pub const PRIVATE_PREFIX: &str = "private/";
/// The weights id of a namespace whose blocks were dropped. Blocks that were archived until then are never used again, even if their
/// weights return.
pub const RETIRED_WEIGHTS: &str = "retired";

/// Whether this is the name of the namespace of a private session.
pub fn is_private(namespace: &str) -> bool {
    let is_hash = |text: &str| text.len() == 32 && text.bytes().all(|digit| digit.is_ascii_hexdigit());
    let hashes = namespace.strip_prefix(PRIVATE_PREFIX).and_then(|rest| rest.split_once('/'));
    hashes.is_some_and(|(namespace, session)| is_hash(namespace) && is_hash(session))
}
