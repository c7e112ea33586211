//! The archive, for operators.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::Ordering;

use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use kvkeep_archive::{ArchivePage, CopyId, NameHash, ObjectName, Scope, SessionCopy, Urgency};
use kvkeep_core::session::{SessionId, SessionName};
use kvkeep_core::{Error, ErrorKind, Result};
use kvkeep_lifecycle::{AcceptedLosses, ArchiveRole, CopyState, Lifecycle, LostEnd, Operator, Ports, in_cluster};
use kvkeep_proto::v1;
use kvkeep_wire::convert;
use tokio::sync::Semaphore;
use tokio::time::Instant;

use super::{ApiCall, continued, unknown_page};
use crate::archive::ArchiveTier;
use crate::config::Config;
use crate::sessions::Sessions;
use crate::sessions::group::SessionGroup;
use crate::sessions::private::namespace_for_copy;
use crate::tasks::cut_short;

/// Objects in one page. With the rest of its last folder, they usually fit into one listing of the storage.
pub(super) const PAGE_OBJECTS: usize = 900;
/// Namespaces in which one page looks for a session id.
const PAGE_NAMESPACES: usize = 256;
/// Maximum number of folders with which one call works at the same time.
const MAX_FOLDERS: usize = 16;

/// Serves the requests about the archive.
pub(crate) struct ArchiveApi {
    pub config: Arc<Config>,
    pub sessions: Arc<Sessions>,
    pub archive: Option<Arc<ArchiveTier>>,
    pub walk_turns: WalkTurns,
}

/// Limits the walks over the inventory, each of which needs a thread and megabytes. Only administrators take these turns.
pub(crate) struct WalkTurns(Semaphore);

impl Default for WalkTurns {
    fn default() -> Self {
        Self(Semaphore::new(4))
    }
}

impl ArchiveApi {
    pub(super) fn archive(&self) -> Result<&Arc<ArchiveTier>> {
        let none = || {
            Error::new(
                ErrorKind::Config,
                "this server has no archive: start it with --archive URL (docs/operation/archive.md)",
            )
        };
        self.archive.as_ref().ok_or_else(none)
    }

    /// Looks at the inventory, on a thread that can block.
    pub(super) async fn walk_archive<T: Send + 'static>(
        &self,
        walk: impl FnOnce(&SessionGroup, &ArchiveTier) -> T + Send + 'static,
    ) -> Result<T> {
        let (group, tier) = (self.sessions.group.clone(), Arc::clone(self.archive()?));
        let _turn = self.walk_turns.0.acquire().await;
        tokio::task::spawn_blocking(move || walk(&group, &tier)).await.map_err(|_| cut_short())
    }

    /// Returns the state of the archive, without a request to it.
    pub async fn archive_status(&self, _: &ApiCall, _: v1::ArchiveStatusRequest) -> Result<v1::ArchiveStatusReply> {
        self.walk_archive(|group, tier| {
            let (archive, traffic) = (&tier.archive, &tier.archive.bucket.traffic);
            let (totals, scan) = (tier.lifecycle.scan.totals(), tier.lifecycle.scan.progress());
            let (lifecycle, pending_sessions) = (&tier.lifecycle, tier.lifecycle.count_sessions());
            let role = lifecycle.ownership.role().map_or("", |role| match role {
                ArchiveRole::Unowned => "unowned",
                ArchiveRole::Owner => "owner",
                ArchiveRole::Waiting => "waiting",
                ArchiveRole::Reader => "reader",
            });
            let of_sessions = tier.session_problems().into_iter().map(|p| format!("{}: {}", p.problem, p.next_step));
            v1::ArchiveStatusReply {
                url: archive.config.url.clone().unwrap_or_default(),
                listed: lifecycle.listing_cache.has_listed(),
                ownership: role.into(),
                lost_sessions: lifecycle.receipt_counter.lost(),
                problems: lifecycle.problems().into_iter().chain(of_sessions).collect(),
                sessions: totals.sessions,
                active_sessions: group.usage().0 as u64,
                pending_sessions,
                pending_deletions: lifecycle.pending_deletions(),
                objects: totals.objects,
                bytes: totals.bytes,
                part_bytes: totals.part_bytes,
                prefix_bytes: totals.prefix_bytes,
                unencrypted_objects: totals.unencrypted_objects,
                unreadable_objects: totals.unreadable_objects,
                scanned: scan.is_some(),
                scanned_objects: scan.as_ref().map_or(0, |scan| scan.running.objects),
                scan_ended_unix_ms: scan.map_or(0, |scan| scan.ended_ms),
                departures: tier.counters.sessions_left.get() + tier.counters.sessions_without_blocks.get(),
                returns: tier.counters.sessions_returned.get(),
                deleted_objects: traffic.deleted_objects.load(Ordering::Relaxed),
                requests: traffic.requests.load(Ordering::Relaxed),
                failed_requests: traffic.failed_requests.load(Ordering::Relaxed),
                written_bytes: traffic.written_bytes.load(Ordering::Relaxed),
                read_bytes: traffic.read_bytes.load(Ordering::Relaxed),
            }
        })
        .await
    }

    /// Returns one page of the archived sessions.
    pub async fn list_archive(&self, call: &ApiCall, request: v1::ListArchiveRequest) -> Result<v1::ListArchiveReply> {
        let (tier, until) = (self.archive()?, self.config.limits.end_of_wait(call, request.wait_ms));
        let (after, mut holds) = (page_token(&request.page_token)?, Vec::new());
        let page = if request.session_id.is_empty() {
            let page = continued(until, tier.read_page(None, after, PAGE_OBJECTS, until)).await?;
            // A list cannot show a session that has vanished, so the status must.
            let _ = continued(until, tier.lifecycle.scan.find_lost(&page, after)).await;
            page
        } else {
            let Ok(id) = SessionId::new(&request.session_id) else { return Ok(v1::ListArchiveReply::default()) };
            continued(until, tier.lifecycle.ports.check_idle_mark()).await?;
            let session = Some(NameHash::of_session(&id));
            let namespaces = continued(until, tier.archive.bucket.namespaces()).await?;
            let mut rest = namespaces
                .into_iter()
                .map(|namespace| Scope { namespace, session })
                .filter(|folder| Some(*folder) > after);
            let mut page = ArchivePage::default();
            page.folders = rest.by_ref().take(PAGE_NAMESPACES).collect();
            page.next = rest.next().and(page.folders.last().copied());
            let listings =
                stream::iter(page.folders.clone()).map(|folder| tier.archive.refresh(folder, Urgency::Client));
            holds = continued(until, listings.buffer_unordered(MAX_FOLDERS).boxed().try_collect()).await?;
            page
        };
        let has_idle_sessions = continued(until, tier.lifecycle.operator.has_idle_sessions()).await?;
        self.walk_archive(move |_, tier| {
            tier.lifecycle.ports.follow_namespaces();
            let ids = page.folders.iter().flat_map(|folder| tier.archive.inventory().copy_ids(Some(*folder)));
            let copies = ids.filter_map(|id| tier.archive.inventory().copy(id));
            let sessions = copies.map(|copy| copy_to_proto(&tier.lifecycle.ports, &copy, has_idle_sessions)).collect();
            let next_page_token = page.next.map(|next| next.to_string()).unwrap_or_default();
            drop((page, holds));
            v1::ListArchiveReply { sessions, next_page_token }
        })
        .await
    }

    /// Restores an archived session of any tenant, or repairs the session of this copy. If the time ends, the restore continues.
    pub async fn restore_archived(
        &self,
        call: &ApiCall,
        request: v1::RestoreArchivedRequest,
    ) -> Result<v1::RestoreArchivedReply> {
        let (tier, until) = (self.archive()?, self.config.limits.end_of_wait(call, request.wait_ms));
        let id = copy_id(&request.copy_id)?;
        let _hold = tier.archive.hold(id.scope());
        if tier.archive.inventory().copy(id).is_none() {
            continued(until, tier.archive.refresh(id.scope(), Urgency::Client)).await?;
        }
        let copy = tier.archive.inventory().copy(id).ok_or_else(|| unknown_copy(&request.copy_id))?;
        let as_id = Some(&request.session_id).filter(|id| !id.is_empty()).map(|id| SessionId::new(id)).transpose()?;
        let as_id = as_id.unwrap_or_else(|| copy.session.id.clone());
        let (Lifecycle { ports, restores, operator, .. }, archived) =
            (&*tier.lifecycle, &copy.last.description.namespace.name);
        let namespace = if as_id == copy.session.id { archived.clone() } else { namespace_for_copy(archived, &as_id) };
        let namespace = restores.namespace_for(&copy, namespace).await?;
        let name = SessionName { namespace: namespace.id, id: as_id };
        let (weights_current, restore) =
            (ports.current_blocks(&namespace).includes(&copy.last), operator.restore(&name, &copy).await?);
        let reply = v1::RestoreArchivedReply { weights_current, ..Default::default() };
        if !restore.wait(until.into_std()).await? {
            return Ok(v1::RestoreArchivedReply { blocks: restore.blocks(), ..reply });
        }
        let (blocks, tokens) = self.sessions.group.get(&name).await?.map_or((0, 0), |s| (s.blocks(), s.tokens));
        let LostEnd { blocks: lost_blocks, tokens: lost_tokens, later_state: lost_later_state } = restore.lost();
        Ok(v1::RestoreArchivedReply { done: true, blocks, tokens, lost_blocks, lost_tokens, lost_later_state, ..reply })
    }

    /// Gives up data that is reported as lost.
    pub async fn accept_loss(&self, call: &ApiCall, request: v1::AcceptLossRequest) -> Result<v1::AcceptLossReply> {
        let id = Some(&request.session_id).filter(|id| !id.is_empty()).map(|id| SessionId::new(id)).transpose()?;
        let until = self.config.limits.end_of_wait(call, request.wait_ms).into_std();
        let AcceptedLosses { shortened, deleted, has_more } =
            self.archive()?.lifecycle.operator.accept_losses(id, until).await?;
        Ok(v1::AcceptLossReply { continued_sessions: shortened, deleted_sessions: deleted, more: has_more })
    }

    /// Takes the archive from another cluster.
    pub async fn take_over_archive(
        &self,
        call: &ApiCall,
        request: v1::TakeOverArchiveRequest,
    ) -> Result<v1::TakeOverArchiveReply> {
        let until = self.config.limits.end_of_wait(call, request.wait_ms);
        continued(until, self.archive()?.lifecycle.ownership.take_over(until.into_std()))
            .await
            .map(|()| v1::TakeOverArchiveReply {})
    }

    /// Deletes orphans, and the named copies of sessions that the cluster does not have, or has only in a worse state.
    pub async fn prune_archive(
        &self,
        call: &ApiCall,
        request: v1::PruneArchiveRequest,
    ) -> Result<v1::PruneArchiveReply> {
        let tier = self.archive()?;
        self.config.limits.keys_within(request.copy_ids.len())?;
        let ids = request.copy_ids.iter().map(|id| copy_id(id)).collect::<Result<Vec<_>>>()?;
        let (mut after, until) =
            (page_token(&request.page_token)?, self.config.limits.end_of_wait(call, request.wait_ms));
        let last_start = until - until.duration_since(Instant::now()) / 2;
        let pruning = async {
            tier.lifecycle.ownership.wait(until.into_std()).await?;
            let (mut names, kept_sessions) = prune_copies(&tier.lifecycle.operator, &ids, request.delete_idle).await?;
            tier.archive.delete(&names).await?;
            let mut reply = v1::PruneArchiveReply { kept_sessions, ..Default::default() };
            // Named copies do not make a pass over a large archive necessary.
            while ids.is_empty() || tier.archive.complete().is_some() {
                let page = tier.read_page(None, after, PAGE_OBJECTS, until).await?;
                reply.checked_objects += tier.archive.inventory().totals_of(&page.folders).objects;
                names.extend(tier.lifecycle.scan.tidy(&page, after, Urgency::Client).await?);
                tier.lifecycle.scan.delete_unused_keys(page.only_keys).await?;
                after = page.next;
                if after.is_none() || Instant::now() >= last_start {
                    break;
                }
            }
            (reply.objects, reply.bytes) = (names.len() as u64, names.iter().map(|name| name.bytes).sum());
            Ok(v1::PruneArchiveReply {
                next_page_token: after.map(|next| next.to_string()).unwrap_or_default(),
                ..reply
            })
        };
        continued(until, pruning).await
    }
}

/// Gives up the named copies. Returns their objects, and the number of those that stay because the cluster has their session, or it is idle.
async fn prune_copies(operator: &Operator, ids: &[CopyId], delete_idle: bool) -> Result<(Vec<ObjectName>, u64)> {
    let mut folders = BTreeMap::<Scope, BTreeSet<u64>>::new();
    ids.iter().for_each(|id| folders.entry(id.scope()).or_default().extend([id.uid]));
    let prune = |(folder, uids)| async move { operator.prune(folder, &uids, delete_idle).await };
    let pruned: Vec<_> = stream::iter(folders).map(prune).buffer_unordered(MAX_FOLDERS).boxed().try_collect().await?;
    let kept = pruned.iter().map(|(_, kept)| kept).sum();
    // A long run must not fail because a client has brought back one of its sessions.
    if let ([id], 1) = (ids, kept) {
        let message =
            "the cluster has this session, or it is idle: `kvkeep session delete` deletes it there and in the archive";
        return Err(Error::new(ErrorKind::Conflict, message).with("copy_id", id));
    }
    Ok((pruned.into_iter().flat_map(|(names, _)| names).collect(), kept))
}

/// Blocks.
fn copy_to_proto(ports: &Ports, copy: &SessionCopy, has_idle_sessions: bool) -> v1::ArchivedSessionInfo {
    let (session, last, namespace) = (&copy.session, copy.last.name, &copy.last.description.namespace);
    let (own, objects) = (in_cluster(ports, copy), copy.objects());
    let is_newest = || {
        ports
            .archive
            .inventory()
            .newest_copy(last.copy.scope())
            .is_some_and(|newest| newest.last.name.copy == last.copy)
    };
    let state = match CopyState::of(ports, copy) {
        CopyState::Current => "current",
        CopyState::Outdated => "outdated",
        CopyState::OnlyArchived => "only_archived",
        CopyState::Needed => "needed",
        CopyState::Ahead => "ahead",
        CopyState::Replaced => "replaced",
    };
    v1::ArchivedSessionInfo {
        copy_id: last.copy.to_string(),
        tenant: namespace.tenant.clone(),
        namespace: namespace.name.clone(),
        session_id: session.id.to_string(),
        state: state.into(),
        damaged: copy.is_damaged(),
        durability: convert::durability_to_proto(session.durability),
        blocks: copy.blocks(),
        missing_blocks: session.blocks.saturating_sub(copy.blocks()),
        tokens: session.tokens,
        bytes: objects.iter().map(|object| object.name.bytes).sum(),
        objects: objects.len() as u64,
        changed_unix_ms: session.changed_ms,
        archived_unix_ms: last.written_ms,
        idle: has_idle_sessions && own.is_none() && is_newest(),
        blocks_left: own.is_some_and(|(_, own)| own.uid == last.copy.uid && own.residence.blocks_left),
    }
}

/// Returns the folder after which a page begins.
pub(super) fn page_token(token: &str) -> Result<Option<Scope>> {
    Some(token).filter(|token| !token.is_empty()).map(|token| Scope::parse(token).ok_or_else(unknown_page)).transpose()
}

fn copy_id(text: &str) -> Result<CopyId> {
    CopyId::parse(text).filter(|id| !id.is_prefixes()).ok_or_else(|| unknown_copy(text))
}

fn unknown_copy(id: &str) -> Error {
    Error::new(ErrorKind::UnknownSession, "the archive does not have this session: `kvkeep archive list` shows all")
        .with("copy_id", id.escape_default())
}
