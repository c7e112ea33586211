//! [`SimDisk`]: a simulated disk with faults, **for tests only**. It keeps files in memory and separates flushed from
//! unflushed bytes. When the power is [cut](SimDisk::cut), it loses a random part of the unflushed ones. It also fails on
//! request or at random, with a seed.
//!
//! This file has the disk itself, `faults` the possible faults, and `file` the bytes of one file.
//!
//! There is no thread and no clock. Operations progress when futures are polled, so a run on a single-threaded runtime
//! depends only on its seeds. If a future is dropped, its operation stays in the disk and ends later, as in the kernel.

mod faults;
mod file;

use std::collections::BTreeMap;
use std::future::{Future, poll_fn};
use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};

use kvkeep_core::{Error, ErrorKind, Result};
use parking_lot::Mutex;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, oneshot};

use super::buf::{IO_ALIGN, IoBuf};
use super::disk::{
    Disk, DiskFileId, DiskOptions, DiskSpace, EngineInfo, IoKind, Registrar, Submitted, check_aligned, not_open,
    shut_down,
};
use super::file::{check_name, check_size};
use super::transfer::Transfer;
use faults::{Attempt, FaultPlan};
pub use faults::{Dice, DiskFault, FaultRates, OpCounts, SimOp};
use file::SimFile;

/// A simulated disk in memory. Clones share the same disk.
#[derive(Clone)]
pub struct SimDisk {
    depth: Arc<Semaphore>,
    options: DiskOptions,
    state: Arc<Mutex<SimState>>,
}

struct SimState {
    total: u64,
    next_id: u32,
    files: BTreeMap<String, SimFile>,
    faults: FaultPlan,
    parked: Vec<Parked>,
    held: Vec<SimOp>,
    off: bool,
}

/// An operation that the device has accepted and that has not ended.
struct Parked {
    op: SimOp,
    file: DiskFileId,
    offset: u64,
    bufs: Vec<IoBuf>,
    /// Ticks until it is executed.
    ticks: u32,
    /// The clock of the file when the operation began. A flush covers the writes up to it.
    begun: u64,
    done: oneshot::Sender<(Vec<IoBuf>, io::Result<usize>)>,
    permit: OwnedSemaphorePermit,
}

/// The effect of a kill or a power cut on unflushed bytes.
enum UnflushedBytes {
    /// The process is killed, and the device keeps the bytes.
    Kill,
    /// The device loses the bytes or a part of them.
    Cut,
}

impl SimDisk {
    /// An empty disk of `total` bytes. `seed` determines all random decisions.
    pub fn new(total: u64, seed: u64) -> Self {
        Self::with_options(total, seed, DiskOptions::default())
    }

    /// An empty disk with its own queue depth.
    pub fn with_options(total: u64, seed: u64, options: DiskOptions) -> Self {
        Self::of(total, seed, options, BTreeMap::new())
    }

    fn of(total: u64, seed: u64, options: DiskOptions, files: BTreeMap<String, SimFile>) -> Self {
        Self {
            depth: Arc::new(Semaphore::new(options.queue_depth as usize)),
            options,
            state: Arc::new(Mutex::new(SimState {
                total,
                next_id: 0,
                files,
                faults: FaultPlan::new(seed),
                parked: Vec::new(),
                held: Vec::new(),
                off: false,
            })),
        }
    }

    /// Makes an attempt at `on` fail with `fault`, after `skip` more attempts. An operation that is interrupted or returns a
    /// short count makes several attempts.
    pub fn inject(&self, on: SimOp, skip: u64, fault: DiskFault) {
        self.state.lock().faults.inject(on, skip, fault);
    }

    /// Sets the rates of random faults from now on.
    pub fn set_rates(&self, rates: FaultRates) {
        self.state.lock().faults.rates = rates;
    }

    /// Number of attempts so far, by kind.
    pub fn counts(&self) -> OpCounts {
        self.state.lock().faults.counts
    }

    /// From now on, operations of these kinds are accepted but do not end until [`SimDisk::release`].
    pub fn hold(&self, on: &[SimOp]) {
        self.state.lock().held = on.to_vec();
    }

    /// Number of accepted operations that have not ended.
    pub fn held(&self) -> usize {
        self.state.lock().parked.len()
    }

    /// Ends the held operations in a random order with a seed, and holds no more.
    pub fn release(&self) {
        let mut state = self.state.lock();
        state.held.clear();
        while !state.parked.is_empty() {
            let count = state.parked.len() as u64;
            let at = state.faults.dice.below(count) as usize;
            let parked = state.parked.swap_remove(at);
            state.serve(parked);
        }
    }

    /// Simulates a power cut. Returns the disk in its state afterwards: flushed bytes are unchanged. Each unflushed page has
    /// an old version, a newer one, or a mixture of two, divided at a sector of 512 bytes, as `seed` determines. Running
    /// writes count as unflushed. This disk and all its clones then return only EIO.
    #[must_use]
    pub fn cut(&self, seed: u64) -> Self {
        self.end(&UnflushedBytes::Cut, seed)
    }

    /// Simulates the end of the process while the device continues. Returns the disk for the next process: completed writes
    /// are there, but still unflushed. Of running writes, any pages can be there, as `seed` determines. This disk then
    /// returns only EIO.
    #[must_use]
    pub fn kill(&self, seed: u64) -> Self {
        self.end(&UnflushedBytes::Kill, seed)
    }

    fn end(&self, end: &UnflushedBytes, seed: u64) -> Self {
        let mut state = self.state.lock();
        let mut dice = Dice::new(seed);
        state.off = true;
        self.depth.close();
        for parked in std::mem::take(&mut state.parked) {
            if parked.op == SimOp::Write
                && let Some(file) = state.file(parked.file)
            {
                let bytes: Vec<u8> = parked.bufs.iter().flat_map(|buf| buf.as_slice().iter().copied()).collect();
                for (n, page) in bytes.chunks(IO_ALIGN).enumerate() {
                    let at = parked.offset + (n * IO_ALIGN) as u64;
                    if at < file.len() && dice.one_in(2) {
                        file.write(at, page);
                    }
                }
            }
            parked.answer(Err(power_is_off()));
        }
        let mut files = std::mem::take(&mut state.files);
        if matches!(end, UnflushedBytes::Cut) {
            files.values_mut().for_each(|file| file.cut(&mut dice));
        }
        files.values_mut().for_each(|file| file.id = None);
        Self::of(state.total, dice.next_u64(), self.options, files)
    }

    /// Truncates a file to `bytes` bytes. The file must not be open.
    ///
    /// # Panics
    /// If there is no such file.
    pub fn truncate(&self, name: &str, bytes: u64) {
        self.surgery(name, |file| file.truncate(bytes));
    }

    /// Flips one bit of a file durably.
    ///
    /// # Panics
    /// If there is no such file or bit.
    pub fn flip_bit(&self, name: &str, bit: u64) {
        self.surgery(name, |file| file.flip_durably(bit));
    }

    /// Replaces bytes of a file durably.
    ///
    /// # Panics
    /// If there is no such file or range.
    pub fn overwrite(&self, name: &str, offset: u64, bytes: &[u8]) {
        self.surgery(name, |file| file.overwrite_durably(offset, bytes));
    }

    /// Removes a file, even if it is open.
    ///
    /// # Panics
    /// If there is no such file.
    pub fn lose(&self, name: &str) {
        self.state.lock().files.remove(name).expect("the test names a file that exists");
    }

    /// The contents of the whole file.
    ///
    /// # Panics
    /// If there is no such file.
    pub fn contents(&self, name: &str) -> Vec<u8> {
        self.surgery(name, |file| {
            let mut bytes = vec![0; file.len() as usize];
            file.read(0, &mut bytes);
            bytes
        })
    }

    fn surgery<T>(&self, name: &str, cut: impl FnOnce(&mut SimFile) -> T) -> T {
        cut(self.state.lock().files.get_mut(name).expect("the test names a file that exists"))
    }

    async fn perform(
        self,
        op: SimOp,
        file: DiskFileId,
        offset: u64,
        bufs: Vec<IoBuf>,
    ) -> (Vec<IoBuf>, io::Result<usize>) {
        if let Err(e) = check_aligned(offset, &bufs) {
            return (bufs, Err(e));
        }
        let Ok(permit) = Arc::clone(&self.depth).acquire_owned().await else {
            return (bufs, Err(if self.state.lock().off { power_is_off() } else { shut_down() }));
        };
        let (done, mut answer) = oneshot::channel();
        {
            let mut state = self.state.lock();
            let Some(begun) = state.file(file).map(|f| f.clock()) else {
                return (bufs, Err(not_open(file)));
            };
            let ticks = state.faults.delay();
            state.parked.push(Parked { op, file, offset, bufs, ticks, begun, done, permit });
        }
        poll_fn(|cx| self.poll_answer(op, &mut answer, cx)).await
    }

    /// Every poll of any operation is a tick for all operations.
    fn poll_answer<T>(&self, op: SimOp, answer: &mut oneshot::Receiver<T>, cx: &mut Context<'_>) -> Poll<T> {
        self.state.lock().tick();
        match Pin::new(answer).poll(cx) {
            Poll::Ready(answered) => Poll::Ready(answered.expect("the disk answers every operation it accepted")),
            Poll::Pending => {
                if !self.state.lock().held.contains(&op) {
                    cx.waker().wake_by_ref();
                }
                Poll::Pending
            }
        }
    }
}

impl Parked {
    fn answer(self, result: io::Result<usize>) {
        drop(self.permit);
        let _ = self.done.send((self.bufs, result));
    }
}

impl SimState {
    fn file(&mut self, id: DiskFileId) -> Option<&mut SimFile> {
        self.files.values_mut().find(|file| file.id == Some(id))
    }

    fn tick(&mut self) {
        let Self { parked, held, .. } = self;
        let due: Vec<Parked> = parked.extract_if(.., |p| !held.contains(&p.op) && p.ticks == 0).collect();
        for late in parked.iter_mut().filter(|p| !held.contains(&p.op)) {
            late.ticks -= 1;
        }
        for parked in due {
            self.serve(parked);
        }
    }

    fn serve(&mut self, mut parked: Parked) {
        let Self { files, faults, .. } = self;
        let Some(file) = files.values_mut().find(|file| file.id == Some(parked.file)) else {
            // The file was removed meanwhile. The operation succeeds, but nothing can read its bytes.
            let len = parked.bufs.iter().map(IoBuf::len).sum();
            return parked.answer(Ok(len));
        };
        let result = match parked.op {
            SimOp::Flush => serve_flush(file, faults, parked.begun),
            SimOp::Read => {
                let mut at = parked.offset;
                let read = |buf: &mut IoBuf| {
                    let read = serve_read(file, faults, at, buf);
                    at += buf.len() as u64;
                    read
                };
                parked.bufs.iter_mut().map(read).sum()
            }
            SimOp::Write => serve_write(file, faults, parked.offset, &parked.bufs),
            SimOp::Create | SimOp::Remove => unreachable!("they are not parked"),
        };
        parked.answer(result);
    }

    fn space(&self) -> DiskSpace {
        let used: u64 = self.files.values().map(SimFile::len).sum();
        DiskSpace { free: self.total.saturating_sub(used), total: self.total }
    }

    fn check_on(&self) -> Result<()> {
        if self.off {
            return Err(Error::new(ErrorKind::Io, "the power of this simulated disk is off"));
        }
        Ok(())
    }
}

fn serve_flush(file: &mut SimFile, faults: &mut FaultPlan, begun: u64) -> io::Result<usize> {
    match faults.attempt(SimOp::Flush, 0) {
        Attempt::Fails(error) if error.kind() != io::ErrorKind::Interrupted => {
            file.flush_failed(begun);
            Err(error)
        }
        Attempt::Ignored => Ok(0),
        _ => {
            file.flush(begun);
            Ok(0)
        }
    }
}

fn serve_read(file: &SimFile, faults: &mut FaultPlan, offset: u64, buf: &mut IoBuf) -> io::Result<usize> {
    Transfer::new(IoKind::Read, buf.len()).run(|resume| {
        let at = offset + resume as u64;
        let into = &mut buf.as_mut_slice()[resume..];
        match faults.attempt(SimOp::Read, into.len()) {
            Attempt::Fails(error) => Err(error),
            Attempt::Short(bytes) => Ok(file.read(at, &mut into[..bytes])),
            Attempt::Misdirected => Ok(file.read(faults.elsewhere(at, into.len(), file.len()), into)),
            Attempt::Flipped(bit) => {
                let read = file.read(at, into);
                if read > 0 {
                    into[(bit / 8) as usize % read] ^= 1 << (bit % 8);
                }
                Ok(read)
            }
            Attempt::Whole | Attempt::Ignored => Ok(file.read(at, into)),
        }
    })
}

fn serve_write(file: &mut SimFile, faults: &mut FaultPlan, offset: u64, bufs: &[IoBuf]) -> io::Result<usize> {
    let bytes: Vec<u8> = bufs.iter().flat_map(|buf| buf.as_slice().iter().copied()).collect();
    if offset + bytes.len() as u64 > file.len() {
        // Segments are allocated completely. A write beyond the end is a bug of the caller, which a real disk would hide.
        return Err(io::Error::from_raw_os_error(libc::EFBIG));
    }
    Transfer::new(IoKind::Write, bytes.len()).run(|resume| {
        let (at, from) = (offset + resume as u64, &bytes[resume..]);
        match faults.attempt(SimOp::Write, from.len()) {
            Attempt::Fails(error) => return Err(error),
            Attempt::Short(short) => {
                file.write(at, &from[..short]);
                return Ok(short);
            }
            Attempt::Misdirected => file.write(faults.elsewhere(at, from.len(), file.len()), from),
            Attempt::Flipped(bit) => {
                let mut flipped = from.to_vec();
                let len = flipped.len();
                flipped[(bit / 8) as usize % len] ^= 1 << (bit % 8);
                file.write(at, &flipped);
            }
            Attempt::Ignored => {}
            Attempt::Whole => file.write(at, from),
        }
        Ok(from.len())
    })
}

fn power_is_off() -> io::Error {
    io::Error::from_raw_os_error(libc::EIO)
}

impl Registrar for SimDisk {}

impl Disk for SimDisk {
    fn create(&self, name: &str, bytes: u64) -> Result<DiskFileId> {
        check_name(name)?;
        check_size(bytes)?;
        let mut state = self.state.lock();
        state.check_on()?;
        if state.files.contains_key(name) {
            return Err(Error::new(ErrorKind::Conflict, "cannot create a segment file: it exists").with("file", name));
        }
        if bytes > state.space().free {
            return Err(Error::new(ErrorKind::Full, "cannot allocate a segment file").with("bytes", bytes));
        }
        state.faults.attempt(SimOp::Create, 0).into_result()?;
        let id = state.new_id();
        state.files.insert(name.to_owned(), SimFile::new(id, bytes));
        Ok(id)
    }

    fn open(&self, name: &str) -> Result<(DiskFileId, u64)> {
        check_name(name)?;
        let mut state = self.state.lock();
        state.check_on()?;
        let fresh = state.new_id();
        let Some(file) = state.files.get_mut(name) else {
            return Err(Error::new(ErrorKind::Io, "cannot open a segment file: no such file").with("file", name));
        };
        Ok((*file.id.get_or_insert(fresh), file.len()))
    }

    fn list(&self) -> Result<Vec<(String, u64)>> {
        let state = self.state.lock();
        state.check_on()?;
        Ok(state.files.iter().map(|(name, file)| (name.clone(), file.len())).collect())
    }

    fn remove(&self, name: &str) -> Result<()> {
        check_name(name)?;
        let mut state = self.state.lock();
        state.check_on()?;
        state.faults.attempt(SimOp::Remove, 0).into_result()?;
        match state.files.remove(name) {
            Some(_) => Ok(()),
            None => Err(Error::new(ErrorKind::Io, "cannot remove a segment file: no such file").with("file", name)),
        }
    }

    fn shorten(&self, name: &str, bytes: u64) -> Result<()> {
        check_size(bytes)?;
        self.open(name)?;
        self.state.lock().faults.attempt(SimOp::Remove, 0).into_result()?;
        self.truncate(name, bytes);
        Ok(())
    }

    fn submit(&self, kind: IoKind, file: DiskFileId, offset: u64, bufs: Vec<IoBuf>) -> Submitted {
        let op = match kind {
            IoKind::Read => SimOp::Read,
            IoKind::Write => SimOp::Write,
            IoKind::Flush => SimOp::Flush,
        };
        Box::pin(self.clone().perform(op, file, offset, bufs))
    }

    fn space(&self) -> Result<DiskSpace> {
        let state = self.state.lock();
        state.check_on()?;
        Ok(state.space())
    }

    fn engine(&self) -> EngineInfo {
        EngineInfo { name: "sim", direct: true, queue_depth: self.options.queue_depth, notes: Vec::new() }
    }
}

impl SimState {
    fn new_id(&mut self) -> DiskFileId {
        let id = DiskFileId::nth(self.next_id).expect("a test opens far fewer than 2^32 files");
        self.next_id += 1;
        id
    }
}
