//! Compares the directory with a simple model, which uses maps and exhaustive search, under random operations.

use std::collections::BTreeSet;

use proptest::prelude::*;

use crate::error::ErrorKind;
use crate::ids::{
    Digest, GroupId, InstanceId, Instant, LeaseId, NamespaceId, PartId, RankId, RequestId, TenantId, Version,
};
use crate::layout::{KvLayout, Rule};
use crate::part::{Lifetime, Promise};
use crate::types::{Durability, MissReason, PartStatus, PolicyKind, RequestInfo, RetainedBy};

use super::testing::{ask, audit, digest, layout, meta, place, slot};
use super::{
    Directory, DirectoryLimits, Dropped, EvictionBatch, Inserted, Level, Placed, PrefixLookup, TenantQuota,
    UncountedCopy, Victim, VictimChoice,
};

mod model;

use model::{MLease, MPart, Model};

/// Number of different blocks.
const NODES: usize = 14;
/// The choice with which a block begins the prefixes of another tenant, and those above it.
const NEW_TENANT: usize = 60;

fn layouts() -> Vec<KvLayout> {
    let window = |tokens| Rule::Window { tokens };
    vec![
        layout(&[(Rule::All, 1, 1)]),
        layout(&[(Rule::All, 2, 2)]),
        layout(&[(Rule::All, 1, 1), (Rule::State, 2, 1)]),
        layout(&[(Rule::All, 1, 2), (window(3), 1, 1)]),
        layout(&[(window(2), 1, 1)]),
        layout(&[(Rule::All, 2, 1), (window(3), 1, 1), (Rule::State, 1, 2)]),
        layout(&[(window(4), 2, 1), (Rule::State, 2, 1)]),
        layout(&[(Rule::All, 1, 3)]),
        layout(&[(Rule::All, 1, 2), (Rule::All, 2, 1)]),
    ]
}

fn kinds() -> impl Strategy<Value = PolicyKind> {
    prop::sample::select(PolicyKind::ALL)
}

struct World {
    dir: Directory,
    model: Model,
    now: u64,
    next: u64,
    /// Digests by node.
    digests: Vec<Digest>,
    /// Set while copies are added through a shared reference, where that is possible.
    uncounted: Option<Vec<UncountedCopy>>,
}

impl World {
    fn new(kind: PolicyKind, which: usize, choices: &[usize]) -> Self {
        let model = Model::new(layouts()[which].clone(), choices);
        let limits =
            DirectoryLimits { leases: model.limits, max_ghosts: 16, max_cold_blocks: 16, ..DirectoryLimits::default() };
        let dir = Directory::new(limits, kind);
        Self { dir, model, now: 1, next: 1, digests: (0..NODES as u32).map(digest).collect(), uncounted: None }
    }

    fn draw(&mut self) -> u64 {
        self.next += 1;
        self.next
    }

    fn node(&self, digest: &Digest) -> usize {
        self.digests.iter().position(|d| d == digest).expect("it is one of the test's blocks")
    }

    /// Any part that node `n` can have.
    fn part(&self, n: usize, pick: u8) -> Option<PartId> {
        let all: Vec<_> = self.model.layout.parts_at(self.model.depth[n]).collect();
        let (group, rank) = *all.get(usize::from(pick) % all.len().max(1))?;
        Some(PartId { digest: self.digests[n], group, rank })
    }

    fn insert(&mut self, n: usize, pick: u8, how: u8) {
        let Some(id) = self.part(n, pick) else { return };
        let copy = self.draw();
        let (version, len) = (self.draw(), 1 + u32::from(how));
        let durability = if how.is_multiple_of(7) { Durability::Durable } else { Durability::Cached };
        let mut m = meta(id, self.model.depth[n], self.model.parent_with_parts(n).map(|p| p as u32));
        (m.version, m.durability, m.len) = (Version(version), durability, len);
        m.tenant = self.model.tenants[n];
        m.handle.namespace = NamespaceId(m.tenant.0);
        let at = if how.is_multiple_of(2) { Placed::Upper(slot(copy)) } else { Placed::Lower(place(copy)) };
        let layout = self.model.layout.clone();
        let join = |dir: &Directory| UncountedCopy::join(dir, &m, &layout, slot(copy));
        let got = if matches!(at, Placed::Upper(_)) && self.share(join) {
            Inserted::Stored
        } else {
            let inserted = self.dir.insert(&m, &layout, at, &RequestInfo::default(), Instant(self.now));
            inserted.expect("the part fits the layout")
        };
        let key = (n, id.group.0, id.rank.0);
        let known = self.model.parts.get(&key).copied();
        match known {
            Some(old) => {
                assert_eq!(got, Inserted::Exists { version: Version(old.version), durability: old.durability });
                return;
            }
            None => assert_eq!(got, Inserted::Stored),
        }
        let (slot, place) = match at {
            Placed::Upper(s) => (Some(s), None),
            Placed::Lower(p) => (None, Some(p)),
        };
        self.model.parts.insert(key, MPart { version, durability, len, slot, place });
    }

    /// Adds the missing copy, or tries a copy that must be refused.
    fn copy(&mut self, n: usize, pick: u8, nvme: bool, stale: bool) {
        let Some(id) = self.part(n, pick) else { return };
        let fresh = self.draw();
        let known = self.model.parts.get_mut(&(n, id.group.0, id.rank.0));
        let version = Version(known.as_ref().filter(|_| !stale).map_or(u64::MAX, |p| p.version));
        let known = known.filter(|_| !stale);
        let (at, expected) = if nvme {
            (Placed::Lower(place(fresh)), known.filter(|p| p.place.is_none()).map(|p| p.place = Some(place(fresh))))
        } else {
            (Placed::Upper(slot(fresh)), known.filter(|p| p.slot.is_none()).map(|p| p.slot = Some(slot(fresh))))
        };
        let got = self.share(|dir| UncountedCopy::add(dir, &id, version, at)) || self.dir.set_copy(&id, version, at);
        assert_eq!(got, expected.is_some());
    }

    /// Tries a change through a shared reference. `false`: it was not made, and the directory is ready for any other.
    fn share(&mut self, change: impl FnOnce(&Directory) -> Option<UncountedCopy>) -> bool {
        let Some(uncounted) = &mut self.uncounted else { return false };
        let Some(copy) = change(&self.dir) else {
            UncountedCopy::count(&mut self.dir, uncounted);
            return false;
        };
        uncounted.push(copy);
        true
    }

    /// Stores and copies parts of a prefix rank by rank. Searches find each copy before it is counted.
    fn put_by_ranks(&mut self, end: usize, (a, b, c): (u8, u8, u8)) {
        self.uncounted = Some(Vec::new());
        for pick in (0..=b % 3).map(|rank| a.wrapping_add(rank)) {
            for n in self.model.path(end) {
                match c % 4 {
                    0 | 1 => self.insert(n, pick, if c > 240 { c } else { 8 }),
                    level => self.copy(n, pick, level == 2, false),
                }
                self.check_parts();
            }
        }
        UncountedCopy::count(&mut self.dir, &mut self.uncounted.take().expect("it was set above"));
    }

    fn drop_copy(&mut self, id: &PartId, nvme: bool) {
        let n = self.node(&id.digest);
        let key = (n, id.group.0, id.rank.0);
        let Some(part) = self.model.parts.get_mut(&key) else { return };
        let got = if nvme {
            let Some(place) = part.place.take() else { return };
            self.dir.drop_place(id, place, MissReason::Evicted)
        } else {
            let Some(slot) = part.slot.take() else { return };
            self.dir.drop_slot(id, slot, MissReason::Evicted)
        };
        let expected = match (part.slot, part.place) {
            (Some(_), _) => Dropped::StillOnUpper,
            (None, Some(_)) => Dropped::StillOnLower,
            (None, None) => {
                self.model.parts.remove(&key);
                if self.model.of(n).is_empty() { Dropped::BlockGone } else { Dropped::PartGone }
            }
        };
        assert_eq!(got, expected);
    }

    fn raise(&mut self, n: usize, pick: u8) {
        let Some(id) = self.part(n, pick) else { return };
        if let Some(p) = self.model.parts.get_mut(&(n, id.group.0, id.rank.0)) {
            p.durability = Durability::Durable;
            let promise = Promise::new(Durability::Durable, RetainedBy::Caller, Lifetime::FOREVER);
            assert!(self.dir.promises_mut().raise_durability(&id, Version(p.version), promise).is_some());
        }
    }

    fn remove(&mut self, n: usize) {
        let known = self.model.of(n);
        let got = self.dir.remove(&self.digests[n], MissReason::Removed);
        assert_eq!(got.is_some(), !known.is_empty());
        for (r, ((g, s), p)) in got.unwrap_or_default().iter().zip(known) {
            assert_eq!((r.id.group, r.id.rank, r.version), (GroupId(g), RankId(s), Version(p.version)));
            assert_eq!((r.slot, r.place, r.len), (p.slot, p.place, p.len));
            self.model.parts.remove(&(n, g, s));
        }
    }

    /// Requests a victim and checks that it can be evicted. Then evicts or defers it. Returns it if it was evicted.
    fn evict(&mut self, level: Level, defer: bool) -> Option<Victim> {
        let found = self.dir.eviction_mut().victim(level, Instant(self.now));
        assert_eq!(
            found,
            self.dir.eviction_mut().victim(level, Instant(self.now)),
            "a second call returns the same victim"
        );
        let m = &self.model;
        let excess = |n: &usize| m.excess(m.order(*n, level), level);
        // Tenants within their share lose nothing.
        let over = |n: &usize| m.quotas.is_empty() || excess(n) > 1.000_001;
        let unleased = (0..NODES).filter(|n| m.evictable(*n, level) && m.lease_count(*n) == 0);
        let unleased: Vec<usize> = unleased.filter(over).collect();
        let Some(victim) = found else {
            assert!(unleased.is_empty(), "{unleased:?} can be evicted from {level:?}");
            let last = (0..NODES).filter(|n| level == Level::Upper && m.evictable(*n, level) && m.saved(*n));
            let last: Vec<usize> = last.filter(over).collect();
            assert!(last.is_empty(), "{last:?} can be evicted as a last resort");
            return None;
        };
        let n = self.node(&victim.digest);
        let others = unleased.iter().filter(|_| !victim.leased).map(excess);
        assert!(others.fold(0.0, f64::max) <= excess(&n) * 1.000_001, "another tenant exceeds its share more");
        assert_eq!(victim.leased, m.lease_count(n) > 0);
        assert!(victim.parts.iter().all(|p| if level == Level::Upper { p.slot.is_some() } else { p.place.is_some() }));
        assert!(!victim.parts.is_empty());
        assert_eq!(victim.continues_below, level == Level::Upper && !victim.spare && !m.is_leaf(n, Level::Lower));
        if victim.spare {
            assert!(!victim.leased);
            assert!(level != Level::Lower || !m.durable(n));
            assert!(!m.durable(n) || m.saved(n));
            assert!(victim.parts.iter().all(|p| m.layout.groups[usize::from(p.id.group.0)].rule != Rule::All));
        } else {
            assert!(m.evictable(n, level), "{n} is not a leaf of {level:?}, or must stay");
            assert_eq!(victim.parts.len(), m.of(n).iter().filter(|(_, p)| p.on(level)).count());
            if victim.leased {
                assert_eq!(
                    (level, unleased),
                    (Level::Upper, vec![]),
                    "a leased block is evicted last, and only from the upper level"
                );
                assert!(m.saved(n));
            }
        }
        if defer {
            self.dir.eviction_mut().defer(&victim.digest, level);
            return None;
        }
        let (mut batch, now) = (EvictionBatch::new(level, 1), Instant(self.now));
        let value = self.dir.eviction().index_value(&victim.digest, now);
        self.dir.eviction_mut().evict(&mut batch, VictimChoice::Any, now);
        if victim.leased || victim.parts.iter().any(|p| p.place.is_none()) {
            assert_eq!((level, batch.parts.len(), batch.undecided.as_ref()), (Level::Upper, 0, Some(&victim)));
            victim.parts.iter().for_each(|p| self.drop_copy(&p.id, false));
            return Some(victim);
        }
        assert_eq!(batch.parts, Vec::from_iter(victim.parts.iter().map(|part| (*part, value))));
        assert_eq!((batch.bytes, batch.undecided), (victim.parts.iter().map(|p| u64::from(p.len)).sum(), None));
        for key in victim.parts.iter().map(|p| (n, p.id.group.0, p.id.rank.0)) {
            let part = self.model.parts.get_mut(&key).expect("the model has the parts of a victim");
            match level {
                Level::Upper => part.slot = None,
                Level::Lower => part.place = None,
            }
            if (part.slot, part.place) == (None, None) {
                self.model.parts.remove(&key);
            }
        }
        Some(victim)
    }

    /// Sets quotas. The blocks of the tenants move to them one after the other, with other operations in between.
    fn set_quotas(&mut self, (a, b, c): (u8, u8, u8)) {
        let bytes = |n: u8| (!n.is_multiple_of(4)).then_some(u64::from(n) * 4 + 1);
        let all = [(a, b), (b, c), (c, a)].map(|(upper, lower)| [bytes(upper), bytes(lower)]);
        let quotas = (0..).map(TenantId).zip(all).filter(|(tenant, _)| a % 5 != tenant.0 as u8);
        self.model.quotas = quotas.collect();
        let quotas = self.model.quotas.iter().map(|(tenant, bytes)| TenantQuota { tenant: *tenant, bytes: *bytes });
        assert!(self.dir.quotas_mut().set_quotas(&quotas.collect::<Vec<_>>()));
        let mut cursor = Some(0);
        while let Some(at) = cursor {
            self.insert(usize::from(b.wrapping_add(at as u8)) % NODES, b, c);
            self.evict_any(if c % 2 == 0 { Level::Upper } else { Level::Lower });
            cursor = self.dir.quotas_mut().move_to_quotas(at, 2);
            audit(&self.dir);
        }
    }

    /// Evicts the next victim without a check of its order.
    fn evict_any(&mut self, level: Level) {
        for part in self.dir.eviction_mut().victim(level, Instant(self.now)).into_iter().flat_map(|victim| victim.parts)
        {
            self.drop_copy(&part.id, level == Level::Lower);
        }
    }

    fn due(&mut self) {
        let due: Vec<_> = self.model.leases.iter().filter(|(_, l)| l.ends <= self.now).map(|(k, _)| *k).collect();
        assert_eq!(self.dir.leases_mut().expire_leases(Instant(self.now), usize::MAX), due.len());
        due.iter().for_each(|k| drop(self.model.leases.remove(k)));
    }

    /// Takes a lease in the model: for all blocks or none, within the limits.
    fn lease_in_model(&mut self, name: (u8, u8), fresh: LeaseId, nodes: &BTreeSet<usize>) -> Result<(), ErrorKind> {
        let limits = self.model.limits;
        let of_instance = |l: &&MLease| l.instance == name.0;
        let held: usize = self.model.leases.values().filter(of_instance).map(|l| l.nodes.len()).sum();
        let count = self.model.leases.values().filter(of_instance).count();
        let instances: BTreeSet<u8> = self.model.leases.values().map(|l| l.instance).collect();
        let new = !self.model.leases.contains_key(&name);
        if new
            && (count >= limits.leases_per_instance as usize
                || (count == 0 && instances.len() >= limits.instances as usize))
        {
            return Err(ErrorKind::Throttled);
        }
        let ends = self.now + 10_000;
        // A lease is renewed even if more blocks are refused.
        if let Some(lease) = self.model.leases.get_mut(&name) {
            lease.ends = lease.ends.max(ends);
        }
        let had = self.model.leases.get(&name).map(|l| l.nodes.clone()).unwrap_or_default();
        if held + nodes.difference(&had).count() > limits.blocks_per_instance as usize {
            let alone = held == had.len();
            return Err(if alone { ErrorKind::TooLarge } else { ErrorKind::Throttled });
        }
        if new && nodes.is_empty() {
            return Ok(());
        }
        let lease = self.model.leases.entry(name).or_insert(MLease {
            id: fresh,
            instance: name.0,
            nodes: BTreeSet::new(),
            ends,
        });
        lease.nodes.extend(nodes);
        Ok(())
    }

    fn take_lease(&mut self, name: (u8, u8), nodes: BTreeSet<usize>) {
        self.due();
        let fresh = self.draw();
        let digests: Vec<Digest> = nodes.iter().map(|n| self.digests[*n]).collect();
        let got = self.dir.leases_mut().lease(
            &ask(name.0, &[name.1], fresh),
            &digests,
            &RequestInfo::default(),
            Instant(self.now),
            Instant(self.now),
        );
        let here: BTreeSet<usize> = nodes.into_iter().filter(|n| !self.model.of(*n).is_empty()).collect();
        let expected = self.lease_in_model(name, LeaseId(fresh), &here);
        match (got, expected) {
            (Ok((id, held)), Ok(())) => {
                assert_eq!(held.iter().filter(|h| **h).count(), here.len());
                assert_eq!(id, self.model.leases.get(&name).map(|l| l.id));
            }
            (Err(e), Err(kind)) => assert_eq!(e.kind(), kind),
            (got, expected) => panic!("{got:?}, expected {expected:?}"),
        }
    }

    fn matches(&mut self, n: usize, lease: Option<(u8, u8)>, slice: usize) {
        self.due();
        let path = self.model.path(n);
        let digests: Vec<Digest> = path.iter().map(|n| self.digests[*n]).collect();
        let fresh = self.draw();
        let wish = lease.map(|name| ask(name.0, &[name.1], fresh));
        let mut matcher = PrefixLookup::new(&self.model.layout, path.len(), true, wish);
        let now = Instant(self.now);
        for slice in digests.chunks(slice) {
            if let Err(e) = matcher.feed(&mut self.dir, slice, now) {
                // The limit can be reached during the lookup even if the boundary needs fewer blocks. No block may then stay
                // leased. The check after every step detects this.
                assert!(matches!(e.kind(), ErrorKind::Throttled | ErrorKind::TooLarge), "{e}");
                if let Some(known) = lease.and_then(|name| self.model.leases.get_mut(&name)) {
                    known.ends = self.dir.leases().lease_info(known.id).expect("it was there before").ends.0;
                }
                return;
            }
        }
        while matcher.settle(&mut self.dir, &RequestInfo::default(), now) {}
        let outcome = matcher.finish(|_| None);
        let m = &self.model;
        let boundary = m.boundary(&path);
        assert_eq!(outcome.prefix_blocks as usize, boundary, "boundary of {path:?}");
        let mut bytes = (0, 0);
        for g in 0..m.layout.groups.len() {
            for i in m.parts_needed(boundary, g).unwrap_or_default() {
                for ((group, _), p) in m.of(path[i]).iter().filter(|((group, _), _)| usize::from(*group) == g) {
                    assert_eq!(usize::from(*group), g);
                    let len = u64::from(p.len);
                    if p.slot.is_some() { bytes.0 += len } else { bytes.1 += len }
                }
            }
        }
        assert_eq!((outcome.upper_bytes, outcome.lower_bytes), bytes);
        assert!(outcome.reason.is_none() || boundary < path.len());
        for (i, node) in path.iter().enumerate() {
            let parts = m.of(*node);
            let whole = !parts.is_empty()
                && m.layout.parts_at(m.depth[*node]).all(|(g, _)| m.has_block(&path, i, usize::from(g.0)));
            let hit = i < boundary || whole;
            assert_eq!(outcome.statuses[i] == PartStatus::Hit.code(), hit, "status of {i} in {path:?}");
            let slowest = parts.iter().map(|(_, p)| if p.slot.is_some() { Level::Upper } else { Level::Lower }).max();
            assert_eq!(outcome.levels[i], slowest);
        }
        let Some(name) = lease else {
            assert_eq!(outcome.lease, None);
            return;
        };
        let needed: BTreeSet<usize> = m.blocks_needed(boundary).iter().map(|i| path[*i]).collect();
        // Hits are leased before it is known whether they are needed, so any hit extends an existing lease.
        let touched = path.iter().any(|n| !m.of(*n).is_empty());
        if needed.is_empty() && (!touched || outcome.lease.is_none()) {
            return;
        }
        self.lease_in_model(name, LeaseId(fresh), &needed).expect("the directory granted it");
        if let Some(lease) = self.model.leases.get_mut(&name) {
            lease.ends = self.dir.leases().lease_info(lease.id).expect("granted").ends.0;
        }
        assert_eq!(outcome.lease, self.model.leases.get(&name).map(|l| l.id));
    }

    fn check_parts(&self) {
        let m = &self.model;
        for n in 0..NODES {
            let view = self.dir.view(&self.digests[n]);
            assert_eq!(view.as_ref().map_or(0, |v| v.parts.len()), m.of(n).len());
            assert_eq!(view.map_or(0, |v| v.leases as usize), m.lease_count(n), "leases of {n}");
        }
        for ((n, g, s), p) in &m.parts {
            let l = self.dir.locate(&self.digests[*n], GroupId(*g), RankId(*s)).expect("the model has the part");
            assert_eq!((l.version.0, l.len, l.durability), (p.version, p.len, p.durability));
            assert_eq!((l.slot, l.place, l.leased), (p.slot, p.place, m.lease_count(*n) > 0));
        }
    }

    /// All results of the directory agree with the model.
    fn check(&self) {
        audit(&self.dir);
        self.check_parts();
        let (m, totals) = (&self.model, self.dir.totals());
        let bytes = |level| m.parts.values().filter(|p| p.on(level)).map(|p| u64::from(p.len)).sum::<u64>();
        assert_eq!((totals.upper_bytes, totals.lower_bytes), (bytes(Level::Upper), bytes(Level::Lower)));
        assert_eq!(totals.parts as usize, m.parts.len());
        assert_eq!(totals.blocks as usize, (0..NODES).filter(|n| !m.of(*n).is_empty()).count());
        assert_eq!(self.dir.leases().lease_count(), m.leases.len());
        for (quota, usage) in self.dir.quotas().list() {
            let theirs = m.parts.iter().filter(|((n, _, _), _)| m.tenants[*n] == quota.tenant).map(|(_, part)| part);
            let bytes = |level| theirs.clone().filter(|p| p.on(level)).map(|p| u64::from(p.len)).sum::<u64>();
            assert_eq!((usage.upper_bytes, usage.lower_bytes), (bytes(Level::Upper), bytes(Level::Lower)));
            assert_eq!(Some(&quota.bytes), m.quotas.get(&quota.tenant));
        }
    }

    fn step(&mut self, (op, a, b, c): (u8, u8, u8, u8)) {
        self.now += u64::from(c % 3);
        let n = usize::from(a) % NODES;
        let name = (b % 4, c % 4);
        if op % 3 == 0 {
            self.dir.fold(0, u32::MAX, Instant(self.now));
        }
        match op % 20 {
            17.. => self.put_by_ranks(n, (a, b, c)),
            16 => self.set_quotas((a, b, c)),
            0..=4 => self.insert(n, b, c),
            5 => self.copy(n, b, true, c == 0),
            6 => self.copy(n, b, false, c == 0),
            7 => drop(self.part(n, b).map(|id| self.drop_copy(&id, c % 2 == 0))),
            8 => self.remove(n),
            9 => {
                let here = !self.model.of(n).is_empty();
                assert_eq!(
                    self.dir.eviction_mut().access(&self.digests[n], &RequestInfo::default(), Instant(self.now)),
                    here
                );
            }
            10 => drop(self.evict(if c % 2 == 0 { Level::Upper } else { Level::Lower }, b % 4 == 0)),
            11 => self.take_lease(name, self.model.path(n).into_iter().collect()),
            12 => {
                let known = self.model.leases.remove(&name).is_some();
                let request = RequestId::new(&[name.1]).expect("one byte");
                let lease = self.dir.leases().lease_of_request(InstanceId([name.0; 16]), &request);
                assert_eq!(lease.is_some_and(|id| self.dir.leases_mut().release(id)), known);
            }
            13 if c % 4 == 0 => {
                self.dir.leases_mut().end_instance(InstanceId([b % 4; 16]), usize::MAX);
                self.model.leases.retain(|(i, _), _| *i != b % 4);
            }
            13 => {
                self.now += u64::from(c) * 100;
                self.due();
            }
            14 => self.raise(n, b),
            _ => {
                self.matches(n, (c % 3 == 0).then_some(name), 1 + usize::from(b) % 5);
            }
        }
    }

    /// Removes everything. No entry may remain.
    fn empty(mut self) {
        for i in 0..4 {
            assert!(!self.dir.leases_mut().end_instance(InstanceId([i; 16]), usize::MAX));
        }
        self.model.leases.clear();
        (0..NODES).for_each(|n| self.remove(n));
        self.check();
        assert_eq!((self.dir.entries(), self.dir.leases().leased_blocks(), self.dir.layouts.iter().count()), (0, 0, 0));
    }
}

fn choices() -> impl Strategy<Value = Vec<usize>> {
    prop::collection::vec(0usize..64, NODES - 1)
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(256))]

    /// Under any operations, the directory returns the same results as the model, its redundant data is consistent, it never
    /// returns a victim that must stay, it always returns one that can be evicted, and it is empty after everything was
    /// removed.
    #[test]
    fn the_directory_agrees_with_the_model(
        kind in kinds(),
        which in 0..layouts().len(),
        choices in choices(),
        ops in prop::collection::vec(any::<(u8, u8, u8, u8)>(), 1..120),
    ) {
        let mut world = World::new(kind, which, &choices);
        for op in ops {
            world.step(op);
            world.check();
        }
        world.empty();
    }

    /// If complete prefixes are stored in order and only victims are removed, the parent of each resident block is resident
    /// too, for groups that need every block, until nothing is left.
    #[test]
    fn only_victims_leaving_keeps_a_tier_closed_under_parent_of(
        kind in kinds(),
        which in 0..layouts().len(),
        choices in choices(),
        ops in prop::collection::vec(any::<(u8, u8)>(), 1..60),
    ) {
        let mut world = World::new(kind, which, &choices);
        for (op, a) in ops {
            let n = usize::from(a) % NODES;
            match op % 4 {
                // Each request reads a prefix from its start. Missing blocks are stored in both tiers.
                0 | 1 => for n in world.model.path(n) {
                    for pick in 0..world.model.layout.parts_at(world.model.depth[n]).count() {
                        world.insert(n, pick as u8, 8);
                        world.copy(n, pick as u8, true, false);
                        world.copy(n, pick as u8, false, false);
                    }
                },
                2 => drop(world.evict(Level::Upper, false)),
                _ => drop(world.evict(Level::Lower, false)),
            }
            for level in [Level::Upper, Level::Lower] {
                let m = &world.model;
                for n in (0..NODES).filter(|n| m.resident(*n, level)) {
                    let parent = m.parent_with_parts(n);
                    prop_assert!(parent.is_none_or(|p| m.resident(p, level) || all_spare(m, p)), "{n} has no parent in {level:?}");
                }
            }
            world.check();
        }
        for level in [Level::Upper, Level::Lower] {
            while world.evict(level, false).is_some() {}
        }
        prop_assert!(world.model.parts.is_empty());
        world.empty();
    }

    /// Whatever parents and prefix indices clients claim, there is no cycle, and everything can be evicted.
    #[test]
    fn whatever_parents_are_claimed_everything_can_go(
        puts in prop::collection::vec((0u32..12, prop::option::of(0u32..12), 0u32..6, any::<bool>()), 1..40),
        kind in kinds(),
        which in 0..layouts().len(),
    ) {
        let layout = &layouts()[which];
        let mut dir = Directory::new(DirectoryLimits::default(), kind);
        for (n, parent, index, remove) in puts {
            if let Some((group, rank)) = layout.parts_at(index).next() {
                let m = meta(PartId { digest: digest(n), group, rank }, index, parent);
                let at = Placed::Upper(slot(u64::from(n)));
                dir.insert(&m, layout, at, &RequestInfo::default(), Instant(1)).expect("the part fits the layout");
            }
            if remove {
                dir.remove(&digest(n), MissReason::Removed);
            }
            audit(&dir);
        }
        while let Some(v) = dir.eviction_mut().victim(Level::Upper, Instant(1)) {
            for p in v.parts {
                dir.drop_slot(&p.id, p.slot.expect("on the upper level"), MissReason::Evicted);
            }
            audit(&dir);
        }
        prop_assert_eq!(dir.entries(), 0);
    }

    /// Evicting spare parts causes no misses: the last usable boundary of every end of a prefix stays usable after all spare
    /// victims were evicted.
    #[test]
    fn spare_parts_cost_no_end_its_last_boundary(
        kind in kinds(),
        which in 2..layouts().len(),
        choices in choices(),
        prefixes in prop::collection::vec((0..NODES, any::<u16>()), 1..10),
    ) {
        let mut world = World::new(kind, which, &choices);
        for (n, absent) in prefixes {
            let path = world.model.path(n);
            for (i, n) in path.iter().enumerate() {
                let groups: Vec<_> = world.model.layout.parts_at(world.model.depth[*n]).map(|(g, _)| g).collect();
                for (pick, group) in groups.iter().enumerate() {
                    // Engines store windows and states only for some blocks, but every block has its first group. From it,
                    // the directory learns the order of the blocks.
                    let early = world.model.layout.groups[usize::from(group.0)].rule != Rule::All;
                    if !(early && *group != groups[0] && absent >> (i % 16) & 1 == 1) {
                        world.insert(*n, pick as u8, 8);
                    }
                }
            }
            let ends = ends(&world);
            let usable = |m: &Model| -> Vec<usize> {
                ends.iter().map(|n| m.boundary(&m.path(*n))).collect()
            };
            let before = usable(&world.model);
            while let Some(v) = world.dir.eviction_mut().victim(Level::Upper, Instant(1)).filter(|v| v.spare) {
                prop_assert_eq!(world.evict(Level::Upper, false), Some(v));
                prop_assert_eq!(usable(&world.model), before.clone());
            }
        }
    }
}

/// Whether block `n` has no group that needs every block. Such a block can lose all its parts as spare ones.
fn all_spare(m: &Model, n: usize) -> bool {
    m.layout.parts_at(m.depth[n]).all(|(g, _)| m.layout.groups[usize::from(g.0)].rule != Rule::All)
}

/// Leaves and forks of the tracked blocks that have parts.
fn ends(world: &World) -> Vec<usize> {
    let views: Vec<_> = world.digests.iter().map(|d| world.dir.view(d)).collect();
    let children = |n: usize| views.iter().flatten().filter(|v| v.parent == Some(world.digests[n])).count();
    (0..NODES).filter(|n| !world.model.of(*n).is_empty() && children(*n) != 1).collect()
}
