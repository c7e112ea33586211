//! A client that puts, reads, extends and removes prefixes of small blocks at random, and verifies every byte that it reads.
//! It runs until it is stopped or the server ends, and records what was acknowledged.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use bytes::Bytes;
use kvkeep_client::{Call, Client, Error, ErrorKind, GetItem, LookupQuery, Namespace, PartOutcome, Put, PutBlock};
use kvkeep_core::{Durability, ErrorKind as CoreKind, KvLayout, MissReason, PartStatus, RequestId};
use kvkeep_waiting::stretched;
use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};

use crate::ledger::{Fate, Ledger, MAX_PART_BYTES, block, part_bytes};
use crate::{layouts, payload};

/// Maximum number of blocks in one put.
const MAX_PUT_BLOCKS: u64 = 12;
/// Maximum number of blocks in a prefix.
const MAX_PREFIX_KEYS: u64 = 40;
/// Maximum size of the client's `durable` blocks. Beyond it, the client removes its oldest prefix.
const MAX_DURABLE_BYTES: u64 = 24 << 20;

/// Namespace of the workload.
pub const NAMESPACE: &str = "workload";

/// Returns the layout of the workload's namespace.
pub fn layout() -> KvLayout {
    layouts::any_size(MAX_PART_BYTES)
}

/// A client with its prefixes and its record of acknowledged blocks. It continues after restarts of the server.
#[derive(Debug)]
pub struct Workload {
    rng: StdRng,
    /// Prefixes with their number, length and durability.
    prefixes: Vec<Prefix>,
    next_prefix: u64,
    /// Record of acknowledged blocks.
    pub ledger: Ledger,
    /// Statistics of the client.
    pub done: Done,
}

#[derive(Clone, Copy, Debug)]
struct Prefix {
    number: u64,
    keys: u64,
    durability: Durability,
}

/// Statistics of a workload.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Done {
    /// Blocks that were acknowledged.
    pub blocks_put: u64,
    /// Blocks that were read and compared.
    pub blocks_read: u64,
    /// Blocks that were removed.
    pub blocks_removed: u64,
    /// Blocks that were refused because the server was full.
    pub blocks_refused: u64,
}

impl Workload {
    /// Creates client `number` of a run with this seed.
    pub fn new(seed: u64, number: u64) -> Self {
        Self {
            rng: StdRng::seed_from_u64(payload::mix(seed ^ payload::mix(number))),
            prefixes: Vec::new(),
            next_prefix: (seed << 16 | number) << 24,
            ledger: Ledger::default(),
            done: Done::default(),
        }
    }

    /// Runs until `stop` is set, or until the server does not reply any more.
    ///
    /// # Panics
    /// If a byte is wrong, a durable block is missing, or a call fails as it never should.
    pub async fn run(&mut self, client: &Client, stop: Arc<AtomicBool>) {
        let namespace = match client.register_namespace(NAMESPACE, &layout(), "weights-1").await {
            Ok(namespace) => namespace,
            Err(e) => return gone(&e),
        };
        while !stop.load(Ordering::Relaxed) {
            let step = match self.rng.random_range(0..100) {
                0..55 => self.put(&namespace).await,
                55..75 => self.read_some(&namespace).await,
                75..92 => self.come_back(&namespace).await,
                _ => self.remove(&namespace).await,
            };
            if let Err(e) = step {
                return gone(&e);
            }
        }
    }

    fn call(&mut self) -> Call {
        let request = RequestId::new(&self.rng.random::<[u8; 16]>()).expect("16 bytes are within the bound");
        Call::of(request).within(stretched(Duration::from_secs(20)))
    }

    /// Puts a new prefix, or extends one.
    async fn put(&mut self, namespace: &Namespace) -> Result<(), Error> {
        if self.durable_bytes() > MAX_DURABLE_BYTES {
            return self.remove(namespace).await;
        }
        let which = self.rng.random_range(0..=self.prefixes.len().min(12));
        let open = self.prefixes.len().checked_sub(which + 1).filter(|i| self.prefixes[*i].keys < MAX_PREFIX_KEYS);
        let index = open.unwrap_or_else(|| {
            let durability = if self.rng.random_bool(0.6) { Durability::Durable } else { Durability::Cached };
            self.prefixes.push(Prefix { number: self.next_prefix, keys: 0, durability });
            self.next_prefix += 1;
            self.prefixes.len() - 1
        });
        let prefix = self.prefixes[index];
        let parts = self.rng.random_range(1..=MAX_PUT_BLOCKS);
        let keys: Vec<_> = (prefix.keys..prefix.keys + parts).map(|n| payload::key(prefix.number, n)).collect();
        self.prefixes[index].keys += parts;
        keys.iter().for_each(|key| self.ledger.note(key, Fate::Unknown));
        let put = Put {
            parent: prefix.keys.checked_sub(1).map(|n| payload::key(prefix.number, n)),
            first_block: prefix.keys as u32,
            blocks: keys.iter().map(|key| PutBlock::of(key.clone(), block(key))).collect(),
            durability: Some(prefix.durability),
            ..Put::default()
        };
        let call = self.call();
        for (key, outcome) in keys.iter().zip(namespace.put(&put, &call).await?) {
            match outcome {
                PartOutcome::Stored { durability, .. } => {
                    assert!(durability >= prefix.durability, "{durability}");
                    self.ledger.note(key, Fate::Acknowledged(prefix.durability));
                    self.done.blocks_put += 1;
                }
                PartOutcome::AlreadyPresent { durability, .. } => {
                    assert!(
                        durability >= prefix.durability,
                        "the stored durability is {durability}, and the put asked for {}",
                        prefix.durability
                    );
                    self.ledger.note(key, Fate::Acknowledged(prefix.durability));
                }
                PartOutcome::InProgressElsewhere { .. } => {}
                PartOutcome::Refused(e) if is_full(&e) => self.done.blocks_refused += 1,
                PartOutcome::Refused(e) => return Err(e),
            }
        }
        Ok(())
    }

    /// Reads random blocks.
    async fn read_some(&mut self, namespace: &Namespace) -> Result<(), Error> {
        if self.ledger.is_empty() {
            return Ok(());
        }
        let keys: Vec<_> = (0..16)
            .filter_map(|_| {
                let prefix = self.prefixes.get(self.rng.random_range(0..self.prefixes.len().max(1)))?;
                Some(payload::key(prefix.number, self.rng.random_range(0..prefix.keys)))
            })
            .collect();
        self.read(namespace, &keys, None).await
    }

    /// Continues a conversation: looks up a prefix with a lease, reads the found blocks, and releases the lease.
    async fn come_back(&mut self, namespace: &Namespace) -> Result<(), Error> {
        let Some(prefix) = self.prefixes.get(self.rng.random_range(0..self.prefixes.len().max(1))).copied() else {
            return Ok(());
        };
        let keys = payload::prefix(prefix.number, prefix.keys);
        let call = self.call();
        let found = namespace.lookup(&LookupQuery::of(keys.clone()).leased(Duration::from_secs(5)), &call).await?;
        let found_keys = &keys[..found.prefix_blocks as usize];
        self.read(namespace, found_keys, found.lease_id()).await?;
        if let Some(lease) = found.lease_id() {
            namespace.release(&[lease], &[], &call).await?;
        }
        Ok(())
    }

    async fn read(
        &mut self,
        namespace: &Namespace,
        keys: &[Bytes],
        lease: Option<kvkeep_core::LeaseId>,
    ) -> Result<(), Error> {
        let items: Vec<_> = keys.iter().map(|key| GetItem::of(key.clone())).collect();
        let call = self.call();
        for (key, part) in keys.iter().zip(namespace.get(&items, lease, &call).await?) {
            if part.is_hit() {
                assert!(part.data == block(key), "wrong bytes for {}", crate::ledger::hex(key));
                self.done.blocks_read += 1;
            } else if part.status == PartStatus::Miss
                && self.ledger.fate(key) == Some(Fate::Acknowledged(Durability::Durable))
            {
                // If the server ends during a reply, the missing parts have these reasons.
                let gone = matches!(part.reason, Some(MissReason::Unreachable | MissReason::Late));
                assert!(gone, "durable block {} is missing: {:?}", crate::ledger::hex(key), part.reason);
            }
        }
        Ok(())
    }

    /// Removes the oldest prefix or a random one.
    async fn remove(&mut self, namespace: &Namespace) -> Result<(), Error> {
        if self.prefixes.len() < 4 {
            return Ok(());
        }
        let index = if self.rng.random_bool(0.5) { 0 } else { self.rng.random_range(0..self.prefixes.len()) };
        let prefix = self.prefixes.remove(index);
        let keys = payload::prefix(prefix.number, prefix.keys);
        keys.iter().for_each(|key| self.ledger.note(key, Fate::Unknown));
        let call = self.call();
        self.done.blocks_removed += u64::from(namespace.remove(&keys, &call).await?.removed);
        Ok(())
    }

    /// Removes all blocks that the client has tried to store.
    ///
    /// # Panics
    /// If the call fails.
    pub async fn remove_everything(&mut self, namespace: &Namespace) {
        self.prefixes.clear();
        let keys: Vec<_> = self.ledger.keys().cloned().collect();
        namespace.remove(&keys, &Call::default()).await.expect("a healthy node removes");
        self.ledger = Ledger::default();
    }

    fn durable_bytes(&self) -> u64 {
        self.prefixes
            .iter()
            .filter(|c| c.durability == Durability::Durable)
            .flat_map(|c| payload::prefix(c.number, c.keys))
            .map(|key| part_bytes(&key) as u64)
            .sum()
    }
}

fn is_full(e: &Error) -> bool {
    matches!(e.kind(), ErrorKind::Refused(CoreKind::Full | CoreKind::Throttled))
}

/// Checks that a call failed for an expected reason: the server has ended, or it was full.
fn gone(e: &Error) {
    let expected = matches!(
        e.kind(),
        ErrorKind::Unreachable
            | ErrorKind::Late
            | ErrorKind::Refused(CoreKind::Unavailable | CoreKind::Full | CoreKind::Throttled)
    );
    assert!(expected, "a call failed, and neither a crash nor a full server explains it: {e}");
}
