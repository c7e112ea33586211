//! Finds the object that has a block, without a request.
//!
//! The index has 8 bytes of each digest. If they are those of another block, a lookup reports a hit and its get a miss: a loaded
//! part is stored under its own key.

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;

use kvkeep_core::{Digest, Handle};

use crate::inventory::ArchivedObject;
use crate::names::ObjectName;

/// The location of a block.
#[derive(Clone, Debug)]
pub struct ArchivedBlock {
    /// An object that has the block.
    pub object: Arc<ArchivedObject>,
    /// The number of blocks before it in the object.
    pub offset: u32,
}

struct IndexedObject {
    object: Arc<ArchivedObject>,
    handle: Handle,
    digests: Arc<[u64]>,
}

/// The archived blocks of the namespaces that this cluster has, with their current weights.
#[derive(Default)]
pub struct BlockIndex {
    /// The offset for each digest and number of an object. Several objects can have the same block.
    blocks: BTreeMap<(u64, u32), u32>,
    objects: HashMap<u32, IndexedObject>,
    numbers: HashMap<ObjectName, u32>,
    last_number: u32,
}

impl BlockIndex {
    /// Returns the number of blocks. A block counts once for each of its objects.
    pub fn blocks(&self) -> usize {
        self.blocks.len()
    }

    /// Returns the locations of a block, the newest one first.
    pub fn find(&self, handle: Handle, digest: &Digest) -> impl Iterator<Item = ArchivedBlock> {
        let hash = digest.as_table_hash();
        self.blocks.range((hash, 0)..=(hash, u32::MAX)).rev().filter_map(move |((_, number), offset)| {
            let indexed = self.objects.get(number).filter(|indexed| indexed.handle == handle)?;
            Some(ArchivedBlock { object: Arc::clone(&indexed.object), offset: *offset })
        })
    }

    /// Returns the handle for which an object is in the index, and the hashes of its digests.
    pub(crate) fn of_object(&self, name: &ObjectName) -> Option<(Handle, Arc<[u64]>)> {
        self.numbers
            .get(name)
            .map(|number| &self.objects[number])
            .map(|indexed| (indexed.handle, Arc::clone(&indexed.digests)))
    }

    pub(crate) fn insert(&mut self, object: &Arc<ArchivedObject>, handle: Handle, digests: Arc<[u64]>) {
        self.remove(&object.name);
        self.last_number = self.last_number.wrapping_add(1);
        let number = self.last_number;
        self.blocks.extend(digests.iter().map(|hash| (*hash, number)).zip(0..));
        self.numbers.insert(object.name, number);
        self.objects.insert(number, IndexedObject { object: Arc::clone(object), handle, digests });
    }

    pub(crate) fn remove(&mut self, name: &ObjectName) {
        let Some((number, indexed)) = self.numbers.remove(name).and_then(|number| self.objects.remove_entry(&number))
        else {
            return;
        };
        for hash in indexed.digests.iter() {
            self.blocks.remove(&(*hash, number));
        }
    }
}
