//! SAGE (session-age Gittins eviction): learns from earlier accesses which blocks to evict.
//!
//! ```text
//! access ─> classes   the class of the block from now on; weights: its compute cost and its priority
//!        ─> hazards   the gap since its last access is an observation of its old class  <─ ghosts: evicted blocks that came back
//!        ─> calendar  number of open blocks of each class, by last access
//!        ─> cells     its place among the evictable blocks of its tiers
//! regularly: hazards + calendar ─fit─> an index per class and age ─> the order of the cells
//! victim <─ the longest unused leaf of the cell with the lowest index times weight
//! ```
//!
//! Both tiers and all quotas share the observations and the order of the cells. Each tier has its own cells, and so has each
//! quota. Only leaves are in cells. A block is removed from them when a child is stored, or when it is next but something else
//! prevents its eviction. When the obstacle ends, it returns to the old end of its cell. The policy does not depend on the size
//! of a tier, and there is nothing to configure.

mod ages;
mod calendar;
mod cells;
mod classes;
mod clients;
mod evidence;
pub(crate) mod fit;
mod ghosts;
mod hazards;
mod order;
mod owners;
mod peers;
mod snapshot;
#[cfg(test)]
mod tests;

use std::sync::Arc;
use std::time::Duration;

use crate::directory::entry::{DirectoryEntry, EntryId, Level, ORDERS, ParentLink};
use crate::directory::list::{LinkKind, List};
use crate::directory::slab::Slab;
use crate::ids::{Digest, Instant};
use crate::types::{Hint, RequestInfo};

use self::ages::{Ages, BUCKETS};
use self::calendar::Calendar;
use self::cells::Ranks;
use self::classes::{AccessFeatures, ClassId, ClassKind};
use self::clients::Clients;
use self::fit::{Fit, Fits, Fitted};
use self::ghosts::{Ghost, GhostExit, Ghosts, SAMPLED};
use self::hazards::Hazards;
use self::order::EvictionOrder;
pub use self::peers::PeerObservations;
use self::snapshot::Learned;
use super::last_resort::LastResort;
use super::{Access, DEFERRED, LEASED, PARKED, Policy, obstacle};
use crate::directory::weight::Weight;

/// Default number of ghosts. They take at most 128 MiB.
pub const MAX_GHOSTS: u32 = 4 * 1024 * 1024;

/// How long a deferred block is skipped while there are others.
const DEFERRED_FOR: Duration = Duration::from_secs(1);
/// Most blocks of ended sessions that one call checks.
const FINISHED_LOOKS: usize = 256;
/// Most deferred blocks that return in one call.
const MAX_RETURNS: u32 = 1024;

const _: () =
    assert!(BUCKETS < DEFERRED as usize, "the byte of an entry in a cell is the number of its bucket plus one");

/// See the module.
pub(crate) struct Sage {
    ages: Arc<Ages>,
    hazards: Hazards,
    calendar: Calendar,
    ghosts: Ghosts,
    clients: Clients,
    ranks: Ranks,
    orders: Vec<SageOrder>,
    /// The latest time of all calls.
    now: Instant,
    fits: Fits,
    peers: PeerObservations,
}

/// The blocks of one order.
struct SageOrder {
    cells: [EvictionOrder; 2],
    leased: LastResort,
    deferred: [List; 2],
    /// When deferred blocks return.
    deferred_until: Instant,
}

impl SageOrder {
    fn new() -> Self {
        Self {
            cells: Level::BOTH.map(EvictionOrder::new),
            leased: LastResort::new(),
            deferred: Level::BOTH.map(|level| List::new(LinkKind::Policy(level))),
            deferred_until: Instant(0),
        }
    }
}

impl Sage {
    pub(crate) fn new(max_ghosts: u32) -> Self {
        let ages = Arc::new(Ages::new());
        let mut hazards = Hazards::new();
        Self {
            ranks: Ranks::new(&hazards.seen(&Calendar::new(), Instant(0)).learn(&ages)),
            hazards,
            ages,
            calendar: Calendar::new(),
            ghosts: Ghosts::new(max_ghosts),
            clients: Clients::default(),
            orders: (0..ORDERS).map(|_| SageOrder::new()).collect(),
            now: Instant(0),
            fits: Fits::default(),
            peers: PeerObservations::default(),
        }
    }

    /// Updates the time, and learns if a fit is due.
    fn tick(&mut self, now: Instant) {
        self.now = self.now.max(now);
        if self.fits.tick(self.now) {
            self.fit();
        }
    }

    /// Learns within this call.
    fn fit(&mut self) {
        let fitted = self.seen().run();
        self.fits.done();
        self.take(fitted);
    }

    fn seen(&mut self) -> Fit {
        let mut seen = self.hazards.seen(&self.calendar, self.now);
        self.peers.add_to(&mut seen, self.hazards.requests);
        Fit { ages: Arc::clone(&self.ages), seen }
    }

    /// Takes over a new order.
    fn take(&mut self, fitted: Fitted) {
        self.ranks = fitted.0;
        for cells in self.orders.iter_mut().flat_map(|order| &mut order.cells) {
            cells.rank(&self.ranks);
        }
    }

    /// Records the observation of this access for the class that the block had.
    fn observe(&mut self, slab: &mut Slab, id: EntryId, access: &Access<'_>) -> Option<Duration> {
        let e = &mut slab[id];
        let (class, last, weight) = match access.last {
            Some(last) => (ClassId(e.eviction_class), last, 1),
            None => {
                let (ghost, weight) = self.ghosts.take(&e.digest)?;
                (e.uses, e.session) = (ghost.uses, ghost.session);
                e.set(DirectoryEntry::SHARED, ghost.shared);
                (ghost.class, ghost.last, weight)
            }
        };
        let gap = e.last_access.since(last);
        let bucket = self.ages.bucket(gap);
        self.calendar.take(class, last, weight);
        self.hazards.used(class, bucket, weight);
        match class.sort() {
            ClassKind::History { .. } => {}
            ClassKind::Ended { .. } => self.clients.came_after_end(access.info, access.now),
            ClassKind::Due { due, .. } => self.clients.came(access.info, bucket.abs_diff(due), access.now),
        }
        Some(gap)
    }

    /// The class that follows from a hint, for a block that only this session uses. `None`: the class follows from its
    /// history.
    fn hinted(&mut self, e: &DirectoryEntry, access: &Access<'_>) -> Option<ClassId> {
        if e.has(DirectoryEntry::SHARED) {
            return None;
        }
        let info = &owners::named(e, access.info);
        match info.hint? {
            Hint::Ends => self.clients.trust(info, access.now).map(|trust| ClassId::ended(trust, e.uses)),
            // The next prompt fills this block, which gives it another key.
            Hint::DueIn(_) if access.tail => None,
            Hint::DueIn(ms) => {
                let due = self.ages.bucket(Duration::from_millis(u64::from(ms)));
                self.clients.noise(info).map(|noise| ClassId::due(noise, due))
            }
        }
    }
}

/// A shared block keeps the highest weight.
fn set_weight(e: &mut DirectoryEntry, weight: Option<Weight>) {
    if let Some(weight) = weight.filter(|weight| !e.has(DirectoryEntry::SHARED) || *weight > e.weight()) {
        e.set_weight(weight);
    }
}

impl Policy for Sage {
    /// Puts the entry into the cell of its class and age.
    fn push(&mut self, slab: &mut Slab, id: EntryId, level: Level, oldest: bool) {
        let bucket = self.ages.since(self.now, slab[id].last_access);
        self.orders[slab[id].order(level)].cells[level as usize].push(slab, &self.ranks, id, bucket, oldest);
    }

    fn unlink(&mut self, slab: &mut Slab, id: EntryId, level: Level) {
        let (l, order) = (level as usize, &mut self.orders[slab[id].order(level)]);
        match slab[id].seat[l] {
            PARKED => {}
            LEASED => order.leased.0.unlink(slab, id),
            DEFERRED => order.deferred[l].unlink(slab, id),
            _ => order.cells[l].unlink(slab, &self.ranks, id),
        }
        slab[id].seat[l] = PARKED;
    }

    fn first(&self, order: usize, level: Level) -> Option<EntryId> {
        let order = &self.orders[order];
        order.cells[level as usize].first(&self.ranks).or_else(|| order.deferred[level as usize].front())
    }

    fn leased(&mut self, order: usize) -> &mut LastResort {
        &mut self.orders[order].leased
    }

    fn on_run_loaded(&mut self, like: &DirectoryEntry, count: u32) {
        self.hazards.requests.accesses += f64::from(count);
        self.calendar.add(ClassId(like.eviction_class), like.last_access, count);
    }

    fn warm(&self, digests: &[Digest]) {
        self.ghosts.warm(digests);
    }

    fn on_insert(&mut self, slab: &mut Slab, id: EntryId, level: Level) {
        if let Some(parent) = slab.parent(id) {
            // It is not a leaf any more.
            self.unlink(slab, parent, level);
        }
        self.unlink(slab, id, level);
        if slab[id].resident_children[level as usize] == 0 {
            self.push(slab, id, level, false);
        }
    }

    fn access(&mut self, slab: &mut Slab, id: EntryId, access: &Access<'_>) {
        self.tick(access.now);
        self.hazards.accessed(slab[id].parent == ParentLink::NONE);
        let gap = self.observe(slab, id, access);
        let levels = Level::BOTH.map(|level| slab[id].resident(level).then_some(level));
        for level in levels.into_iter().flatten() {
            // Unlink it before its class changes.
            self.unlink(slab, id, level);
        }
        owners::note(slab, id, access.info, access.tail);
        set_weight(&mut slab[id], access.weight);
        let e = &mut slab[id];
        e.uses = e.uses.saturating_add(1);
        let seen = AccessFeatures { uses: e.uses, gap, tail: access.tail, info: access.info };
        let history = ClassId::of_history(&seen);
        let class = self.hinted(&slab[id], access).unwrap_or(history);
        let e = &mut slab[id];
        e.eviction_class = class.0;
        self.calendar.add(class, e.last_access, 1);
        self.hazards.entered(class, e.index);
        for level in levels.into_iter().flatten() {
            if slab[id].resident_children[level as usize] == 0 {
                self.push(slab, id, level, false);
            }
        }
    }

    fn history(&self, entry: &DirectoryEntry) -> u32 {
        u32::from_le_bytes([entry.uses, entry.eviction_class, 0, 0])
    }

    fn adopt_history(&mut self, slab: &mut Slab, id: EntryId, history: u32) {
        let [uses @ 1..=u8::MAX, class, 0, 0] = history.to_le_bytes() else { return };
        slab[id].uses = uses;
        // The classes of hints depend on what a node has learned about its own clients.
        if usize::from(class) >= classes::HISTORY {
            return;
        }
        let levels = Level::BOTH.map(|level| slab[id].resident(level).then_some(level));
        levels.into_iter().flatten().for_each(|level| self.unlink(slab, id, level));
        let e = &mut slab[id];
        self.calendar.take(ClassId(std::mem::replace(&mut e.eviction_class, class)), e.last_access, 1);
        self.calendar.add(ClassId(class), e.last_access, 1);
        for level in levels.into_iter().flatten() {
            if slab[id].resident_children[level as usize] == 0 {
                self.push(slab, id, level, false);
            }
        }
    }

    fn stored_elsewhere(&mut self, print: u64, now: Instant) -> Option<u32> {
        let (ghost, weight) = self.ghosts.take_print(print)?;
        self.calendar.take(ghost.class, ghost.last, weight);
        self.hazards.used(ghost.class, self.ages.since(now, ghost.last), weight);
        let (uses, gap) = (ghost.uses.saturating_add(1), Some(now.since(ghost.last)));
        let class = ClassId::of_history(&AccessFeatures { uses, gap, tail: false, info: &RequestInfo::NONE });
        Some(u32::from_le_bytes([uses, class.0, 0, 0]))
    }

    fn learn_from(&mut self, peers: PeerObservations) {
        self.peers = peers;
    }

    fn on_evict(&mut self, slab: &mut Slab, id: EntryId, evicted: bool) {
        let e = &mut slab[id];
        let (class, last) = (ClassId(e.eviction_class), e.last_access);
        let mut ghost = Ghost::new(&e.digest, last, class, e.uses);
        (ghost.session, ghost.shared) = (e.session, e.has(DirectoryEntry::SHARED));
        e.uses = 0;
        e.set(DirectoryEntry::SHARED, false);
        if !evicted {
            self.calendar.take(class, last, 1);
            self.hazards.lost(class, self.ages.since(self.now, last), 1);
            return;
        }
        let (calendar, hazards, ages, now) = (&mut self.calendar, &mut self.hazards, &self.ages, self.now);
        self.ghosts.remember(ghost, |fell| match fell {
            GhostExit::Sampled(g) => calendar.add(g.class, g.last, SAMPLED - 1),
            GhostExit::Forgotten(g) => calendar.take(g.class, g.last, 1),
            GhostExit::SampleForgotten(g) => {
                calendar.take(g.class, g.last, SAMPLED);
                hazards.lost(g.class, ages.since(now, g.last), SAMPLED);
            }
        });
    }

    fn update(&mut self, slab: &mut Slab, order: usize, level: Level, now: Instant) {
        let l = level as usize;
        self.tick(now);
        self.orders[order].cells[l].age(slab, &self.ranks, &self.ages, self.now);
        if self.now < self.orders[order].deferred_until {
            return;
        }
        for _ in 0..MAX_RETURNS {
            let Some(id) = self.orders[order].deferred[l].front() else { return };
            self.unlink(slab, id, level);
            self.push(slab, id, level, true);
        }
    }

    fn push_deferred(&mut self, slab: &mut Slab, id: EntryId, level: Level) {
        let order = &mut self.orders[slab[id].order(level)];
        if order.deferred.iter().all(|list| list.len() == 0) {
            order.deferred_until = self.now.after(DEFERRED_FOR);
        }
        order.deferred[level as usize].push_back(slab, id);
        slab[id].seat[level as usize] = DEFERRED;
    }

    fn hint(&mut self, slab: &mut Slab, id: EntryId, info: &RequestInfo, weight: Option<Weight>, now: Instant) {
        self.tick(now);
        owners::note(slab, id, info, false);
        // The announced age counts from the last access.
        let waited = u32::try_from(now.since(slab[id].last_access).as_millis()).unwrap_or(u32::MAX);
        let hint = info.hint.map(|hint| match hint {
            Hint::Ends => Hint::Ends,
            Hint::DueIn(ms) => Hint::DueIn(ms.saturating_add(waited)),
        });
        let access = Access { info: &RequestInfo { hint, ..*info }, now, last: None, tail: false, weight };
        let class = self.hinted(&slab[id], &access).filter(|class| class.0 != slab[id].eviction_class);
        if class.is_none() && weight.is_none_or(|weight| weight == slab[id].weight()) {
            return;
        }
        let listed = Level::BOTH.map(|level| (level, slab[id].seat[level as usize] != PARKED));
        for (level, _) in listed {
            self.unlink(slab, id, level);
        }
        let e = &mut slab[id];
        set_weight(e, weight);
        if let Some(class) = class {
            self.calendar.take(ClassId(e.eviction_class), e.last_access, 1);
            self.calendar.add(class, e.last_access, 1);
            e.eviction_class = class.0;
        }
        for (level, _) in listed.into_iter().filter(|(_, listed)| *listed) {
            self.push(slab, id, level, false);
        }
    }

    fn finished(&self, slab: &Slab, level: Level, wanted: &dyn Fn(EntryId) -> bool) -> Option<EntryId> {
        let free = |id| obstacle(slab, id, level).is_none() && wanted(id);
        let ended = |order: &SageOrder| {
            order.cells[level as usize].of(slab, ClassId::CERTAINLY_ENDED).take(FINISHED_LOOKS).find(|id| free(*id))
        };
        self.orders.iter().find_map(ended)
    }

    fn value(&self, e: &DirectoryEntry, now: Instant) -> Option<f32> {
        let bucket = self.ages.since(now, e.last_access);
        Some(self.ranks.value_of(ClassId(e.eviction_class), bucket) * e.weight().factor())
    }

    fn value_of_new(&self, idle: Duration) -> Option<f32> {
        let seen = AccessFeatures { uses: 1, gap: None, tail: false, info: &RequestInfo::NONE };
        Some(self.ranks.value_of(ClassId::of_history(&seen), self.ages.bucket(idle)))
    }

    fn coldest(&self, slab: &Slab, order: usize, level: Level, visit: &mut dyn FnMut(EntryId) -> bool) {
        self.orders[order].cells[level as usize].first_to_last(slab, &self.ranks).all(visit);
    }

    fn save(&self) -> Vec<u8> {
        let learned = Learned {
            used: self.hazards.used.clone(),
            lost: self.hazards.open_and_lost(&self.ages, &self.calendar, self.now),
            requests: self.hazards.requests,
            depths: self.hazards.depths,
            clients: self.clients.known.iter().map(|(id, client)| (*id, *client)).collect(),
        };
        learned.to_bytes()
    }

    fn load(&mut self, bytes: &[u8]) -> bool {
        let Some(learned) = Learned::from_bytes(bytes) else { return false };
        (self.hazards.used, self.hazards.lost) = (learned.used, learned.lost);
        (self.hazards.requests, self.hazards.depths) = (learned.requests, learned.depths);
        self.clients.known = learned.clients.into_iter().collect();
        self.fit();
        true
    }

    fn fit_elsewhere(&mut self) {
        self.fits.elsewhere();
    }

    fn postpone_fits(&mut self, is_on: bool) {
        self.fits.is_postponed = is_on;
    }

    fn begin_fit(&mut self) -> Option<Fit> {
        self.fits.begin().then(|| self.seen())
    }

    fn end_fit(&mut self, fitted: Fitted) {
        // A fit that was made here meanwhile has newer observations.
        if self.fits.done() {
            self.take(fitted);
        }
    }

    fn ghosts(&self) -> usize {
        self.ghosts.len()
    }

    fn hottest(&self, slab: &Slab, level: Level, visit: &mut dyn FnMut(EntryId) -> bool) {
        let leased = self.orders.iter().filter(|_| level == Level::Upper).map(|order| &order.leased.0);
        let lists = leased.chain(self.orders.iter().map(|order| &order.deferred[level as usize]));
        let first = lists.flat_map(|list| list.backwards(slab));
        let cells = self.orders.iter().flat_map(|order| order.cells[level as usize].cells(&self.ranks));
        let mut cells: Vec<_> = cells.collect();
        cells.sort_by(|a, b| a.0.total_cmp(&b.0));
        first.chain(cells.into_iter().rev().flat_map(|(_, cell)| cell.backwards(slab))).all(visit);
    }
}
