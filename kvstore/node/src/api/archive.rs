//! The archive, for operators.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use kvkeep_archive::{ArchivePage, CopyId, NameHash, ObjectName, Scope, SessionCopy, Urgency};
use kvkeep_core::session::{Session, SessionId, SessionName};
use kvkeep_core::{Error, ErrorKind, Result};
use kvkeep_proto::v1;
use kvkeep_wire::convert;
use tokio::time::Instant;

use super::{Api, ApiCall, continued, unknown_page};
use crate::archive::{ArchiveTier, BetterCopy, Needed, OnDamage, id_in_use};
use crate::sessions::group::SessionGroup;
use crate::tasks::cut_short;

/// Objects in one page. With the rest of its last folder, they usually fit into one listing of the storage.
pub(super) const PAGE_OBJECTS: usize = 900;
/// Namespaces in which one page looks for a session id.
const PAGE_NAMESPACES: usize = 256;
/// Maximum number of folders with which one call works at the same time.
const MAX_FOLDERS: usize = 16;

impl Api {
    pub(super) fn archive(&self) -> Result<&Arc<ArchiveTier>> {
        let none = || {
            Error::new(ErrorKind::Config, "this server has no archive: start it with --archive URL (docs/archive.md)")
        };
        self.archive.as_ref().ok_or_else(none)
    }

    /// Looks at the inventory, on a thread that can block.
    pub(super) async fn walk_archive<T: Send + 'static>(
        &self,
        walk: impl FnOnce(&SessionGroup, &ArchiveTier) -> T + Send + 'static,
    ) -> Result<T> {
        let (group, tier) = (self.sessions.group.clone(), Arc::clone(self.archive()?));
        let _turn = self.list_turns.acquire().await;
        tokio::task::spawn_blocking(move || walk(&group, &tier)).await.map_err(|_| cut_short())
    }

    /// Returns the state of the archive, without a request to it.
    pub async fn archive_status(&self, _: &ApiCall, _: v1::ArchiveStatusRequest) -> Result<v1::ArchiveStatusReply> {
        self.walk_archive(|group, tier| {
            let (archive, traffic) = (&tier.archive, &tier.archive.bucket.traffic);
            let (totals, scan) = (tier.scan.totals(), tier.scan.progress());
            let of_sessions =
                tier.view.session_problems().into_iter().map(|p| format!("{}: {}", p.problem, p.next_step));
            v1::ArchiveStatusReply {
                url: archive.config.url.clone().unwrap_or_default(),
                listed: tier.view.surveyed().is_some(),
                problems: tier.problems().into_iter().chain(of_sessions).collect(),
                sessions: totals.sessions,
                active_sessions: group.usage().0 as u64,
                pending_sessions: tier.uploads.count_pending(),
                pending_deletions: tier.deletions.pending_deletions(),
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
        let (tier, until) = (self.archive()?, self.end_of_wait(call, request.wait_ms));
        let (after, mut holds) = (page_token(&request.page_token)?, Vec::new());
        let page = if request.session_id.is_empty() {
            continued(until, tier.read_page(None, after, PAGE_OBJECTS, until)).await?
        } else {
            let Ok(id) = SessionId::new(&request.session_id) else { return Ok(v1::ListArchiveReply::default()) };
            continued(until, tier.view.check_idle_mark()).await?;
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
        continued(until, tier.archive.idle_mark.look()).await?;
        self.walk_archive(move |group, tier| {
            tier.view.follow_namespaces();
            let ids = page.folders.iter().flat_map(|folder| tier.archive.inventory().copy_ids(Some(*folder)));
            let copies = ids.filter_map(|id| tier.archive.inventory().copy(id));
            let sessions = copies.map(|copy| copy_to_proto(group, tier, &copy)).collect();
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
        let (tier, until) = (self.archive()?, self.end_of_wait(call, request.wait_ms));
        let id = copy_id(&request.copy_id)?;
        let _hold = tier.archive.hold(id.scope());
        if tier.archive.inventory().copy(id).is_none() {
            continued(until, tier.archive.refresh(id.scope(), Urgency::Client)).await?;
        }
        let copy = tier.archive.inventory().copy(id).ok_or_else(|| unknown_copy(&request.copy_id))?;
        let as_id = Some(&request.session_id).filter(|id| !id.is_empty()).map(|id| SessionId::new(id)).transpose()?;
        let as_id = as_id.unwrap_or_else(|| copy.session.id.clone());
        let namespace = tier.restores.register_archived_namespace(&copy, &as_id).await?;
        let name = SessionName { namespace: namespace.id, id: as_id };
        let weights_current = tier.view.current_blocks(&namespace).includes(&copy.last);
        let better = tier.view.find_better_copy(&name).await.filter(|(_, better)| better.last.name.copy == id);
        let lacks_blocks =
            tier.view.stored(&name).is_some_and(|(_, session)| session.uid == id.uid && session.residence.blocks_left);
        let restore = match better.is_some() || lacks_blocks {
            true => tier.restores.begin_repair(namespace, name.clone(), id, Needed::Blocks, OnDamage::KeepRest)?,
            false => tier.restores.begin_restore(namespace, name.clone(), &copy, OnDamage::KeepRest)?,
        };
        let reply = v1::RestoreArchivedReply { weights_current, ..Default::default() };
        if !restore.wait(until).await? {
            return Ok(v1::RestoreArchivedReply { blocks: restore.blocks(), ..reply });
        }
        let (uid, blocks, tokens) =
            self.sessions.group.get(&name).await?.map_or((id.uid, 0, 0), |s| (s.uid, s.blocks(), s.tokens));
        if matches!(better, Some((BetterCopy::Ahead, _))) && uid != id.uid {
            return Err(id_in_use(&name.id));
        }
        let (lost_blocks, lost_tokens) = (restore.lost().blocks, restore.lost().tokens);
        Ok(v1::RestoreArchivedReply { done: true, blocks, tokens, lost_blocks, lost_tokens, ..reply })
    }

    /// Deletes orphans, and the named copies of sessions that the cluster does not have, or has only in a worse state.
    pub async fn prune_archive(
        &self,
        call: &ApiCall,
        request: v1::PruneArchiveRequest,
    ) -> Result<v1::PruneArchiveReply> {
        let tier = self.archive()?;
        self.keys_within(request.copy_ids.len())?;
        let ids = request.copy_ids.iter().map(|id| copy_id(id)).collect::<Result<Vec<_>>>()?;
        let (mut after, until) = (page_token(&request.page_token)?, self.end_of_wait(call, request.wait_ms));
        let last_start = until - until.duration_since(Instant::now()) / 2;
        let pruning = async {
            let (mut names, kept_sessions) = self.prune_copies(tier, &ids, request.delete_idle).await?;
            let mut reply = v1::PruneArchiveReply { kept_sessions, ..Default::default() };
            // Named copies do not make a pass over a large archive necessary.
            while ids.is_empty() || tier.scan.progress().is_none() {
                let (since, listed) = (self.sessions.group.stored().last_departure(), std::time::Instant::now());
                let page = tier.read_page(None, after, PAGE_OBJECTS, until).await?;
                reply.checked_objects += tier.archive.inventory().totals_of(&page.folders).objects;
                names.extend(tier.deletions.delete_unneeded(page.folders.clone(), since, listed).await?);
                tier.scan.drop_old_blocks(&page.folders, since).await?;
                tier.deletions.delete_unused_keys(page.only_keys).await?;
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

    /// Deletes the named copies. Returns their objects, and the number of those that stay because their session has returned.
    async fn prune_copies(
        &self,
        tier: &ArchiveTier,
        ids: &[CopyId],
        delete_idle: bool,
    ) -> Result<(Vec<ObjectName>, u64)> {
        let (since, mut folders) =
            (self.sessions.group.stored().last_departure(), Vec::from_iter(ids.iter().map(|id| id.scope())));
        folders.sort_unstable();
        folders.dedup();
        let listings = stream::iter(folders.clone()).map(|folder| tier.archive.refresh(folder, Urgency::Operator));
        let _holds: Vec<_> = listings.buffer_unordered(MAX_FOLDERS).boxed().try_collect().await?;
        self.sessions.group.consensus().barrier().await?;
        if !ids.is_empty() {
            tier.archive.idle_mark.look().await?;
        }
        let named = ids.to_vec();
        let check = self.walk_archive(move |group, tier| {
            let is_better = |id: CopyId| {
                let copy = tier.archive.inventory().copy(id);
                copy.is_some_and(|copy| matches!(state_of(group, tier, &copy), "needed" | "ahead"))
            };
            let stays_idle = |id: CopyId| {
                let copy = tier.archive.inventory().copy(id);
                !delete_idle && copy.is_some_and(|copy| is_idle(group, tier, &copy))
            };
            let is_in_use = |id: &CopyId| {
                let has_uid = group.stored().has_uid(id.uid);
                if has_uid { !is_better(*id) } else { stays_idle(*id) }
            };
            named.into_iter().filter(is_in_use).collect::<Vec<_>>()
        });
        let in_use = check.await?;
        // A long run must not fail because a client has brought back one of its sessions.
        if let ([id], [_]) = (&in_use[..], ids) {
            let message = "the cluster has this session, or it is idle: `kvkeepctl session delete` deletes it there and in the archive";
            return Err(Error::new(ErrorKind::Conflict, message).with("copy_id", id));
        }
        let in_use = &in_use;
        let prune = |folder: Scope| async move {
            let (all, newest, mut names) = {
                let inventory = tier.archive.inventory();
                let names = inventory.within(Some(folder)).map(|(name, _)| *name);
                (inventory.copy_ids(Some(folder)), inventory.newest_copy(folder), names.collect::<Vec<_>>())
            };
            names.retain(|name| ids.contains(&name.copy) && !in_use.contains(&name.copy));
            let is_all = all.iter().all(|id| ids.contains(id) && !in_use.contains(id));
            let idle = newest.filter(|copy| is_all && in_cluster(&self.sessions.group, tier, copy).is_none());
            Ok::<_, Error>(match idle {
                Some(copy) if !tier.removals.prune(&copy, since).await? => None,
                _ => Some(names),
            })
        };
        let pruned: Vec<_> =
            stream::iter(folders).map(prune).buffer_unordered(MAX_FOLDERS).boxed().try_collect().await?;
        let kept = in_use.len() + pruned.iter().filter(|names| names.is_none()).count();
        let names: Vec<_> = pruned.into_iter().flatten().flatten().collect();
        tier.archive.delete(&names).await?;
        Ok((names, kept as u64))
    }
}

/// Returns whether a copy may be all that is left of an idle session. Only the mark can tell, because a cluster that was rebuilt or
/// restored from a backup remembers neither the departure nor the namespace.
fn is_idle(group: &SessionGroup, tier: &ArchiveTier, copy: &SessionCopy) -> bool {
    let id = copy.last.name.copy;
    let has_idle_sessions = group.stored().has_idle_sessions();
    (has_idle_sessions || tier.archive.idle_mark.is_seen())
        && in_cluster(group, tier, copy).is_none()
        && tier.archive.inventory().newest_copy(id.scope()).is_some_and(|newest| newest.last.name.copy == id)
}

/// Returns the name of the session with the id of a copy, and that session, if the cluster has it.
fn in_cluster(group: &SessionGroup, tier: &ArchiveTier, copy: &SessionCopy) -> Option<(SessionName, Arc<Session>)> {
    let name = SessionName {
        namespace: tier.archive.namespace_id(copy.last.name.copy.namespace)?,
        id: copy.session.id.clone(),
    };
    let stored = group.stored().get(&name).cloned()?;
    Some((name, stored))
}

/// Returns the value for `ArchivedSessionInfo::state`. Blocks.
fn state_of(group: &SessionGroup, tier: &ArchiveTier, copy: &SessionCopy) -> &'static str {
    let id = copy.last.name.copy;
    let Some((name, stored)) = in_cluster(group, tier, copy) else { return "only_archived" };
    match tier.view.better_copy(&name).filter(|(_, better)| better.last.name.copy == id) {
        Some((BetterCopy::Needed, _)) => "needed",
        Some((BetterCopy::Ahead, _)) => "ahead",
        None if stored.uid != id.uid => "replaced",
        None if copy.session.is_state_of(&stored) => "current",
        None => "outdated",
    }
}

fn copy_to_proto(group: &SessionGroup, tier: &ArchiveTier, copy: &SessionCopy) -> v1::ArchivedSessionInfo {
    let (session, last, namespace) = (&copy.session, copy.last.name, &copy.last.description.namespace);
    v1::ArchivedSessionInfo {
        copy_id: last.copy.to_string(),
        tenant: namespace.tenant.clone(),
        namespace: namespace.name.clone(),
        session_id: session.id.to_string(),
        state: state_of(group, tier, copy).into(),
        damaged: copy.is_damaged(),
        durability: convert::durability_to_proto(session.durability),
        blocks: copy.blocks(),
        missing_blocks: session.blocks.saturating_sub(copy.blocks()),
        tokens: session.tokens,
        bytes: copy.links.iter().map(|link| link.object.name.bytes).sum(),
        objects: copy.links.len() as u64,
        changed_unix_ms: session.changed_ms,
        archived_unix_ms: last.written_ms,
        idle: is_idle(group, tier, copy),
        blocks_left: in_cluster(group, tier, copy)
            .is_some_and(|(_, own)| own.uid == last.copy.uid && own.residence.blocks_left),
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
    Error::new(ErrorKind::UnknownSession, "the archive does not have this session: `kvkeepctl archive list` shows all")
        .with("copy_id", id.escape_default())
}
