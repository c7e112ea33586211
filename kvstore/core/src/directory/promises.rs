//! Promises for a block. Each put, each answer `present` and each session that refers to the block is a promise, and no
//! promise ends another one. A part has the strongest durability and the longest time to live of all its promises.
//!
//! ```text
//! to clients    until their time to live ends: `expire`
//! to sessions   as long as a session refers to the block: `unkeep`
//! ```
//! When a promise ends, the others remain: a durable block that is still promised as cached becomes a cached block.
//!
//! A block with a time to live therefore stores two ends, that of all promises and that of the durable ones, and other blocks
//! need no memory for them. The ends survive a restart, so they are times since 1970, which [`crate::clock`] provides.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Deref;
use std::time::Duration;

use crate::ids::{Digest, Instant, PartId, Version};
use crate::part::{Lifetime, NvmePlace, Promise};
use crate::types::{Durability, MissReason, RetainedBy};

use super::entry::{DirectoryEntry, EntryId};
use super::parts::TrackedPart;
use super::{Directory, DirectoryPromises, Located};

/// An expired block that is leased or pinned stays, and is checked again after this time.
const HELD_AGAIN: Duration = Duration::from_secs(1);

/// Lifetimes of the blocks whose parts do not imply them. They are in trees, because a hash table
/// would double its size under the node's mutex.
#[derive(Default)]
pub(super) struct Lifetimes {
    of: BTreeMap<Digest, Lifetime>,
    due: BTreeSet<(Instant, Digest)>,
}

impl Lifetimes {
    fn set(&mut self, digest: Digest, lifetime: Option<Lifetime>) {
        if let Some(at) = self.of.remove(&digest).as_ref().and_then(next_end) {
            self.due.remove(&(at, digest));
        }
        let Some(lifetime) = lifetime else { return };
        self.due.extend(next_end(&lifetime).map(|at| (at, digest)));
        self.of.insert(digest, lifetime);
    }

    /// Number of blocks in the table. Checks that exactly those with an end are in the queue.
    #[cfg(test)]
    pub(super) fn audit(&self) -> usize {
        let due: BTreeSet<_> = self.of.iter().filter_map(|(digest, l)| Some((next_end(l)?, *digest))).collect();
        assert_eq!(due, self.due);
        self.of.len()
    }
}

/// Changes the ends, except "no promise" and "never".
fn each_end(lifetime: Lifetime, change: impl Fn(u64) -> u64) -> Lifetime {
    let change = |ms| if matches!(ms, 0 | Lifetime::NEVER) { ms } else { change(ms) };
    Lifetime { ends_ms: change(lifetime.ends_ms), durable_ends_ms: change(lifetime.durable_ends_ms) }
}

fn next_end(lifetime: &Lifetime) -> Option<Instant> {
    let ends = [lifetime.ends_ms, lifetime.durable_ends_ms];
    ends.into_iter().filter(|ms| !matches!(*ms, 0 | Lifetime::NEVER)).min().map(Instant)
}

/// The promise for a part, and the copy whose index entry must store it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Promised {
    /// Its copy on the lower level.
    pub place: Option<NvmePlace>,
    /// All promises, combined.
    pub promise: Promise,
}

impl DirectoryPromises<&mut Directory> {
    /// Adds a promise for a part, and raises its durability if needed. Never weakens it. `None`: the part was removed or has
    /// another version. Otherwise returns whether the promise is now stronger or longer.
    pub fn raise_durability(&mut self, id: &PartId, version: Version, promise: Promise) -> Option<bool> {
        let entry = self.0.slab.open(&id.digest)?;
        let part = self.0.slab[entry].parts.find(id.group, id.rank).filter(|p| p.version() == version)?.clone();
        let before = self.promise_of(&self.0.slab[entry], &part);
        let lifetime = self.lifetime(&self.0.slab[entry]);
        let now = before.join(promise);
        if now == before {
            return Some(false);
        }
        if let Some(known) = self.0.slab[entry].parts.find_mut(id.group, id.rank) {
            (known.durability, known.retained_by) = (now.durability, now.retained_by);
            let more = known.durable_bytes() - part.durable_bytes();
            self.0.count(entry, |usage| {
                usage.durable_parts += u64::from(more > 0);
                usage.durable_bytes += more;
            });
        }
        self.set_lifetime(entry, lifetime.join(now.lifetime));
        self.0.after_change(entry, None);
        Some(true)
    }

    /// Promises a part as it is to one more client. `None`: the part was removed, has another version, or has a lower
    /// durability now. Otherwise returns whether the promise is now longer.
    pub fn renew(&mut self, id: &PartId, version: Version, promise: Promise) -> Option<bool> {
        let entry = self.0.slab.open(&id.digest)?;
        let part = self.0.slab[entry].parts.find(id.group, id.rank)?;
        (part.durability >= promise.durability).then(|| self.raise_durability(id, version, promise)).flatten()
    }

    /// Ends expired promises to clients, of at most `most` blocks, longest overdue first. Removes the blocks for which no
    /// promise is left, and returns their parts. The caller frees the copies. `now` counts from 1970.
    pub fn expire(&mut self, now: Instant, most: usize) -> Vec<Located> {
        let due = self.0.lifetimes.due.iter().take_while(|(at, _)| *at <= now).take(most);
        let due: Vec<Digest> = due.map(|(_, digest)| *digest).collect();
        due.iter().filter_map(|digest| self.end_promises(digest, now)).flatten().collect()
    }

    fn end_promises(&mut self, digest: &Digest, now: Instant) -> Option<Vec<Located>> {
        let id = self.0.slab.open(digest)?;
        let e = &self.0.slab[id];
        let held = e.leases > 0 || DirectoryEntry::PINNED.iter().any(|pinned| e.has(*pinned));
        let after = if held { now.after(HELD_AGAIN).0 } else { 0 };
        let lifetime = each_end(self.lifetime(e), |ms| if ms <= now.0 { after } else { ms });
        self.keep_promises(id, lifetime, true, MissReason::Expired)
    }

    /// Ends the promise to sessions, because no session refers to the block any more. Promises to clients remain. Without
    /// any, the block is removed, and its parts are returned.
    pub fn unkeep(&mut self, digest: &Digest) -> Option<Vec<Located>> {
        let id = self.0.slab.open(digest)?;
        self.keep_promises(id, self.lifetime(&self.0.slab[id]), false, MissReason::Removed)
    }

    /// Updates a block to the remaining promises to clients, and to sessions if any refer to it.
    fn keep_promises(&mut self, id: EntryId, life: Lifetime, sessions: bool, why: MissReason) -> Option<Vec<Located>> {
        let before = self.0.slab[id].usage();
        for part in self.0.slab[id].parts.iter_mut().filter(|p| p.durability == Durability::Durable) {
            if sessions && part.retained_by == RetainedBy::Sessions {
                continue;
            }
            part.retained_by = RetainedBy::Caller;
            if life.durable_ends_ms == 0 {
                part.durability = Durability::Cached;
            }
        }
        let less = before.minus(self.0.slab[id].usage());
        self.0.count(id, |usage| *usage = usage.minus(less));
        self.set_lifetime(id, life);
        self.0.after_change(id, None);
        let e = &self.0.slab[id];
        if life.ends_ms > 0 || e.durability() == Durability::Durable {
            return None;
        }
        let digest = e.digest;
        self.0.remove(&digest, why)
    }

    /// Call this after the durability of the parts was set.
    fn set_lifetime(&mut self, id: EntryId, lifetime: Lifetime) {
        let e = &mut self.0.slab[id];
        let lifetime = Promise::new(e.durability(), RetainedBy::Caller, lifetime).lifetime;
        let own = (lifetime != e.usual_lifetime()).then_some(lifetime);
        if own.is_some() || e.has(DirectoryEntry::EXPIRES) {
            e.set(DirectoryEntry::EXPIRES, own.is_some());
            let digest = e.digest;
            self.0.lifetimes.set(digest, own);
        }
    }

    /// Adds the promise for a part that was committed. `others`: the lifetime of the block before; `None`: it had no parts.
    pub(super) fn promise_new(&mut self, id: EntryId, promise: Promise, others: Option<Lifetime>) {
        let lifetime = promise.lifetime;
        self.set_lifetime(id, others.map_or(lifetime, |others| others.join(lifetime)));
    }

    /// Removes the lifetime of a block that has no parts any more.
    pub(super) fn forget_lifetime(&mut self, id: EntryId) {
        let e = &mut self.0.slab[id];
        if e.has(DirectoryEntry::EXPIRES) {
            e.set(DirectoryEntry::EXPIRES, false);
            let digest = e.digest;
            self.0.lifetimes.set(digest, None);
        }
    }
}

impl<D: Deref<Target = Directory>> DirectoryPromises<D> {
    /// The promise for a part. `None`: it is not stored.
    pub fn promised(&self, id: &PartId) -> Option<Promised> {
        let e = self.0.slab.peek(&id.digest)?;
        let part = e.parts.find(id.group, id.rank)?;
        let promise = self.promise_of(&e, part);
        Some(Promised { place: part.place(), promise })
    }

    fn promise_of(&self, entry: &DirectoryEntry, part: &TrackedPart) -> Promise {
        Promise::new(part.durability, part.retained_by, self.lifetime(entry))
    }

    /// The lifetime of a block.
    pub(super) fn lifetime(&self, e: &DirectoryEntry) -> Lifetime {
        let own = e.has(DirectoryEntry::EXPIRES).then(|| self.0.lifetimes.of.get(&e.digest)).flatten();
        own.copied().unwrap_or_else(|| e.usual_lifetime())
    }
}

#[cfg(test)]
mod tests {
    use super::super::testing::{audit, digest, directory, meta, part, place, plain, put_prefix, slot};
    use super::super::{Inserted, Placed};
    use super::*;
    use crate::ids::LeaseId;
    use crate::types::RequestInfo;

    const V: Version = Version(1);

    fn caller(durability: Durability, ends_ms: u64) -> Promise {
        Promise::new(durability, RetainedBy::Caller, Lifetime::until(ends_ms))
    }

    /// A directory with one block that was put with this promise.
    fn put(durability: Durability, ends_ms: u64) -> Directory {
        let mut dir = directory();
        let m = crate::PartMeta { durability, lifetime: Lifetime::until(ends_ms), ..meta(part(0, 0, 0), 0, None) };
        dir.insert(&m, &plain(), Placed::Lower(place(0)), &RequestInfo::NONE, Instant(0)).unwrap();
        dir
    }

    fn durability(dir: &Directory) -> Option<Durability> {
        audit(dir);
        dir.promises().promised(&part(0, 0, 0)).map(|p| p.promise.durability)
    }

    /// The durability that the block has at this time; `None`: it was removed.
    fn at(dir: &mut Directory, now: u64) -> Option<Durability> {
        dir.promises_mut().expire(Instant(now), 9);
        durability(dir)
    }

    #[test]
    fn a_block_is_taken_out_when_the_last_promise_ends() {
        let mut dir = put(Durability::Cached, 50);
        assert_eq!(dir.promises_mut().renew(&part(0, 0, 0), V, caller(Durability::Cached, 30)), Some(false));
        assert_eq!(dir.promises_mut().renew(&part(0, 0, 0), V, caller(Durability::Cached, 70)), Some(true));
        assert_eq!(
            dir.promises_mut().renew(&part(0, 0, 0), V, caller(Durability::Durable, 70)),
            None,
            "it is not a durable block"
        );
        assert_eq!(dir.promises().promised(&part(0, 0, 0)).unwrap().promise, caller(Durability::Cached, 70));
        assert_eq!(at(&mut dir, 69), Some(Durability::Cached));
        let gone = dir.promises_mut().expire(Instant(70), 9);
        assert_eq!(gone.iter().map(|part| part.id.digest).collect::<Vec<_>>(), [digest(0)]);
        assert_eq!(durability(&dir), None);
        assert!(dir.promises_mut().expire(Instant(70), 9).is_empty());
    }

    #[test]
    fn a_promise_without_an_end_lifts_a_time_to_live() {
        for durability in [Durability::Cached, Durability::Durable] {
            let mut dir = put(durability, 50);
            assert_eq!(dir.promises_mut().renew(&part(0, 0, 0), V, caller(durability, Lifetime::NEVER)), Some(true));
            assert_eq!(at(&mut dir, u64::MAX), Some(durability));
        }
        let mut dir = put(Durability::Cached, 50);
        dir.promises_mut().raise_durability(&part(0, 0, 0), V, caller(Durability::Durable, Lifetime::NEVER));
        assert_eq!(at(&mut dir, u64::MAX), Some(Durability::Durable));
    }

    /// The second put of a part was acknowledged too.
    #[test]
    fn the_loser_of_two_puts_was_promised_the_winner_s_block() {
        let mut dir = put(Durability::Durable, 50);
        let late = crate::PartMeta { version: Version(2), ..meta(part(0, 0, 0), 0, None) };
        let inserted = dir.insert(&late, &plain(), Placed::Upper(slot(9)), &RequestInfo::NONE, Instant(0)).unwrap();
        assert_eq!(inserted, Inserted::Exists { version: V, durability: Durability::Durable });
        assert_eq!(at(&mut dir, 49), Some(Durability::Durable));
        assert_eq!(at(&mut dir, 50), Some(Durability::Cached), "no promise of durability is left");
    }

    #[test]
    fn a_durable_block_with_a_time_to_live_becomes_the_cache_block_that_it_was() {
        let mut dir = put(Durability::Cached, Lifetime::NEVER);
        dir.promises_mut().raise_durability(&part(0, 0, 0), V, caller(Durability::Durable, 50));
        assert_eq!(at(&mut dir, 49), Some(Durability::Durable));
        assert_eq!(at(&mut dir, 50), Some(Durability::Cached));
        assert_eq!(at(&mut dir, u64::MAX), Some(Durability::Cached));
    }

    #[test]
    fn a_session_keeps_a_block_beyond_its_time_and_gives_back_only_what_it_gave() {
        // Durability and end of the client's promise; then the durability that is left if the session releases the block at
        // 40, and at 60.
        for (put_as, ends, early, late) in [
            (Durability::Cached, Lifetime::NEVER, Some(Durability::Cached), Some(Durability::Cached)),
            (Durability::Cached, 50, Some(Durability::Cached), None),
            (Durability::Durable, 50, Some(Durability::Durable), None),
            (Durability::Durable, Lifetime::NEVER, Some(Durability::Durable), Some(Durability::Durable)),
        ] {
            for (now, left) in [(40, early), (60, late)] {
                let mut dir = put(put_as, ends);
                dir.promises_mut().raise_durability(&part(0, 0, 0), V, Promise::SESSION);
                assert_eq!(at(&mut dir, now), Some(Durability::Durable));
                let gone = dir.promises_mut().unkeep(&digest(0));
                assert_eq!((durability(&dir), gone.is_some()), (left, left.is_none()), "{put_as} {ends} {now}");
                assert_eq!(at(&mut dir, 60), late, "{put_as} {ends} {now}");
            }
        }
    }

    #[test]
    fn what_was_put_for_sessions_alone_goes_with_the_last_of_them() {
        let mut dir = directory();
        let (retained_by, lifetime) = (RetainedBy::Sessions, Lifetime::NONE);
        let m =
            crate::PartMeta { durability: Durability::Durable, retained_by, lifetime, ..meta(part(0, 0, 0), 0, None) };
        dir.insert(&m, &plain(), Placed::Lower(place(0)), &RequestInfo::NONE, Instant(0)).unwrap();
        assert_eq!(at(&mut dir, u64::MAX), Some(Durability::Durable));
        assert!(dir.promises_mut().unkeep(&digest(0)).is_some());
        assert_eq!(durability(&dir), None);
    }

    #[test]
    fn a_lease_and_a_pin_outlast_a_time_to_live() {
        let mut dir = put(Durability::Cached, 50);
        let ask = super::super::testing::ask(1, b"r", 5);
        dir.leases_mut().lease(&ask, &[digest(0)], &RequestInfo::NONE, Instant(0), Instant(0)).unwrap();
        assert_eq!(at(&mut dir, 60), Some(Durability::Cached));
        dir.promises_mut().pin(&digest(0), crate::directory::Level::Lower);
        dir.leases_mut().release(LeaseId(5));
        assert_eq!(at(&mut dir, 2000), Some(Durability::Cached));
        dir.promises_mut().unpin(&digest(0), crate::directory::Level::Lower);
        assert_eq!(at(&mut dir, 4000), None);
    }

    #[test]
    fn at_most_so_many_end_at_a_time_and_one_that_left_takes_its_end_along() {
        let (mut dir, f) = (directory(), plain());
        put_prefix(&mut dir, &f, 3, false);
        for n in 3..6 {
            let m = crate::PartMeta { lifetime: Lifetime::until(10), ..meta(part(n, 0, 0), n, Some(n - 1)) };
            dir.insert(&m, &f, Placed::Upper(slot(u64::from(n) + 100)), &RequestInfo::NONE, Instant(0)).unwrap();
        }
        dir.remove(&digest(4), MissReason::Removed);
        assert_eq!(dir.promises_mut().expire(Instant(10), 1).len(), 1);
        assert_eq!(dir.promises_mut().expire(Instant(10), 9).len(), 1);
        assert_eq!(dir.totals().blocks, 3);
        audit(&dir);
    }
}
