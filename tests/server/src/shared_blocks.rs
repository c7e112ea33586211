//! Clients that store, read and remove the same few blocks at the same time, and cancel some calls.
//!
//! [`crate::workload`] has only one writer per block, so it does not test several writers. Here, every block has many. Each
//! put has other bytes, which follow from a number at their beginning. So a reader can verify every byte without a record of
//! what was stored.

use std::collections::HashSet;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use bytes::Bytes;
use kvkeep_client::convert::{self, Retention};
use kvkeep_client::{Call, Client, Error, ErrorKind, GetItem, Namespace, PartOutcome, Put, PutBlock};
use kvkeep_core::{Durability, ErrorKind as CoreKind, GroupId, KvLayout, MissReason, RankId, RequestId, Tier};
use kvkeep_waiting::stretched;
use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};

use crate::raw::Raw;
use crate::{layouts, payload};

/// Number of blocks that are stored as `durable` and never removed.
const KEPT_BLOCKS: u64 = 12;
/// Number of blocks that are stored with any durability, and removed.
const OTHER_BLOCKS: u64 = 40;
/// Maximum number of blocks in one call.
const MAX_CALL_BLOCKS: usize = 3;
/// Maximum size of a block.
const MAX_PART_BYTES: usize = 8 << 20;
/// Size of the number at the beginning of each block.
const NUMBER_BYTES: usize = size_of::<u64>();
/// Length of the pattern that follows the number. It is a prime, so that all pages of a block differ.
const PATTERN_BYTES: usize = 4099;

/// Namespace of these clients.
pub const NAMESPACE: &str = "shared";

/// Returns the layout of the namespace.
pub fn layout() -> KvLayout {
    layouts::any_size(MAX_PART_BYTES as u64)
}

/// Returns the keys of the blocks that can be removed at any time.
pub fn other_keys() -> Vec<Bytes> {
    payload::prefix(0, OTHER_BLOCKS)
}

/// Returns the block that follows from a key and a number.
fn block(key: &Bytes, number: u64) -> Bytes {
    let drawn = payload::mix(number) as usize;
    let length = match drawn % 6 {
        0 => 1 + drawn / 6 % 200,
        1 => 200 + drawn / 6 % 70_000,
        2 => 4096 - NUMBER_BYTES,
        3 => 64 << 10,
        4 => 1 << 20,
        _ => 70_000 + drawn / 6 % (MAX_PART_BYTES - 70_000 - NUMBER_BYTES),
    };
    let pattern = payload::part(key, GroupId(0), RankId(0), number, PATTERN_BYTES);
    let mut bytes = pattern.repeat(length.div_ceil(PATTERN_BYTES));
    bytes.truncate(length);
    bytes.splice(..0, number.to_le_bytes());
    bytes.into()
}

/// Returns true if these are the complete bytes of one put under that key.
fn is_one_put(key: &Bytes, data: &Bytes) -> bool {
    let number = data.first_chunk::<NUMBER_BYTES>().map(|n| u64::from_le_bytes(*n));
    number.is_some_and(|number| block(key, number) == data)
}

/// The blocks of one round that are stored as `durable` and never removed, and which of them were acknowledged to any
/// client.
///
/// Each round has new blocks, because the first put of a block is the critical moment.
#[derive(Clone, Debug)]
pub struct Kept {
    /// Number of the round, from 1 on.
    round: u64,
    promised: Arc<Mutex<HashSet<Bytes>>>,
}

impl Kept {
    /// Returns the blocks of a round. Here the rounds count from 0.
    pub fn of_round(round: u64) -> Self {
        Self { round: round + 1, promised: Arc::default() }
    }

    fn key(&self, rng: &mut StdRng) -> Bytes {
        payload::key(self.round, rng.random_range(0..KEPT_BLOCKS))
    }

    fn promise(&self, key: &Bytes) {
        self.promised.lock().unwrap_or_else(PoisonError::into_inner).insert(key.clone());
    }

    fn promised(&self) -> HashSet<Bytes> {
        self.promised.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }

    /// Reads all acknowledged blocks, then removes them all. Returns their number. No other client must use the node.
    ///
    /// # Panics
    /// If a block is missing or has wrong bytes.
    pub async fn check_and_remove(&self, namespace: &Namespace) -> usize {
        let promised: Vec<_> = self.promised().into_iter().collect();
        for keys in promised.chunks(MAX_CALL_BLOCKS) {
            let items: Vec<_> = keys.iter().cloned().map(GetItem::of).collect();
            let got = namespace.get(&items, None, &Call::default()).await.expect("a healthy node answers a get");
            for (key, part) in keys.iter().zip(got) {
                assert!(part.is_hit(), "a durable block is lost: {} ({:?})", crate::ledger::hex(key), part.reason);
                assert!(is_one_put(key, &part.data), "wrong bytes for {}", crate::ledger::hex(key));
            }
        }
        let all = payload::prefix(self.round, KEPT_BLOCKS);
        namespace.remove(&all, &Call::default()).await.expect("a healthy node removes");
        promised.len()
    }
}

/// One of these clients.
#[derive(Debug)]
pub struct Contender {
    rng: StdRng,
    /// Numbers of blocks that were acknowledged, and that were read and compared.
    pub done: (u64, u64),
}

impl Contender {
    /// Creates client `number` of a run with this seed.
    pub fn new(seed: u64, number: u64) -> Self {
        Self { rng: StdRng::seed_from_u64(payload::mix(seed ^ payload::mix(number))), done: (0, 0) }
    }

    /// Runs until `stop` is set, or until the server does not reply any more.
    ///
    /// # Panics
    /// If a byte is wrong, or a durable block is missing.
    pub async fn run(&mut self, client: &Client, kept: &Kept, stop: &AtomicBool) {
        let namespace = match client.register_namespace(NAMESPACE, &layout(), "weights-1").await {
            Ok(namespace) => namespace,
            Err(e) => return assert!(is_expected(&e), "a namespace cannot be registered: {e}"),
        };
        while !stop.load(Ordering::Relaxed) {
            let given_up = self.rng.random_bool(0.1).then(|| Duration::from_micros(self.rng.random_range(100..20_000)));
            let step = self.step(&namespace, kept);
            let result = match given_up {
                // The timeout drops the call in the middle.
                Some(after) => tokio::time::timeout(after, step).await.unwrap_or(Ok(())),
                None => step.await,
            };
            match result {
                Err(e) if e.kind() == ErrorKind::Unreachable => return,
                Err(e) => assert!(is_expected(&e), "a call failed for an unexpected reason: {e}"),
                Ok(()) => {}
            }
        }
    }

    async fn step(&mut self, namespace: &Namespace, kept: &Kept) -> Result<(), Error> {
        let count = self.rng.random_range(1..=MAX_CALL_BLOCKS);
        let others: Vec<_> = (0..count).map(|_| payload::key(0, self.rng.random_range(0..OTHER_BLOCKS))).collect();
        let durable: Vec<_> = (0..count).map(|_| kept.key(&mut self.rng)).collect();
        let request = RequestId::new(&self.rng.random::<[u8; 16]>()).expect("16 bytes are within the bound");
        let call = Call::of(request).within(stretched(Duration::from_secs(20)));
        match self.rng.random_range(0..100) {
            0..20 => {
                for key in self.put(namespace, &durable, Durability::Durable, &call).await? {
                    kept.promise(&key);
                }
                Ok(())
            }
            20..25 => self.put(namespace, &others, Durability::Durable, &call).await.map(drop),
            25..45 => self.put(namespace, &others, Durability::Cached, &call).await.map(drop),
            45..55 => self.get(namespace, &durable, &kept.promised(), &call).await,
            55..63 => self.get(namespace, &others, &HashSet::new(), &call).await,
            63..67 => namespace.remove(&others, &call).await.map(drop),
            67..70 => namespace.prefetch(&others, Tier::Dram, &call).await.map(drop),
            // Leases fill the memory and release it in small pieces.
            _ => {
                let ttl = Duration::from_millis(self.rng.random_range(1..4000));
                namespace.lease(&others, Some(ttl), &call).await.map(drop)
            }
        }
    }

    /// Stores blocks. Returns the keys that were acknowledged.
    async fn put(
        &mut self,
        namespace: &Namespace,
        keys: &[Bytes],
        durability: Durability,
        call: &Call,
    ) -> Result<Vec<Bytes>, Error> {
        let keys: Vec<_> = keys.iter().collect::<HashSet<_>>().into_iter().cloned().collect();
        let put = Put {
            blocks: keys.iter().map(|key| PutBlock::of(key.clone(), block(key, self.rng.random()))).collect(),
            durability: Some(durability),
            retention: if self.rng.random_bool(0.5) { Retention::Keep } else { Retention::default() },
            unordered: true,
            ..Put::default()
        };
        let mut acknowledged = Vec::new();
        for (key, outcome) in keys.into_iter().zip(namespace.put(&put, call).await?) {
            match outcome {
                PartOutcome::Stored { durability: reached, .. }
                | PartOutcome::AlreadyPresent { durability: reached, .. } => {
                    assert!(reached >= durability, "acknowledged as {reached}, but the put asked for {durability}");
                    acknowledged.push(key);
                }
                PartOutcome::InProgressElsewhere { .. } => {}
                PartOutcome::Refused(e) => assert!(is_expected(&e), "a put was refused for an unexpected reason: {e}"),
            }
        }
        self.done.0 += acknowledged.len() as u64;
        Ok(acknowledged)
    }

    /// Reads blocks. Those in `promised` must be stored.
    async fn get(
        &mut self,
        namespace: &Namespace,
        keys: &[Bytes],
        promised: &HashSet<Bytes>,
        call: &Call,
    ) -> Result<(), Error> {
        let items: Vec<_> = keys.iter().cloned().map(GetItem::of).collect();
        for (key, part) in keys.iter().zip(namespace.get(&items, None, call).await?) {
            if part.is_hit() {
                assert!(is_one_put(key, &part.data), "wrong bytes for {}", crate::ledger::hex(key));
                self.done.1 += 1;
            } else if promised.contains(key) {
                // If the server ends during a reply, the missing parts have these reasons.
                let ended = matches!(part.reason, Some(MissReason::Unreachable | MissReason::Late | MissReason::Io));
                assert!(ended, "a durable block is lost: {} ({:?})", crate::ledger::hex(key), part.reason);
            }
        }
        Ok(())
    }
}

/// Stores durable blocks over gRPC until `stop` is set, or until the server does not reply any more. Half of the calls are
/// cancelled: on gRPC, the server then stops in the middle of its work, which it does not do for the block protocol.
///
/// # Panics
/// If a block is acknowledged with less than `durable`.
pub async fn store_over_grpc(mut raw: Raw, seed: u64, kept: Kept, stop: Arc<AtomicBool>) {
    let mut rng = StdRng::seed_from_u64(payload::mix(seed));
    let handle = raw.namespace(NAMESPACE, &layout()).await;
    while !stop.load(Ordering::Relaxed) {
        let key = kept.key(&mut rng);
        let data = block(&key, rng.random());
        let liveness_timeout = Duration::from_micros(rng.random_range(100..50_000));
        let put = raw.put(handle, &key, &data, Durability::Durable);
        match tokio::time::timeout(liveness_timeout, put).await {
            Ok(Ok(Some(result))) if result.error.is_none() => {
                assert_eq!(result.durability, convert::durability_to_proto(Durability::Durable), "{result:?}");
                kept.promise(&key);
            }
            Ok(Err(status)) if convert::detail_from_status(&status).is_none() => return,
            Ok(_) | Err(_) => {}
        }
    }
}

/// Returns true if a call may fail like this: the server has ended or was full, or another client was faster.
fn is_expected(e: &Error) -> bool {
    use CoreKind::{Conflict, Expired, Full, Throttled, Unavailable};
    matches!(
        e.kind(),
        ErrorKind::Unreachable
            | ErrorKind::Late
            | ErrorKind::Refused(Conflict | Expired | Full | Throttled | Unavailable)
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_block_is_recognised_and_no_other_bytes_are() {
        let (one, other) = (payload::key(1, 1), payload::key(1, 2));
        for number in 0..40 {
            let data = block(&one, number);
            assert!(data.len() <= MAX_PART_BYTES && is_one_put(&one, &data) && !is_one_put(&other, &data));
            assert!(!is_one_put(&one, &data.slice(..data.len() - 1)), "{} bytes", data.len());
        }
        assert!(!is_one_put(&one, &Bytes::new()));
    }
}
