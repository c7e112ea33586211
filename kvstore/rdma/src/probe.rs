//! Small reads with memory of their own, to test a connection.

use std::sync::Arc;

use crate::card::Card;
use crate::device::{Exposure, RemoteAddress};
use crate::error::Result;
use crate::memory::{ReadTarget, Registration};
use crate::pair::QueuePair;

/// Known bytes that peers can read.
#[derive(Debug)]
pub struct ProbeBuffer(Registration);

impl ProbeBuffer {
    /// Registers the bytes.
    pub fn new(card: &Card, bytes: Vec<u8>) -> Result<Self> {
        register(card, bytes, Exposure::Readable).map(Self)
    }

    /// Where they begin.
    pub fn address(&self) -> RemoteAddress {
        RemoteAddress { key: self.0.region.remote_key(), address: self.0.range.start as u64 }
    }
}

struct WholeRegion(Registration);

// SAFETY: the registration owns the memory, and `read_to_vec` makes only one such value for it.
unsafe impl ReadTarget for WholeRegion {
    fn memory(&mut self) -> (*mut u8, usize) {
        (std::ptr::with_exposed_provenance_mut(self.0.range.start), self.0.range.len())
    }
}

/// Reads `len` bytes through a pair of `card`. It registers memory each time, which is too slow for anything but tests.
pub async fn read_to_vec(card: &Card, pair: &QueuePair, from: RemoteAddress, len: usize) -> Result<Vec<u8>> {
    let registration = register(card, vec![0; len], Exposure::Private)?;
    let (mut buffer, result) = pair.read(WholeRegion(registration.clone()), &registration, from).await;
    result?;
    // SAFETY: the read has ended, and the registration keeps the memory.
    Ok(unsafe { std::slice::from_raw_parts(buffer.memory().0, len) }.to_vec())
}

fn register(card: &Card, mut bytes: Vec<u8>, exposure: Exposure) -> Result<Registration> {
    // SAFETY: moving a vector leaves its bytes in place, and nothing can reach it any more.
    unsafe { card.register(bytes.as_mut_ptr(), bytes.len(), exposure, Arc::new(bytes)) }
}
