//! Streams and events. Each stream has a queue, and a thread that runs its operations in order, later than they were submitted.

use std::collections::hash_map::Entry;
use std::collections::{HashMap, VecDeque};
use std::ffi::c_uint;
use std::sync::atomic::Ordering::SeqCst;
use std::sync::{Arc, LazyLock, Weak};
use std::time::{Duration, Instant};

use parking_lot::{Condvar, Mutex};

use crate::journal::{self, SubmittedCopy};
use crate::memory::{check_host, is_device, is_registered, readable};
use crate::{
    CAN_USE_HOST_POINTER, CudaResult, DRIVER, ILLEGAL_ADDRESS, INVALID_HANDLE, INVALID_VALUE, MAX_PITCH, NOT_READY,
    OUT_OF_MEMORY, api, attribute, env, need_context, permanent_error, planned_failure,
};

/// A wait ends after this time if the device has failed.
const LOOK_EVERY: Duration = Duration::from_millis(20);
/// Distance of two handles. The CUDA driver reserves the handles 1 and 2.
const HANDLE_STEP: usize = 16;

enum Operation {
    Copy {
        to: usize,
        from: usize,
        bytes: usize,
        /// Whether its host memory was registered when the copy was submitted. It must still be registered when the copy runs.
        is_registered: bool,
        entry: Option<&'static SubmittedCopy>,
    },
    Fill {
        to: usize,
        value: u8,
        bytes: usize,
    },
    /// An event, and the number of its record.
    Record(Arc<Event>, u64),
    Wait(Arc<Event>, u64),
    /// The stream was destroyed.
    End,
}

#[derive(Default)]
struct Stream {
    queue: Mutex<Queue>,
    changed: Condvar,
}

#[derive(Default)]
struct Queue {
    operations: VecDeque<Operation>,
    /// Operations that have not ended. The running one counts.
    unfinished: u64,
}

#[derive(Default)]
struct Event {
    records: Mutex<Records>,
    changed: Condvar,
}

#[derive(Default)]
struct Records {
    submitted: u64,
    done: u64,
}

#[derive(Default)]
struct Handles {
    streams: HashMap<usize, Arc<Stream>>,
    /// Destroyed streams. Each exists until its thread has run the last operation.
    destroyed: Vec<Weak<Stream>>,
    events: HashMap<usize, Arc<Event>>,
    last: usize,
}

impl Handles {
    fn next(&mut self) -> usize {
        self.last += HANDLE_STEP;
        self.last
    }
}

static HANDLES: LazyLock<Mutex<Handles>> = LazyLock::new(Mutex::default);

/// Fields of the report.
pub(crate) fn leaked() -> String {
    let handles = HANDLES.lock();
    let streams = handles.streams.keys().filter(|handle| **handle != 0).count();
    format!("\"streams\": {streams}, \"events\": {}", handles.events.len())
}

/// Waits for everything that was submitted so far, also to streams that were destroyed since.
pub(crate) fn wait_for_all() {
    let handles = HANDLES.lock();
    let destroyed = handles.destroyed.iter().filter_map(Weak::upgrade);
    let streams: Vec<_> = handles.streams.values().cloned().chain(destroyed).collect();
    drop(handles);
    streams.iter().for_each(|stream| stream.wait());
}

impl Stream {
    fn start() -> CudaResult<Arc<Self>> {
        let stream = Arc::new(Self::default());
        let running = Arc::clone(&stream);
        let seed = env("FAKE_CUDA_SEED", 1) ^ (Arc::as_ptr(&stream) as u64 >> 4) | 1;
        let thread = std::thread::Builder::new().name("fake-stream".into()).spawn(move || running.run(seed));
        thread.map(|_| stream).map_err(|_| OUT_OF_MEMORY)
    }

    /// The handles 0 to 2 are the default stream.
    fn of(handle: usize) -> CudaResult<Arc<Self>> {
        let mut handles = HANDLES.lock();
        if handle >= HANDLE_STEP {
            return handles.streams.get(&handle).cloned().ok_or(INVALID_HANDLE);
        }
        match handles.streams.entry(0) {
            Entry::Occupied(stream) => Ok(Arc::clone(stream.get())),
            Entry::Vacant(vacant) => Ok(Arc::clone(vacant.insert(Self::start()?))),
        }
    }

    fn push(&self, operation: Operation) {
        let mut queue = self.queue.lock();
        queue.operations.push_back(operation);
        queue.unfinished += 1;
        self.changed.notify_all();
    }

    fn wait(&self) {
        let mut queue = self.queue.lock();
        while queue.unfinished > 0 && permanent_error().is_ok() {
            self.changed.wait_for(&mut queue, LOOK_EVERY);
        }
    }

    fn next(&self) -> Operation {
        let mut queue = self.queue.lock();
        loop {
            match queue.operations.pop_front() {
                Some(operation) => return operation,
                None => self.changed.wait(&mut queue),
            }
        }
    }

    fn run(&self, mut random: u64) {
        let longest_pause = env("FAKE_CUDA_DELAY_US", 200);
        loop {
            let operation = self.next();
            // The generator xorshift64.
            random ^= random << 13;
            random ^= random >> 7;
            random ^= random << 17;
            if longest_pause > 0 && matches!(operation, Operation::Copy { .. } | Operation::Fill { .. }) {
                std::thread::sleep(Duration::from_micros(random % longest_pause));
            }
            let is_last = matches!(operation, Operation::End);
            // After a permanent error, nothing runs any more, and events never complete.
            if permanent_error().is_ok()
                && let Err(code) = operation.run()
            {
                DRIVER.permanent_error.store(code, SeqCst);
            }
            self.queue.lock().unfinished -= 1;
            self.changed.notify_all();
            if is_last {
                return;
            }
        }
    }
}

impl Operation {
    fn run(self) -> CudaResult {
        match self {
            Self::Copy { to, from, bytes, is_registered: was_registered, entry } => {
                while DRIVER.is_stalled.load(SeqCst) {
                    std::thread::sleep(Duration::from_millis(1));
                }
                let is_gone = |at| !is_device(at) && !is_registered(at, bytes);
                if was_registered && (is_gone(to) || is_gone(from)) {
                    return Err(ILLEGAL_ADDRESS);
                }
                copy(to, from, bytes)?;
                entry.into_iter().for_each(SubmittedCopy::end);
            }
            Self::Fill { to, value, bytes } => {
                let at = readable(to, bytes).ok_or(ILLEGAL_ADDRESS)?;
                // SAFETY: the range is mapped for this access.
                unsafe { std::ptr::write_bytes(at as *mut u8, value, bytes) };
            }
            Self::Record(event, number) => {
                let mut records = event.records.lock();
                records.done = records.done.max(number);
                event.changed.notify_all();
            }
            Self::Wait(event, number) => event.wait(number),
            Self::End => {}
        }
        Ok(())
    }
}

impl Event {
    fn wait(&self, number: u64) {
        let mut records = self.records.lock();
        while records.done < number && permanent_error().is_ok() {
            self.changed.wait_for(&mut records, LOOK_EVERY);
        }
    }

    fn of(handle: usize) -> CudaResult<Arc<Self>> {
        HANDLES.lock().events.get(&handle).cloned().ok_or(INVALID_HANDLE)
    }
}

fn copy(to: usize, from: usize, bytes: usize) -> CudaResult {
    if let Some(code) = planned_failure("copy") {
        return Err(code);
    }
    let started = Instant::now();
    let address = |at| if is_device(at) { readable(at, bytes).ok_or(ILLEGAL_ADDRESS) } else { Ok(at) };
    // SAFETY: device memory is mapped at its readable address. The caller of the driver keeps host memory until the copy has run.
    unsafe { std::ptr::copy_nonoverlapping(address(from)? as *const u8, address(to)? as *mut u8, bytes) };
    let direction = match (is_device(from), is_device(to)) {
        (false, _) => 0,
        (true, false) => 1,
        (true, true) => 2,
    };
    DRIVER.copied[direction].fetch_add(bytes as u64, SeqCst);
    let mbps = env("FAKE_CUDA_MBPS", 0);
    if mbps > 0 && direction < 2 {
        std::thread::sleep(Duration::from_nanos(bytes as u64 * 1000 / mbps).saturating_sub(started.elapsed()));
    }
    Ok(())
}

pub(crate) fn submit(to: usize, from: usize, bytes: usize, stream: usize) -> CudaResult {
    if DRIVER.is_discarding.load(SeqCst) {
        return Ok(());
    }
    need_context()?;
    let stream = Stream::of(stream)?;
    check_host(to, bytes, true).and(check_host(from, bytes, false))?;
    let is_wrong = |at| is_device(at) && readable(at, bytes).is_none();
    if is_wrong(to) || is_wrong(from) {
        return Err(INVALID_VALUE);
    }
    let is_registered = [to, from].into_iter().all(|at| is_device(at) || is_registered(at, bytes));
    stream.push(Operation::Copy { to, from, bytes, is_registered, entry: journal::begin(to, bytes) });
    if !is_registered {
        // The real driver copies such memory itself, before the call returns.
        DRIVER.unregistered.fetch_add(1, SeqCst);
        stream.wait();
    }
    Ok(())
}

/// The first field of `attributes` is the order in which the sources are read.
unsafe fn submit_batch(
    lists: [*const usize; 3],
    count: usize,
    attributes: (*const c_uint, *const usize, usize),
    stream: usize,
) -> CudaResult {
    const IN_STREAM_ORDER: c_uint = 1;
    let (order, first_copies, attribute_count) = attributes;
    if stream == 0 || count == 0 || attribute_count != 1 || unsafe { (*order, *first_copies) } != (IN_STREAM_ORDER, 0) {
        return Err(INVALID_VALUE);
    }
    let [to, from, bytes] = lists.map(|list| unsafe { std::slice::from_raw_parts(list, count) });
    if attribute(CAN_USE_HOST_POINTER)? == 0 && to.iter().chain(from).any(|at| is_registered(*at, 1)) {
        return Err(ILLEGAL_ADDRESS);
    }
    *DRIVER.calls.lock().entry("batched copy").or_default() += count as u64;
    (0..count).rev().try_for_each(|n| submit(to[n], from[n], bytes[n], stream))
}

/// The source or the destination in `CUDA_MEMCPY2D`.
#[repr(C)]
struct PitchedMemory {
    x_bytes: usize,
    y: usize,
    memory_type: c_uint,
    host: usize,
    device: usize,
    array: usize,
    pitch: usize,
}

/// `CUDA_MEMCPY2D`.
#[repr(C)]
pub struct PitchedCopy {
    from: PitchedMemory,
    to: PitchedMemory,
    width: usize,
    height: usize,
}

impl PitchedCopy {
    /// Checks one side, and returns the address of its first row.
    fn start(&self, side: &PitchedMemory, is_written: bool) -> CudaResult<usize> {
        const HOST: c_uint = 1;
        const DEVICE: c_uint = 2;
        if self.height == 0 || side.pitch < self.width + side.x_bytes || side.pitch as u64 > attribute(MAX_PITCH)? {
            return Err(INVALID_VALUE);
        }
        let (ahead, span) = (side.y * side.pitch + side.x_bytes, (self.height - 1) * side.pitch + self.width);
        match side.memory_type {
            HOST if !is_device(side.host) => {
                check_host(side.host + ahead, span, is_written).map(|()| side.host + ahead)
            }
            DEVICE if readable(side.device + ahead, span).is_some() => Ok(side.device + ahead),
            _ => Err(INVALID_VALUE),
        }
    }
}

api! {
    cuMemcpyBatchAsync(
        to: *const usize, from: *const usize, bytes: *const usize, count: usize, attributes: *const c_uint,
        first_copies: *const usize, attribute_count: usize, failed_copy: *mut usize, stream: usize
    ) {
        *failed_copy = usize::MAX;
        submit_batch([to, from, bytes], count, (attributes, first_copies, attribute_count), stream)
    }
    cuMemcpyBatchAsync_v2(
        to: *const usize, from: *const usize, bytes: *const usize, count: usize, attributes: *const c_uint,
        first_copies: *const usize, attribute_count: usize, stream: usize
    ) {
        submit_batch([to, from, bytes], count, (attributes, first_copies, attribute_count), stream)
    }
    cuMemcpyAsync(to: usize, from: usize, bytes: usize, stream: usize) { submit(to, from, bytes, stream) }
    cuMemcpy2DAsync_v2(copy: *const PitchedCopy, stream: usize) {
        let copy = &*copy;
        let (to, from) = (copy.start(&copy.to, true)?, copy.start(&copy.from, false)?);
        if copy.to.memory_type == copy.from.memory_type { return Err(INVALID_VALUE); }
        (0..copy.height).rev().try_for_each(|n| submit(to + n * copy.to.pitch, from + n * copy.from.pitch, copy.width, stream))
    }
    cuMemsetD8Async(to: usize, value: u8, bytes: usize, stream: usize) {
        Stream::of(stream)?.push(Operation::Fill { to, value, bytes });
        Ok(())
    }
    cuStreamCreate(stream: *mut usize, _flags: c_uint) {
        need_context()?;
        let started = Stream::start()?;
        let mut handles = HANDLES.lock();
        *stream = handles.next();
        handles.streams.insert(*stream, started);
        Ok(())
    }
    cuStreamDestroy_v2(stream: usize) {
        // The operations in its queue still run.
        let mut handles = HANDLES.lock();
        let stream = handles.streams.remove(&stream).ok_or(INVALID_HANDLE)?;
        stream.push(Operation::End);
        handles.destroyed.retain(|earlier| earlier.strong_count() > 0);
        handles.destroyed.push(Arc::downgrade(&stream));
        Ok(())
    }
    cuStreamSynchronize(stream: usize) {
        need_context()?;
        Stream::of(stream)?.wait();
        permanent_error()
    }
    cuStreamWaitEvent(stream: usize, event: usize, _flags: c_uint) {
        let event = Event::of(event)?;
        // Later records do not count.
        let number = event.records.lock().submitted;
        Stream::of(stream)?.push(Operation::Wait(event, number));
        Ok(())
    }
    cuEventCreate(event: *mut usize, _flags: c_uint) {
        need_context()?;
        let mut handles = HANDLES.lock();
        *event = handles.next();
        handles.events.insert(*event, Arc::default());
        Ok(())
    }
    cuEventDestroy_v2(event: usize) { HANDLES.lock().events.remove(&event).map(|_| ()).ok_or(INVALID_HANDLE) }
    cuEventRecord(event: usize, stream: usize) {
        let (event, stream) = (Event::of(event)?, Stream::of(stream)?);
        let number = {
            let mut records = event.records.lock();
            records.submitted += 1;
            records.submitted
        };
        stream.push(Operation::Record(event, number));
        Ok(())
    }
    cuEventQuery(event: usize) {
        let event = Event::of(event)?;
        let records = event.records.lock();
        if records.done >= records.submitted { Ok(()) } else { Err(NOT_READY) }
    }
}
