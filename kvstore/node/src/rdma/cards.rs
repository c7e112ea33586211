//! An RDMA card can access only memory that is registered with it, while the files of the DRAM tier come and go. This module
//! opens the node's cards, again after a reset, and keeps every file registered with each of them.

use std::collections::HashMap;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use kvkeep_proto::v1;
use kvkeep_rdma::{Card, CardOptions, Error, Exposure, ProbeBuffer, Registration, RemoteAddress};
use kvkeep_tiers::dram::FileWatcher;
use kvkeep_tiers::io::BufferRegion;
use parking_lot::{Mutex, RwLock};

use super::probe::probe_bytes;
use crate::config::RdmaSection;

type OpenCard = Box<dyn Fn(&CardOptions) -> kvkeep_rdma::Result<Card> + Send + Sync>;

/// The cards in the order of `rdma.devices`.
pub(crate) struct LocalCards {
    cards: Vec<LocalCard>,
    files: RwLock<HashMap<u64, Arc<ExposedFile>>>,
    substitute: OnceLock<OpenCard>,
}

struct LocalCard {
    options: CardOptions,
    state: Mutex<CardState>,
}

#[derive(Default)]
struct CardState {
    opened: Option<Card>,
    probe: Option<ProbeBuffer>,
    /// Why it cannot be opened, or lacks some files.
    problem: Option<v1::Problem>,
    was_reset: bool,
}

struct ExposedFile {
    memory: Arc<BufferRegion>,
    /// One for each card. Parts in a file without any travel over TCP.
    registrations: Vec<RwLock<Option<Registration>>>,
}

/// The error of a card, as `status` and `doctor` show it.
pub(crate) fn problem_of(error: Error) -> v1::Problem {
    v1::Problem { problem: error.cause, next_step: error.remedy }
}

impl ExposedFile {
    fn registration(&self, index: usize) -> Option<Registration> {
        self.registrations.get(index)?.read().clone().filter(|registration| !registration.is_reset())
    }

    fn register(&self, index: usize, card: &Card) -> kvkeep_rdma::Result<()> {
        if self.registration(index).is_none() {
            let owner = Arc::clone(&self.memory);
            // SAFETY: the region keeps its memory mapped, and the card writes only into the slots that reads own.
            let registration = unsafe { card.register(owner.as_ptr(), owner.len(), Exposure::Readable, owner) }?;
            self.drop_if_reset(index);
            self.registrations[index].write().get_or_insert_with(|| registration.clone());
        }
        Ok(())
    }

    fn drop_if_reset(&self, index: usize) {
        let stale = self.registrations[index].write().take_if(|registration| registration.is_reset());
        // Ending a registration is slow, and must not hold the lock.
        drop(stale);
    }
}

impl LocalCard {
    fn opened(&self) -> Option<Card> {
        self.state.lock().opened.clone()
    }

    fn close_if_reset(&self) {
        if self.opened().is_some_and(|card| card.is_reset()) {
            tracing::warn!(device = %self.options.name, "an RDMA card was reset or removed, and will be opened again");
            let problem = Some(problem_of(Error::reset(&self.options.name)));
            let closed = CardState { problem, was_reset: true, ..CardState::default() };
            let stale = std::mem::replace(&mut *self.state.lock(), closed);
            drop(stale);
        }
    }

    /// After a reset, the usual advice to correct the settings would mislead.
    fn explain_absence(&self, error: Error) -> Error {
        if !self.state.lock().was_reset {
            return error;
        }
        let reset = Error::reset(&self.options.name);
        Error { cause: format!("{}, and {}", reset.cause, error.cause), ..reset }
    }

    fn report(&self, result: kvkeep_rdma::Result<()>) {
        let problem = &mut self.state.lock().problem;
        if let (Err(error), None) = (&result, &*problem) {
            tracing::warn!(device = %self.options.name, %error, "an RDMA card cannot serve the whole DRAM tier");
        }
        *problem = result.err().map(problem_of);
    }
}

impl LocalCards {
    /// Opens no card yet. Every read gets at least `read_timeout`.
    pub(crate) fn new(config: &RdmaSection, read_timeout: Duration) -> Arc<Self> {
        let cards = config.cards(Some(read_timeout)).map(|options| LocalCard { options, state: Mutex::default() });
        Arc::new(Self { cards: cards.collect(), files: RwLock::default(), substitute: OnceLock::new() })
    }

    /// Opens the cards with this function instead of the real driver.
    pub(crate) fn substitute(&self, open: OpenCard) {
        self.substitute.get_or_init(|| open);
    }

    /// The number of configured cards.
    pub(crate) fn count(&self) -> u32 {
        self.cards.len() as u32
    }

    /// Opens the cards and registers the files, as far as that has not succeeded yet or was undone by a reset. Blocks.
    pub(crate) fn prepare(&self) {
        for (index, card) in self.cards.iter().enumerate() {
            card.report(self.prepare_card(index, card));
        }
    }

    fn all_files(&self) -> Vec<Arc<ExposedFile>> {
        self.files.read().values().cloned().collect()
    }

    fn prepare_card(&self, index: usize, own: &LocalCard) -> kvkeep_rdma::Result<()> {
        // First, because the old registrations count as locked memory, and can keep the card from returning.
        own.close_if_reset();
        self.all_files().iter().for_each(|file| file.drop_if_reset(index));
        let open = || self.substitute.get().map_or_else(|| Card::open(&own.options), |open| open(&own.options));
        let card = own.opened().map_or_else(open, Ok).map_err(|error| own.explain_absence(error))?;
        own.state.lock().opened = Some(card.clone());
        // `added` registers the files that this list lacks.
        let registered = self.all_files().into_iter().try_for_each(|file| file.register(index, &card));
        if own.state.lock().probe.is_none() {
            let probe = ProbeBuffer::new(&card, probe_bytes())?;
            own.state.lock().probe = Some(probe);
        }
        registered
    }

    /// A card that is ready for queue pairs, and the address of its test bytes.
    pub(crate) fn ready(&self, index: u32) -> Result<(Card, RemoteAddress), v1::Problem> {
        let own = self.cards.get(index as usize).ok_or_else(|| v1::Problem {
            problem: format!("rdma.devices lists only {} cards", self.count()),
            next_step: "list the same number of cards on all nodes".into(),
        })?;
        let state = own.state.lock();
        match (&state.opened, &state.probe) {
            (Some(card), Some(probe)) => Ok((card.clone(), probe.address())),
            _ => Err(state.problem.clone().unwrap_or_else(|| v1::Problem {
                problem: format!("the DRAM tier is still being registered with {}", own.options.name),
                next_step: "check again in a moment".into(),
            })),
        }
    }

    /// The registration of an arena file with a card.
    pub(super) fn registration(&self, index: u32, file: u64) -> Option<Registration> {
        self.files.read().get(&file)?.registration(index as usize)
    }

    /// The state of each card.
    pub(crate) fn describe(&self) -> Vec<v1::RdmaDevice> {
        let describe = |own: &LocalCard| {
            let problem = own.state.lock().problem.clone();
            let mut device = v1::RdmaDevice { name: own.options.name.clone(), description: String::new(), problem };
            match own.opened().map(|card| card.port()) {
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
        let registrations = self.cards.iter().map(|_| RwLock::default()).collect();
        let exposed = Arc::new(ExposedFile { memory: Arc::new(memory), registrations });
        self.files.write().insert(file, Arc::clone(&exposed));
        for (index, own) in self.cards.iter().enumerate() {
            if let Some(Err(error)) = own.opened().map(|card| exposed.register(index, &card)) {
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
