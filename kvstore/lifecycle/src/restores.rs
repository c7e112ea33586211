//! Restores a session that only the archive has.
//!
//! A client can continue a session long after it has left the cluster, or after the cluster was rebuilt. The first call
//! that names the session restores it, which is called its *return*. An operator can also restore a copy explicitly,
//! even under another id.
//!
//! A return takes three steps: the listings of its folder and its receipt, the heads of its objects (up to 256 at once), and
//! its token ids. A deletion needs only the first two.

use std::sync::Arc;

use kvkeep_archive::{CopyId, FolderHold, ObjectName, SessionCopy, SessionFolder, Urgency};
use kvkeep_core::catalogue::NamespaceRecord;
use kvkeep_core::session::{Residence, Session, SessionCommand, SessionId, SessionName};
use kvkeep_core::{Durability, Error, ErrorKind, Result};

use crate::lineage::RestoredUids;
use crate::locator::{Locator, SessionLocation, for_clients, keeps_moving};
use crate::log_records::LostFolder;
use crate::ownership::{MAX_TAKEOVER, Ownership};
use crate::ports::{LifecycleEvent, Ports, SessionPlace};
use crate::running_restores::{Goal, RestoreState, RunningRestore, RunningRestores};
use crate::session_builder::{SessionBuilder, damaged_copy, deleted};

/// A copy that was chosen for a session.
pub(crate) struct ChosenCopy {
    pub copy: SessionCopy,
    pub hold: FolderHold,
    /// What the archive had under the name of the session, and the last departure before that.
    pub expected: (Option<ObjectName>, u64),
    /// The value of [`Ownership::alone_since_ms`] before the archive was read.
    pub alone_since_ms: Option<u64>,
    /// It is not the newest state, so the session gets this time of its last change, which makes it the newest one.
    pub changed_ms: Option<u64>,
}

/// Starts the restores of sessions that only the archive has.
pub struct Restores {
    pub(crate) ports: Ports,
    pub(crate) ownership: Arc<Ownership>,
    pub(crate) locator: Arc<Locator>,
    pub(crate) builder: Arc<SessionBuilder>,
    pub(crate) running: RunningRestores,
}

impl Restores {
    /// Returns the namespace with a name into which a copy is restored. If it does not exist, it is created with the weights of the
    /// newest object.
    pub async fn namespace_for(&self, copy: &SessionCopy, name: String) -> Result<Arc<NamespaceRecord>> {
        let folder = copy.last.name.copy.scope().of_namespace();
        let archived = &copy.last.description.namespace;
        if let Some(known) = self.ports.namespace_of(folder).filter(|known| known.name == name) {
            return Ok(known);
        }
        let weights_id = {
            let inventory = self.ports.archive.inventory();
            let objects = inventory.within(Some(folder)).filter_map(|(_, head)| head.as_ref().ok());
            objects.max_by_key(|object| object.name.written_ms).unwrap_or(&copy.last).description.weights_id.clone()
        };
        self.ports.log.register(kvkeep_archive::ArchivedNamespace { name, ..archived.clone() }, weights_id).await
    }

    /// Joins the running return of an idle session, or starts it. It also ends well if the session has moved in another way.
    pub(crate) fn begin_return(
        self: &Arc<Self>,
        place: SessionPlace,
        chosen: ChosenCopy,
        goal: Goal,
    ) -> Result<RunningRestore> {
        let restores = Arc::clone(self);
        let key = (place.name.clone(), chosen.copy.last.name.copy, Goal::Blocks);
        self.running.join_or_begin(&self.ports, key, |state| {
            Box::pin(async move {
                let Err(error) = restores.install(&place, &chosen, goal, &state).await else { return Ok(()) };
                // An object has vanished if its blocks were dropped, or the session has expired.
                let has_moved = restores.ports.current(&place.name).await?.is_some()
                    || restores.ports.log.table().has_departed(&place.name, chosen.expected.1)
                    || restores.ownership.alone_since_ms() != chosen.alone_since_ms
                    || error.kind() == ErrorKind::Expired;
                if has_moved { Ok(()) } else { Err(for_clients(error)) }
            })
        })
    }

    /// Joins the running restore of what is left of a copy under a name, or starts it.
    pub(crate) fn begin_restore(self: &Arc<Self>, place: SessionPlace, id: CopyId) -> Result<RunningRestore> {
        let restores = Arc::clone(self);
        let key = (place.name.clone(), id, Goal::Salvaged);
        self.running.join_or_begin(&self.ports, key, |state| {
            Box::pin(async move {
                loop {
                    let alone_since_ms = restores.ownership.alone_since_ms();
                    let result = restores.restore(&place, id, &state).await;
                    if result.is_ok() || restores.ownership.alone_since_ms() == alone_since_ms {
                        return result;
                    }
                }
            })
        })
    }

    async fn restore(&self, place: &SessionPlace, id: CopyId, state: &RestoreState) -> Result<()> {
        let ports = &self.ports;
        let name = &place.name;
        let is_own = place.folder == id.scope();
        let check_uid =
            |uid| if RestoredUids::of(id, &name.id).include(uid) { Ok(true) } else { Err(id_in_use(&name.id)) };
        let is_restored = || async { ports.current(name).await?.map_or(Ok(false), |session| check_uid(session.uid)) };
        let mut since = ports.log.table().last_departure();
        let alone_since_ms = self.ownership.alone_since_ms();
        if is_restored().await? {
            return Ok(());
        }
        if !is_own {
            since = match self.locator.locate(place).await? {
                (SessionLocation::Nowhere, since) => since,
                (SessionLocation::Here(session), _) => return check_uid(session.uid).map(drop),
                (SessionLocation::Archived(idle, _), _) => return check_uid(idle.last.name.copy.uid).map(drop),
            };
        }
        let folder = self.locator.look(id.scope(), None, Urgency::Client).await?;
        let copy = folder.objects.copy(id).ok_or_else(deleted)?;
        folder.objects.check_accessible(id.scope(), Some(id.uid), copy.last.name.written_ms)?;
        let newest = folder.whole_copy().map(|newest| newest.map(|newest| newest.last.name));
        let mut changed_ms = None;
        if is_own && newest != Ok(Some(copy.last.name)) {
            self.ownership.wait(ports.runtime().now() + MAX_TAKEOVER).await?;
            changed_ms = Some(after_all_states(ports, &self.ownership, &folder));
            state.lost.lock().later_state = newest.is_err();
        }
        let expected = (newest.ok().flatten().filter(|_| is_own), since);
        let chosen = ChosenCopy { copy, hold: folder.hold, expected, alone_since_ms, changed_ms };
        if let Err(error) = self.install(place, &chosen, Goal::Salvaged, state).await {
            // Another node may have restored it at the same time.
            return if is_restored().await? { Ok(()) } else { Err(error) };
        }
        tracing::info!(namespace = ?place.namespace.name, session = %name.id, "restored a session from the archive");
        Ok(())
    }

    /// Builds a session from a copy, and gives it its name.
    async fn install(&self, place: &SessionPlace, chosen: &ChosenCopy, goal: Goal, state: &RestoreState) -> Result<()> {
        let Self { ports, builder, .. } = self;
        let SessionPlace { namespace, name, folder } = place;
        let copy = &chosen.copy;
        let id = copy.last.name.copy;
        let has_idle_commands = ports.has_idle_commands();
        let with_blocks = goal >= Goal::Blocks || !has_idle_commands;
        let usable = builder.usable_blocks(namespace, copy);
        let _turn = builder.make_space(place, copy, with_blocks).await?;
        let finish = |unfinished: SessionName| async move {
            let built = match with_blocks {
                true => builder.append_copy(namespace, &unfinished, copy, &state.blocks).await?,
                false => builder.append_record(namespace, &unfinished, copy, &chosen.hold).await?,
            };
            if (built.blocks() < builder.usable_blocks(namespace, copy) || built.tokens < copy.session.tokens)
                && goal < Goal::Salvaged
            {
                return Err(damaged_copy(&name.id, built.blocks()));
            }
            let uids = RestoredUids::of(id, &name.id);
            let is_whole = (built.blocks(), built.tokens) == (copy.blocks(), copy.session.tokens);
            let mut uid = if is_whole { uids.whole } else { uids.shorter };
            // An earlier restore of this copy has had the same number.
            let was_used = || ports.archive.inventory().newest_first(folder.copy(uid)).next().is_some();
            if uid != id.uid
                && (was_used()
                    || ports.has_tombstone(*folder)
                    || ports.archive.marks.is_deleted(folder.copy(uid), Urgency::Client).await?)
            {
                uid ^= u64::from(ports.new_uid() as u32);
            }
            let restored = Session {
                uid,
                changed_ms: chosen.changed_ms.unwrap_or(copy.session.changed_ms),
                ..copy.session.applied_to(&built)
            };
            let residence = Residence {
                is_archived: uid == id.uid && chosen.changed_ms.is_none(),
                blocks_left: built.durability != copy.session.durability && built.blocks() > 0,
                idle_branches: if name.id == copy.session.id { copy.session.branches.clone() } else { Vec::new() },
                ..Residence::default()
            };
            let rename = |since| {
                let id = name.id.clone();
                let properties = Box::new(restored.clone());
                let command = Box::new(SessionCommand::Rename { name: unfinished.clone(), id, uid, properties });
                let residence = Some(residence.clone());
                if has_idle_commands { SessionCommand::Enter { since, command, residence } } else { *command }
            };
            // The former owner may have written since the look.
            let has_taken_over = self.ownership.alone_since_ms().is_some_and(|now| Some(now) != chosen.alone_since_ms);
            if has_taken_over || !self.locator.change_if(place, chosen.expected, rename).await? {
                return Err(keeps_moving(name));
            }
            ports.host.notice(LifecycleEvent::Returned);
            LostFolder::set(ports, *folder, false).await
        };
        builder
            .build(
                namespace,
                if with_blocks || usable == 0 { copy.session.durability } else { Durability::Cached },
                None,
                finish,
            )
            .await
    }
}

/// Returns a time of a last change that makes a session newer than everything in its folder, and than the last takeover.
pub(crate) fn after_all_states(ports: &Ports, ownership: &Ownership, folder: &SessionFolder) -> u64 {
    let states = folder.objects.copy_ids(None).into_iter().filter_map(|id| folder.objects.last_state(id));
    states.map(|state| state.changed_ms + 1).chain(ownership.alone_since_ms()).fold(ports.host.steady_ms(), u64::max)
}

fn id_in_use(id: &SessionId) -> Error {
    let message = "another session has this id, or one that has diverged from this copy: restore the copy under another id (--as)";
    Error::new(ErrorKind::Conflict, message).with("session", id)
}
