//! Token ids. They are stored as durable blocks of a system namespace, one block for each append with token ids. The key of
//! such a block is a digest of its content, so a repeated append finds the same block again.

use std::sync::Arc;
use std::time::Duration;

use kvkeep_cluster::sessions::PartList;
use kvkeep_core::checksum::RunningSums;
use kvkeep_core::layout::SizeRule;
use kvkeep_core::session::text::{AppendedTokens, MAX_CONTENT, MAX_TEXT_BYTES, MAX_TOKENS};
use kvkeep_core::session::{Session, TokenBlock};
use kvkeep_core::{
    Digest, Durability, Error, ErrorKind, GroupId, Handle, Key, KeyDomain, KvLayout, Lifetime, NamespaceId, PartId,
    PartMeta, RankId, RequestId, RequestInfo, Result, RetainedBy, Tier,
};
use kvkeep_proto::v1;
use kvkeep_store::get::{Compare, Fetched};
use kvkeep_store::put::{NewBlock, NewPart, PartAnswer, PutRequest};
use kvkeep_store::transfer::TransferReason;
use kvkeep_store::writer::{GivesWay, Rivalry};
use kvkeep_store::{BlockStore, Caller};

use crate::catalogue::Registry;
use crate::catalogue::namespaces::Namespaces;
use crate::cluster::{RemoteBlocks, whole};

const NAMESPACE: &str = "system/sessions";

/// Longest wait for free memory, for a reservation, or for another writer of the same block.
const PUT_TIMEOUT: Duration = Duration::from_secs(30);
/// Time between two attempts while another writer stores the same block.
const RETRY_AFTER: Duration = Duration::from_millis(5);
/// Time for which a full node keeps token ids in DRAM, so that other nodes can copy them, in milliseconds.
pub(super) const HAND_OVER_MS: u64 = 60_000;
/// Maximum number of blocks of token ids that are read for one reply.
const MAX_TEXTS_READ: usize = 256;
/// Maximum number of token ids in one reply.
const MAX_TOKENS_REPLY: u64 = 1 << 18;

/// A block of token ids, before its put.
pub(super) struct TextBlock {
    /// The reference to it in its session.
    pub text: TokenBlock,
    handle: Handle,
    key: Key,
    bytes: Vec<u8>,
}

impl TextBlock {
    /// The parts of the blocks of one append. `None`: it has none.
    pub(super) fn parts(blocks: &[Self]) -> Option<PartList> {
        Some(PartList {
            handle: blocks.first()?.handle,
            ids: blocks.iter().map(|block| part_of(block.text.digest)).collect(),
        })
    }

    /// Stores the block in DRAM, until other nodes have copied it. If that fails, they do not acknowledge the append.
    pub(super) async fn hand_over(&self, blocks: &Arc<BlockStore>, caller: Caller) -> Result<()> {
        let (len, mut sums) = (self.bytes.len() as u32, RunningSums::default());
        let no_memory = || Error::new(ErrorKind::Full, "neither NVMe nor DRAM has space for the token ids");
        let mut slot =
            blocks.slot_for_transfer(caller.tenant, self.handle.namespace, len).await.ok_or_else(no_memory)?;
        slot.bytes_mut()?.copy_from_slice(&self.bytes);
        sums.add(&self.bytes);
        let meta = PartMeta {
            id: part_of(self.text.digest),
            tenant: caller.tenant,
            handle: self.handle,
            key: self.key.clone(),
            version: blocks.new_version(),
            durability: Durability::Cached,
            retained_by: RetainedBy::Caller,
            lifetime: Lifetime::until(blocks.clock.block_unix_ms() + HAND_OVER_MS),
            index: 0,
            parent: None,
            len,
            sums: sums.finish(),
        };
        blocks.receive(slot, meta, Tier::Dram, TransferReason::Get).await;
        Ok(())
    }
}

fn layout() -> KvLayout {
    KvLayout {
        model: "kvkeep sessions".into(),
        dtype: "u32".into(),
        memory_layout: "token ids, version 1".into(),
        hash_algorithm: "siphash-2-4-128".into(),
        ..KvLayout::of_single_parts(1, SizeRule::UpTo(MAX_TEXT_BYTES as u64))
    }
}

/// Writes and reads the token ids of sessions.
pub(crate) struct TokenStore {
    pub(super) blocks: Arc<BlockStore>,
    pub(super) catalogue: Arc<Registry>,
    pub(super) namespaces: Arc<Namespaces>,
    pub(super) remote: Option<Arc<RemoteBlocks>>,
}

impl TokenStore {
    /// Returns the tenant's namespace for token ids.
    pub(super) async fn text_handle(&self, caller: Caller) -> Result<Handle> {
        let registered = self.namespaces.register_namespace(caller, NAMESPACE.into(), layout(), "1".into()).await?;
        Ok(registered.namespace.handle())
    }

    /// Makes the block for the token ids of an append.
    pub(super) async fn text_block(
        &self,
        caller: Caller,
        owner: NamespaceId,
        uid: u64,
        tokens: &AppendedTokens,
    ) -> Result<TextBlock> {
        let handle = self.text_handle(caller).await?;
        let (first, count) = (tokens.first, tokens.ids.len() as u32);
        let bytes = tokens.encode();
        // The digest depends on a secret of the node, so no client can guess the key of another tenant.
        let mut key = uid.to_le_bytes().to_vec();
        key.extend(self.catalogue.digest_key().digest(KeyDomain(uid), handle, &bytes).as_bytes());
        // The data key of this namespace encrypts the block.
        if self.namespaces.keys.is_some() {
            key.extend(owner.0.to_le_bytes());
        }
        let key = Key::new(&key)?;
        let digests = self.blocks.digests(caller, handle, [key.as_bytes()]);
        Ok(TextBlock { text: TokenBlock { digest: digests[0], first, in_block: count, count }, handle, key, bytes })
    }

    /// Stores the block. It is durable and kept for sessions. The caller must protect its digest from the garbage
    /// collection, because the block may exist already.
    pub(super) async fn put_text(&self, caller: Caller, block: &TextBlock) -> Result<()> {
        let TextBlock { handle, key, bytes, .. } = block;
        let until = tokio::time::Instant::now() + PUT_TIMEOUT;
        let put = PutRequest {
            handle: *handle,
            parent: None,
            first_block: 0,
            blocks: vec![NewBlock {
                key: key.clone(),
                parts: vec![NewPart { group: GroupId(0), rank: RankId(0), len: bytes.len() as u32, values: None }],
                token_ids: Arc::default(),
            }],
            unordered: true,
            durability: Durability::Durable,
            retained_by: RetainedBy::Sessions,
            keep: true,
            rivalry: Rivalry { gives_way: GivesWay::Never, is_replaceable: false },
            max_bytes: 0,
            ttl: None,
            info: RequestInfo::NONE,
            request: RequestId::default(),
        };
        loop {
            let reserves = self.blocks.reserve(caller, put.clone(), until).await?;
            if let Some(lease) = reserves.lease {
                // The caller protects the block already.
                self.blocks.leases.release(caller, &[lease], &[]);
            }
            let id = match reserves.answers.into_iter().next() {
                Some(PartAnswer::Present { .. }) => return Ok(()),
                Some(PartAnswer::Slot(id)) => {
                    self.blocks.fill(caller, id, |slot, sums| {
                        slot.copy_from_slice(bytes);
                        sums.add(bytes);
                        Ok(())
                    })?;
                    id
                }
                Some(PartAnswer::Upgrade(id)) => id,
                Some(PartAnswer::Refused(error)) => {
                    if error.kind() != ErrorKind::Throttled || tokio::time::Instant::now() >= until {
                        return Err(error);
                    }
                    tokio::time::sleep(error.retry_hint().unwrap_or(RETRY_AFTER)).await;
                    continue;
                }
                Some(PartAnswer::InProgress { .. }) | None => {
                    return Err(Error::new(ErrorKind::Throttled, "the token ids got no memory; try again"));
                }
            };
            let committed = self.blocks.commit(caller, RequestInfo::NONE, vec![(id, Vec::new())]).await;
            return committed.into_iter().try_for_each(|(_, result)| result.map(|_| ()));
        }
    }

    /// Returns `count` token ids of a session from `first` on; 0: as many as fit into one reply.
    pub(crate) async fn session_tokens(
        &self,
        caller: Caller,
        session: &Session,
        first: u64,
        count: u64,
    ) -> Result<v1::TokensReply> {
        let most = if count == 0 { MAX_TOKENS_REPLY } else { count.min(MAX_TOKENS_REPLY) };
        let end = first.saturating_add(most).min(session.tokens);
        let mut reply =
            v1::TokensReply { total: session.tokens, revision: session.revision().to_string(), ..Default::default() };
        if first >= end {
            return Ok(reply);
        }
        let handle = self.text_handle(caller).await?;
        let from = session.token_blocks.partition_point(|t| t.first + u64::from(t.count) <= first);
        for text in session.token_blocks[from..].iter().take(MAX_TEXTS_READ).take_while(|t| t.first < end) {
            let Some(block) = self.read_text(caller, handle, text).await? else {
                reply.damaged = true;
                break;
            };
            // The block can have more token ids than the session, and than the client requested.
            let range = text.first.max(first)..(text.first + u64::from(text.count)).min(end);
            let ids = block.ids.iter().skip((range.start - text.first) as usize);
            reply.token_ids.extend(ids.take((range.end - range.start) as usize));
            let content = block.content.into_iter().filter(|c| range.contains(&c.first));
            reply.content.extend(content.map(|c| v1::ContentPart {
                first_token: c.first,
                tokens: c.tokens,
                content_id: c.id.into(),
            }));
        }
        Ok(reply)
    }

    /// Returns the token ids of consecutive blocks, in as few pieces as appends allow.
    ///
    /// # Errors
    /// `Unavailable` if some cannot be read.
    pub(crate) async fn all_tokens(
        &self,
        tenant: kvkeep_core::TenantId,
        texts: &[TokenBlock],
    ) -> Result<Vec<AppendedTokens>> {
        let (caller, mut all) = (Caller::node(tenant), Vec::<AppendedTokens>::new());
        if texts.is_empty() {
            return Ok(all);
        }
        let handle = self.text_handle(caller).await?;
        for text in texts {
            let lost =
                || Error::new(ErrorKind::Unavailable, "token ids of the session cannot be read: see `kvkeep fsck`");
            let mut block = self.read_text(caller, handle, text).await?.ok_or_else(lost)?;
            // The session may have been cut within the block.
            let end = text.first + u64::from(text.count);
            block.ids.truncate(text.count as usize);
            block.content.retain(|content| content.first < end);
            block
                .content
                .iter_mut()
                .for_each(|content| content.tokens = content.tokens.min((end - content.first) as u32));
            match all.last_mut() {
                Some(last)
                    if last.ids.len() + block.ids.len() <= MAX_TOKENS
                        && last.content.len() + block.content.len() <= MAX_CONTENT =>
                {
                    last.ids.append(&mut block.ids);
                    last.content.append(&mut block.content);
                }
                _ => all.push(block),
            }
        }
        Ok(all)
    }

    /// Reads a block of token ids. `None`: it is lost, or has other token ids than the session expects.
    async fn read_text(&self, caller: Caller, handle: Handle, text: &TokenBlock) -> Result<Option<AppendedTokens>> {
        let id = part_of(text.digest);
        let copied = match &self.remote {
            Some(remote) => remote.copy_part(caller, handle, id, None).await,
            None => None,
        };
        let fetched = match copied {
            Some(copied) => copied,
            None => self.blocks.fetch(caller, handle, whole(id), Compare::All).await,
        };
        match fetched {
            Fetched::Hit { part, range, .. } => {
                let tokens = AppendedTokens::decode(&part[range]).ok();
                Ok(tokens.filter(|t| t.first == text.first && t.ids.len() == text.in_block as usize))
            }
            Fetched::No(..) => Ok(None),
            Fetched::Bad(error) => Err(error),
        }
    }
}

pub(super) fn part_of(digest: Digest) -> PartId {
    PartId { digest, group: GroupId(0), rank: RankId(0) }
}
