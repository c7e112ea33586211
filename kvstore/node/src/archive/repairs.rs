//! Gives a session what only its archived copy has: data that the cluster has lost, or the changes after a backup.
//!
//! ```text
//! damaged                      its remains and the copy ──> internal session ──> replaces it
//! behind, and only a beginning                 the copy ──> internal session ──> replaces it
//! behind, and has diverged     it gets a new uid, so that its uploads leave the copy alone as `replaced`
//! ```
//! The replacement is one command, which fails if a client has changed the session meanwhile. A crash leaves the session as it was.

use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use bytes::Bytes;
use kvkeep_archive::{ChainLink, CopyId, SessionCopy};
use kvkeep_cluster::sessions::LocalBlocks as _;
use kvkeep_core::catalogue::{CatalogueCommand, NamespaceRecord};
use kvkeep_core::session::{Session, SessionCommand, SessionCut, SessionName};
use kvkeep_core::{Digest, Durability, Error, ErrorKind, PartId, Result};
use kvkeep_store::{Caller, SLICE_KEYS};

use super::ArchiveTier;
use super::comparison::Comparison;
use super::lineage::{SetAside, Standing};
use super::restores::{LostEnd, MAX_LOADS_OF_OBJECT, OnDamage, RestoreState, RunningRestore, no_space};
use crate::node::Node;
use crate::sessions::AppendRequest;

/// How often a repair begins if clients keep changing its session.
const MAX_ATTEMPTS: usize = 3;

impl Node {
    /// Joins the running repair of a session from a copy, or starts it.
    pub(crate) fn begin_repair(
        self: &Arc<Self>,
        tier: &Arc<ArchiveTier>,
        namespace: Arc<NamespaceRecord>,
        name: SessionName,
        copy: CopyId,
        on_damage: OnDamage,
    ) -> Result<RunningRestore> {
        let (node, repairing) = (Arc::clone(self), Arc::clone(tier));
        self.join_or_begin(tier, (name.clone(), copy), on_damage, move |state| async move {
            Repair { node: &node, tier: &repairing, namespace: &namespace, name: &name, state: &state }.run().await?;
            repairing.failed_repairs.forget(&name);
            repairing.failed_uploads.forget(&name);
            Ok(())
        })
    }
}

/// The repair of one session.
struct Repair<'a> {
    node: &'a Arc<Node>,
    tier: &'a Arc<ArchiveTier>,
    namespace: &'a NamespaceRecord,
    name: &'a SessionName,
    state: &'a RestoreState,
}

impl Repair<'_> {
    async fn run(&self) -> Result<()> {
        let mut attempts = 1;
        loop {
            match self.attempt().await {
                Err(error) if error.kind() == ErrorKind::Throttled && attempts < MAX_ATTEMPTS => attempts += 1,
                result => return result.map_err(|error| error.with("namespace", &self.namespace.name)),
            }
        }
    }

    async fn attempt(&self) -> Result<()> {
        let Self { node, tier, namespace, name, .. } = *self;
        let (archive, folder) = (&tier.archive, node.session_folder(namespace, &name.id));
        let was_hidden = archive.is_deleted(folder);
        archive.refresh(Some(folder)).await?;
        let Some(session) = node.sessions.group.get(name).await?.filter(|_| !was_hidden) else { return Ok(()) };
        let id = node.copy_id(namespace, name, &session);
        let (standing, own_copy) = tier.lineage.standing(archive, id, name, &session);
        let is_damaged = tier.is_damaged(node, name, &session).await;
        if standing == Standing::Continues && !is_damaged {
            return Ok(());
        }
        let start = tier.lineage.at_start(name).map(|start| start.revision);
        let after_ms = own_copy.as_ref().map_or(0, |copy| copy.last.name.written_ms);
        let accessible = archive.inventory().check_accessible(folder, Some(id.uid), after_ms);
        if let Err(error) = accessible {
            // The refusal may end soon, so only a session with new changes is worth a second copy.
            let has_changed = start.is_some_and(|start| start != session.revision());
            return if has_changed && !is_damaged {
                tier.set_copy_aside(node, name, &session).await
            } else {
                Err(error)
            };
        }
        let is_own = own_copy.is_some();
        let mut copy = own_copy.or_else(|| archive.inventory().newest_copy(folder).filter(|_| is_damaged));
        if copy.is_none() && is_damaged {
            copy = self.copy_of_parent(&session).await?;
        }
        let Some(copy) = copy else {
            tier.lineage.trust(name);
            return Ok(());
        };
        let descends = is_own && standing == Standing::Continues;
        let found = Comparison::of(node, tier, namespace, &session, &copy, descends).await?;
        if !is_damaged && found.token_count() < session.tokens {
            let message = "no node that answers has the token ids of the session: see `kvkeepctl cluster status`";
            return Err(Error::new(ErrorKind::Unavailable, message));
        }
        if let Some(block) = session.token_blocks.iter().find(|b| b.first + u64::from(b.count) > found.token_count()) {
            self.confirm_loss(&session, block.digest).await?;
        }
        let is_usable =
            is_own && !copy.is_damaged() && (copy.blocks() == 0 || node.current_blocks(namespace).includes(&copy.last));
        // A truncation since the start also makes a beginning of the copy, and must not be undone.
        let has_only_grown = start.is_some_and(|start| {
            start.blocks <= session.blocks() && start.tokens <= session.tokens && session.appends < copy.session.appends
        });
        let is_ahead = is_own && copy.session.is_ahead_of(&session);
        let may_replace_copy = !is_own || (found.includes_copy && !is_ahead);
        let has_diverged = !found.includes_copy && standing == Standing::Behind;
        if standing == Standing::Behind && is_usable && found.is_beginning_of_copy && (is_ahead || has_only_grown) {
            self.take_copy(&session, &copy, None).await?;
            tracing::info!(namespace = ?namespace.name, session = %name.id, "a session has got its newer state from the archive");
        } else if is_damaged {
            let is_end_lost = found.token_count() < session.tokens.min(copy.session.tokens);
            if is_end_lost && is_usable && found.copy_has_tokens && found.common_blocks == copy.blocks() {
                // The archived token ids may not be those that were lost, but together with the blocks they are a true state.
                let lost = self.allow_loss(&session, &found, copy.blocks(), copy.session.tokens)?;
                self.take_copy(&session, &copy, Some(lost)).await?;
            } else {
                let other_uid = if has_diverged { SetAside::Diverged.next_uid(session.uid) } else { new_uid() };
                self.rebuild(&session, &copy, &found, (!may_replace_copy).then_some(other_uid), descends).await?;
            }
            tracing::info!(namespace = ?namespace.name, session = %name.id, "repaired a session from the archive");
        } else if !may_replace_copy {
            // A copy that was only truncated has nothing for an operator to rescue, so it must not count as newer.
            let changed_ms = session.changed_ms.max(if found.includes_copy { copy.session.changed_ms } else { 0 });
            let lost =
                has_diverged.then_some(session.uid).or_else(|| tier.lineage.other_lost_copy(archive, name, &copy));
            let uid =
                lost.map_or_else(|| SetAside::Superseded.next_uid(session.uid), |uid| SetAside::Diverged.next_uid(uid));
            let renumbered = Session { uid, changed_ms, ..Session::clone(&session) };
            tier.replace(node, name.clone(), name, &session, renumbered).await?;
        }
        tier.lineage.trust(name);
        Ok(())
    }

    /// Returns the copy of its parent that has most blocks of a fork or a branch that was never archived itself.
    async fn copy_of_parent(&self, session: &Session) -> Result<Option<SessionCopy>> {
        let Self { node, tier, namespace, .. } = *self;
        let Some((parent, _)) = &session.parent else { return Ok(None) };
        let (archive, folder) = (&tier.archive, node.session_folder(namespace, parent));
        archive.refresh(Some(folder)).await?;
        archive.inventory().check_accessible(folder, None, 0)?;
        let (current, digests) = (node.current_blocks(namespace), session.manifest.iter().collect::<Vec<_>>());
        let (ids, mut best) = (archive.inventory().copy_ids(Some(folder)), (0, None));
        for id in &ids {
            let Some(copy) = archive.inventory().copy(*id) else { continue };
            let (blocks, _) = archive.common_blocks(&copy.links, &current, &digests).await?;
            if blocks > best.0 {
                best = (blocks, Some(copy));
            }
        }
        if best.1.is_none() && !ids.is_empty() {
            let message = "the archive has no block of a damaged fork: import the session again, or delete it";
            return Err(Error::new(ErrorKind::Corrupt, message));
        }
        Ok(best.1)
    }

    /// Replaces the session by the state in its copy. With `lost`, that state is an older one, so the session keeps its properties.
    async fn take_copy(&self, session: &Session, copy: &SessionCopy, lost: Option<LostEnd>) -> Result<()> {
        let Self { node, tier, namespace, state, .. } = *self;
        check_versions(node)?;
        node.check_space(copy)?;
        let finish = |unfinished: SessionName| async move {
            let built = node.append_copy(tier, namespace, &unfinished, copy, &state.blocks).await?;
            if (built.blocks(), built.tokens) != (copy.blocks(), copy.session.tokens) {
                // The next attempt knows of the damage.
                return Err(Error::new(ErrorKind::Throttled, "the archived copy is damaged; try again"));
            }
            let properties = if lost.is_some() { session.clone() } else { copy.session.applied_to(session) };
            self.replace(unfinished, session, properties, lost).await
        };
        node.build_session(namespace, session.durability, None, finish).await
    }

    /// Replaces the session by what remains of it in the cluster and in a copy. `other_uid`: the session gets it if the copy has more.
    async fn rebuild(
        &self,
        session: &Session,
        copy: &SessionCopy,
        found: &Comparison,
        other_uid: Option<u64>,
        descends: bool,
    ) -> Result<()> {
        let Self { node, namespace, name, .. } = *self;
        check_versions(node)?;
        let (tokens, mut blocks) = (found.token_count(), found.digests.len() as u64);
        if tokens < session.tokens {
            // The next append must be able to continue both lists.
            blocks = blocks.min(found.common_blocks.max(tokens / u64::from(namespace.layout.tokens_per_block)));
        }
        let is_durable = session.durability == Durability::Durable;
        if is_durable {
            let end = found.common_blocks + self.gather(session, &found.digests, found.common_blocks..blocks).await;
            if end < blocks {
                self.confirm_loss(session, found.digests[end as usize]).await?;
            }
            blocks = end;
        }
        self.allow_loss(session, found, blocks, tokens)?;
        // A cached session also names evicted blocks, which no append would accept.
        let cut = SessionCut { blocks: Some(blocks), tokens: 0 };
        let parent = (!is_durable && blocks > 0).then(|| (name.id.clone(), cut));
        let finish = |unfinished: SessionName| async move {
            let digests = &found.digests[..blocks as usize];
            let built =
                if is_durable { self.append_blocks(&unfinished, session, copy, found, digests).await? } else { blocks };
            if built < blocks {
                return Err(Error::new(ErrorKind::Throttled, "blocks were lost during the repair; try again"));
            }
            for piece in &found.tokens {
                let (name, handle, tokens) = (unfinished.clone(), namespace.handle(), Some(piece.clone()));
                let append = AppendRequest { name, handle, from_block: blocks, keys: Vec::new(), tokens };
                node.append_session(Caller::node(namespace.tenant), append).await?;
            }
            let lost =
                Some(self.allow_loss(session, found, blocks, tokens)?).filter(|lost| *lost != LostEnd::default());
            let uid = other_uid.filter(|_| !descends || lost.is_some()).unwrap_or(session.uid);
            self.replace(unfinished, session, Session { uid, ..session.clone() }, lost).await
        };
        node.build_session(namespace, session.durability, parent, finish).await
    }

    /// Fails unless every replica has answered that it lacks a part of this block. A failed read proves no loss.
    async fn confirm_loss(&self, session: &Session, digest: Digest) -> Result<()> {
        let replicas = session.replicas.iter().map(|replica| replica.node);
        let members: Vec<_> = replicas.filter(|member| !self.node.is_removed(*member)).collect();
        for (handle, blocks) in self.node.needed_parts(self.name, session).await? {
            let parts = blocks.into_iter().find(|(other, _)| *other == digest).map(|(_, parts)| parts);
            for part in parts.unwrap_or_default() {
                if self.node.is_part_lost(session.tenant, handle, part, &members).await? {
                    return Ok(());
                }
            }
        }
        Err(Error::new(ErrorKind::Throttled, "a block of a damaged session could not be read at once; try again"))
    }

    /// Returns what the session loses if it ends here. Fails if nobody has asked for that.
    fn allow_loss(&self, session: &Session, found: &Comparison, blocks: u64, tokens: u64) -> Result<LostEnd> {
        let lost = LostEnd {
            blocks: (found.digests.len() as u64).saturating_sub(blocks),
            tokens: session.tokens.saturating_sub(tokens),
        };
        if lost == LostEnd::default() || self.state.may_shorten.load(Ordering::Relaxed) {
            return Ok(lost);
        }
        let message = "the end of a damaged session was lost before it was archived: `kvkeepctl session restore ID` continues without it";
        Err(Error::new(ErrorKind::Corrupt, message).with("lost_blocks", lost.blocks).with("lost_tokens", lost.tokens))
    }

    async fn replace(&self, by: SessionName, old: &Session, mut new: Session, lost: Option<LostEnd>) -> Result<()> {
        if lost.is_some() {
            new.changed_ms = new.changed_ms.max(self.node.blocks.clock.steady_unix_ms());
        }
        self.tier.replace(self.node, by, self.name, old, new).await?;
        if let Some(LostEnd { blocks, tokens }) = lost {
            tracing::error!(namespace = ?self.namespace.name, session = %self.name.id, blocks, tokens, "a damaged session continues without its end, which was lost before it was archived");
        }
        *self.state.lost.lock() = lost.unwrap_or_default();
        Ok(())
    }

    /// Copies a range of blocks from the other replicas, and returns how many of its first ones this node has then.
    async fn gather(&self, session: &Session, digests: &[Digest], range: Range<u64>) -> u64 {
        let Self { node, namespace, .. } = *self;
        let sources = node.sources(session);
        for index in range.clone() {
            let digest = digests[index as usize];
            let is_here = || node.blocks.directory().durability(&digest).is_some();
            for source in sources.iter().filter(|_| !is_here()) {
                for (group, rank) in namespace.layout.parts_at(index as u32).collect::<Vec<_>>() {
                    node.copy_for_replica(
                        namespace.tenant,
                        namespace.handle(),
                        PartId { digest, group, rank },
                        *source,
                    )
                    .await;
                }
            }
            if !is_here() {
                return index - range.start;
            }
            tokio::task::consume_budget().await;
        }
        range.end.saturating_sub(range.start)
    }

    /// Appends blocks up to the first one that is lost, and returns their number. It loads only objects with missing blocks.
    async fn append_blocks(
        &self,
        to: &SessionName,
        session: &Session,
        copy: &SessionCopy,
        found: &Comparison,
        digests: &[Digest],
    ) -> Result<u64> {
        let (mut links, mut first) = (copy.links.iter().filter(|link| link.blocks > 0), 0);
        while first < digests.len() as u64 {
            let link = links.next().filter(|_| first < found.common_blocks);
            let end = match link {
                Some(link) => found.common_blocks.min(first + u64::from(link.blocks)),
                None => (digests.len() as u64).min(first + SLICE_KEYS as u64),
            };
            if !self.append_range(to, session, link, digests, first..end).await? {
                break;
            }
            self.state.blocks.store(end, Ordering::Relaxed);
            first = end;
        }
        Ok(first)
    }

    /// Appends a range of blocks, which are in the object of `link` if there is one. Returns `false` if one of them is lost.
    async fn append_range(
        &self,
        to: &SessionName,
        session: &Session,
        link: Option<&ChainLink>,
        digests: &[Digest],
        range: Range<u64>,
    ) -> Result<bool> {
        let Self { node, tier, namespace, .. } = *self;
        let (caller, handle) = (Caller::node(namespace.tenant), namespace.handle());
        let blocks: Vec<_> = range.clone().map(|index| (digests[index as usize], handle)).collect();
        for _ in 0..MAX_LOADS_OF_OBJECT {
            if self.gather(session, digests, range.clone()).await < blocks.len() as u64 {
                let Some(link) = link else { return Ok(false) };
                match node.load_object(tier, Arc::clone(&link.object), caller.tenant, handle).await.result {
                    Some(Err(error)) if error.kind() == ErrorKind::Corrupt => return Ok(false),
                    result => result.transpose()?,
                };
            }
            let keys = node.blocks.keys_of(&blocks).await.into_iter();
            let Some(keys) = keys.map(|key| Some(Bytes::copy_from_slice(key?.as_bytes()))).collect() else { continue };
            let append = AppendRequest { name: to.clone(), handle, from_block: range.start, keys, tokens: None };
            match node.append_session(caller, append).await {
                // A block was evicted since its load.
                Err(error) if matches!(error.kind(), ErrorKind::Conflict | ErrorKind::Expired) => {}
                result => return result.map(|_| true),
            }
        }
        Err(no_space().with("restored_blocks", range.start))
    }
}

/// Fails if another node may be unable to apply the replacement.
fn check_versions(node: &Node) -> Result<()> {
    node.cluster.as_ref().map_or(Ok(()), |cluster| cluster.check_commands(CatalogueCommand::VERSION))
}

fn new_uid() -> u64 {
    rand::random::<u64>().max(1)
}

impl ArchiveTier {
    /// Gives a session a new uid. Its archived copy stays as `replaced`, and the next upload begins another one.
    pub(super) async fn set_copy_aside(&self, node: &Arc<Node>, name: &SessionName, session: &Session) -> Result<()> {
        let renumbered = Session { uid: new_uid(), ..session.clone() };
        self.replace(node, name.clone(), name, session, renumbered).await
    }

    /// Lets the session `by` take the place of `old`, with the uid and the properties of `new`.
    async fn replace(
        &self,
        node: &Arc<Node>,
        by: SessionName,
        name: &SessionName,
        old: &Session,
        new: Session,
    ) -> Result<()> {
        check_versions(node)?;
        let namespace = node.blocks.views.get(old.tenant, name.namespace)?;
        let (id, expected, uid) = (name.id.clone(), old.revision(), new.uid);
        let replace = SessionCommand::Replace { name: by, id, expected, uid, properties: Box::new(new) };
        node.change_with_pins(name, replace).await?;
        if uid != old.uid {
            let copy = node.copy_id(&namespace, name, old);
            self.lineage.note_copies([copy], uid);
            tracing::warn!(namespace = ?namespace.name, session = %name.id, %copy, "the archived copy of a session differs from it, and stays as `replaced`: `kvkeepctl archive restore ID --as NEW_ID` restores it");
        }
        Ok(())
    }
}
