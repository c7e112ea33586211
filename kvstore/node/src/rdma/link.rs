//! Connecting and testing two cards takes too long to do it for each get. All tenants and calls therefore share a link: the RDMA
//! connections (queue pairs) through which one card of this node reads from one card of another. It has several, because a queue
//! pair uses only one port of a bond, and cannot fill the fastest cards.

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use kvkeep_proto::v1;
use kvkeep_rdma::{Card, Error, QueuePair, ReadTarget, RemoteAddress};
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
    pub serving: Mutex<HashMap<(u32, bool), Vec<QueuePair>>>,
    /// A start of the other node, and the names of its cards, which a release without RDMA lacks.
    pub devices: tokio::sync::Mutex<Option<(u32, Option<Vec<String>>)>>,
    /// Held during a check, because a second one would replace its queue pairs.
    pub checking: tokio::sync::Mutex<()>,
}

/// One link. After the first failure of any of its queue pairs, it must be replaced.
pub(crate) struct RdmaLink {
    /// The index of both cards in `rdma.devices`.
    pub index: u32,
    /// The start of the other node that has the other end.
    pub start: u32,
    pub failure: SetOnce<v1::Problem>,
    cards: Arc<LocalCards>,
    card: Card,
    pairs: Vec<LinkPair>,
    has_delivered: AtomicBool,
}

struct LinkPair {
    pair: QueuePair,
    pending_bytes: AtomicU64,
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
    pub(crate) fn new(cards: &Arc<LocalCards>, index: u32, start: u32, card: Card, pairs: Vec<QueuePair>) -> Arc<Self> {
        Arc::new(Self {
            index,
            start,
            failure: SetOnce::new(),
            cards: Arc::clone(cards),
            card,
            pairs: pairs.into_iter().map(|pair| LinkPair { pair, pending_bytes: AtomicU64::new(0) }).collect(),
            has_delivered: AtomicBool::new(false),
        })
    }

    /// Whether a read of a part has ever succeeded.
    pub(crate) fn has_delivered(&self) -> bool {
        self.has_delivered.load(Ordering::Relaxed)
    }

    /// Whether it has failed, which it also does once its card was reset.
    pub(crate) fn has_failed(&self) -> bool {
        if !self.failure.initialized() && self.card.is_reset() {
            self.fail(problem_of(Error::reset(self.card.name())));
        }
        self.failure.initialized()
    }

    fn fail(&self, problem: v1::Problem) {
        if self.failure.set(problem).is_ok() {
            self.pairs.iter().for_each(|own| own.pair.abort());
        }
    }

    fn pending_bytes(&self) -> impl Iterator<Item = u64> {
        self.pairs.iter().map(|own| own.pending_bytes.load(Ordering::Relaxed))
    }

    /// Posts a read on the least busy queue pair of the least busy link that reaches both slots, if there is one. The future must be
    /// run to its end, and returns the slot with unverified bytes. After a failure, the slot stays reserved until the card can no
    /// longer write to it.
    pub(crate) fn read(
        links: &[Arc<Self>],
        from: &v1::RdmaLocation,
        mut slot: Reserved,
        timeout: Duration,
    ) -> Option<impl Future<Output = Option<Reserved>> + use<>> {
        let (file, _) = slot.file_and_offset();
        let routes = links.iter().filter_map(|link| {
            let source = from.cards.iter().find(|card| card.index == link.index)?;
            let within = link.cards.registration(link.index, file)?;
            // In this order, so that a link never gets a registration from after its card's reset.
            (!link.has_failed()).then_some((link, source, within))
        });
        let (link, source, within) = routes.min_by_key(|(link, ..)| link.pending_bytes().sum::<u64>())?;
        let (chosen, _) = link.pending_bytes().enumerate().min_by_key(|(_, bytes)| *bytes)?;
        let link = Arc::clone(link);
        let len = slot.len();
        let LinkPair { pair, pending_bytes } = &link.pairs[chosen];
        let pending_bytes = pending_bytes.fetch_add(len as u64, Ordering::Relaxed) + len as u64;
        // Later reads on the other queue pairs take their share of the link.
        let bytes_per_s = MIN_BYTES_PER_S / link.pairs.len() as f64;
        let limit = timeout + Duration::from_secs_f64(pending_bytes as f64 / bytes_per_s);
        let target = SlotTarget(slot.io_buf().slice(0, len));
        let reading = pair.read(target, &within, RemoteAddress { key: source.key, address: source.address });
        Some(async move {
            let result = match tokio::time::timeout(limit, reading).await {
                Ok((_, result)) => result.map_err(problem_of),
                Err(_) => Err(v1::Problem {
                    problem: format!("a read took longer than {} ms", limit.as_millis()),
                    next_step: "check the network for lost packets, or raise cluster.silence_timeout_ms".into(),
                }),
            };
            link.pairs[chosen].pending_bytes.fetch_sub(len as u64, Ordering::Relaxed);
            if let Err(problem) = result {
                link.fail(problem);
                return None;
            }
            link.has_delivered.store(true, Ordering::Relaxed);
            Some(slot)
        })
    }
}
