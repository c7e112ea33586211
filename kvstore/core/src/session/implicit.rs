//! Limits the sessions that nobody asked to keep.
//!
//! A connector creates a session whenever a request has an id, so these *implicit* sessions would pile up. Once they
//! exceed their share of a resource, the least recently used ones are evicted.
//!
//! Such a session has an attribute whose value is its own unique number. No stored format changes for it, and no copy of the attribute
//! makes another session implicit, whichever release forks or imports it. Every command with which a client asks to keep a session
//! removes the attribute, and an eviction checks it when it is applied, so the order of the log decides a race between the two.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::sync::Arc;

use serde::{Deserialize, Serialize};

use super::{Declared, Session, SessionName, SessionOutcome, SessionRevision, SessionTable, Write};
use crate::error::Result;
use crate::ids::{MemberId, TenantId, WeightsVersion};

/// The attribute of an implicit session.
pub const IMPLICIT_ATTRIBUTE: &str = "kvkeep.implicit";
/// The version of the commands for implicit sessions.
pub const IMPLICIT_VERSION: u32 = 7;
/// This many of a tenant's most recently used sessions stay however small the share is, because their turns may still be being saved.
const SPARED: usize = 8;
/// The space that the token ids of an append need for their header and padding.
const APPEND_BYTES: u64 = 4096;

/// Whether a session with these attributes and this unique number is implicit.
pub fn is_implicit(attributes: &BTreeMap<String, String>, uid: u64) -> bool {
    attributes.get(IMPLICIT_ATTRIBUTE).is_some_and(|value| u64::from_str_radix(value, 16) == Ok(uid))
}

/// Something limited that sessions take.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum SessionResource {
    /// Entries of the table.
    Sessions,
    /// Blocks in manifests.
    Blocks,
    /// Bytes of token ids on the NVMe tier of a node.
    Nvme(MemberId),
}

impl Session {
    /// Whether nobody has asked to keep the session.
    pub fn is_implicit(&self) -> bool {
        is_implicit(&self.attributes, self.uid)
    }

    pub(super) fn keep(&mut self) {
        if self.is_implicit() {
            self.attributes.remove(IMPLICIT_ATTRIBUTE);
        }
    }

    fn last_used_ms(&self) -> u64 {
        self.changed_ms.max(self.residence.used_ms)
    }

    /// Returns what the session takes, or nothing unless it is implicit.
    fn implicit_costs(&self) -> Vec<(SessionResource, u64)> {
        if !self.is_implicit() {
            return Vec::new();
        }
        let bytes: u64 = self.token_blocks.iter().map(|text| APPEND_BYTES + 4 * u64::from(text.in_block)).sum();
        let on_disks = self.replicas.iter().map(|replica| (SessionResource::Nvme(replica.node), bytes));
        let all = on_disks.chain([(SessionResource::Sessions, 1), (SessionResource::Blocks, self.blocks())]);
        all.filter(|(_, cost)| *cost > 0).collect()
    }
}

/// What the implicit sessions of a table take.
#[derive(Debug, Default)]
pub struct ImplicitUsage {
    used: BTreeMap<(SessionResource, TenantId), u64>,
    removed: BTreeMap<SessionResource, u64>,
}

impl ImplicitUsage {
    /// Whether there is no implicit session.
    pub fn is_empty(&self) -> bool {
        self.used.is_empty()
    }

    /// Returns how much of a resource each tenant uses.
    pub fn used(&self, resource: SessionResource) -> BTreeMap<TenantId, u64> {
        let of_resource = self.used.iter().filter(|((of, _), _)| *of == resource);
        of_resource.map(|((_, tenant), used)| (*tenant, *used)).collect()
    }

    /// Returns how much of a resource the sessions took that were removed since the table was loaded.
    pub fn removed(&self, resource: SessionResource) -> u64 {
        self.removed.get(&resource).copied().unwrap_or_default()
    }

    pub(super) fn count(&mut self, session: &Session, comes: bool) {
        for (resource, cost) in session.implicit_costs() {
            let key = (resource, session.tenant);
            let used = self.used.entry(key).or_default();
            *used = if comes { *used + cost } else { *used - cost };
            if *used == 0 {
                self.used.remove(&key);
            }
        }
    }

    pub(super) fn count_removed(&mut self, session: &Session) {
        for (resource, cost) in session.implicit_costs() {
            *self.removed.entry(resource).or_default() += cost;
        }
    }
}

/// The state in which a session was chosen to give way.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct UnusedSession {
    /// The session.
    pub name: SessionName,
    revision: SessionRevision,
    used_ms: u64,
}

impl UnusedSession {
    pub(super) fn of(name: SessionName, session: &Session) -> Self {
        Self { name, revision: session.revision(), used_ms: session.last_used_ms() }
    }
}

/// The part of a resource that the implicit sessions of some tenants may take together.
#[derive(Clone, Debug)]
pub struct ImplicitShare {
    /// What is shared.
    pub resource: SessionResource,
    /// The tenants that share the resource, and how much each of them uses.
    pub tenants: BTreeMap<TenantId, u64>,
    /// How much they may use.
    pub limit: u64,
}

impl ImplicitShare {
    /// Returns how much the tenants use together.
    pub fn used(&self) -> u64 {
        self.tenants.values().sum()
    }

    /// Chooses sessions until a tenth of the share is free, so that searches are rare. The tenant that uses most loses the next one.
    pub fn choose(mut self, sessions: impl Iterator<Item = (SessionName, Arc<Session>)>) -> Vec<UnusedSession> {
        let mut queues = BTreeMap::<_, Vec<_>>::new();
        for (name, session) in sessions.filter(|(_, session)| self.tenants.contains_key(&session.tenant)) {
            if let Some((_, cost)) = session.implicit_costs().into_iter().find(|(of, _)| *of == self.resource) {
                queues.entry(session.tenant).or_default().push((UnusedSession::of(name, &session), cost));
            }
        }
        for (tenant, used) in &mut self.tenants {
            let queue = queues.entry(*tenant).or_default();
            queue.sort_by_key(|(session, _)| Reverse(session.used_ms));
            // Another node may have evicted sessions since the totals were read.
            *used = queue.iter().map(|(_, cost)| cost).sum();
        }
        let mut chosen = Vec::new();
        while self.used() > self.limit - self.limit / 10 {
            let candidates =
                queues.values_mut().zip(self.tenants.values_mut()).filter(|(queue, _)| queue.len() > SPARED);
            let Some((queue, used)) = candidates.max_by_key(|(_, used)| **used) else { break };
            let Some((session, cost)) = queue.pop() else { break };
            *used -= cost;
            chosen.push(session);
        }
        chosen
    }
}

impl SessionTable {
    /// Returns what the implicit sessions take.
    pub fn implicit(&self) -> &ImplicitUsage {
        &self.implicit
    }

    pub(super) fn open_implicit(
        &mut self,
        name: SessionName,
        tenant: TenantId,
        weights_version: WeightsVersion,
        uid: u64,
        now_ms: u64,
        writes: &mut Vec<Write>,
    ) -> Result<SessionOutcome> {
        let Some(there) = self.get(&name).filter(|there| there.is_implicit()) else {
            let mut declared = Declared::default();
            if self.get(&name).is_none() {
                declared.attributes.insert(IMPLICIT_ATTRIBUTE.into(), format!("{uid:016x}"));
            }
            return self.open(name, tenant, weights_version, uid, declared, None, now_ms, writes);
        };
        // An eviction must notice this use even if the clock has not advanced.
        let used_ms = now_ms.max(there.last_used_ms().saturating_add(1));
        if !there.open {
            self.change(&name, now_ms, writes, |session| session.open = true)?;
        }
        self.store_head(&name, writes, |session| session.residence.used_ms = used_ms);
        Ok(SessionOutcome::Opened { created: false })
    }

    pub(super) fn evict(&mut self, unused: &[UnusedSession], writes: &mut Vec<Write>) -> SessionOutcome {
        let mut evicted = 0;
        for chosen in unused {
            let session = self.get(&chosen.name).filter(|session| session.is_implicit());
            if session.is_some_and(|session| UnusedSession::of(chosen.name.clone(), session) == *chosen) {
                self.delete(&chosen.name, writes);
                evicted += 1;
            }
        }
        SessionOutcome::Evicted(evicted)
    }
}
