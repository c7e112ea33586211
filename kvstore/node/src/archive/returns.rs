//! Brings back an idle session for a call that names it. [`super::restores`] builds it, and [`super::repairs`] adds the blocks to a record.

use std::sync::Arc;
use std::time::Duration;

use kvkeep_cluster::sessions::idle::{MAX_LOOKUPS, Whereabouts, keeps_moving, locate};
use kvkeep_core::session::{Observation, Session, SessionCommand, SessionName};
use kvkeep_core::{Durability, Error, ErrorKind, Result};
use kvkeep_store::Caller;
use tokio::time::Instant;

use super::locator::{Locator, unreadable};
use super::restores::{Needed, OnDamage, Restores, RunningRestore};
use super::view::ArchiveView;

/// What a call finds out about the session that it names.
pub(crate) struct Arrival {
    /// The session. `None`: it does not exist.
    pub session: Option<Arc<Session>>,
    /// The last departure before it was looked up.
    pub since: u64,
}

/// Brings back idle sessions.
pub(crate) struct Returns {
    view: Arc<ArchiveView>,
    restores: Arc<Restores>,
}

impl Returns {
    pub(super) fn new(view: &Arc<ArchiveView>, restores: &Arc<Restores>) -> Self {
        Self { view: Arc::clone(view), restores: Arc::clone(restores) }
    }

    /// Looks for a session. `Err` in the result: its return has begun, and it must be looked for again afterwards.
    pub async fn begin(
        &self,
        caller: Caller,
        name: &SessionName,
        needed: Needed,
        deadline: Instant,
    ) -> Result<Result<Arrival, RunningRestore>> {
        let namespace = self.view.blocks.views.of_client(caller.tenant, name.namespace)?;
        let locator = Locator::new(&self.view, name)?;
        // The client must get the reason before it gives up.
        let until = deadline - deadline.duration_since(Instant::now()) / 10;
        let found = tokio::time::timeout_at(until, locate(&locator, name)).await;
        Ok(match found.map_err(|_| unreadable(name).with("cause", "it or the cluster does not answer"))?? {
            (Whereabouts::Here(session), _) if needed == Needed::Blocks && session.residence.blocks_left => {
                let copy = self.view.copy_id(&namespace, name, &session);
                Err(self.restores.begin_repair(namespace, name.clone(), copy, needed, OnDamage::Fail)?)
            }
            (Whereabouts::Here(session), since) => Ok(Arrival { session: Some(session), since }),
            (Whereabouts::Nowhere, since) => Ok(Arrival { session: None, since }),
            (Whereabouts::Archived(found), since) => {
                Err(self.restores.begin_return(namespace, name.clone(), found, since, needed)?)
            }
        })
    }

    /// Waits until the cluster has what a call needs of a session, or until it is certain that there is none.
    ///
    /// # Errors
    /// `Throttled` at the deadline; `Unavailable` if the archive cannot be read; `Corrupt` if the copy is damaged.
    pub async fn bring_back(
        &self,
        caller: Caller,
        name: &SessionName,
        needed: Needed,
        deadline: Instant,
    ) -> Result<Arrival> {
        for _ in 0..MAX_LOOKUPS {
            match self.begin(caller, name, needed, deadline).await? {
                Ok(arrival) => return Ok(arrival),
                Err(running) => running.wait_for(&name.id, deadline).await?,
            }
        }
        Err(keeps_moving(name))
    }

    /// Brings back the records of a session and of its branches.
    pub async fn bring_back_branches(&self, caller: Caller, name: &SessionName, deadline: Instant) -> Result<()> {
        let Some(session) = self.bring_back(caller, name, Needed::Record, deadline).await?.session else {
            return Ok(());
        };
        let residence = &session.residence;
        let returns = residence.idle_branches.iter().map(|id| async {
            let branch = SessionName { namespace: name.namespace, id: id.clone() };
            self.bring_back(caller, &branch, Needed::Record, deadline).await.err()
        });
        let errors: Vec<Error> = futures_util::future::join_all(returns).await.into_iter().flatten().collect();
        if errors.is_empty() && !residence.idle_branches.is_empty() {
            let observation = Observation::BranchesReturned { returned_ms: residence.returned_ms };
            self.view.group.change(&SessionCommand::Observe(vec![(name.clone(), observation)])).await?;
        }
        // A damaged branch must not make its session unusable.
        errors.into_iter().find(|error| error.kind() != ErrorKind::Corrupt).map_or(Ok(()), Err)
    }

    /// Lets lookups and gets on this node find the archived blocks of a session that it may lack.
    pub async fn find_blocks(&self, name: &SessionName, session: &Session) {
        let (view, Some(namespace)) = (&self.view, self.view.blocks.views.any(name.namespace)) else { return };
        let handle = session.handle(name.namespace);
        // The end of a prefix is evicted first.
        let Some(last) = session.manifest.from(session.blocks().saturating_sub(1)).next() else { return };
        let is_missing = || view.blocks.directory().durability(&last).is_none() && !view.has_block(handle, &last);
        // The blocks of a durable session are on its replicas.
        if session.durability == Durability::Durable || handle != namespace.handle() || !is_missing() {
            return;
        }
        let folder = view.session_folder(&namespace, &name.id);
        if view.archive.namespace_id(folder.namespace).is_none() {
            view.follow_namespaces();
        }
        let needs_listing = session.residence.blocks_left || !view.archive.knows_recently(folder);
        self.restores.loads.index_early(folder, needs_listing).await;
    }

    /// Begins the repair of a session whose archived copy is better.
    pub async fn repair_if_better(&self, name: &SessionName) -> Result<Option<RunningRestore>> {
        let (view, loads) = (&self.view, &self.restores.loads);
        let Some((namespace, session)) = view.stored(name) else { return Ok(None) };
        let folder = view.session_folder(&namespace, &name.id);
        let is_damaged = view.is_damaged(name, &session).await;
        if (is_damaged || view.lineage.is_in_doubt(name)) && !view.archive.knows(folder) {
            loads.list_early(folder).await;
        }
        let better = view.find_better_copy(name).await.filter(|_| !loads.is_paused());
        let Some((_, copy)) = better else { return Ok(None) };
        let repair = self.restores.begin_repair(
            namespace,
            name.clone(),
            copy.last.name.copy,
            Needed::Record,
            OnDamage::KeepRest,
        )?;
        let patience = Duration::from_millis(view.archive.config.get_timeout_ms.into());
        Ok(Some(repair.optional((!is_damaged).then_some(patience))))
    }
}
