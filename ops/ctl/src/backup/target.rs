//! Checks that a cluster can take a backup. It counts as empty if it has nothing but what an earlier restore of this backup can leave.

use std::collections::HashMap;

use kvkeep_client::convert::layout_from_proto;
use kvkeep_client::proto::NamespaceInfo;
use kvkeep_client::{Call, Namespace, SessionInfo, Sessions};
use kvkeep_core::ErrorKind;
use kvkeep_core::reserved_names::is_private;

use super::RestoreBackup;
use super::folder::BackupFolder;
use super::index::{BackupIndex, NamespaceEntry};
use super::listing::{self, attach, unless_gone};
use crate::failure::{Failure, Outcome};
use crate::server::{Server, label};
use crate::sessions::bar::Bar;
use crate::sessions::file::export::describe;
use crate::sessions::file::import::{Import, content_of};
use crate::sessions::file::tar_file::{Reader, Session};

/// Fails if the backup must not be restored into this cluster. Changes nothing.
pub async fn check(server: &Server, folder: &BackupFolder, index: &BackupIndex, args: &RestoreBackup) -> Outcome {
    let has_private = index.namespaces().any(|(_, namespace)| is_private(&namespace.name));
    if has_private && !(server.has("encryption") && server.has("backup")) {
        return Err(Failure::usage("the backup has private sessions, which this server cannot restore")
            .advise("start servers of this release with --key-file"));
    }
    if index.needs_encryption && !server.has("encryption") && !args.unencrypted {
        return Err(Failure::usage("the backup comes from an encrypted cluster, and this one does not encrypt")
            .advise("start its servers with --key-file, or add --unencrypted"));
    }
    let entries: HashMap<_, _> =
        index.namespaces().map(|(tenant, entry)| ((&tenant.name, &entry.name), entry)).collect();
    for (tenant, namespaces) in listing::namespaces(server).await? {
        let client = server.client_of(&tenant).await?;
        for info in &namespaces {
            let namespace = attach(&client, info);
            let entry = entries.get(&(&tenant, &info.name)).copied();
            if let Some(entry) = entry {
                check_namespace(server, &namespace, info, entry).await?;
            }
            if !args.allow_non_empty {
                check_sessions(server, folder, &namespace, info, entry).await?;
            }
        }
    }
    Ok(())
}

async fn check_namespace(
    server: &Server,
    namespace: &Namespace,
    info: &NamespaceInfo,
    entry: &NamespaceEntry,
) -> Outcome {
    let mut differences = entry.layout.differences(&layout_from_proto(info.layout.clone())?);
    if info.weights_id != entry.weights_id {
        differences.push("weights_id".to_owned());
    }
    for (name, value) in listing::notes(server, namespace).await? {
        if entry.notes.get(&name).is_some_and(|saved| *saved != value) {
            differences.push(format!("the note {name}"));
        }
    }
    if differences.is_empty() { Ok(()) } else { Err(other_namespace(&label(info), &differences.join(", "))) }
}

pub fn other_namespace(label: &str, differences: &str) -> Failure {
    Failure::failed(format!("the cluster's namespace {label} differs from that of the backup in {differences}"))
        .advise("restore into an empty cluster, or stop the engines of this namespace and remove it")
}

async fn check_sessions(
    server: &Server,
    folder: &BackupFolder,
    namespace: &Namespace,
    info: &NamespaceInfo,
    entry: Option<&NamespaceEntry>,
) -> Outcome {
    let saved: HashMap<_, _> = entry.iter().flat_map(|entry| entry.files()).map(|file| (&file.id, file)).collect();
    let tokens_only = entry.is_some_and(|entry| entry.tokens_only);
    for id in listing::session_ids(server, namespace).await? {
        let is_foreign = match saved.get(&id).map(|saved| folder.session(&info.tenant, &info.name, saved)) {
            None => true,
            Some(Ok(file)) => is_occupied(&namespace.sessions(), &file, tokens_only, &server.call).await?,
            // The restore reports the damaged file, and leaves the session alone.
            Some(Err(_)) => false,
        };
        if is_foreign {
            let message =
                format!("the cluster is not empty: its session {id} in {} is not that of the backup", label(info));
            return Err(Failure::failed(message).advise(
                "nothing was changed. Check --endpoint, or add --allow-non-empty to restore only the sessions that the cluster lacks",
            ));
        }
    }
    Ok(())
}

/// Whether the id of a file belongs to a session that is neither that of the file nor a partial restore of it.
pub async fn is_occupied(sessions: &Sessions, file: &Reader, tokens_only: bool, call: &Call) -> Outcome<bool> {
    let saved = &file.manifest.session;
    let Some(there) = find(sessions, &saved.id, call).await? else { return Ok(false) };
    let content = content_of(file, tokens_only)?;
    let is_empty = there.blocks == 0 && there.tokens == 0;
    let is_undeclared = is_empty && (there.attributes.is_empty() || there.attributes == saved.attributes);
    let is_longer = there.blocks > content.keys.len() as u64 || there.tokens > file.manifest.tokens;
    if is_longer || !(is_undeclared || has_settings(&there, saved)) {
        return Ok(true);
    }
    let tokens = sessions.tokens_all(&saved.id, call).await?;
    match Import::new(sessions, &saved.id, file, &content, call, &Bar::hidden()).compare(&there, &tokens).await {
        Err(failure) if failure.kind == ErrorKind::Conflict.word() => Ok(true),
        compared => compared.map(|_| false),
    }
}

pub async fn find(sessions: &Sessions, id: &str, call: &Call) -> Outcome<Option<SessionInfo>> {
    unless_gone(sessions.get(id, call).await.map_err(Failure::from))
}

/// Compares the properties that a restore sets before the first append.
fn has_settings(there: &SessionInfo, saved: &Session) -> bool {
    // A session passes its time to live on to its branches.
    let is_branch = kvkeep_branch_ids::prefix_in(&saved.id).is_some();
    (is_branch || describe(there).ttl_ms == saved.ttl_ms)
        && there.durability == saved.durability
        && there.priority == saved.priority
        && there.pinned == saved.pinned
        && describe(there).attributes == saved.attributes
}

/// Whether a session has all properties that a restore sets.
pub fn has_properties(there: &SessionInfo, saved: &Session) -> bool {
    has_settings(there, saved) && (describe(there).closed || !saved.closed) && (there.finished || !saved.finished)
}
