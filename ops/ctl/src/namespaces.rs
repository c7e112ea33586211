//! `namespace list`, `namespace show`, `namespace remove` and `namespace drop-blocks`.

use indicatif::BinaryBytes;
use kvkeep_client::proto::NamespaceInfo;
use kvkeep_client::{Call, Client, ErrorKind};
use kvkeep_core::reserved_names::{PRIVATE_PREFIX, RETIRED_WEIGHTS, SYSTEM_PREFIX, is_private};
use kvkeep_core::{ErrorKind as CoreKind, Handle, NamespaceId, WeightsVersion};
use kvkeep_crypto::hash_of_names;
use serde_json::json;

use crate::confirm::Consent;
use crate::failure::{Failure, Outcome};
use crate::output::fields;
use crate::server::{Server, label, pick};
use crate::units::counted;
use crate::{session_count, show};

/// `namespace list`
pub async fn list(server: &Server) -> Outcome {
    let all = server.namespaces().await?;
    server.out.print("namespaces", json!({ "namespaces": show::list(&all, show::namespace) }))
}

/// Returns a namespace of any tenant.
async fn find(server: &Server, name: &str) -> Outcome<NamespaceInfo> {
    pick(server.namespaces().await?, Some(name), &server.client.hello().tenant)
}

/// `namespace show`
pub async fn show(server: &Server, name: &str) -> Outcome {
    server.out.print("namespace", show::namespace(&find(server, name).await?))
}

/// `namespace remove`
pub async fn remove(server: &Server, name: &str, consent: Consent, force: bool) -> Outcome {
    let n = find(server, name).await?;
    let action = async {
        let (dram, nvme) = (BinaryBytes(n.dram_bytes), BinaryBytes(n.nvme_bytes));
        let label = format!("{} ({})", label(&n), n.namespace_id);
        let blocks = counted(n.blocks, "block", "blocks");
        let sessions = session_count::of_tenant(server, &n.tenant, Some(&n)).await?;
        Ok(format!("remove namespace {label} with {blocks} ({dram} in dram, {nvme} on nvme) and {sessions}"))
    };
    if !consent.allows(server.out, action).await? {
        return if force { Ok(()) } else { server.out.line("durable blocks and stored token ids also need --force") };
    }
    server.client.remove_namespace(NamespaceId(n.namespace_id), force, &server.call).await.map_err(|e| {
        let is_conflict = e.kind() == ErrorKind::Refused(CoreKind::Conflict);
        let failure = Failure::from(e);
        if is_conflict { failure.advise("add --force to delete its durable blocks and sessions too") } else { failure }
    })?;
    server.out.print("namespace_remove", fields!(n => namespace_id, tenant, name, removed: true))?;
    server.out.line("its blocks and sessions are deleted in the background")
}

/// `namespace drop-blocks`. Without a name, for all namespaces.
pub async fn drop_blocks(server: &Server, name: Option<&str>, consent: Consent) -> Outcome {
    let (mut all, own_tenant) = (server.namespaces().await?, server.client.hello().tenant.clone());
    let what = if name.is_some() {
        let named = pick(all.clone(), name, &own_tenant)?;
        let private = format!("{PRIVATE_PREFIX}{}/", hex::encode(hash_of_names(&[named.name.as_bytes()])));
        all.retain(|n| n.tenant == named.tenant && (n.name == named.name || n.name.starts_with(&private)));
        format!("namespace {} ({})", label(&named), named.namespace_id)
    } else {
        let only = &server.client.config().tenant;
        all.retain(|n| !n.name.starts_with(SYSTEM_PREFIX) && only.as_ref().is_none_or(|only| *only == n.tenant));
        counted(all.len(), "namespace", "namespaces")
    };
    let action = async {
        let sum = |field: fn(&NamespaceInfo) -> u64| all.iter().map(field).sum::<u64>();
        let (blocks, dram, nvme) =
            (sum(|n| n.blocks), BinaryBytes(sum(|n| n.dram_bytes)), BinaryBytes(sum(|n| n.nvme_bytes)));
        let blocks = counted(blocks, "block", "blocks");
        Ok(format!("drop {blocks} ({dram} in dram, {nvme} on nvme) of {what}, and keep all sessions"))
    };
    if !consent.allows(server.out, action).await? {
        return Ok(());
    }
    // Private sessions come last, because opening one gives it the weights of its namespace.
    all.sort_by_key(|n| (n.tenant.clone(), is_private(&n.name)));
    let mut dropped = Vec::new();
    for namespaces in all.chunk_by(|a, b| a.tenant == b.tenant) {
        let client = server.client_of(&namespaces[0].tenant).await?;
        for n in namespaces {
            match retire(&client, n, &server.call).await {
                Ok(handle) => dropped.push(fields!(n =>
                    namespace_id, tenant, name, blocks, dram_bytes, nvme_bytes, weights_version: handle.weights_version.0
                )),
                // It was removed in the meantime, and its blocks with it.
                Err(e) if e.kind() == ErrorKind::Refused(CoreKind::UnknownNamespace) => {}
                Err(e) => {
                    let mut failure = Failure::from(e);
                    failure.message = format!("cannot drop the blocks of {}: {}", label(n), failure.message);
                    failure.advice.get_or_insert_with(|| "repeat the command".into());
                    return Err(failure);
                }
            }
        }
    }
    server.out.print("namespace_drop_blocks", json!({ "dropped": dropped }))?;
    server.out.line("the blocks are deleted in the background. Restart the engines that use these namespaces")
}

/// Begins a new weights version with the id [`RETIRED_WEIGHTS`].
async fn retire(client: &Client, n: &NamespaceInfo, call: &Call) -> kvkeep_client::Result<Handle> {
    let handle = Handle { namespace: NamespaceId(n.namespace_id), weights_version: WeightsVersion(n.weights_version) };
    let mut namespace = client.attach(handle);
    if n.weights_id == RETIRED_WEIGHTS {
        // An update to the current id would change nothing.
        namespace = namespace.update_weights("retiring", call).await?;
    }
    Ok(namespace.update_weights(RETIRED_WEIGHTS, call).await?.handle)
}
