//! The reads in a faulty network, and what happens to them in a step.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::ops::Range;
use std::sync::Arc;
use std::{mem, ptr, slice};

use rand::rngs::StdRng;
use rand::seq::SliceRandom;
use rand::{RngExt, SeedableRng};
use tokio::sync::Notify;

use crate::device::{Exposure, MemoryOwner, OnCompletion, WorkRequest};
use crate::error::{Error, Result};

const MAX_LATEST: usize = 1024;
const MAX_PIECES: usize = 3;
/// For how many steps an aborted read can wait before it writes.
const MAX_FLUSH_STEPS: u64 = 20;

/// What goes wrong. The fractions are probabilities.
#[derive(Clone, Copy, Debug, Default)]
pub struct FabricFaults {
    /// A read waits for up to `late_steps`, or until shortly after its abort.
    pub late: f64,
    /// A read fails after writing some of its bytes.
    pub fail: f64,
    /// A read succeeds with a wrong byte.
    pub corrupt: f64,
    /// Registering memory, or creating or connecting a pair, fails.
    pub setup: f64,
    /// The longest delay of a late read.
    pub late_steps: u64,
    /// Plants the bug that tests must notice: an aborted read returns its buffer at once, and writes afterwards.
    pub release_early: bool,
}

/// Lets a test check that it has met the faults, and has leaked nothing.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct FabricCounts {
    /// Reads that reported success.
    pub succeeded: u64,
    /// Reads that broke their pair.
    pub failed: u64,
    /// Reads that ended because their pair was broken.
    pub flushed: u64,
    /// Successful reads with a wrong byte.
    pub corrupted: u64,
    /// Bytes written.
    pub bytes: u64,
    /// Bytes written by the reads of broken pairs.
    pub bytes_after_abort: u64,
    /// Reads that can still write.
    pub pending: u64,
    /// Registrations that exist.
    pub registrations: u64,
    /// Queue pairs that exist.
    pub pairs: u64,
    /// Registrations and queue pairs that are left of the cards that were reset.
    pub stale: u64,
}

/// One opening of a card.
pub(super) struct FabricPort {
    pub name: String,
    pub is_up: bool,
    pub is_reset: bool,
}

pub(super) struct FabricRegion {
    pub port: usize,
    pub range: Range<usize>,
    pub exposure: Exposure,
    pub owner: MemoryOwner,
}

#[derive(Clone, Copy)]
pub(super) struct FabricPair {
    pub port: usize,
    pub peer: Option<u32>,
    pub is_broken: bool,
    pub bytes_read: u64,
}

struct FabricRead {
    pair: u32,
    request: WorkRequest,
    pieces: Vec<Range<usize>>,
    delay: u64,
    will_fail: bool,
    done: Option<OnCompletion>,
    /// Keeps the destination mapped, even if its buffer is released early.
    _owner: MemoryOwner,
}

/// Runs the caller's code, which must happen outside of the lock.
type AfterStep = Box<dyn FnOnce()>;

pub(super) struct FabricState {
    pub faults: FabricFaults,
    pub ports: Vec<FabricPort>,
    /// The names of the cards that cannot be opened.
    pub removed: BTreeSet<String>,
    pub regions: BTreeMap<u32, FabricRegion>,
    pub pairs: BTreeMap<u32, FabricPair>,
    pub posted: Arc<Notify>,
    pub latest: VecDeque<WorkRequest>,
    reads: Vec<FabricRead>,
    last_number: u32,
    counts: FabricCounts,
    rng: StdRng,
}

impl FabricState {
    pub fn new(seed: u64, faults: FabricFaults) -> Self {
        Self {
            faults,
            ports: Vec::new(),
            removed: BTreeSet::new(),
            regions: BTreeMap::new(),
            pairs: BTreeMap::new(),
            posted: Arc::default(),
            latest: VecDeque::new(),
            reads: Vec::new(),
            last_number: 0,
            counts: FabricCounts::default(),
            rng: StdRng::seed_from_u64(seed),
        }
    }

    pub fn counts(&self) -> FabricCounts {
        let in_use = self.regions.values().map(|region| region.port).chain(self.pairs.values().map(|pair| pair.port));
        FabricCounts {
            stale: in_use.filter(|port| self.ports[*port].is_reset).count() as u64,
            pending: self.reads.len() as u64,
            registrations: self.regions.len() as u64,
            pairs: self.pairs.len() as u64,
            ..self.counts
        }
    }

    pub fn exposed(&self, card: &str) -> Vec<Vec<u8>> {
        let copy = |FabricRegion { range, .. }: &FabricRegion| {
            // SAFETY: the region keeps its memory.
            unsafe { slice::from_raw_parts(ptr::with_exposed_provenance::<u8>(range.start), range.len()) }.to_vec()
        };
        let regions = self.regions.values().filter(|region| self.ports[region.port].name == card);
        regions.filter(|region| region.exposure == Exposure::Readable).map(copy).collect()
    }

    pub fn remove(&mut self, card: &str) {
        self.removed.insert(card.to_owned());
        for port in &mut self.ports {
            port.is_reset |= port.name == card;
        }
        for pair in self.pairs.values_mut() {
            pair.is_broken |= self.ports[pair.port].is_reset;
        }
    }

    /// Returns an unused number, unless the card was reset or the action is drawn to fail.
    pub fn set_up(&mut self, port: usize, action: &str) -> Result<u32> {
        if self.ports[port].is_reset || self.rng.random_bool(self.faults.setup) {
            return Err(Error::device(format!("the faulty card cannot {action}")));
        }
        self.last_number += 1;
        Ok(self.last_number)
    }

    pub fn post(&mut self, pair: u32, request: WorkRequest, done: OnCompletion) {
        let len = request.len as usize;
        let size = len.div_ceil(self.rng.random_range(1..=MAX_PIECES));
        let mut pieces: Vec<_> = (0..len).step_by(size).map(|start| start..len.min(start + size)).collect();
        pieces.shuffle(&mut self.rng);
        let will_fail = self.rng.random_bool(self.faults.fail);
        if will_fail {
            pieces.truncate(self.rng.random_range(0..=pieces.len()));
        }
        let max_delay = if self.rng.random_bool(self.faults.late) { self.faults.late_steps } else { 0 };
        let delay = self.rng.random_range(0..=max_delay);
        let owner = Arc::clone(&self.regions[&request.local_key].owner);
        self.reads.push(FabricRead { pair, request, pieces, delay, will_fail, done: Some(done), _owner: owner });
        self.posted.notify_one();
    }

    pub fn abort(&mut self, pair: u32) {
        self.pairs.entry(pair).and_modify(|pair| pair.is_broken = true);
    }

    pub fn step(&mut self) -> Option<Vec<AfterStep>> {
        if self.reads.is_empty() {
            return None;
        }
        let mut reads = mem::take(&mut self.reads);
        reads.shuffle(&mut self.rng);
        let mut effects: Vec<AfterStep> = Vec::new();
        for mut read in reads {
            let is_aborted = self.pairs.get(&read.pair).is_none_or(|pair| pair.is_broken);
            let result = if is_aborted { self.flush(&mut read) } else { self.advance(&mut read) };
            let has_ended = result.is_some();
            let is_released = has_ended || (is_aborted && self.faults.release_early);
            if let Some(done) = read.done.take_if(|_| is_released) {
                effects.push(Box::new(move || done(result.unwrap_or_else(|| Err(Error::flushed())))));
            }
            if has_ended {
                effects.push(Box::new(move || drop(read)));
            } else {
                self.reads.push(read);
            }
        }
        Some(effects)
    }

    /// Returns the result once the read has ended.
    fn advance(&mut self, read: &mut FabricRead) -> Option<Result<()>> {
        if read.delay > 0 {
            read.delay -= 1;
            return None;
        }
        let result = self.transfer(read).transpose()?;
        if result.is_ok() {
            self.counts.succeeded += 1;
            self.pairs.entry(read.pair).and_modify(|pair| pair.bytes_read += u64::from(read.request.len));
            if self.latest.len() == MAX_LATEST {
                self.latest.pop_front();
            }
            self.latest.push_back(read.request);
        } else {
            self.counts.failed += 1;
            self.abort(read.pair);
        }
        Some(result)
    }

    /// Copies a piece. Returns `None` if others remain.
    fn transfer(&mut self, read: &mut FabricRead) -> Result<Option<()>> {
        let source = self.source(read)?;
        if let Some(piece) = read.pieces.pop() {
            // SAFETY: `source` has checked the range, whose region cannot be removed during a step. The read keeps its
            // destination. Like a card, this races with a holder that reuses its memory, and then copies arbitrary bytes.
            unsafe { ptr::copy(source.add(piece.start), read.destination(piece.start), piece.len()) };
            self.counts.bytes += piece.len() as u64;
        }
        if !read.pieces.is_empty() {
            return Ok(None);
        }
        if read.will_fail {
            return Err(Error::device("the faulty card has failed a read"));
        }
        if self.rng.random_bool(self.faults.corrupt) {
            let byte = read.destination(self.rng.random_range(0..read.request.len as usize));
            // SAFETY: within the destination, which the read keeps.
            unsafe { *byte = !*byte };
            self.counts.corrupted += 1;
        }
        Ok(Some(()))
    }

    /// Delivers what was already on its way, which can be anything, since the holder may have moved on.
    fn flush(&mut self, read: &mut FabricRead) -> Option<Result<()>> {
        if read.delay > MAX_FLUSH_STEPS {
            read.delay = self.rng.random_range(0..=MAX_FLUSH_STEPS);
        } else if read.delay > 0 {
            read.delay -= 1;
        } else if let Some(piece) = read.pieces.pop() {
            // SAFETY: within the destination, which the read keeps.
            unsafe { read.destination(piece.start).write_bytes(self.rng.random(), piece.len()) };
            self.counts.bytes += piece.len() as u64;
            self.counts.bytes_after_abort += piece.len() as u64;
            read.delay = self.rng.random_range(0..=MAX_FLUSH_STEPS / MAX_PIECES as u64);
        } else {
            self.counts.flushed += 1;
            return Some(Err(Error::flushed()));
        }
        None
    }

    /// Makes the checks of the network and of the holder's card.
    fn source(&self, read: &FabricRead) -> Result<*const u8> {
        let reader = self.pairs[&read.pair];
        let holder = reader
            .peer
            .and_then(|number| self.pairs.get(&number))
            .filter(|holder| holder.peer == Some(read.pair) && !holder.is_broken)
            .filter(|holder| self.ports[holder.port].is_up && self.ports[reader.port].is_up)
            .ok_or_else(|| Error::unanswered(&self.ports[reader.port].name))?;
        let start = read.request.from.address as usize;
        let end = start.saturating_add(read.request.len as usize);
        self.regions
            .get(&read.request.from.key)
            .filter(|region| region.port == holder.port && region.exposure == Exposure::Readable)
            .filter(|region| region.range.start <= start && end <= region.range.end)
            .map(|_| ptr::with_exposed_provenance(start))
            .ok_or_else(Error::refused)
    }
}

impl FabricRead {
    fn destination(&self, offset: usize) -> *mut u8 {
        ptr::with_exposed_provenance_mut(self.request.into + offset)
    }
}
