//! `backup create`, which copies the sessions of a running cluster into a folder.

use std::collections::{BTreeMap, BTreeSet, HashSet};
use std::io::Write as _;

use kvkeep_client::Client;
use kvkeep_client::convert::layout_from_proto;
use kvkeep_client::proto::NamespaceInfo;
use kvkeep_core::ErrorKind;
use kvkeep_core::reserved_names::is_private;

use super::copy::SessionCopier;
use super::folder::BackupFolder;
use super::index::{BackupIndex, NamespaceEntry, TenantEntry, VERSIONS};
use super::listing::{self, attach, unless_gone};
use super::report::{BackupProgress, BackupReport};
use super::{CreateBackup, workers};
use crate::failure::{Failure, Outcome};
use crate::one_cluster;
use crate::output::own_name;
use crate::server::{Server, require_same_cluster};

/// A namespace, and the ids of its sessions when the backup began.
struct ListedNamespace {
    info: NamespaceInfo,
    ids: Vec<String>,
}

struct BackupWriter<'a> {
    server: &'a Server,
    folder: &'a BackupFolder,
    progress: BackupProgress,
    allow_missing: bool,
}

pub async fn run(server: &Server, args: &CreateBackup) -> Outcome {
    let masters = args.keys.open()?;
    let encrypted = masters.is_some();
    let namespaces = listing::namespaces(server).await?;
    let all = || namespaces.values().flatten();
    let needs_encryption = server.has("encryption") || all().any(|info| is_private(&info.name));
    if needs_encryption && !encrypted {
        return Err(Failure::usage("this cluster encrypts its data, so its backup must be encrypted too")
            .advise("add --key-file FILE, with the cluster's master key or another one"));
    }
    let folder =
        BackupFolder::begin(&args.dir, masters, server.cluster_id, all().map(|info| info.namespace_id).collect())?;
    if !server.has("backup") && !server.out.json {
        let warning = "this server is too old to list the notes of a namespace, so only `owner` is saved (docs/operation/backup.md)";
        let _ = writeln!(std::io::stderr(), "{}: warning: {warning}", own_name());
    }
    let listed = list_sessions(server, namespaces).await?;
    let sessions = listed.values().flatten().map(|namespace| namespace.ids.len()).sum();
    let progress = BackupProgress::start(server.out, "backup", sessions);
    let writer = BackupWriter { server, folder: &folder, progress, allow_missing: args.allow_missing };
    let mut report = BackupReport::default();
    let mut index = BackupIndex { kvkeep_backup: VERSIONS.current, encrypted, needs_encryption, tenants: Vec::new() };
    for tenant in server.client.admin().tenants(&server.call).await? {
        let namespaces = match listed.get(&tenant.name) {
            Some(namespaces) => writer.write_tenant(&tenant.name, namespaces, &mut report).await?,
            None => Vec::new(),
        };
        index.tenants.push(TenantEntry {
            name: tenant.name,
            dram_quota_bytes: tenant.dram_quota_bytes,
            nvme_quota_bytes: tenant.nvme_quota_bytes,
            namespaces,
        });
    }
    drop(writer);
    if !report.has_failed() {
        // In another cluster, the sessions would seem to have been deleted.
        one_cluster::require_unchanged(server).await?;
        folder.finish(&index)?;
    }
    let advice = "the backup is unfinished: remove the cause, and repeat the command. If `kvkeep fsck` shows that data is lost for \
                  good, add --allow-missing";
    report.print(server.out, "backup_create", &index, advice)
}

async fn list_sessions(
    server: &Server,
    namespaces: BTreeMap<String, Vec<NamespaceInfo>>,
) -> Outcome<BTreeMap<String, Vec<ListedNamespace>>> {
    let mut listed = BTreeMap::<_, Vec<_>>::new();
    for (tenant, namespaces) in namespaces {
        let client = server.client_of(&tenant).await?;
        let of_tenant = listed.entry(tenant).or_default();
        for info in namespaces {
            let ids = unless_gone(listing::session_ids(server, &attach(&client, &info)).await)?;
            of_tenant.extend(ids.map(|ids| ListedNamespace { info, ids: without_branches(ids) }));
        }
    }
    Ok(listed)
}

/// Leaves out the branches that are copied with their session. An imported branch may have none.
fn without_branches(ids: BTreeSet<String>) -> Vec<String> {
    use kvkeep_branch_ids::{prefix, prefix_in};
    let prefixes: HashSet<_> = ids.iter().filter(|id| prefix_in(id).is_none()).map(|id| prefix(id)).collect();
    ids.into_iter().filter(|id| prefix_in(id).is_none_or(|prefix| !prefixes.contains(prefix))).collect()
}

impl BackupWriter<'_> {
    async fn write_tenant(
        &self,
        tenant: &str,
        listed: &[ListedNamespace],
        report: &mut BackupReport,
    ) -> Outcome<Vec<NamespaceEntry>> {
        let Self { server, folder, ref progress, allow_missing } = *self;
        let client = server.client_of(tenant).await?;
        let jobs: Vec<_> = listed.iter().flat_map(|one| one.ids.iter().map(move |id| (&one.info, id))).collect();
        let copying = workers::run(&jobs, progress, async |&(namespace, id), is_last| {
            let sessions = attach(&client, namespace).sessions();
            let allow_missing = allow_missing && is_last;
            SessionCopier { server, folder, progress, namespace, sessions, allow_missing }.copy(id).await
        });
        let mut outcomes = copying.await?.into_iter();
        let unreadable = [ErrorKind::Corrupt, ErrorKind::TooLarge].map(ErrorKind::word);
        let mut entries = Vec::new();
        for ListedNamespace { info, ids } in listed {
            let outcomes: Vec<_> = outcomes.by_ref().take(ids.len()).collect();
            let Some(mut entry) = unless_gone(self.describe(&client, info).await)?.flatten() else { continue };
            for (id, outcome) in ids.iter().zip(outcomes) {
                match outcome {
                    Ok(None) => {}
                    Ok(Some((session, copied))) => {
                        entry.sessions.push(session);
                        report.add(tenant, &entry, copied);
                    }
                    Err(failure) if allow_missing && unreadable.contains(&failure.kind) => {
                        report.skip(tenant, &info.name, id, &failure.message);
                    }
                    Err(failure) => report.fail(tenant, &info.name, id, failure),
                }
            }
            if !is_private(&entry.name) || !entry.sessions.is_empty() {
                entries.push(entry);
            }
        }
        require_same_cluster(server, &client)?;
        Ok(entries)
    }

    /// Describes a namespace after its sessions were copied, so that its notes cover all their blocks. `None`: it was removed.
    async fn describe(&self, client: &Client, before: &NamespaceInfo) -> Outcome<Option<NamespaceEntry>> {
        let mut info = before.clone();
        let mut notes = listing::notes(self.server, &attach(client, &info)).await;
        if notes.as_ref().is_err_and(|failure| failure.kind == ErrorKind::StaleWeights.word()) {
            let all = self.server.namespaces().await?;
            let Some(now) = all.into_iter().find(|now| now.namespace_id == before.namespace_id) else {
                return Ok(None);
            };
            info = now;
            notes = listing::notes(self.server, &attach(client, &info)).await;
        }
        Ok(Some(NamespaceEntry {
            name: info.name,
            layout: layout_from_proto(info.layout)?,
            weights_id: info.weights_id,
            tokens_only: info.weights_version != before.weights_version,
            notes: notes?,
            sessions: Vec::new(),
        }))
    }
}
