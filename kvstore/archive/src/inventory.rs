//! The objects that the archive has, as this node has last seen them. No I/O.
//!
//! ```text
//! upload 1     A ── B*                      * has the properties and the new token ids of the session
//! upload 2          └── C ── D*             each object names the one with the block before its first one
//! upload 3     └─────────────── E*          after a truncation within A: the copy is A and E now. B, C and D become orphans
//! ```
//! Token ids form a second chain in the same way.
//!
//! The copy of a session is the chain of the `*` with the newest state in which no object is missing. So an interrupted upload leaves
//! the former copy valid, and neither two uploads at the same time nor one that arrives late can damage it.

use std::collections::{BTreeMap, HashSet};
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Instant;

use kvkeep_core::session::SessionId;
use kvkeep_core::{Error, ErrorKind, Handle};
use kvkeep_crypto::KeyId;

use crate::names::{CopyId, NameHash, ObjectName, Scope};
use crate::object::{ArchivedSession, ObjectDescription, ObjectIndex, Section};

/// An object whose head was read.
#[derive(Debug)]
pub struct ArchivedObject {
    /// Its name.
    pub name: ObjectName,
    /// Its description.
    pub description: ObjectDescription,
    /// The number of its blocks.
    pub blocks: u32,
    /// Their size before the compression.
    pub part_bytes: u64,
    /// The data key that encrypts it.
    pub(crate) key: Option<KeyId>,
    /// The sections with the token ids of its session.
    pub(crate) tokens: Vec<Section>,
    previous: Option<ObjectName>,
    previous_text: Option<ObjectName>,
    is_damaged: AtomicBool,
}

impl ArchivedObject {
    pub(crate) fn new(
        name: ObjectName,
        description: ObjectDescription,
        index: &ObjectIndex,
        key: Option<KeyId>,
    ) -> Self {
        Self {
            name,
            blocks: index.blocks.len() as u32,
            part_bytes: index.part_sections().map(|section| u64::from(section.len)).sum(),
            key,
            tokens: index.tokens.clone(),
            previous: description.previous.as_deref().and_then(ObjectName::parse),
            previous_text: description.text.as_ref().and_then(|text| ObjectName::parse(text.previous.as_deref()?)),
            description,
            is_damaged: AtomicBool::new(false),
        }
    }

    /// Returns whether this node has found damage in it.
    pub fn is_damaged(&self) -> bool {
        self.is_damaged.load(Ordering::Relaxed)
    }

    pub(crate) fn set_damaged(&self) {
        self.is_damaged.store(true, Ordering::Relaxed);
    }

    /// Returns the indexes of its token ids in their session.
    pub fn token_range(&self) -> Range<u64> {
        let ObjectDescription { text, session, .. } = &self.description;
        text.as_ref().map_or(0..session.as_ref().map_or(0, |session| session.tokens), |text| text.first..text.end)
    }

    fn end(&self) -> u32 {
        self.description.first_block + self.blocks
    }
}

/// The archived blocks of a namespace that clients of this cluster can use.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CurrentBlocks {
    /// The handle of the clients.
    pub handle: Handle,
    /// Their weights.
    pub weights_id: String,
    /// An operator has dropped the blocks of all objects that were written until this time. 0: never.
    pub dropped_ms: u64,
}

impl CurrentBlocks {
    /// Returns whether the blocks of an object are among them.
    pub fn includes(&self, object: &ArchivedObject) -> bool {
        object.description.weights_id == self.weights_id && object.name.written_ms > self.dropped_ms
    }
}

/// An object in a chain.
#[derive(Clone, Debug)]
pub struct ChainLink {
    /// The object.
    pub object: Arc<ArchivedObject>,
    /// The number of its first blocks that belong to the chain.
    pub blocks: u32,
}

/// The archived state of a session.
#[derive(Clone, Debug)]
pub struct SessionCopy {
    /// The objects, from the first block on.
    pub links: Vec<ChainLink>,
    /// The last one of them.
    pub last: Arc<ArchivedObject>,
    /// The objects with its token ids, in order.
    pub text: Vec<Arc<ArchivedObject>>,
    /// The properties of the session.
    pub session: ArchivedSession,
}

impl SessionCopy {
    /// Returns the number of archived blocks.
    pub fn blocks(&self) -> u64 {
        self.last.end().into()
    }

    /// Returns whether this node has found damage in one of the objects.
    pub fn is_damaged(&self) -> bool {
        self.links.iter().any(|link| link.object.is_damaged()) || self.text.iter().any(|object| object.is_damaged())
    }

    /// Returns each of its objects once.
    pub fn objects(&self) -> Vec<&Arc<ArchivedObject>> {
        let mut all: Vec<_> = self.links.iter().map(|link| &link.object).chain(&self.text).collect();
        all.sort_by_key(|object| object.name);
        all.dedup_by_key(|object| object.name);
        all
    }
}

/// Sums over all objects.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct InventoryTotals {
    /// Objects.
    pub objects: u64,
    /// Their size.
    pub bytes: u64,
    /// The size of their parts before the compression.
    pub part_bytes: u64,
    /// Objects with prefixes.
    pub prefix_objects: u64,
    /// Their size.
    pub prefix_bytes: u64,
    /// Objects that are not encrypted.
    pub unencrypted_objects: u64,
    /// Objects whose head cannot be read. A folder that cannot be listed counts as one.
    pub unreadable_objects: u64,
    /// Those of them that need another master key.
    pub locked_objects: u64,
}

impl InventoryTotals {
    fn count(&mut self, name: &ObjectName, head: &ReadHead, with: fn(u64, u64) -> u64) {
        let Self {
            objects,
            bytes,
            part_bytes,
            prefix_objects,
            prefix_bytes,
            unencrypted_objects,
            unreadable_objects,
            locked_objects,
        } = self;
        for (sum, value) in [
            (objects, 1),
            (bytes, name.bytes),
            (part_bytes, head.as_ref().map_or(0, |object| object.part_bytes)),
            (prefix_objects, name.copy.is_prefixes().into()),
            (prefix_bytes, if name.copy.is_prefixes() { name.bytes } else { 0 }),
            (unencrypted_objects, head.as_ref().is_ok_and(|object| object.key.is_none()).into()),
            (unreadable_objects, head.is_err().into()),
            (locked_objects, head.as_ref().is_err_and(is_locked).into()),
        ] {
            *sum = with(*sum, value);
        }
    }
}

/// An object, or the reason why its head cannot be read.
pub(crate) type ReadHead = Result<Arc<ArchivedObject>, Error>;

/// Whether a head cannot be read because this node lacks its master key.
pub(crate) fn is_locked(error: &Error) -> bool {
    error.kind() == ErrorKind::Config
}

/// Whether an object whose head cannot be read may be intact: the storage refuses it, or it needs another key or version.
fn is_inaccessible(head: &ReadHead) -> bool {
    head.as_ref().is_err_and(|error| error.kind() != ErrorKind::Corrupt)
}

/// Returns the lowest name that an object in a folder can have.
fn first_name(folder: Option<Scope>) -> ObjectName {
    ObjectName::first_of(folder.map(|folder| folder.copy(0)).unwrap_or_default())
}

/// See the module.
#[derive(Default)]
pub struct Inventory {
    /// Each object, and the time since which it is known.
    objects: BTreeMap<ObjectName, (ReadHead, Instant)>,
    totals: InventoryTotals,
    /// Only a simulation sets this.
    pub(crate) prefers_last_upload: bool,
    /// The folders that their last listing could not read, and why. They may have any object.
    pub(crate) unlisted: BTreeMap<Scope, Error>,
}

impl Inventory {
    /// Returns the sums over the objects in these folders.
    pub fn totals_of(&self, folders: &[Scope]) -> InventoryTotals {
        let mut totals = InventoryTotals::default();
        let objects = folders.iter().flat_map(|folder| self.within(Some(*folder)));
        objects.for_each(|(name, head)| totals.count(name, head, u64::wrapping_add));
        totals
    }

    /// Returns the sums over all objects.
    pub fn totals(&self) -> InventoryTotals {
        let unreadable_objects = self.totals.unreadable_objects + self.unlisted.len() as u64;
        InventoryTotals { unreadable_objects, ..self.totals }
    }

    /// Returns why a folder, or that of its namespace, could not be listed.
    pub fn why_unlisted(&self, folder: Scope) -> Option<&Error> {
        self.unlisted.get(&folder).or_else(|| self.unlisted.get(&folder.of_namespace()))
    }

    /// Returns the head of an object, or why it cannot be read.
    pub fn get(&self, name: &ObjectName) -> Option<&ReadHead> {
        self.objects.get(name).map(|(head, _)| head)
    }

    pub(crate) fn insert(&mut self, name: ObjectName, head: ReadHead, now: Instant) {
        self.remove(&name);
        self.totals.count(&name, &head, u64::wrapping_add);
        self.objects.insert(name, (head, now));
    }

    /// Returns an inventory with some objects of one folder.
    pub(crate) fn part(&self, folder: Scope, is_wanted: impl Fn(&ObjectName) -> bool) -> Self {
        let mut part = Self::default();
        part.unlisted.extend(self.why_unlisted(folder).map(|why| (folder, why.clone())));
        let objects = self.objects.range(first_name(Some(folder))..).take_while(|(name, _)| folder.contains(name.copy));
        objects
            .filter(|(name, _)| is_wanted(name))
            .for_each(|(name, (head, at))| part.insert(*name, head.clone(), *at));
        part
    }

    pub(crate) fn remove(&mut self, name: &ObjectName) {
        if let Some((head, _)) = self.objects.remove(name) {
            self.totals.count(name, &head, u64::wrapping_sub);
        }
    }

    /// Returns the objects in a folder, or all, in the order of their names. An error is the reason why a head cannot be read.
    pub fn within(&self, scope: Option<Scope>) -> impl Iterator<Item = (&ObjectName, &ReadHead)> {
        let from = self.objects.range(first_name(scope)..);
        from.take_while(move |(name, _)| scope.is_none_or(|scope| scope.contains(name.copy)))
            .map(|(name, (head, _))| (name, head))
    }

    /// Returns the objects in a folder that were known before this time.
    pub(crate) fn known_before(&self, folder: Scope, time: Instant) -> impl Iterator<Item = ObjectName> {
        self.known_between(Some(folder), Some(folder), time)
    }

    /// The same for all folders from `first` to `last`.
    pub(crate) fn known_between(
        &self,
        first: Option<Scope>,
        last: Option<Scope>,
        time: Instant,
    ) -> impl Iterator<Item = ObjectName> {
        let objects = self.objects.range(first_name(first)..);
        let within = objects.take_while(move |(name, _)| last.is_none_or(|last| name.copy.scope() <= last));
        within.filter(move |(_, (_, since))| *since < time).map(|(name, _)| *name)
    }

    /// Returns the time of the last attempt to read the head of a known object.
    pub(crate) fn read_at(&self, name: &ObjectName) -> Option<Instant> {
        self.objects.get(name).map(|(_, at)| *at)
    }

    /// Fails if a folder has an object that was written after this time, and that may be intact although it cannot be read. It can
    /// have a newer state of its session.
    ///
    /// # Errors
    /// The reason why it cannot be read.
    pub fn check_accessible(&self, folder: Scope, uid: Option<u64>, after_ms: u64) -> Result<(), Error> {
        self.why_unlisted(folder).map_or(Ok(()), |error| Err(error.clone()))?;
        let objects = self.within(Some(folder)).take_while(|_| self.totals.unreadable_objects > 0);
        let mut newer =
            objects.filter(|(name, _)| name.written_ms > after_ms && uid.is_none_or(|uid| uid == name.copy.uid));
        match newer.find(|(_, head)| is_inaccessible(head)) {
            Some((name, Err(error))) => Err(error.clone().with("object", name)),
            _ => Ok(()),
        }
    }

    /// Returns the copy in a folder that was written last.
    pub fn newest_copy(&self, folder: Scope) -> Option<SessionCopy> {
        let copies = self.copy_ids(Some(folder)).into_iter().filter_map(|id| self.copy(id));
        copies.max_by_key(|copy| copy.last.name.written_ms)
    }

    /// As [`Self::newest_copy`], for a client. Neither an older state nor none at all may take the place of one that cannot be read.
    ///
    /// # Errors
    /// `Corrupt` if a later upload is damaged or lacks an object; as [`Self::check_accessible`].
    pub fn certain_copy(&self, folder: Scope) -> Result<Option<SessionCopy>, Error> {
        let newest = self.newest_copy(folder);
        let after_ms = newest.as_ref().map_or(0, |copy| copy.last.name.written_ms);
        self.check_accessible(folder, None, after_ms)?;
        let is_better = |name: &ObjectName, state: &ArchivedSession| match &newest {
            Some(copy) if copy.last.name.copy == name.copy => state.order() > copy.session.order(),
            _ => name.written_ms > after_ms,
        };
        let lost = self.within(Some(folder)).find(|(name, head)| match head {
            Ok(object) => object.description.session.as_ref().is_some_and(|state| is_better(name, state)),
            Err(_) => name.written_ms > after_ms,
        });
        let Some((name, _)) = lost else { return Ok(newest) };
        // An object that is only refused is not lost.
        self.check_accessible(folder, Some(name.copy.uid), 0)?;
        let message = "the newest archived state of the session is damaged or incomplete: `kvkeep archive restore` restores an older one \
                       if there is one, or delete the session";
        Err(Error::new(ErrorKind::Corrupt, message).with("object", name))
    }

    /// Returns the ids of the sessions in a folder, or of all, in order.
    pub fn copy_ids(&self, scope: Option<Scope>) -> Vec<CopyId> {
        let mut ids: Vec<_> = self.within(scope).map(|(name, _)| name.copy).filter(|id| !id.is_prefixes()).collect();
        ids.dedup();
        ids
    }

    /// Returns the objects of a copy, the newest one first.
    pub fn newest_first(&self, id: CopyId) -> impl Iterator<Item = (&ObjectName, &ReadHead)> {
        let last = ObjectName { written_ms: u64::MAX, ..ObjectName::first_of(id) };
        self.objects.range(ObjectName::first_of(id)..=last).rev().map(|(name, (head, _))| (name, head))
    }

    /// Returns the objects with all blocks up to the last one of this object. `None`: one is missing.
    fn chain(&self, last: &Arc<ArchivedObject>) -> Option<Vec<ChainLink>> {
        let (mut links, mut object) = (vec![ChainLink { object: Arc::clone(last), blocks: last.blocks }], last);
        while object.description.first_block > 0 {
            let end = object.description.first_block;
            object = self.get(&object.previous.filter(|name| name.copy == last.name.copy)?)?.as_ref().ok()?;
            let blocks = end
                .checked_sub(object.description.first_block)
                .filter(|blocks| (1..=object.blocks).contains(blocks))?;
            links.push(ChainLink { object: Arc::clone(object), blocks });
        }
        links.reverse();
        Some(links)
    }

    /// Returns the objects with all token ids up to the last one of this object. `None`: one is missing.
    fn text_chain(&self, last: &Arc<ArchivedObject>) -> Option<Vec<Arc<ArchivedObject>>> {
        let (mut chain, mut object) =
            (Vec::from_iter((!last.token_range().is_empty()).then(|| Arc::clone(last))), last);
        while let end @ 1.. = object.token_range().start {
            object = self.get(&object.previous_text.filter(|name| name.copy == last.name.copy)?)?.as_ref().ok()?;
            let range = object.token_range();
            chain.push((range.end == end && !range.is_empty()).then(|| Arc::clone(object))?);
        }
        chain.reverse();
        Some(chain)
    }

    /// Returns the last objects of the uploads of a session, that with the newest state first.
    pub fn states(&self, id: CopyId) -> impl Iterator<Item = (&Arc<ArchivedObject>, &ArchivedSession)> {
        let objects = self.newest_first(id).filter_map(|(_, head)| head.as_ref().ok());
        let mut states: Vec<_> = objects.filter_map(|last| Some((last, last.description.session.as_ref()?))).collect();
        states.sort_by_key(|(_, session)| {
            std::cmp::Reverse((!self.prefers_last_upload).then_some((session.order(), !session.omits_blocks)))
        });
        states.into_iter()
    }

    /// Returns the newest state of a session, even if an object of it is missing.
    pub fn last_state(&self, id: CopyId) -> Option<&ArchivedSession> {
        self.states(id).next().map(|(_, session)| session)
    }

    /// Returns the states of a session that still have all their objects, the newest one first.
    pub fn copies(&self, id: CopyId) -> impl Iterator<Item = SessionCopy> {
        self.states(id).filter_map(|(last, session)| {
            Some(SessionCopy {
                links: self.chain(last)?,
                text: self.text_chain(last)?,
                session: session.clone(),
                last: Arc::clone(last),
            })
        })
    }

    /// Returns the archived state of a session.
    pub fn copy(&self, id: CopyId) -> Option<SessionCopy> {
        self.copies(id).next()
    }

    /// Returns the last object of the newest upload of a session, and the id of the session, if an object before it is missing.
    pub fn broken_upload(&self, id: CopyId) -> Option<(ObjectName, SessionId)> {
        let (last, session) = self.states(id).next()?;
        self.chain(last).and(self.text_chain(last)).is_none().then(|| (last.name, session.id.clone()))
    }

    /// Returns the chain that the next upload of a session continues. It includes the objects of an interrupted upload.
    pub(crate) fn newest_chain(&self, id: CopyId) -> Vec<ChainLink> {
        self.newest_first(id).find_map(|(_, head)| self.chain(head.as_ref().ok()?)).unwrap_or_default()
    }

    /// Returns the objects of a session that nobody needs. `exists`: the cluster has the session.
    ///
    /// All nodes have seen the objects that were written before `young_ms`. The newest sound copy among them is *settled*. A node can still
    /// continue it, or any newer object. So an orphan is older than that copy, and is in none of these chains. An
    /// inaccessible object stays, and so do all objects that its chain can have.
    pub fn orphans(&self, id: CopyId, young_ms: u64, exists: bool) -> Vec<ObjectName> {
        if self.why_unlisted(id.scope()).is_some() {
            return Vec::new();
        }
        let Some(settled) = self.copies(id).find(|copy| copy.last.name.written_ms < young_ms && !copy.is_damaged())
        else {
            // If no upload has ever ended, and none will, the blocks have no session id.
            let is_abandoned = |(name, head): (&ObjectName, &ReadHead)| {
                !exists
                    && name.written_ms < young_ms
                    && head.as_ref().is_ok_and(|object| object.description.session.is_none())
            };
            let names = self.newest_first(id).map(|(name, _)| *name);
            return if self.newest_first(id).all(is_abandoned) { names.collect() } else { Vec::new() };
        };
        let (newer, older): (Vec<_>, Vec<_>) = self.newest_first(id).partition(|(name, head)| {
            // The name of a newer state can have the earlier time.
            let state = head.as_ref().ok().and_then(|object| object.description.session.as_ref());
            **name >= settled.last.name || state.is_some_and(|state| state.order() > settled.session.order())
        });
        let hides_chain = newer.iter().any(|(_, head)| is_inaccessible(head));
        let reached = |previous: fn(&ArchivedObject) -> Option<ObjectName>| {
            let mut needed = HashSet::new();
            for (_, head) in &newer {
                let mut next = head.as_deref().ok().and_then(previous);
                while let Some(name) = next.filter(|name| needed.insert(*name)) {
                    next = self.get(&name).and_then(|head| previous(head.as_ref().ok()?));
                }
            }
            needed
        };
        let needed = &reached(|object| object.previous) | &reached(|object| object.previous_text);
        let older = older.into_iter().filter(|_| !hides_chain).take_while(|(_, head)| !is_inaccessible(head));
        older.map(|(name, _)| *name).filter(|name| !needed.contains(name)).collect()
    }

    /// Returns the objects with prefixes that were written before `expired_ms`, and the oldest ones beyond `max_bytes`.
    pub fn surplus_prefixes(&self, expired_ms: u64, max_bytes: u64) -> Vec<ObjectName> {
        let mut prefixes: Vec<_> =
            self.objects.keys().filter(|name| name.copy.session == NameHash::PREFIXES).copied().collect();
        prefixes.sort_by_key(|name| std::cmp::Reverse(name.written_ms));
        let mut bytes = 0u64;
        prefixes.retain(|name| {
            bytes = bytes.saturating_add(name.bytes);
            bytes > max_bytes || name.written_ms < expired_ms
        });
        prefixes
    }
}

#[cfg(test)]
mod tests {
    use kvkeep_core::Durability;
    use proptest::prelude::*;

    use super::*;
    use crate::object::BlockEntry;

    const ID: CopyId = CopyId { namespace: NameHash([1; 16]), session: NameHash([2; 16]), uid: 3 };
    const GRACE_MS: u64 = 6;

    /// An object that continues the first `kept` blocks of a chain.
    fn object(chain: &[ChainLink], kept: u32, blocks: u32, is_last: bool, written_ms: u64) -> Arc<ArchivedObject> {
        let session = ArchivedSession {
            id: SessionId::new("s").unwrap(),
            open: true,
            finished: false,
            durability: Durability::Durable,
            ttl_ms: 0,
            priority: 0,
            attributes: BTreeMap::new(),
            branches: Vec::new(),
            omits_blocks: false,
            parent: None,
            created_ms: 0,
            changed_ms: written_ms,
            appends: 0,
            blocks: (kept + blocks).into(),
            tokens: 0,
        };
        let previous = chain
            .iter()
            .rfind(|link| link.object.description.first_block < kept)
            .map(|link| link.object.name.to_string());
        let description = ObjectDescription {
            first_block: kept,
            previous,
            session: is_last.then_some(session),
            ..crate::object::tests::description()
        };
        let block = BlockEntry { key: vec![1], index: 0, has_parent: true, parts: Vec::new() };
        let index = ObjectIndex { blocks: vec![block; blocks as usize], ..Default::default() };
        Arc::new(ArchivedObject::new(
            ObjectName { written_ms, bytes: 10, ..ObjectName::first_of(ID) },
            description,
            &index,
            None,
        ))
    }

    proptest! {
        /// Each step is an upload by a node whose view is up to half of the grace time old. Then all orphans are deleted.
        #[test]
        fn deleting_orphans_never_breaks_the_last_upload_and_leaves_only_its_chain_in_the_end(
            steps in prop::collection::vec((0..=GRACE_MS as usize / 2, 0u32..4, 0u32..4, any::<bool>()), 1..60),
        ) {
            let (mut inventory, mut views, mut acknowledged) = (Inventory::default(), vec![Vec::new()], None);
            let delete_orphans = |inventory: &mut Inventory, now_ms: u64| {
                inventory.orphans(ID, now_ms.saturating_sub(GRACE_MS), true).iter().for_each(|name| inventory.remove(name));
            };
            for (now_ms, (age, cut, blocks, is_last)) in (1..).zip(steps.into_iter().chain([(0, 0, 1, true)])) {
                let view: &Vec<ChainLink> = &views[views.len().saturating_sub(age + 1)];
                let kept = view.iter().map(|link| link.blocks).sum::<u32>().saturating_sub(cut);
                let new = object(view, kept, blocks, is_last, now_ms);
                acknowledged = is_last.then_some((new.name, u64::from(kept + blocks))).or(acknowledged);
                inventory.insert(new.name, Ok(new), Instant::now());
                delete_orphans(&mut inventory, now_ms);
                prop_assert_eq!(inventory.copy(ID).map(|copy| (copy.last.name, copy.blocks())), acknowledged);
                views.push(inventory.newest_chain(ID));
            }
            delete_orphans(&mut inventory, 1000);
            let objects = inventory.copy(ID).unwrap().links.len() as u64;
            prop_assert_eq!((inventory.totals().objects, inventory.totals().bytes), (objects, 10 * objects));
        }
    }

    #[test]
    fn a_missing_object_leaves_the_former_copy_and_makes_nothing_an_orphan() {
        let mut inventory = Inventory::default();
        let mut names = Vec::new();
        for (written_ms, kept, is_last) in [(1, 0, true), (2, 2, false), (3, 4, true)] {
            let new = object(&inventory.newest_chain(ID), kept, 2, is_last, written_ms);
            names.push(new.name);
            inventory.insert(new.name, Ok(new), Instant::now());
        }
        inventory.remove(&names[1]);
        assert_eq!((inventory.copy(ID).unwrap().blocks(), inventory.orphans(ID, 100, false)), (2, Vec::new()));
        inventory.remove(&names[0]);
        assert!(inventory.copy(ID).is_none() && inventory.orphans(ID, 100, false).is_empty());
    }

    #[test]
    fn an_old_state_that_arrives_late_is_not_the_copy_and_a_lost_object_is_an_error_for_clients() {
        let mut inventory = Inventory::default();
        let (old, new) = (object(&[], 0, 2, true, 1), object(&[], 0, 4, true, 2));
        let late = ObjectName { written_ms: 3, ..old.name };
        let index = ObjectIndex::default();
        inventory.insert(new.name, Ok(Arc::clone(&new)), Instant::now());
        inventory.insert(
            late,
            Ok(Arc::new(ArchivedObject::new(late, old.description.clone(), &index, None))),
            Instant::now(),
        );
        assert_eq!(inventory.certain_copy(ID.scope()).unwrap().unwrap().blocks(), 4);
        assert!(!inventory.orphans(ID, 100, false).contains(&new.name));

        let last = object(&inventory.copy(ID).unwrap().links, 4, 1, true, 4);
        inventory.insert(last.name, Ok(last), Instant::now());
        inventory.remove(&new.name);
        assert_eq!(inventory.certain_copy(ID.scope()).unwrap_err().kind(), ErrorKind::Corrupt);
    }

    #[test]
    fn a_refused_object_and_its_predecessors_are_no_orphans() {
        let mut inventory = Inventory::default();
        let mut names = Vec::new();
        for (written_ms, kept) in [(1, 0), (2, 2), (3, 0), (4, 0)] {
            let new = object(&inventory.newest_chain(ID), kept, 2, true, written_ms);
            names.push(new.name);
            inventory.insert(new.name, Ok(new), Instant::now());
        }
        inventory.insert(names[1], Err(Error::new(ErrorKind::Unavailable, "refused")), Instant::now());
        assert_eq!(inventory.orphans(ID, 100, true), [names[2]]);
        assert_eq!(
            [1, 2].map(|after_ms| inventory.check_accessible(ID.scope(), None, after_ms).is_ok()),
            [false, true]
        );
    }

    #[test]
    fn an_upload_that_never_ended_is_an_orphan_once_its_session_is_gone() {
        let (mut inventory, new) = (Inventory::default(), object(&[], 0, 2, false, 5));
        inventory.insert(new.name, Ok(Arc::clone(&new)), Instant::now());
        let orphans = [(100, true), (5, false), (100, false)]
            .map(|(young_ms, exists)| inventory.orphans(ID, young_ms, exists).len());
        assert_eq!(orphans, [0, 0, 1]);
    }
}
