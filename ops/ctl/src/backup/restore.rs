//! `backup restore`. It only adds to the cluster, and so an interrupted or failed run is continued by the next one.

use kvkeep_client::proto::TenantInfo;
use kvkeep_client::sessions::{Append, ForkOrigin};
use kvkeep_client::{Client, OpenSession, SessionInfo, Sessions};
use kvkeep_core::reserved_names::is_private;
use kvkeep_core::{Durability, GroupId, RankId};

use super::block_reader::BlockReader;
use super::folder::BackupFolder;
use super::index::{NamespaceEntry, SessionEntry, TenantEntry};
use super::report::{BackupProgress, BackupReport, CopiedSession};
use super::target::{self, find, has_properties, is_occupied, other_namespace};
use super::{RestoreBackup, workers};
use crate::failure::{Failure, Outcome};
use crate::one_cluster;
use crate::server::Server;
use crate::sessions::bar::Bar;
use crate::sessions::file::import::{Import, verified_content};
use crate::sessions::file::tar_file::{Manifest, Reader, Session};

const OCCUPIED: &str = "the cluster has another session with this id, or a later state of it";

pub async fn run(server: &Server, args: &RestoreBackup) -> Outcome {
    let (folder, index) = BackupFolder::open(&args.dir, args.keys.open()?)?;
    target::check(server, &folder, &index, args).await?;
    let admin = server.client.admin();
    let known = admin.tenants(&server.call).await?;
    let known = |tenant: &TenantEntry| known.iter().find(|known| known.name == tenant.name);
    let sessions = index.namespaces().map(|(_, namespace)| namespace.sessions.len()).sum();
    let progress = BackupProgress::start(server.out, "restore", sessions);
    let mut report = BackupReport::default();
    for tenant in &index.tenants {
        if known(tenant).is_none() {
            // This creates the tenant, without a quota.
            admin.set_quota(&tenant.name, Some(0), None, &server.call).await?;
        }
        restore_tenant(server, &folder, &progress, tenant, args.allow_non_empty, &mut report).await?;
    }
    // Quotas apply to each node, so they would refuse the sessions of a larger cluster if they came first.
    for tenant in &index.tenants {
        restore_quotas(server, tenant, &known(tenant).cloned().unwrap_or_default()).await?;
    }
    drop(progress);
    if !report.has_failed() {
        one_cluster::require_unchanged(server).await?;
    }
    let advice = "the others are restored, and the failed ones are absent or incomplete: remove the cause, and repeat the command";
    report.print(server.out, "backup_restore", &index, advice)
}

async fn restore_tenant(
    server: &Server,
    folder: &BackupFolder,
    progress: &BackupProgress,
    tenant: &TenantEntry,
    may_skip: bool,
    report: &mut BackupReport,
) -> Outcome {
    let client = server.client_of(&tenant.name).await?;
    let mut restorers = Vec::new();
    for namespace in &tenant.namespaces {
        let sessions = restore_namespace(server, &client, namespace).await?;
        restorers.push(SessionRestorer { server, folder, progress, tenant: &tenant.name, namespace, sessions });
    }
    let jobs: Vec<_> =
        restorers.iter().flat_map(|one| one.namespace.sessions.iter().map(move |entry| (one, entry))).collect();
    let outcomes = workers::run(&jobs, progress, async |&(restorer, entry), _| restorer.restore(entry).await).await?;
    for ((restorer, entry), outcome) in jobs.into_iter().zip(outcomes) {
        let namespace = &restorer.namespace.name;
        match outcome {
            Ok(Some(copied)) => report.add(&tenant.name, restorer.namespace, copied),
            Ok(None) if may_skip => report.skip(&tenant.name, namespace, &entry.id, OCCUPIED),
            Ok(None) => report.fail(&tenant.name, namespace, &entry.id, Failure::failed(OCCUPIED)),
            Err(failure) => report.fail(&tenant.name, namespace, &entry.id, failure),
        }
    }
    Ok(())
}

/// The notes precede the blocks, because they tell engines which computation those come from.
async fn restore_namespace(server: &Server, client: &Client, entry: &NamespaceEntry) -> Outcome<Sessions> {
    let namespace = client.restore_namespace(&entry.name, &entry.layout, &entry.weights_id).await?;
    let label = format!("{}/{}", client.hello().tenant, entry.name);
    if !namespace.weights_current {
        return Err(other_namespace(&label, "weights_id"));
    }
    for (name, value) in &entry.notes {
        if namespace.note(name, Some(value), &server.call).await?.as_ref() != Some(value) {
            return Err(other_namespace(&label, &format!("the note {name}")));
        }
    }
    Ok(namespace.sessions())
}

/// Keeps a quota that the cluster has, since its admin has chosen that for its size.
async fn restore_quotas(server: &Server, saved: &TenantEntry, there: &TenantInfo) -> Outcome {
    let missing = |saved: u64, there: u64| (saved != 0 && there == 0).then_some(saved);
    let dram = missing(saved.dram_quota_bytes, there.dram_quota_bytes);
    let nvme = missing(saved.nvme_quota_bytes, there.nvme_quota_bytes);
    if dram.is_some() || nvme.is_some() {
        server.client.admin().set_quota(&saved.name, dram, nvme, &server.call).await?;
    }
    Ok(())
}

/// Restores sessions of one namespace.
struct SessionRestorer<'a> {
    server: &'a Server,
    folder: &'a BackupFolder,
    progress: &'a BackupProgress,
    tenant: &'a str,
    namespace: &'a NamespaceEntry,
    sessions: Sessions,
}

impl SessionRestorer<'_> {
    /// Restores a session and its branches. `None`: another session has its id, and must not get these branches either.
    async fn restore(&self, entry: &SessionEntry) -> Outcome<Option<Vec<CopiedSession>>> {
        let mut owner = None;
        for file in entry.files().filter_map(|entry| self.open(entry).ok()) {
            if is_occupied(&self.sessions, &file, self.namespace.tokens_only, &self.server.call).await? {
                return Ok(None);
            }
            owner = Some(Session { id: entry.id.clone(), ..file.manifest.session });
        }
        let owner = owner.filter(|_| is_private(&self.namespace.name));
        let mut copied = Vec::new();
        let mut damage = None;
        for entry in entry.files() {
            match self.verified(entry) {
                Ok((file, content)) => copied.push(self.restore_file(&file, &content, owner.as_ref()).await?),
                // One damaged file must not cost the other conversations of the session.
                Err(failure) => damage = Some(failure),
            }
        }
        damage.map_or(Ok(Some(copied)), Err)
    }

    fn open(&self, entry: &SessionEntry) -> Outcome<Reader> {
        self.folder.session(self.tenant, &self.namespace.name, entry)
    }

    fn verified(&self, entry: &SessionEntry) -> Outcome<(Reader, Append)> {
        let file = self.open(entry)?;
        let path = self.folder.session_path(self.tenant, &self.namespace.name, &entry.id);
        let damaged = |failure: Failure| Failure::damaged(format!("{}: {}", path.display(), failure.message));
        let content = verified_content(&file, self.namespace.tokens_only, &Bar::hidden()).map_err(damaged)?;
        Ok((file, content))
    }

    async fn restore_file(&self, file: &Reader, content: &Append, owner: Option<&Session>) -> Outcome<CopiedSession> {
        let call = &self.server.call;
        let saved = &file.manifest.session;
        let mut parent = None;
        // In the namespace of a private session, a branch can only begin as a fork. The owner is restored last, so that it has no
        // properties yet for the fork to inherit.
        if let Some(owner) = owner.filter(|owner| owner.id != saved.id) {
            self.find_or_create(owner, None).await?;
            parent = Some(ForkOrigin { id: owner.id.clone(), blocks: 0 });
        }
        let before = self.find_or_create(saved, parent).await?;
        let is_begun = before.blocks > 0 || before.tokens > 0;
        let bar = Bar::hidden();
        let import = Import::new(&self.sessions, &saved.id, file, content, call, &bar);
        let after = import.complete(&before, !has_properties(&before, saved)).await?;
        let tokens = self.sessions.tokens_all(&saved.id, call).await?;
        let is_same = has_properties(&after, saved)
            && !after.is_damaged()
            && after.blocks == content.keys.len() as u64
            && tokens.ids == content.token_ids
            && tokens.content == content.content;
        if !is_same {
            return Err(Failure::damaged(format!("the restored session {} differs from the backup", saved.id)));
        }
        let blocks = self.read_back(&file.manifest, content, &import).await?;
        let mut copied = CopiedSession::of(&file.manifest, blocks);
        copied.totals.continued_sessions = is_begun.into();
        Ok(copied)
    }

    async fn find_or_create(&self, saved: &Session, parent: Option<ForkOrigin>) -> Outcome<SessionInfo> {
        if let Some(session) = find(&self.sessions, &saved.id, &self.server.call).await? {
            return Ok(session);
        }
        let open = OpenSession { durability: Some(saved.durability), parent, ..OpenSession::default() };
        Ok(self.sessions.open(&saved.id, &open, &self.server.call).await?.0)
    }

    /// Compares the cluster's blocks with the file, and returns their number. Only those of a durable session must all be there.
    async fn read_back(&self, manifest: &Manifest, content: &Append, import: &Import<'_>) -> Outcome<usize> {
        let id = &manifest.session.id;
        let all = 0..content.keys.len() as u32;
        let mut reader = BlockReader::new(self.server, &self.sessions, id, &manifest.layout, all.clone());
        for ((index, saved), key) in all.zip(&manifest.blocks).zip(&content.keys) {
            let wrong = |how| Failure::damaged(format!("block {index} of the restored session {id} {how}"));
            let Some(block) = reader.next_block().await?.filter(|block| block.is_usable) else {
                let is_durable = manifest.session.durability == Durability::Durable;
                return if is_durable { Err(wrong("cannot be read")) } else { Ok(index as usize) };
            };
            // Near blocks are rounded on their way to NVMe.
            let is_exact = manifest.layout.near_row_values == 0 && !import.was_present(index);
            let differs = block.parts.iter().any(|(group, rank, data)| {
                let part = saved.parts.iter().find(|part| GroupId(part.group) == *group && RankId(part.rank) == *rank);
                is_exact && part.is_some_and(|part| part.crc32 != crc32fast::hash(data))
            });
            if differs || block.listed.key.as_ref() != Some(key) {
                return Err(Failure { kind: workers::FINAL, ..wrong("differs from the backup") });
            }
            self.progress.add_bytes(saved.bytes());
        }
        Ok(content.keys.len())
    }
}
