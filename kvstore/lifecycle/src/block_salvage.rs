//! Collects the surviving blocks of a damaged session.
//!
//! Even if no replica is complete, the replicas and the archive together may still have every block. A repair gathers
//! them from all these places, and gives a block up only after every replica has confirmed that it lacks it.

use std::ops::Range;
use std::sync::atomic::{AtomicU64, Ordering};

use bytes::Bytes;
use kvkeep_archive::{ChainLink, SessionCopy, Urgency};
use kvkeep_core::session::{Session, SessionName};
use kvkeep_core::{Digest, Durability, Error, ErrorKind, Result};

use crate::comparison::Comparison;
use crate::locator::Locator;
use crate::ports::{Ports, SessionPlace};
use crate::session_builder::{APPENDED_BLOCKS, MAX_LOADS_OF_OBJECT, is_eviction, no_space};

/// Collects the surviving blocks of one damaged session.
#[derive(Clone, Copy)]
pub(crate) struct BlockSalvage<'a> {
    pub ports: &'a Ports,
    pub place: &'a SessionPlace,
    pub session: &'a Session,
}

impl BlockSalvage<'_> {
    /// Returns the copy of its parent that has most blocks of a fork or a branch that was never archived itself.
    pub async fn copy_of_parent(self, locator: &Locator) -> Result<Option<SessionCopy>> {
        let Some((parent, _)) = &self.session.parent else { return Ok(None) };
        let folder = locator.look(self.place.sibling(parent.clone()).folder, None, Urgency::Background).await?;
        folder.objects.check_accessible(folder.scope(), None, 0)?;
        let current = self.ports.current_blocks(&self.place.namespace);
        let digests = self.session.manifest.iter().collect::<Vec<_>>();
        let ids = folder.objects.copy_ids(None);
        let mut best = (0, None);
        for id in &ids {
            let Some(copy) = folder.objects.copy(*id) else { continue };
            let (blocks, _) = self.ports.archive.common_blocks(&copy.links, &current, &digests).await?;
            if blocks > best.0 {
                best = (blocks, Some(copy));
            }
        }
        Ok(best.1)
    }

    /// Fails unless every replica has answered that it lacks a part of this block. A failed read proves no loss.
    pub async fn confirm_loss(self, digest: Digest) -> Result<()> {
        match self.ports.blocks.is_lost(&self.place.name, self.session, digest).await? {
            true => Ok(()),
            false => {
                Err(Error::new(ErrorKind::Throttled, "a block of the session could not be read at once; try again"))
            }
        }
    }

    /// Returns the number of blocks that the repaired session can have.
    pub async fn blocks(self, found: &Comparison) -> Result<u64> {
        let tokens = found.token_count();
        let mut blocks = found.digests.len() as u64;
        if tokens < self.session.tokens {
            // The next append must be able to continue both lists.
            blocks =
                blocks.min(found.common_blocks.max(tokens / u64::from(self.place.namespace.layout.tokens_per_block)));
        }
        let is_durable = self.session.durability == Durability::Durable;
        match self.gather(&found.digests, if is_durable { found.common_blocks..blocks } else { 0..0 }).await {
            Some(lost) => self.confirm_loss(found.digests[lost as usize]).await.map(|()| lost),
            None => Ok(blocks),
        }
    }

    /// Copies a range of blocks from the other replicas, up to the first one that none has. Returns its index.
    async fn gather(self, digests: &[Digest], range: Range<u64>) -> Option<u64> {
        for index in range {
            let digest = digests[index as usize];
            self.ports.blocks.gather(&self.place.namespace, self.session, index as u32, digest).await;
            if !self.ports.blocks.has(&digest) {
                return Some(index);
            }
        }
        None
    }

    /// Appends the first blocks to another session. It loads only objects with missing blocks.
    pub async fn append_blocks(
        self,
        to: &SessionName,
        copy: Option<&SessionCopy>,
        found: &Comparison,
        blocks: u64,
        progress: &AtomicU64,
    ) -> Result<()> {
        let mut links = copy.map_or(&[][..], |copy| &copy.links).iter();
        let mut first = 0;
        while first < blocks {
            let link = links.next().filter(|_| first < found.common_blocks);
            let end = match link {
                Some(link) => found.common_blocks.min(first + u64::from(link.blocks)),
                None => blocks.min(first + APPENDED_BLOCKS as u64),
            };
            self.append_range(to, link, &found.digests, first..end).await?;
            progress.store(end, Ordering::Relaxed);
            first = end;
        }
        Ok(())
    }

    /// Appends a range of blocks, which are in the object of `link` if there is one.
    async fn append_range(
        self,
        to: &SessionName,
        link: Option<&ChainLink>,
        digests: &[Digest],
        range: Range<u64>,
    ) -> Result<()> {
        let blocks = &self.ports.blocks;
        let namespace = &*self.place.namespace;
        let wanted = &digests[range.start as usize..range.end as usize];
        let lost = || Error::new(ErrorKind::Throttled, "blocks were lost during the repair; try again");
        for _ in 0..MAX_LOADS_OF_OBJECT {
            if self.gather(digests, range.clone()).await.is_some()
                && blocks.load(namespace, &link.ok_or_else(lost)?.object).await?.len() < wanted.len()
            {
                return Err(lost());
            }
            let keys = blocks.keys(namespace.handle(), wanted).await.into_iter();
            let Some(keys) = keys.map(|key| Some(Bytes::copy_from_slice(key?.as_bytes()))).collect() else { continue };
            match blocks.append(namespace, to, range.start, keys, None).await {
                Err(error) if is_eviction(&error) => {}
                result => return result,
            }
        }
        Err(no_space().with("restored_blocks", range.start))
    }
}
