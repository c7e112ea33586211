//! The archive, for operators.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use kvkeep_archive::{CopyId, ObjectName, SessionCopy};
use kvkeep_core::session::{SessionId, SessionName};
use kvkeep_core::{Error, ErrorKind, Result};
use kvkeep_proto::v1;
use kvkeep_wire::convert;
use tokio::time::Instant;

use super::{Api, ApiCall, continued, unknown_page};
use crate::archive::{ArchiveTier, BetterCopy, OnDamage, id_in_use};
use crate::sessions::group::SessionGroup;
use crate::tasks::cut_short;

/// Sessions in one page of a list.
const PAGE_SESSIONS: usize = 1000;
/// Maximum number of problems in one reply.
const MAX_PROBLEMS: usize = 1000;

impl Api {
    fn archive(&self) -> Result<&Arc<ArchiveTier>> {
        let none = || {
            Error::new(ErrorKind::Config, "this server has no archive: start it with --archive URL (docs/archive.md)")
        };
        self.archive.as_ref().ok_or_else(none)
    }

    /// Looks at the whole inventory, on a thread that can block.
    async fn walk_archive<T: Send + 'static>(
        &self,
        walk: impl FnOnce(&SessionGroup, &ArchiveTier) -> T + Send + 'static,
    ) -> Result<T> {
        let (group, tier) = (self.sessions.group.clone(), Arc::clone(self.archive()?));
        let _turn = self.list_turns.acquire().await;
        tokio::task::spawn_blocking(move || walk(&group, &tier)).await.map_err(|_| cut_short())
    }

    /// Returns the state of the archive, without a request to it.
    pub async fn archive_status(&self, _: &ApiCall, _: v1::ArchiveStatusRequest) -> Result<v1::ArchiveStatusReply> {
        self.walk_archive(|_, tier| {
            let (archive, traffic) = (&tier.archive, &tier.archive.bucket.traffic);
            let (totals, ids) = {
                let inventory = archive.inventory();
                (inventory.totals(), inventory.copy_ids(None))
            };
            let broken = ids.iter().filter(|id| archive.inventory().broken_upload(**id).is_some()).count() as u64;
            let of_sessions =
                tier.view.session_problems().into_iter().map(|p| format!("{}: {}", p.problem, p.next_step));
            v1::ArchiveStatusReply {
                url: archive.config.url.clone().unwrap_or_default(),
                listed: archive.listed().is_some(),
                problems: tier.problems().into_iter().chain(of_sessions).collect(),
                sessions: ids.into_iter().filter(|id| archive.inventory().copy(*id).is_some()).count() as u64,
                pending_sessions: tier.uploads.pending_sessions(|_, _| {}),
                pending_deletions: tier.deletions.pending_deletions(),
                objects: totals.objects,
                bytes: totals.bytes,
                part_bytes: totals.part_bytes,
                prefix_bytes: totals.prefix_bytes,
                unencrypted_objects: totals.unencrypted_objects,
                unreadable_objects: totals.unreadable_objects.max(broken),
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
        let tier = self.archive()?;
        let after = page_token(&request.page_token, CopyId::parse)?;
        if after.is_none() {
            continued(self.end_of_wait(call, request.wait_ms), tier.archive.reread(None)).await?;
        }
        self.walk_archive(move |group, tier| {
            tier.view.follow_namespaces();
            let ids = tier.archive.inventory().copy_ids(None);
            let copies =
                ids.into_iter().filter(|id| Some(*id) > after).filter_map(|id| tier.archive.inventory().copy(id));
            let sessions: Vec<_> = copies.take(PAGE_SESSIONS).map(|copy| copy_to_proto(group, tier, &copy)).collect();
            let next_page_token = sessions.get(PAGE_SESSIONS - 1).map(|last| last.copy_id.clone()).unwrap_or_default();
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
        if tier.archive.inventory().copy(id).is_none() {
            continued(until, tier.archive.reread(Some(id.scope()))).await?;
        }
        let copy = tier.archive.inventory().copy(id).ok_or_else(|| unknown_copy(&request.copy_id))?;
        let as_id = Some(&request.session_id).filter(|id| !id.is_empty()).map(|id| SessionId::new(id)).transpose()?;
        let as_id = as_id.unwrap_or_else(|| copy.session.id.clone());
        let namespace = tier.restores.register_archived_namespace(&copy, &as_id).await?;
        let name = SessionName { namespace: namespace.id, id: as_id };
        let weights_current = tier.view.current_blocks(&namespace).includes(&copy.last);
        let better = tier.view.find_better_copy(&name).await.filter(|(_, better)| better.last.name.copy == id);
        let restore = match better {
            Some(_) => tier.restores.begin_repair(namespace, name.clone(), id, OnDamage::KeepRest)?,
            None => tier.restores.begin_restore(namespace, name.clone(), &copy, OnDamage::KeepRest)?,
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
        let pruning = async {
            tier.archive.reread(None).await?;
            self.sessions.group.consensus().barrier().await?;
            let names = self.walk_archive(move |group, tier| {
                let is_better = |id: CopyId| {
                    let copy = tier.archive.inventory().copy(id);
                    copy.is_some_and(|copy| matches!(state_of(group, tier, &copy), "needed" | "ahead"))
                };
                let is_in_use = |id: &&CopyId| group.stored().has_uid(id.uid);
                if let Some(id) = ids.iter().filter(is_in_use).find(|id| !is_better(**id)) {
                    let message =
                        "the cluster has this session: `kvkeepctl session delete` deletes it there and in the archive";
                    return Err(Error::new(ErrorKind::Conflict, message).with("copy_id", id));
                }
                let mut names = tier.deletions.unneeded_objects(tier.archive.config.grace_ms());
                let inventory = tier.archive.inventory();
                names.extend(ids.into_iter().flat_map(|id| inventory.newest_first(id)).map(|(name, _)| *name));
                names.sort_unstable();
                names.dedup();
                Ok(names)
            });
            let names = names.await??;
            tier.archive.delete(&names).await?;
            tier.deletions.delete_unused_keys(tier.archive.refresh(None).await?).await?;
            Ok(v1::PruneArchiveReply { objects: names.len() as u64, bytes: names.iter().map(|name| name.bytes).sum() })
        };
        continued(self.end_of_wait(call, request.wait_ms), pruning).await
    }

    /// Checks the archive. The first page compares the objects with each other. Further pages verify their bytes.
    pub async fn check_archive(
        &self,
        call: &ApiCall,
        request: v1::CheckArchiveRequest,
    ) -> Result<v1::CheckArchiveReply> {
        let (tier, until) = (self.archive()?, self.end_of_wait(call, request.wait_ms));
        if let Some(after) = page_token(&request.page_token, ObjectName::parse)? {
            return self.verify_objects(tier, after, until).await;
        }
        let others = continued(until, tier.archive.reread(None)).await?;
        self.sessions.group.consensus().barrier().await?;
        let mut reply = self.walk_archive(move |_, tier| check_inventory(tier, request.verify)).await?;
        reply.expiring += others.deleted;
        for path in others.foreign {
            reply.orphaned += 1;
            add_problem(&mut reply, &path, "no node has written this file, so none deletes it");
        }
        if request.verify {
            reply.next_page_token = ObjectName::default().to_string();
        }
        Ok(reply)
    }

    /// Verifies the objects after this one for about half of the time.
    async fn verify_objects(
        &self,
        tier: &ArchiveTier,
        after: ObjectName,
        until: Instant,
    ) -> Result<v1::CheckArchiveReply> {
        let (mut reply, last_start) =
            (v1::CheckArchiveReply::default(), until - until.duration_since(Instant::now()) / 2);
        let next = move |_: &SessionGroup, tier: &ArchiveTier| {
            let inventory = tier.archive.inventory();
            let readable =
                inventory.within(None).filter(|(name, _)| **name > after).filter_map(|(_, head)| head.clone().ok());
            readable.take(MAX_PROBLEMS).collect::<Vec<_>>()
        };
        for object in self.walk_archive(next).await? {
            match continued(until, tier.archive.verify(&object)).await {
                Ok(()) => reply.verified_bytes += object.name.bytes,
                Err(error) if error.kind() == ErrorKind::Corrupt => {
                    tier.loads.note_damage(&object, &error);
                    reply.damaged += 1;
                    add_problem(&mut reply, &object.name, error);
                }
                Err(error) if error.kind() == ErrorKind::Unavailable => {
                    reply.damaged += 1;
                    add_problem(&mut reply, &object.name, error);
                }
                // The object was deleted in the meantime.
                Err(error) if error.kind() == ErrorKind::Expired => {}
                Err(error) => return Err(error),
            }
            reply.next_page_token = object.name.to_string();
            if Instant::now() >= last_start {
                break;
            }
        }
        Ok(reply)
    }
}

/// Finds unreadable, missing and orphaned objects. `will_verify`: later pages report the damaged ones.
fn check_inventory(tier: &ArchiveTier, will_verify: bool) -> v1::CheckArchiveReply {
    // The leader has had much time to delete these.
    let (orphans, unneeded) =
        (tier.deletions.unneeded_objects(2 * tier.archive.config.grace_ms()), tier.deletions.unneeded_objects(0));
    let inventory = tier.archive.inventory();
    let mut reply = v1::CheckArchiveReply {
        objects: inventory.totals().objects,
        orphaned: orphans.len() as u64,
        expiring: unneeded.len().saturating_sub(orphans.len()) as u64,
        ..Default::default()
    };
    for (name, head) in inventory.within(None) {
        let why = match head {
            Err(error) => error.to_string(),
            Ok(object) if object.is_damaged() && !will_verify => "a read has found damage in it".to_owned(),
            Ok(_) => continue,
        };
        reply.damaged += 1;
        add_problem(&mut reply, name, why);
    }
    for (folder, error) in inventory.unlisted() {
        reply.damaged += 1;
        add_problem(&mut reply, folder, error);
    }
    for (name, session) in inventory.copy_ids(None).into_iter().filter_map(|id| inventory.broken_upload(id)) {
        reply.damaged += 1;
        add_problem(&mut reply, &name, format!("an earlier object of the session {session} is missing or unreadable"));
    }
    orphans
        .iter()
        .for_each(|name| add_problem(&mut reply, name, "no session needs it: `kvkeepctl archive prune` deletes it"));
    reply
}

fn add_problem(reply: &mut v1::CheckArchiveReply, path: &impl ToString, why: impl ToString) {
    if reply.problems.len() < MAX_PROBLEMS {
        reply.problems.push(v1::ArchiveProblem { path: path.to_string(), why: why.to_string() });
    }
}

/// Returns the value for `ArchivedSessionInfo::state`. Blocks.
fn state_of(group: &SessionGroup, tier: &ArchiveTier, copy: &SessionCopy) -> &'static str {
    let id = copy.last.name.copy;
    let name =
        tier.archive.namespace_id(id.namespace).map(|namespace| SessionName { namespace, id: copy.session.id.clone() });
    let stored = name.as_ref().and_then(|name| group.stored().get(name).cloned());
    let Some((name, stored)) = name.zip(stored) else { return "only_archived" };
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
    }
}

fn page_token<T>(token: &str, parse: fn(&str) -> Option<T>) -> Result<Option<T>> {
    Some(token).filter(|token| !token.is_empty()).map(|token| parse(token).ok_or_else(unknown_page)).transpose()
}

fn copy_id(text: &str) -> Result<CopyId> {
    CopyId::parse(text).filter(|id| !id.is_prefixes()).ok_or_else(|| unknown_copy(text))
}

fn unknown_copy(id: &str) -> Error {
    Error::new(ErrorKind::UnknownSession, "the archive does not have this session: `kvkeepctl archive list` shows all")
        .with("copy_id", id.escape_default())
}
