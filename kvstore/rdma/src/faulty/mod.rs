//! Seeded cards for tests, which copy between the registered memory of one process.
//!
//! Their reads arrive in pieces and in any order, come late, fail half-way, and keep writing after an abort until they are flushed.

mod cards;
mod state;

use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;

use self::cards::FaultyDevice;
use self::state::FabricState;
pub use self::state::{FabricCounts, FabricFaults};
use crate::card::Card;
use crate::error::{Error, ErrorKind, Result};

/// A network of faulty cards. The same seed and the same calls give the same results.
#[derive(Clone)]
pub struct Fabric(Arc<Mutex<FabricState>>);

impl Fabric {
    /// A network without cards.
    pub fn new(seed: u64, faults: FabricFaults) -> Self {
        Self(Arc::new(Mutex::new(FabricState::new(seed, faults))))
    }

    /// Adds a card, which reaches all others.
    pub fn card(&self, name: &str) -> Card {
        Card::new(name, Arc::new(FaultyDevice::add(&self.0, name)))
    }

    /// Like [`Self::card`], but fails while that card is removed.
    pub fn open(&self, name: &str) -> Result<Card> {
        let card = self.card(name);
        // In this order, so that a concurrent removal resets the new handle.
        if self.0.lock().removed.contains(name) {
            return Err(Error::new(ErrorKind::NoDevice, format!("there is no card called {name}"), "Restore it"));
        }
        Ok(card)
    }

    /// Begins a reset of the cards with this name: their handles fail for good, and their reads deliver arbitrary bytes.
    pub fn remove(&self, card: &str) {
        self.0.lock().remove(card);
    }

    /// Ends a reset, so that the card can be opened again.
    pub fn restore(&self, card: &str) {
        self.0.lock().removed.remove(card);
    }

    /// Changes the faults of future operations.
    pub fn set_faults(&self, faults: FabricFaults) {
        self.0.lock().faults = faults;
    }

    /// Connects or disconnects the cards with this name.
    pub fn set_link(&self, card: &str, is_up: bool) {
        for port in self.0.lock().ports.iter_mut().filter(|port| port.name == card) {
            port.is_up = is_up;
        }
    }

    /// Advances the reads. Returns `false` if there were none.
    pub fn step(&self) -> bool {
        let Some(effects) = self.0.lock().step() else { return false };
        for effect in effects {
            effect();
        }
        true
    }

    /// Makes a step in each millisecond of tokio's clock while there are reads, and never returns.
    pub async fn run(self) {
        let posted = Arc::clone(&self.0.lock().posted);
        loop {
            while self.step() {
                tokio::time::sleep(Duration::from_millis(1)).await;
            }
            posted.notified().await;
        }
    }

    /// A copy of all memory that peers can read through the cards with this name. Nothing may write it meanwhile.
    pub fn exposed(&self, card: &str) -> Vec<Vec<u8>> {
        self.0.lock().exposed(card)
    }

    /// The source address, destination address and length of the latest successful reads since the last call.
    pub fn take_reads(&self) -> Vec<(usize, usize, usize)> {
        self.0.lock().latest.drain(..).map(|read| (read.from.address as usize, read.into, read.len as usize)).collect()
    }

    /// The bytes that each queue pair of the cards with this name has read, from the oldest pair to the newest.
    pub fn bytes_by_pair(&self, card: &str) -> Vec<u64> {
        let state = self.0.lock();
        state.pairs.values().filter(|pair| state.ports[pair.port].name == card).map(|pair| pair.bytes_read).collect()
    }

    /// What has happened so far.
    pub fn counts(&self) -> FabricCounts {
        self.0.lock().counts()
    }
}
