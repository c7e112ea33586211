//! The namespaces of private sessions. The name of each has the hash of the shared namespace through which it was opened.

use kvkeep_client::proto::NamespaceInfo;
use kvkeep_client::{ErrorKind, Namespace};
use kvkeep_core::ErrorKind as CoreKind;
use kvkeep_core::reserved_names::PRIVATE_PREFIX;
use kvkeep_crypto::hash_of_names;

use crate::failure::Outcome;
use crate::server::Server;

fn hash(name: &str) -> String {
    hex::encode(hash_of_names(&[name.as_bytes()]))
}

/// Returns the name of the namespace through which the session of the namespace `private` was opened, if it exists.
pub async fn shared_name(server: &Server, private: &str) -> Outcome<Option<String>> {
    let is_shared = |shared: &NamespaceInfo| private.starts_with(&format!("{PRIVATE_PREFIX}{}/", hash(&shared.name)));
    Ok(find(server, is_shared).await?.map(|shared| shared.name))
}

/// Returns the namespace of the private session `id` that was opened through `shared`, if it exists.
pub async fn own_namespace(server: &Server, shared: &str, id: &str) -> Outcome<Option<NamespaceInfo>> {
    let name = format!("{PRIVATE_PREFIX}{}/{}", hash(shared), hash(id));
    find(server, |own| own.name == name).await
}

/// Returns the private namespace with the session or branch `id`, if the namespace `shared`, which is called `name`, has none itself.
pub async fn holder(server: &Server, name: &str, shared: &Namespace, id: &str) -> Outcome<Option<NamespaceInfo>> {
    let is_unknown = |e: kvkeep_client::Error| e.kind() == ErrorKind::Refused(CoreKind::UnknownSession);
    if !shared.sessions().get(id, &server.call).await.is_err_and(is_unknown) {
        return Ok(None);
    }
    match (own_namespace(server, name, id).await?, id.rsplit_once("~branch-")) {
        (None, Some((session, _))) => own_namespace(server, name, session).await,
        (own, _) => Ok(own),
    }
}

async fn find(server: &Server, wanted: impl Fn(&NamespaceInfo) -> bool) -> Outcome<Option<NamespaceInfo>> {
    let tenant = &server.client.hello().tenant;
    Ok(server.namespaces().await?.into_iter().find(|namespace| namespace.tenant == *tenant && wanted(namespace)))
}
