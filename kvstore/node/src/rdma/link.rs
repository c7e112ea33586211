//! Connecting and testing two cards takes too long to do it for each get. All tenants and calls therefore share a link: an RDMA
//! connection (queue pair) through which this node reads from one card of another.

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use kvkeep_proto::v1;
use kvkeep_rdma::{QueuePair, ReadTarget, RemoteAddress};
use kvkeep_tiers::dram::Reserved;
use kvkeep_tiers::io::IoBuf;
use parking_lot::Mutex;
use tokio::sync::SetOnce;

use super::cards::{LocalCards, problem_of};

/// A link that moves fewer bytes per second has failed.
const MIN_BYTES_PER_S: f64 = 100e6;

/// The queue pairs between this node and another one.
#[derive(Default)]
pub(crate) struct PeerLinks {
    /// For each index in `rdma.devices`, the link or the reason why there is none.
    pub reading: Mutex<BTreeMap<u32, Result<Arc<RdmaLink>, v1::Problem>>>,
    /// The pairs through which the other node reads, by their index and by whether `doctor` has made them.
    pub serving: Mutex<HashMap<(u32, bool), QueuePair>>,
    /// A start of the other node, and the names of its cards, which a release without RDMA lacks.
    pub devices: tokio::sync::Mutex<Option<(u32, Option<Vec<String>>)>>,
    /// Held during a check, because a second one would replace its queue pairs.
    pub checking: tokio::sync::Mutex<()>,
}

/// One link. After its first failure, it must be replaced.
pub(crate) struct RdmaLink {
    /// The index of both cards in `rdma.devices`.
    pub index: u32,
    /// The start of the other node that has the other end.
    pub start: u32,
    pub failure: SetOnce<v1::Problem>,
    cards: Arc<LocalCards>,
    pair: QueuePair,
    pending_bytes: AtomicU64,
    has_delivered: AtomicBool,
}

/// The memory of a slot, which cannot be reused while the queue pair owns this value.
struct SlotTarget(IoBuf);

// SAFETY: the buffer keeps its memory in place, and denies all access to the slot until it is dropped.
unsafe impl ReadTarget for SlotTarget {
    fn memory(&mut self) -> (*mut u8, usize) {
        (self.0.as_ptr(), self.0.len())
    }
}

impl RdmaLink {
    pub(crate) fn new(cards: &Arc<LocalCards>, index: u32, start: u32, pair: QueuePair) -> Arc<Self> {
        Arc::new(Self {
            index,
            start,
            failure: SetOnce::new(),
            cards: Arc::clone(cards),
            pair,
            pending_bytes: AtomicU64::new(0),
            has_delivered: AtomicBool::new(false),
        })
    }

    /// Whether a read of a part has ever succeeded.
    pub(crate) fn has_delivered(&self) -> bool {
        self.has_delivered.load(Ordering::Relaxed)
    }

    /// Posts a read on the least busy link that reaches both slots, if there is one. The future must be run to its end, and returns
    /// the slot with unverified bytes. After a failure, the slot stays reserved until the card can no longer write to it.
    pub(crate) fn read(
        links: &[Arc<Self>],
        from: &v1::RdmaLocation,
        mut slot: Reserved,
        timeout: Duration,
    ) -> Option<impl Future<Output = Option<Reserved>> + use<>> {
        let (file, _) = slot.file_and_offset();
        let routes = links.iter().filter(|link| !link.failure.initialized()).filter_map(|link| {
            let source = from.cards.iter().find(|card| card.index == link.index)?;
            Some((link, source, link.cards.registration(link.index, file)?))
        });
        let (link, source, within) = routes.min_by_key(|(link, ..)| link.pending_bytes.load(Ordering::Relaxed))?;
        let link = Arc::clone(link);
        let len = slot.len();
        let pending_bytes = link.pending_bytes.fetch_add(len as u64, Ordering::Relaxed) + len as u64;
        let limit = timeout + Duration::from_secs_f64(pending_bytes as f64 / MIN_BYTES_PER_S);
        let target = SlotTarget(slot.io_buf().slice(0, len));
        let reading = link.pair.read(target, &within, RemoteAddress { key: source.key, address: source.address });
        Some(async move {
            let result = match tokio::time::timeout(limit, reading).await {
                Ok((_, result)) => result.map_err(problem_of),
                Err(_) => Err(v1::Problem {
                    problem: format!("a read took longer than {} ms", limit.as_millis()),
                    next_step: "check the network for lost packets, or raise cluster.silence_timeout_ms".into(),
                }),
            };
            link.pending_bytes.fetch_sub(len as u64, Ordering::Relaxed);
            if let Err(problem) = result {
                if link.failure.set(problem).is_ok() {
                    link.pair.abort();
                }
                return None;
            }
            link.has_delivered.store(true, Ordering::Relaxed);
            Some(slot)
        })
    }
}
