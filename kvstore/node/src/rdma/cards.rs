//! An RDMA card can access only memory that is registered with it, while the files of the DRAM tier come and go. This module
//! opens the node's cards, and keeps every file registered with each of them.

use std::collections::HashMap;
use std::sync::{Arc, OnceLock};

use kvkeep_proto::v1;
use kvkeep_rdma::{Card, CardOptions, Exposure, ProbeBuffer, Registration, RemoteAddress};
use kvkeep_tiers::dram::FileWatcher;
use kvkeep_tiers::io::BufferRegion;
use parking_lot::{Mutex, RwLock};

use super::probe::probe_bytes;
use crate::config::RdmaSection;

/// The cards in the order of `rdma.devices`.
pub(crate) struct LocalCards {
    cards: Vec<LocalCard>,
    files: RwLock<HashMap<u64, Arc<ExposedFile>>>,
}

struct LocalCard {
    options: CardOptions,
    opened: OnceLock<Card>,
    probe: OnceLock<ProbeBuffer>,
    /// Why it cannot be opened, or lacks some files.
    problem: Mutex<Option<v1::Problem>>,
}

struct ExposedFile {
    memory: Arc<BufferRegion>,
    /// One for each card. Parts in a file without any travel over TCP.
    registrations: Vec<OnceLock<Registration>>,
}

/// The error of a card, as `status` and `doctor` show it.
pub(crate) fn problem_of(error: kvkeep_rdma::Error) -> v1::Problem {
    v1::Problem { problem: error.cause, next_step: error.remedy }
}

impl ExposedFile {
    fn register(&self, index: usize, card: &Card) -> kvkeep_rdma::Result<()> {
        if self.registrations[index].get().is_none() {
            let owner = Arc::clone(&self.memory);
            // SAFETY: the region keeps its memory mapped, and the card writes only into the slots that reads own.
            let registration = unsafe { card.register(owner.as_ptr(), owner.len(), Exposure::Readable, owner) }?;
            self.registrations[index].get_or_init(|| registration);
        }
        Ok(())
    }
}

impl LocalCard {
    fn report(&self, result: kvkeep_rdma::Result<()>) {
        let mut problem = self.problem.lock();
        if let (Err(error), None) = (&result, &*problem) {
            tracing::warn!(device = %self.options.name, %error, "an RDMA card cannot serve the whole DRAM tier");
        }
        *problem = result.err().map(problem_of);
    }
}

impl LocalCards {
    /// Opens no card yet.
    pub(crate) fn new(config: &RdmaSection) -> Arc<Self> {
        let card =
            |options| LocalCard { options, opened: OnceLock::new(), probe: OnceLock::new(), problem: Mutex::default() };
        Arc::new(Self { cards: config.cards().map(card).collect(), files: RwLock::default() })
    }

    /// Uses these cards instead of opening the configured ones.
    pub(crate) fn substitute(&self, cards: Vec<Card>) {
        for (own, card) in self.cards.iter().zip(cards) {
            own.opened.get_or_init(|| card);
        }
    }

    /// The number of configured cards.
    pub(crate) fn count(&self) -> u32 {
        self.cards.len() as u32
    }

    /// Opens the cards and registers the files, as far as that has not succeeded yet. Blocks.
    pub(crate) fn prepare(&self) {
        for (index, card) in self.cards.iter().enumerate() {
            card.report(self.prepare_card(index, card));
        }
    }

    fn prepare_card(&self, index: usize, own: &LocalCard) -> kvkeep_rdma::Result<()> {
        let card = own.opened.get().cloned().map_or_else(|| Card::open(&own.options), Ok)?;
        let card = own.opened.get_or_init(|| card);
        let files = Vec::from_iter(self.files.read().values().cloned());
        let registered = files.into_iter().try_for_each(|file| file.register(index, card));
        if own.probe.get().is_none() {
            let probe = ProbeBuffer::new(card, probe_bytes())?;
            own.probe.get_or_init(|| probe);
        }
        registered
    }

    /// A card that is ready for queue pairs, and the address of its test bytes.
    pub(crate) fn ready(&self, index: u32) -> Result<(Card, RemoteAddress), v1::Problem> {
        let own = self.cards.get(index as usize).ok_or_else(|| v1::Problem {
            problem: format!("rdma.devices lists only {} cards", self.count()),
            next_step: "list the same number of cards on all nodes".into(),
        })?;
        match (own.opened.get(), own.probe.get()) {
            (Some(card), Some(probe)) => Ok((card.clone(), probe.address())),
            _ => Err(own.problem.lock().clone().unwrap_or_else(|| v1::Problem {
                problem: format!("the DRAM tier is still being registered with {}", own.options.name),
                next_step: "check again in a moment".into(),
            })),
        }
    }

    /// The registration of an arena file with a card.
    pub(super) fn registration(&self, index: u32, file: u64) -> Option<Registration> {
        self.files.read().get(&file)?.registrations.get(index as usize)?.get().cloned()
    }

    /// The state of each card.
    pub(crate) fn describe(&self) -> Vec<v1::RdmaDevice> {
        let describe = |own: &LocalCard| {
            let mut device = v1::RdmaDevice {
                name: own.options.name.clone(),
                description: String::new(),
                problem: own.problem.lock().clone(),
            };
            match own.opened.get().map(Card::port) {
                Some(Ok(port)) => device.description = port.to_string(),
                Some(Err(error)) => device.problem = Some(problem_of(error)),
                None => {}
            }
            device
        };
        self.cards.iter().map(describe).collect()
    }
}

impl FileWatcher for LocalCards {
    fn added(&self, file: u64, memory: BufferRegion) {
        let registrations = self.cards.iter().map(|_| OnceLock::new()).collect();
        let exposed = Arc::new(ExposedFile { memory: Arc::new(memory), registrations });
        self.files.write().insert(file, Arc::clone(&exposed));
        for (index, own) in self.cards.iter().enumerate() {
            if let Some(Err(error)) = own.opened.get().map(|card| exposed.register(index, card)) {
                own.report(Err(error));
            }
        }
    }

    fn removed(&self, file: u64) {
        let removed = self.files.write().remove(&file);
        // Ending a registration is slow, and must not hold the lock.
        drop(removed);
    }
}
