//! Registered slots that show when they are released, and whether a card writes them afterwards.

use std::sync::Arc;
use std::sync::atomic::AtomicU8;
use std::sync::atomic::Ordering::Relaxed;

use kvkeep_rdma::{Card, Exposure, QueuePair, ReadTarget, Registration, Result};

const RELEASED: u8 = 0xee;

pub struct Slot {
    memory: Arc<Vec<AtomicU8>>,
    pub registration: Registration,
}

pub struct Loan(Arc<Vec<AtomicU8>>);

impl Slot {
    pub fn new(card: &Card, len: usize) -> Result<Self> {
        let memory = Arc::new((0..len).map(|_| AtomicU8::new(0)).collect::<Vec<_>>());
        // SAFETY: the owner keeps the memory, and atomics may be written through a shared reference.
        let registration =
            unsafe { card.register(memory.as_ptr().cast_mut().cast(), len, Exposure::Private, memory.clone()) }?;
        Ok(Self { memory, registration })
    }

    pub fn lend(&self) -> Loan {
        Loan(Arc::clone(&self.memory))
    }

    pub fn bytes(&self) -> Vec<u8> {
        self.memory.iter().map(|byte| byte.load(Relaxed)).collect()
    }

    /// Whether its loan has ended, and nothing has written it since.
    pub fn is_released(&self) -> bool {
        self.memory.iter().all(|byte| byte.load(Relaxed) == RELEASED)
    }
}

// SAFETY: the loan keeps the memory, whose other users only load atomics.
unsafe impl ReadTarget for Loan {
    fn memory(&mut self) -> (*mut u8, usize) {
        (self.0.as_ptr().cast_mut().cast(), self.0.len())
    }
}

impl Drop for Loan {
    fn drop(&mut self) {
        self.0.iter().for_each(|byte| byte.store(RELEASED, Relaxed));
    }
}

pub fn pattern(len: usize) -> Vec<u8> {
    (0..len).map(|index| (index % 233) as u8).collect()
}

pub fn connected(reader: &Card, holder: &Card) -> Result<(QueuePair, QueuePair)> {
    let near = reader.queue_pair()?;
    let far = holder.queue_pair()?;
    near.connect(&far.endpoint())?;
    far.connect(&near.endpoint())?;
    Ok((near, far))
}
