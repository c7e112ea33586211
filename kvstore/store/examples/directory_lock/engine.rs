//! The calls that a node makes to its store for an engine with registered memory. The ranks transfer their parts side by side.

use std::cell::RefCell;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::{join_all, try_join_all};
use kvkeep_core::catalogue::NamespaceRecord;
use kvkeep_core::{
    Digest, Durability, Group, GroupId, Key, KvLayout, NamespaceId, PartId, RankId, RequestId, RequestInfo, Result,
    RetainedBy, Rule, SizeRule, TenantId, Topology, WeightsVersion,
};
use kvkeep_store::get::{Compare, Fetched, PartRead};
use kvkeep_store::lookup::{Lookup, LookupResult};
use kvkeep_store::put::{NewBlock, NewPart, PartAnswer, PutRequest};
use kvkeep_store::{BlockStore, Caller};

use super::store::PART_BYTES;

/// Blocks of a prompt, which a rank transfers in one call.
pub const CALL_BLOCKS: u64 = 32;
const CALLER: Caller = Caller::node(TenantId(0));
const PATIENCE: Duration = Duration::from_secs(60);

pub struct Engine {
    pub store: Arc<BlockStore>,
    pub namespace: NamespaceRecord,
    ranks: u16,
    /// Number of prompts that were put.
    prompts: u64,
    /// The parts of one call, whose copies displace the directory from the processor's nearest caches.
    memory: Vec<RefCell<Vec<u8>>>,
}

fn keys(prompt: u64) -> Result<Vec<Key>> {
    (0..CALL_BLOCKS).map(|block| Key::new([prompt, block, 0, 0].map(u64::to_le_bytes).as_flattened())).collect()
}

impl Engine {
    pub fn new(store: &Arc<BlockStore>, ranks: u16) -> Self {
        let size = SizeRule::Exact(PART_BYTES.into());
        let layout = KvLayout {
            model: "model".into(),
            dtype: "bf16".into(),
            memory_layout: "example".into(),
            hash_algorithm: "counter".into(),
            hash_seed: String::new(),
            tokens_per_block: 16,
            topology: Topology { canonical: false, tp: ranks, pp: 1, cp: 1 },
            groups: vec![Group { rule: Rule::All, tokens_per_part: 16, ranks, replicated: false, size }],
            prefill_us_per_token: 0,
            prefill_doubles_at_tokens: 0,
            near_row_values: 0,
        };
        let namespace = NamespaceRecord {
            id: NamespaceId(ranks.into()),
            tenant: CALLER.tenant,
            tenant_name: "default".into(),
            name: format!("ranks-{ranks}"),
            fingerprint: layout.fingerprint(),
            layout,
            weights_version: WeightsVersion(1),
            weights_id: "weights".into(),
            short_digests: false,
            digests_of_0_1: false,
        };
        store.views.set(namespace.clone());
        let memory = vec![RefCell::new(vec![1; PART_BYTES as usize]); CALL_BLOCKS as usize];
        Self { store: Arc::clone(store), namespace, ranks, prompts: 0, memory }
    }

    pub fn prompt_parts(&self) -> u64 {
        CALL_BLOCKS * u64::from(self.ranks)
    }

    /// Puts new prompts, waits until NVMe has them, and returns the number of their parts.
    pub async fn put(&mut self, prompts: u64) -> Result<u64> {
        for prompt in self.prompts..self.prompts + prompts {
            let put = async |rank| {
                let keys = keys(prompt)?;
                let mut done = 0;
                while done < keys.len() {
                    done += self.put_from(&keys, done, RankId(rank)).await?;
                }
                Result::Ok(())
            };
            try_join_all((0..self.ranks).map(put)).await?;
        }
        self.prompts += prompts;
        while self.store.counters.nvme_written_parts.get() < self.store.counters.put_parts.get() {
            assert_eq!(self.store.counters.write_behind_dropped.get(), 0, "parts were not written to NVMe");
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
        Ok(prompts * self.prompt_parts())
    }

    /// Returns the number of blocks that the store has granted.
    async fn put_from(&self, keys: &[Key], first: usize, rank: RankId) -> Result<usize> {
        let part = NewPart { group: GroupId(0), rank, len: PART_BYTES, values: None };
        let block = |key: &Key| NewBlock { key: key.clone(), parts: vec![part.clone()], token_ids: Arc::default() };
        let put = PutRequest {
            handle: self.namespace.handle(),
            request: RequestId::default(),
            info: RequestInfo::NONE,
            parent: keys[..first].last().cloned(),
            first_block: first as u32,
            blocks: keys[first..].iter().map(block).collect(),
            unordered: false,
            durability: Durability::Cached,
            retained_by: RetainedBy::Caller,
            keep: true,
            rivalry: kvkeep_store::writer::Rivalry::default(),
            max_bytes: 0,
            ttl: None,
        };
        let reserved = self.store.reserve(CALLER, put, tokio::time::Instant::now() + PATIENCE).await?;
        let mut upload = self.store.writer(CALLER);
        let mut parts = Vec::new();
        for (answer, bytes) in reserved.answers.iter().zip(&self.memory) {
            let PartAnswer::Slot(id) = *answer else { panic!("a new part got no slot: {answer:?}") };
            upload.chunk(id, 0, &bytes.borrow())?;
            parts.push((id, Vec::new()));
        }
        drop(upload);
        for (_, committed) in self.store.commit(CALLER, RequestInfo::NONE, parts).await {
            committed?;
        }
        tokio::task::yield_now().await;
        Ok(reserved.answers.len())
    }

    pub fn look_up(&self, digests: Vec<Digest>, leases: bool) -> Result<LookupResult> {
        let handle = self.namespace.handle();
        let lease = leases.then_some(PATIENCE);
        let lookup =
            Lookup { request_id: RequestId::default(), handle, digests, lease, promote: false, statuses: false };
        self.store.lookup(CALLER, &RequestInfo::NONE, &lookup)
    }

    pub fn release(&self, found: &LookupResult) {
        if let Some((lease, _)) = found.lease {
            self.store.leases.release(CALLER, &[lease], &[]);
        }
    }

    /// Leases, reads and releases prompts, counted back from the newest one. Returns the number of parts that were found.
    pub async fn get(&self, ages: impl Iterator<Item = u64>) -> Result<u64> {
        let handle = self.namespace.handle();
        let mut parts = 0;
        for age in ages {
            let keys = keys(self.prompts - 1 - age)?;
            let digests = self.store.digests(CALLER, handle, keys.iter().map(Key::as_bytes));
            let found = self.look_up(digests.clone(), true)?;
            let Some((lease, _)) = found.lease else { continue };
            let digests = &digests[..found.outcome.prefix_blocks as usize];
            let get = async |rank| {
                self.store.leases.check_lease(CALLER, lease)?;
                self.store.touch(CALLER, &RequestId::default(), Some(lease), &RequestInfo::NONE, digests);
                let ids =
                    digests.iter().map(|digest| PartId { digest: *digest, group: GroupId(0), rank: RankId(rank) });
                let read = |(id, key)| PartRead { id, key: Some(key), offset: 0, length: 0, version: None };
                self.read(ids.zip(keys.clone()).map(read).collect()).await;
                Result::Ok(())
            };
            try_join_all((0..self.ranks).map(get)).await?;
            parts += digests.len() as u64 * u64::from(self.ranks);
            self.release(&found);
        }
        Ok(parts)
    }

    /// Promotes every part from NVMe, which needs the lock more often than a read straight into the engine's memory.
    async fn read(&self, reads: Vec<PartRead>) {
        let store = &self.store;
        let handle = self.namespace.handle();
        let (_, all_in_dram, in_dram) = &store.sizes(&reads);
        let copies = reads.into_iter().zip(&self.memory).map(|(read, memory)| async move {
            if !all_in_dram {
                store.find_direct(handle, &read);
            }
            let fetched = match in_dram.fetch(store, handle, &read, Compare::None) {
                Some(hit) => hit,
                None => store.fetch(CALLER, handle, read, Compare::None).await,
            };
            match fetched {
                Fetched::Hit { part, .. } => memory.borrow_mut().copy_from_slice(&part),
                missed => panic!("a leased part was not read: {missed:?}"),
            }
        });
        join_all(copies).await;
        tokio::task::yield_now().await;
    }
}
