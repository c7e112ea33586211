//! The last step of a put, which makes its parts visible.
//!
//! ```text
//! cached    publish the slot ──> directory, with the other parts of a slice ──> write queue
//! durable   publish the slot ──> NVMe, side by side with others ──> directory
//! ```

use std::sync::Arc;

use futures_util::StreamExt as _;
use futures_util::stream::FuturesOrdered;
use kvkeep_core::catalogue::NamespaceRecord;
use kvkeep_core::directory::{Inserted, Placed, UncountedCopy, warm_for_change};
use kvkeep_core::{
    Durability, Error, ErrorKind, HistoryEvent, NvmePlace, PartMeta, RequestInfo, Result, SlotRef, Tier, Version,
};
use kvkeep_tiers::dram::Reserved;

use super::directory_lock::DirectoryGuard;
use super::journal::PendingEvent;
use super::nvme_writer::WriteGoal;
use super::reservations::{Reservation, ReservationId};
use super::write_queue::DirtyPart;
use super::{BlockStore, Caller, failpoint};

/// Parts of a slice. The checksums of all of them are computed before the first one is written or visible.
const SLICE_PARTS: usize = 64;
/// Most parts of one commit that wait for NVMe at the same time.
const MAX_WAITING_PARTS: usize = 32;

/// Result of the commit of one part.
#[derive(Debug)]
pub struct CommittedPart {
    /// Version of the stored copy.
    pub version: Version,
    /// Its durability.
    pub durability: Durability,
    /// Another writer committed first.
    pub superseded: bool,
}

impl BlockStore {
    /// Third step of a put, for many parts. Durable parts are written concurrently, so that they share flushes and syncs.
    pub async fn commit(
        &self,
        caller: Caller,
        info: RequestInfo,
        parts: Vec<(ReservationId, Vec<u32>)>,
    ) -> Vec<(ReservationId, Result<CommittedPart>)> {
        let commit = Commit { store: self, caller, info };
        let writers = self.reservations.lock().writers(parts.iter().map(|(id, _)| *id), caller.tenant);
        writers.iter().for_each(|writer| writer.note_waiting());
        let mut results = Vec::with_capacity(parts.len());
        let mut waiting = FuturesOrdered::new();
        for (n, slice) in parts.chunks(SLICE_PARTS).enumerate() {
            if n > 0 {
                tokio::task::yield_now().await;
            }
            let mut taken = Vec::from_iter(slice.iter().map(|(id, sums)| commit.take(*id, sums)));
            commit.make_visible(&mut Vec::from_iter(taken.iter_mut().flatten().filter_map(TakenPart::if_cached)));
            for ((id, _), part) in slice.iter().zip(taken) {
                if waiting.len() == MAX_WAITING_PARTS {
                    results.extend(waiting.next().await);
                }
                waiting.push_back(commit.end(*id, part));
            }
        }
        while let Some(result) = waiting.next().await {
            results.push(result);
        }
        writers.iter().for_each(|writer| writer.note_progress(self.clock.monotonic()));
        results
    }
}

/// A complete part, whose reservation ends with its commit.
struct TakenPart {
    reservation: Box<Reservation>,
    /// `None`: the bytes are stored already.
    published: Option<Result<PublishedPart>>,
}

impl TakenPart {
    fn if_cached(&mut self) -> Option<NewEntry<'_>> {
        let part = self.published.as_mut()?.as_mut().ok()?;
        (self.reservation.meta.durability != Durability::Durable).then_some((&self.reservation, part))
    }
}

/// A part that has its entry in the arena.
struct PublishedPart {
    meta: PartMeta,
    namespace: Arc<NamespaceRecord>,
    slot: SlotRef,
    place: Option<NvmePlace>,
    dirty: Option<DirtyPart>,
    /// The answer of the directory.
    inserted: Option<Result<Inserted>>,
}

/// A part on its way into the directory.
type NewEntry<'a> = (&'a Reservation, &'a mut PublishedPart);

/// One call of a client.
struct Commit<'a> {
    store: &'a BlockStore,
    caller: Caller,
    info: RequestInfo,
}

impl Commit<'_> {
    /// After an error, the reservation is as it was.
    fn take(&self, id: ReservationId, client_sums: &[u32]) -> Result<TakenPart> {
        let mut reservation = self.store.reservations.lock().take(id, self.caller.tenant)?;
        reservation.accept_lent(client_sums);
        let written = reservation.written;
        let wanted = reservation.meta.len;
        if reservation.slot.is_some() && written != wanted {
            self.store.reservations.lock().give_back(id, reservation);
            return Err(Error::new(ErrorKind::WrongSize, "the part is not complete; write the rest, then commit")
                .with("written", written)
                .with("bytes", wanted));
        }
        let published = reservation.slot.take().map(|slot| self.publish(&mut reservation, slot, client_sums));
        Ok(TakenPart { reservation, published })
    }

    fn publish(&self, reservation: &mut Reservation, slot: Reserved, client_sums: &[u32]) -> Result<PublishedPart> {
        let store = self.store;
        let PartMeta { durability, retained_by, .. } = &reservation.meta;
        let promise = store.promises.promise_now(*durability, *retained_by, reservation.ttl);
        let mut meta = reservation.meta.clone().promised(promise);
        let peaks = reservation.sums.peaks;
        // The checksums were computed while the bytes were written into the slot. Since then, only the writer of this
        // reservation could have changed it.
        meta.sums = std::mem::take(&mut reservation.sums).finish();
        if !client_sums.is_empty() && client_sums != meta.sums.as_slice() {
            let what =
                "the checksums of the client do not match the received bytes; put again, with the CRC-32 of zlib";
            return Err(Error::new(ErrorKind::Checksum, what));
        }
        if let Some(values) = &reservation.values {
            values.check(slot.bytes()?, peaks)?;
        }
        let namespace = store.views.get(self.caller.tenant, meta.handle.namespace).ok();
        let namespace = namespace.filter(|n| n.weights_version == meta.handle.weights_version).ok_or_else(|| {
            Error::new(ErrorKind::StaleWeights, "the weights of this namespace changed during the put")
        })?;
        // The bytes must be complete before the entry makes them visible.
        let published = slot.publish(&meta);
        failpoint::at("commit.published");
        let slot = published?;
        let dirty = (*durability != Durability::Durable && store.has_nvme()).then(|| {
            store.write_queue.note_put();
            store.write_queue.keep_in_dram(&meta)
        });
        Ok(PublishedPart { meta, namespace, slot, place: None, dirty, inserted: None })
    }

    fn info_of(&self, reservation: &Reservation) -> RequestInfo {
        RequestInfo { priority: reservation.priority.or(self.info.priority), ..self.info }
    }

    /// Adds parts to the directory, in their order.
    fn make_visible(&self, parts: &mut [NewEntry<'_>]) {
        let mut events = Vec::with_capacity(parts.len());
        for is_last_attempt in [false, true] {
            let joined = self.join_blocks(&mut parts[events.len()..]);
            events.extend(joined);
            let rest = &mut parts[events.len()..];
            let Some((_, first)) = rest.first() else { break };
            let directory = self.store.storage.directory.lock();
            // Another rank may have stored the blocks while this one waited for the lock.
            if is_last_attempt || !UncountedCopy::can_join(&directory, &first.meta) {
                events.extend(self.insert(directory, rest));
                break;
            }
        }
        for ((reservation, part), event) in parts.iter().zip(events) {
            let Some(event) = event else { continue };
            event.publish_stored(&part.meta, reservation.parent_key.clone(), Arc::clone(&reservation.token_ids));
            self.store.counters.put_parts.one();
            self.store.counters.put_bytes.add(u64::from(part.meta.len));
            self.store.dram_evictor.part_added();
        }
    }

    /// Adds the first parts under the shared lock, as long as other ranks have stored their blocks. Returns their events.
    fn join_blocks(&self, parts: &mut [NewEntry<'_>]) -> Vec<Option<PendingEvent>> {
        let has_siblings = |PublishedPart { meta, namespace, .. }: &PublishedPart| {
            namespace.layout.parts_at(meta.index).nth(1).is_some()
        };
        if !parts.first().is_some_and(|(_, part)| has_siblings(part)) {
            return Vec::new();
        }
        self.store.storage.directory.share(|directory| {
            warm_for_change(directory, parts.iter().map(|(_, part)| &part.meta.id.digest));
            let join = |(_, part): &mut NewEntry<'_>| {
                let copy = UncountedCopy::join(directory, &part.meta, &part.namespace.layout, part.slot)?;
                part.inserted = Some(Ok(Inserted::Stored));
                let event =
                    self.store.journal.record(&part.meta.id.digest, HistoryEvent::Stored, None, Tier::Dram, None);
                Some((copy, Some(event)))
            };
            parts.iter_mut().map_while(join).unzip::<_, _, Vec<_>, _>()
        })
    }

    /// Returns an event for each part that was new.
    fn insert(&self, mut directory: DirectoryGuard<'_>, parts: &mut [NewEntry<'_>]) -> Vec<Option<PendingEvent>> {
        let store = self.store;
        let now = self.store.clock.policy();
        warm_for_change(&directory, parts.iter().map(|(_, part)| &part.meta.id.digest));
        for (reservation, PublishedPart { meta, namespace, slot, place, inserted, .. }) in parts.iter_mut() {
            let result =
                directory.insert(meta, &namespace.layout, Placed::Upper(*slot), &self.info_of(reservation), now);
            match (inserted.insert(result), place) {
                (Ok(Inserted::Stored), Some(place)) => drop(directory.set_place(&meta.id, meta.version, *place)),
                (Ok(Inserted::Exists { durability: Durability::Durable, .. }), _) => store.unsaved.note(&meta.id),
                _ => {}
            }
        }
        let mut journal = store.journal.take_over(directory);
        let record = |(_, part): &NewEntry<'_>| {
            let is_new = matches!(part.inserted, Some(Ok(Inserted::Stored)));
            is_new.then(|| journal.record(&part.meta.id.digest, HistoryEvent::Stored, None, Tier::Dram, None))
        };
        parts.iter().map(record).collect()
    }

    async fn end(&self, id: ReservationId, taken: Result<TakenPart>) -> (ReservationId, Result<CommittedPart>) {
        let TakenPart { reservation, published } = match taken {
            Ok(taken) => taken,
            Err(error) => return (id, Err(error)),
        };
        let result = match published {
            None => self.raise(&reservation).await,
            Some(Ok(part)) => {
                let result = self.store_part(&reservation, part).await;
                failpoint::at("commit.visible");
                result
            }
            Some(Err(error)) => Err(error),
        };
        self.store.reservations.lock().finish(id);
        if result.is_err() {
            self.store.counters.put_refused_parts.one();
        }
        (id, result)
    }

    async fn store_part(&self, reservation: &Reservation, mut part: PublishedPart) -> Result<CommittedPart> {
        let store = self.store;
        let durability = reservation.meta.durability;
        // A durable part becomes visible only when it is durable. Otherwise a client could depend on a part that a power cut
        // removes.
        let mut raised = None;
        while durability == Durability::Durable && part.inserted.is_none() && raised.is_none() {
            let (claim, found) = store.claims.claim(part.meta.id).await;
            // Another put may have stored the part since this one was reserved. Writing this one now would replace the other one
            // in the NVMe index.
            if found.is_some() {
                drop(claim);
                // If that part is evicted before it is durable, this one takes its place.
                let result = self.raise(reservation).await;
                raised = (result.is_ok() || !self.is_gone(reservation)).then_some(result);
                continue;
            }
            match store.nvme_writer.put_nvme(&claim, &part.meta, part.slot, WriteGoal::Durable).await {
                Ok((place, _grant)) => {
                    part.place = Some(place);
                    self.make_visible(&mut [(reservation, &mut part)]);
                }
                Err(error) => part.inserted = Some(Err(error)),
            }
        }
        let PublishedPart { meta, slot, place, dirty, inserted, .. } = part;
        if let Some(Ok(Inserted::Stored)) = inserted {
            if let Some(dirty) = dirty {
                store.held.push(&meta, slot, reservation.keep, dirty, &self.info_of(reservation)).await;
            }
            return Ok(CommittedPart { version: meta.version, durability, superseded: false });
        }
        store.storage.drop_copies(&meta, slot, place).await;
        inserted.transpose()?;
        // This put has lost against another one of the same part. The stored bytes stay, with the higher one of both durabilities.
        store.counters.put_superseded_parts.one();
        let raised = match raised {
            Some(raised) => raised,
            None => self.raise(reservation).await,
        };
        Ok(CommittedPart { superseded: true, ..raised? })
    }

    fn is_gone(&self, reservation: &Reservation) -> bool {
        self.store.storage.locate(&reservation.meta.id).is_none()
    }

    /// Adds the promise of a put to a stored part.
    async fn raise(&self, reservation: &Reservation) -> Result<CommittedPart> {
        let PartMeta { id, handle, retained_by, .. } = reservation.meta;
        let gone =
            || Error::new(ErrorKind::Expired, "the part was removed before its durability was raised; put it again");
        let found = self.store.storage.locate(&id).ok_or_else(gone)?;
        let promise = self.store.promises.promise_now(reservation.meta.durability, retained_by, reservation.ttl);
        if reservation.meta.durability == Durability::Durable {
            let made = self.store.nvme_writer.make_durable(handle, id, promise).await;
            // The client has the bytes, so it can put an evicted part again at once.
            made.map_err(
                |error| if error.kind() == ErrorKind::Full && self.is_gone(reservation) { gone() } else { error },
            )?;
        } else {
            self.store
                .storage
                .directory
                .lock()
                .promises_mut()
                .raise_durability(&id, found.version, promise)
                .ok_or_else(gone)?;
            self.store.promises.save_promise(handle, id).await?;
        }
        Ok(CommittedPart {
            version: found.version,
            durability: reservation.meta.durability.max(found.durability),
            superseded: false,
        })
    }
}
