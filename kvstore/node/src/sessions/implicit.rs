//! Keeps the [implicit sessions](kvkeep_core::session::implicit) within their shares. Each node watches its own NVMe tier, and the
//! leader also the limits of the table.
//!
//! With an archive, they leave for it instead of being deleted, because its copy can be newer than what the cluster knows. An eviction
//! records no erasure: the blocks are ordinary cache, which requests without a session may share.

use std::collections::BTreeMap;
use std::ops::Bound;
use std::sync::Arc;
use std::time::{Duration, Instant};

use kvkeep_cluster::sessions::OtherNodes as _;
use kvkeep_core::Result;
use kvkeep_core::session::implicit::{IMPLICIT_VERSION, ImplicitShare, SessionResource, UnusedSession};
use kvkeep_core::session::{
    MAX_MANIFESTS_BLOCKS, MAX_SESSIONS, Observation, Session, SessionCommand, SessionName, SessionOutcome,
};

use super::group::SessionGroup;
use super::{Replicas, SessionExpiry, unexpected_outcome};
use crate::config::Config;
use crate::size::ByteSize;
use crate::tasks::spawn_walk;

/// Shortest time between two rounds.
const MIN_PAUSE: Duration = Duration::from_millis(250);
/// Longest time between two rounds, and that after an error.
const MAX_PAUSE: Duration = Duration::from_secs(10);
/// The pause after a round that achieved nothing is this many times as long as the round.
const SEARCH_PAUSES: u32 = 20;
/// Maximum number of sessions in one command.
const MAX_BATCH: usize = 256;
/// `status` warns once this percentage of a share is used.
const WARNING_PERCENT: u64 = 80;
/// A garbage collection begins early once the token ids of removed sessions take this percentage of a share.
const GARBAGE_PERCENT: u64 = 5;

/// Evicts implicit sessions that exceed their share of NVMe or of the session table.
pub(crate) struct ImplicitSessions {
    group: SessionGroup,
    replicas: Arc<Replicas>,
    /// `sessions.implicit_percent`
    percent: u64,
    has_archive: bool,
}

impl ImplicitSessions {
    pub(super) fn new(config: &Config, group: &SessionGroup, replicas: &Arc<Replicas>) -> Arc<Self> {
        Arc::new(Self {
            group: group.clone(),
            replicas: Arc::clone(replicas),
            percent: config.sessions.implicit_percent.into(),
            has_archive: config.archive.url.is_some(),
        })
    }

    /// Whether a session can be opened as an implicit one. If there is any, all nodes know the commands, even those that are away.
    pub(super) fn are_enabled(&self) -> bool {
        let remote = self.replicas.remote.as_ref();
        self.percent > 0
            && (self.exist() || remote.is_none_or(|remote| remote.cluster.check_commands(IMPLICIT_VERSION).is_ok()))
    }

    fn exist(&self) -> bool {
        !self.group.stored().implicit().is_empty()
    }

    /// Counts a call that does not change the session as a use of it. An archive does that by itself.
    pub(crate) async fn note_use(&self, name: &SessionName, session: &Session) {
        if !session.is_implicit() || self.has_archive {
            return;
        }
        if let Err(error) = self.group.change(&SessionCommand::Observe(vec![(name.clone(), Observation::Used)])).await {
            tracing::debug!(%error, "cannot record the use of an implicit session");
        }
    }

    fn own_nvme(&self) -> SessionResource {
        SessionResource::Nvme(self.group.member())
    }

    /// Returns the shares of which anything is used.
    fn shares(&self) -> Vec<ImplicitShare> {
        if self.percent == 0 || !self.exist() {
            return Vec::new();
        }
        let used = |resource| self.group.stored().implicit().used(resource);
        let share =
            |resource, tenants, size: u64| ImplicitShare { resource, tenants, limit: size / 100 * self.percent };
        let limits =
            [(SessionResource::Sessions, MAX_SESSIONS as u64), (SessionResource::Blocks, MAX_MANIFESTS_BLOCKS)];
        let mut shares = Vec::from(limits.map(|(resource, size)| share(resource, used(resource), size)));
        // A node that has started without its NVMe tier can still be listed as a replica.
        if self.replicas.blocks.has_nvme() {
            let mut others = used(self.own_nvme());
            for (tenant, _, size) in self.replicas.blocks.quotas.durable_shares() {
                let tenants = match tenant {
                    Some(tenant) => BTreeMap::from_iter(others.remove_entry(&tenant)),
                    None => std::mem::take(&mut others),
                };
                shares.push(share(self.own_nvme(), tenants, size));
            }
        }
        shares.retain(|share| share.used() > 0);
        shares
    }

    /// Returns a warning about the fullest share, if sessions are about to give way or already do.
    pub(crate) fn warning(&self) -> Option<String> {
        let percent_of = |share: &ImplicitShare| share.used() * 100 / share.limit.max(1);
        let share = self.shares().into_iter().max_by_key(percent_of)?;
        let percent = percent_of(&share);
        let limit = match share.resource {
            SessionResource::Sessions => format!("{} sessions", share.limit),
            SessionResource::Blocks => format!("{} blocks", share.limit),
            SessionResource::Nvme(_) => format!("{} on NVMe", ByteSize(share.limit).rounded()),
        };
        let fate = if self.has_archive { "leave for the archive" } else { "are deleted" };
        (percent >= WARNING_PERCENT).then(|| {
            format!(
                "sessions: implicit sessions, which exist only because requests had an id, use {percent} % of their share of {limit}, \
                 beyond which the longest unused {fate}; to keep them, raise sessions.implicit_percent ({}) or set it to 0",
                self.percent
            )
        })
    }

    /// Runs until the node stops.
    pub(super) async fn keep_within_shares(self: Arc<Self>, expiry: Arc<dyn SessionExpiry>) {
        let mut pause = MIN_PAUSE;
        let mut collected = 0;
        while self.replicas.pause(pause.clamp(MIN_PAUSE, MAX_PAUSE)).await {
            let began = Instant::now();
            pause = match self.round(&*expiry, &mut collected).await {
                Ok(true) => began.elapsed(),
                Ok(false) => began.elapsed() * SEARCH_PAUSES,
                Err(error) => {
                    tracing::warn!(%error, "cannot free the space of implicit sessions");
                    MAX_PAUSE
                }
            };
        }
    }

    /// Returns whether it has freed anything. `collected`: the removed bytes at the last garbage collection.
    async fn round(self: &Arc<Self>, expiry: &dyn SessionExpiry, collected: &mut u64) -> Result<bool> {
        let nvme = self.own_nvme();
        let shares = self.shares();
        let smallest = shares.iter().filter(|share| share.resource == nvme).map(|share| share.limit).min();
        let mut gone = 0;
        for share in shares {
            if share.used() > share.limit && (share.resource == nvme || self.group.consensus().leads()) {
                self.group.consensus().barrier().await?;
                let unused = spawn_walk(self, move |this| this.choose(share)).await;
                gone += self.remove(unused, expiry).await?;
            }
        }
        let removed = self.group.stored().implicit().removed(nvme);
        if smallest.is_none_or(|limit| removed.abs_diff(*collected) <= limit / 100 * GARBAGE_PERCENT) {
            return Ok(gone > 0);
        }
        self.replicas.collect_garbage().await?;
        *collected = removed;
        Ok(true)
    }

    /// Blocks.
    fn choose(&self, share: ImplicitShare) -> Vec<UnusedSession> {
        let mut from = Bound::Unbounded;
        share.choose(std::iter::from_fn(|| self.group.stored_page(&mut from)).flatten())
    }

    async fn remove(&self, unused: Vec<UnusedSession>, expiry: &dyn SessionExpiry) -> Result<u64> {
        if self.has_archive {
            return expiry.let_leave(unused.into_iter().map(|session| session.name).collect()).await;
        }
        let mut all = 0;
        for batch in unused.chunks(MAX_BATCH) {
            let SessionOutcome::Evicted(evicted) = self.group.change(&SessionCommand::Evict(batch.to_vec())).await?
            else {
                return Err(unexpected_outcome());
            };
            self.replicas.counters.sessions_evicted.add(evicted);
            all += evicted;
        }
        Ok(all)
    }
}
