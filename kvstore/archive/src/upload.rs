//! Writes the new blocks of a session or a prefix as objects.
//!
//! Lower bound for 1 GiB: 32 requests, and one pass for the compression. Encryption and the signature of S3 add one pass each.

use std::sync::Arc;

use bytes::Bytes;
use kvkeep_codec::Encoding;
use kvkeep_core::session::text::AppendedTokens;
use kvkeep_core::{Digest, Error, ErrorKind, Handle, Key, PartMeta, Result};
use kvkeep_crypto::KeyId;
use tokio::sync::MutexGuard;

use crate::archive::Archive;
use crate::inventory::{ArchivedObject, ChainLink, CurrentBlocks};
use crate::known_folders::FolderHold;
use crate::names::{CopyId, ObjectName};
use crate::object::{ArchivedSession, ObjectBuilder, ObjectDescription, TextSpan};

/// An object is written when it has this many parts, so that its head stays small.
const MAX_OBJECT_PARTS: usize = 32_768;

impl Archive {
    /// Returns how many of the first blocks of a session are archived already, and the object with the last one of them.
    ///
    /// # Errors
    /// If a request fails.
    pub async fn archived_blocks(
        &self,
        id: CopyId,
        current: &CurrentBlocks,
        digests: &[Digest],
    ) -> Result<(u32, Option<ObjectName>)> {
        let (newest, copy) = {
            let inventory = self.inventory();
            (inventory.newest_chain(id), inventory.copy(id))
        };
        let common = self.common_blocks(&newest, current, digests).await?;
        // The newest object can belong to a late upload of an older state.
        match copy.filter(|copy| copy.blocks() > common.0.into()) {
            Some(copy) => Ok(common.max(self.common_blocks(&copy.links, current, digests).await?)),
            None => Ok(common),
        }
    }

    /// As [`Self::archived_blocks`], for any chain.
    ///
    /// # Errors
    /// If a request fails.
    pub async fn common_blocks(
        &self,
        chain: &[ChainLink],
        current: &CurrentBlocks,
        digests: &[Digest],
    ) -> Result<(u32, Option<ObjectName>)> {
        let (mut blocks, mut last) = (0, None);
        for link in chain {
            if link.object.is_damaged() || !current.includes(&link.object) {
                break;
            }
            let hashes = self.hashes_of(&link.object, current.handle).await?;
            let pairs = hashes.iter().take(link.blocks as usize).zip(&digests[blocks as usize..]);
            let equal = pairs.take_while(|(hash, digest)| **hash == digest.as_table_hash()).count() as u32;
            (blocks, last) = (blocks + equal, if equal > 0 { Some(link.object.name) } else { last });
            if equal < link.blocks {
                break;
            }
        }
        Ok((blocks, last))
    }

    /// Begins an upload. `first` describes its first object, and `parent_key` is the key of the block before it.
    ///
    /// # Errors
    /// `Full` for a prefix at `archive.max_objects`; `Config` if a master key is missing; errors of requests.
    pub async fn upload(
        &self,
        id: CopyId,
        handle: Handle,
        first: ObjectDescription,
        parent_key: Option<Key>,
    ) -> Result<ArchiveUpload<'_>> {
        if id.is_prefixes() && self.inventory().totals().objects >= self.config.max_objects.into() {
            let message = "this node knows the maximum number of archived objects: lower archive.prefix_bytes, or raise the limit";
            return Err(Error::new(ErrorKind::Full, message).with("archive.max_objects", self.config.max_objects));
        }
        // Without the right master key, this would add objects that are not encrypted, or that the other nodes cannot read.
        // One foreign key does not show that the master key is wrong.
        self.check_unlocked(self.keyring.has_keys().then_some(id.scope()))?;
        self.keyring.read_keys(id.namespace).await?;
        let key = self.keyring.for_upload(id.namespace).await?;
        let (key_id, parent_key) = (key.as_ref().map(|key| key.id()), parent_key.map(|key| key.as_bytes().to_vec()));
        let builder = ObjectBuilder::new(Encoding::Exact(self.config.codec), key, parent_key);
        Ok(ArchiveUpload {
            archive: self,
            id,
            handle,
            description: first,
            builder,
            key: key_id,
            _hold: self.hold(id.scope()),
            parts: 0,
            turn: None,
            written_ms: None,
        })
    }
}

/// An upload that has begun. It has memory for one object.
pub struct ArchiveUpload<'a> {
    archive: &'a Archive,
    id: CopyId,
    handle: Handle,
    /// The description of the next object.
    description: ObjectDescription,
    builder: ObjectBuilder,
    key: Option<KeyId>,
    _hold: FolderHold,
    /// The number of parts in the next object.
    parts: usize,
    turn: Option<MutexGuard<'a, ()>>,
    written_ms: Option<u64>,
}

impl ArchiveUpload<'_> {
    /// Waits until no other upload fills an object. Call it before a block is read, so that its memory is not held meanwhile.
    pub async fn wait_for_turn(&mut self) {
        if self.turn.is_none() {
            self.turn = Some(self.archive.filling.lock().await);
        }
    }

    /// Adds the next block, which has at least one part. It releases the parts before it waits for the budget.
    ///
    /// # Errors
    /// `Unavailable` if the node stops.
    pub async fn add_block<B: AsRef<[u8]> + Send + 'static>(
        &mut self,
        parts: Vec<(PartMeta, B)>,
        has_parent: bool,
    ) -> Result<()> {
        self.parts += parts.len();
        let bytes = self.build(move |builder| builder.add_block(&parts, has_parent)).await?;
        self.archive.runtime.spend(&self.archive.write_budget, bytes).await;
        Ok(())
    }

    /// Adds sections outside of the threads of the runtime, and returns their size.
    async fn build(&mut self, add: impl FnOnce(&mut ObjectBuilder) + Send + 'static) -> Result<u64> {
        let (before, mut builder) = (self.builder.sections.len(), self.builder.take());
        let adding = self.archive.runtime.blocking(move || {
            add(&mut builder);
            builder
        });
        self.builder = adding.await?;
        Ok((self.builder.sections.len() - before) as u64)
    }

    /// Takes bytes from the budget ahead of all blocks.
    async fn spend_first(&self, bytes: u64) {
        let Archive { runtime, write_budget, token_budget, .. } = self.archive;
        write_budget.book(runtime.now(), bytes);
        runtime.spend(token_budget, bytes).await;
    }

    /// Returns whether [`Self::write_object`] must be called before the next block.
    pub fn is_object_full(&self) -> bool {
        self.builder.sections.len() >= self.archive.object_bytes || self.parts >= MAX_OBJECT_PARTS
    }

    /// Adds the token ids of the next object, after all blocks.
    ///
    /// # Errors
    /// `Unavailable` if the node stops.
    pub async fn add_tokens(&mut self, span: TextSpan, tokens: Vec<AppendedTokens>) -> Result<()> {
        self.description.text = Some(span).filter(|span| span.end > 0);
        let bytes = self.build(move |builder| tokens.iter().for_each(|tokens| builder.add_tokens(tokens))).await?;
        self.spend_first(bytes).await;
        Ok(())
    }

    /// Ends the blocks, with the value for [`ObjectDescription::usable_blocks`].
    pub fn end_blocks(&mut self, usable_blocks: u32) {
        (self.description.usable_blocks, self.turn) = (usable_blocks, None);
    }

    /// Makes the next object the last one of a session.
    pub fn end(&mut self, session: ArchivedSession) {
        self.description.session = Some(session);
    }

    /// Sets the time in the names of the objects, so that their copy does not become the newest one with its id.
    pub fn backdate(&mut self, written_ms: u64) {
        self.written_ms = Some(written_ms);
    }

    /// Writes the blocks since the last call. `now_ms` is the time at which the caller last knew that they are wanted.
    ///
    /// # Errors
    /// `Conflict` if the folder is being deleted; errors of the request.
    pub async fn write_object(&mut self, now_ms: u64) -> Result<ObjectName> {
        let (archive, builder) = (self.archive, self.builder.take());
        self.turn = None;
        // Token ids can overtake blocks. A state that follows a newer one would count whenever the head of that one cannot be read.
        let is_overtaken = |state: &mut ArchivedSession| {
            archive.inventory().copy(self.id).is_some_and(|copy| copy.session.order() > state.order())
        };
        if !builder.index.blocks.is_empty() && !archive.runtime.omits(crate::Precaution::NewestState) {
            self.description.session.take_if(is_overtaken);
        }
        let head = builder.head(&self.description);
        self.spend_first(head.len() as u64).await;
        if archive.is_deleted(self.id.scope()) {
            return Err(Error::new(ErrorKind::Conflict, "the folder of an upload is being deleted"));
        }
        // The order of the objects must not depend on the clocks of the nodes.
        let after_ms = {
            let inventory = archive.inventory();
            let ids = if self.id.is_prefixes() { Vec::new() } else { inventory.copy_ids(Some(self.id.scope())) };
            let newest = ids.into_iter().chain([self.id]).filter_map(|id| inventory.newest_first(id).next());
            newest.map(|(name, _)| name.written_ms.saturating_add(1)).max().unwrap_or(0)
        };
        let (head_bytes, bytes) = (head.len() as u32, (head.len() + builder.sections.len()) as u64);
        let written_ms = self.written_ms.unwrap_or(now_ms.max(after_ms));
        let name = ObjectName { copy: self.id, written_ms, random: archive.runtime.random() as u32, head_bytes, bytes };
        let sections = Bytes::from(builder.sections);
        archive.bucket.put(&name.to_string(), vec![head.into(), sections.clone()]).await?;
        // The next object takes over this memory, because the kernel would have to clear new pages.
        self.builder.sections = sections.try_into_mut().map(Vec::from).unwrap_or_default();
        self.builder.sections.clear();
        let object = Arc::new(ArchivedObject::new(name, self.description.clone(), &builder.index, self.key));
        archive.add(&object, Some(self.handle), &builder.index);
        self.description.first_block += object.blocks;
        if object.blocks > 0 {
            self.description.previous = Some(name.to_string());
        }
        (self.description.text, self.parts) = (None, 0);
        Ok(name)
    }
}
