//! Writes the objects of one upload.
//!
//! During a long upload, the session can be deleted or another cluster can take the archive over. The writer therefore
//! checks before each object that the upload is still wanted.

use kvkeep_archive::{ArchiveUpload, ArchivedNamespace, CopyId, ObjectDescription, ObjectName};
use kvkeep_core::catalogue::NamespaceRecord;
use kvkeep_core::reserved_names::RETIRED_WEIGHTS;
use kvkeep_core::{Digest, Error, ErrorKind, Result, Rule};

use crate::log_records::DroppedBlocks;
use crate::ownership::Ownership;
use crate::ports::Ports;

/// Writes the objects of one upload to a copy.
#[derive(Clone, Copy)]
pub(crate) struct CopyWriter<'a> {
    pub ports: &'a Ports,
    pub ownership: &'a Ownership,
    pub namespace: &'a NamespaceRecord,
    pub id: CopyId,
    /// [`Ownership::alone_since_ms`] when the upload was decided.
    pub alone_since_ms: Option<u64>,
}

impl<'a> CopyWriter<'a> {
    /// Begins an upload of the blocks after `archived`, the last of which is in the object `previous`.
    pub async fn begin(&self, archived: &[Digest], previous: Option<ObjectName>) -> Result<ArchiveUpload<'a>> {
        let Self { ports, namespace, .. } = *self;
        let parent_key =
            ports.blocks.keys(namespace.handle(), &archived[archived.len().saturating_sub(1)..]).await.pop().flatten();
        let tenant = ports.log.tenant_name(namespace.tenant);
        let name = namespace.name.clone();
        let layout = namespace.layout.clone();
        let first = ObjectDescription {
            namespace: ArchivedNamespace { tenant, name, layout },
            weights_id: namespace.weights_id.clone(),
            first_block: archived.len() as u32,
            previous: previous.map(|name| name.to_string()),
            usable_blocks: 0,
            session: None,
            text: None,
        };
        self.check().await?;
        ports.archive.upload(self.id, namespace.handle(), first, parent_key).await
    }

    /// Adds the blocks from index `first` on, up to the first one that is missing. Returns its index.
    pub async fn add_blocks(
        &self,
        upload: &mut ArchiveUpload<'_>,
        digests: &[Digest],
        first: usize,
        is_durable: bool,
    ) -> Result<usize> {
        let mut end = first;
        while let Some(digest) = digests.get(end) {
            if upload.is_object_full() {
                self.write(upload).await?;
            }
            upload.wait_for_turn().await;
            let Some(parts) = self.ports.blocks.read(self.namespace, end as u32, *digest, is_durable).await? else {
                break;
            };
            let has_parent = end > 0 && parts[0].0.parent == Some(digests[end - 1]);
            upload.add_block(parts, has_parent).await?;
            end += 1;
        }
        upload.end_blocks(self.usable_blocks(&digests[..end]).await?);
        Ok(end)
    }

    /// Returns the first archived block that must be uploaded again. Unless the session continues from the end of `previous`, the
    /// archive can lack windows and states that its new end needs.
    pub async fn first_to_repeat(
        &self,
        digests: &[Digest],
        archived: u32,
        previous: Option<ObjectName>,
    ) -> Result<Option<usize>> {
        let usable_in =
            |name| Some(self.ports.archive.inventory().get(&name)?.as_ref().ok()?.description.usable_blocks);
        if previous.and_then(usable_in).is_none_or(|usable| usable == archived) {
            return Ok(None);
        }
        let usable = self.usable_blocks(digests).await?;
        let first = self.namespace.layout.parts_at_end(usable.into()).map(|(index, ..)| index as usize).min();
        // The copy must not lose blocks that this node has evicted.
        Ok(first.filter(|first| *first < archived as usize && usable >= archived))
    }

    /// Returns the value for [`ObjectDescription::usable_blocks`].
    async fn usable_blocks(&self, digests: &[Digest]) -> Result<u32> {
        let is_plain = self.namespace.layout.groups.iter().all(|group| group.rule == Rule::All);
        if is_plain { Ok(0) } else { self.ports.blocks.usable(self.namespace, digests).await }
    }

    pub async fn write(&self, upload: &mut ArchiveUpload<'_>) -> Result<ObjectName> {
        // The order matters: a drop of blocks that the check does not see has a later time than the object.
        let now_ms = self.ports.host.steady_ms();
        self.check().await?;
        upload.write_object(now_ms).await
    }

    /// Fails if the session or the namespace was deleted. It needs a majority, so a node that is cut off uploads nothing.
    async fn check(&self) -> Result<()> {
        let Self { ports, namespace, id, .. } = *self;
        let log = &self.ports.log;
        self.ownership.check_upload(id.scope()).await?;
        log.barrier().await?;
        let now = log.namespace(namespace.id);
        // A drop retires the weights first, and writes its record afterwards.
        let is_retired = now
            .as_ref()
            .is_some_and(|now| now.weights_id == RETIRED_WEIGHTS && now.weights_version != namespace.weights_version);
        let exists = now.is_some() && (id.is_prefixes() || log.table().has_uid(id.uid));
        let message = if is_retired || namespace.weights_version < DroppedBlocks::of(&log.table(), namespace.id).before
        {
            "the blocks of the namespace were dropped during the upload"
        } else if !exists || ports.has_tombstone(id.scope()) {
            "the session or its namespace was deleted during the upload"
        } else if self.ownership.alone_since_ms() != self.alone_since_ms {
            "the owner of the archive has changed during the upload"
        } else {
            return Ok(());
        };
        Err(Error::new(ErrorKind::Conflict, message))
    }
}
