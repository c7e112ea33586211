//! [`CudaDevice`]: copies to, from and within the memory of one GPU.
//!
//! ```text
//! copy ──> queue ──> thread kvkeep-gpu ──> stream for loads ──┐
//!                         ^               stream for saves ──┤ one event after the runs of each call
//!                         └── queries the events every 50 us ┘ (only while copies run)
//! ```
//! Lower bound: one call of the driver per strided run and per batch of other runs (before CUDA 12.8: per contiguous run), and two per copy for its event.
//!
//! Neither the threads of the engine nor those of tokio wait for the GPU. The driver's own callbacks are not used, because it never
//! calls them after an error.

use std::any::Any;
use std::collections::VecDeque;
use std::os::fd::OwnedFd;
use std::ptr::NonNull;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::mpsc::{Receiver, RecvTimeoutError, Sender, channel};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use kvkeep_client::region::device::{
    CopyEnd, CopyRun, Device, DeviceCopy, DeviceEvent, Direction, Gate, MappedMemory, StridedRun,
};
use kvkeep_core::{Error, ErrorKind, Result};
use tokio::sync::oneshot;

use crate::cuda::{
    self, CudaEvent, Entered, GatherKernel, HostRegistration, PrimaryContext, SharedGpuMemory, StreamHandle,
};
use crate::lane::Lane;

/// Time between two queries of the events of running copies.
const QUERY_EVERY: Duration = Duration::from_micros(50);

/// The memory of one GPU. When it is dropped, submitted copies still end.
#[derive(Debug)]
pub struct CudaDevice {
    context: Arc<PrimaryContext>,
    uuid: String,
    memory_bytes: u64,
    /// The process that opened it. CUDA does not work in forked children.
    process: u32,
    jobs: Sender<Job>,
    shared: Arc<Shared>,
}

/// State that the thread shares with its device.
#[derive(Debug, Default)]
struct Shared {
    /// The error after which the GPU cannot be used any more.
    failure: OnceLock<Error>,
    small_runs: AtomicU64,
}

struct Job {
    strided: Vec<StridedRun>,
    within: Vec<CopyRun>,
    copy: DeviceCopy,
    done: oneshot::Sender<Result<CopyEnd>>,
}

impl CudaDevice {
    /// Opens a GPU, tries the driver's calls, and starts its thread.
    ///
    /// # Errors
    /// `Unavailable` with the reason if this process has no such GPU; `Io` if its events do not work.
    pub fn open(gpu: u32) -> Result<Self> {
        let (context, cuda::Gpu { uuid, memory_bytes, .. }) = (PrimaryContext::open(gpu)?, cuda::gpu(gpu)?);
        crate::self_test::events(&context.enter()?)?;
        crate::self_test::fast_calls(&context.enter()?)?;
        let kernel = crate::kernel_self_test::working_kernel(&context.enter()?)?.map(Arc::new);
        let (jobs, arriving) = channel();
        let (ready, started) = channel();
        let (shared, theirs) = (Arc::<Shared>::default(), Arc::clone(&context));
        let thread_shared = Arc::clone(&shared);
        let run = move || match Copier::new(&theirs, kernel, thread_shared) {
            Ok(copier) => {
                // The opener waits for it.
                let _ = ready.send(Ok(()));
                copier.run(&arriving);
            }
            Err(error) => drop(ready.send(Err(error))),
        };
        let unavailable = |message| Error::new(ErrorKind::Unavailable, message);
        std::thread::Builder::new()
            .name("kvkeep-gpu".into())
            .spawn(run)
            .map_err(|e| unavailable("cannot start the thread for the GPU").with("cause", e))?;
        started.recv().map_err(|_| unavailable("the thread for the GPU has ended: see the log"))??;
        Ok(Self { context, uuid, memory_bytes, process: std::process::id(), jobs, shared })
    }

    /// Checks whether the device can be used, before anything calls the driver.
    fn check(&self) -> Result<()> {
        if self.process != std::process::id() {
            let message = "a GPU cannot be used in a forked child: open it in the process that uses it";
            return Err(Error::new(ErrorKind::Unavailable, message));
        }
        self.shared.failure.get().map_or(Ok(()), |failure| Err(failure.clone()))
    }
}

/// The event of this module within an event of the client library.
fn event_of(event: &DeviceEvent) -> Result<&CudaEvent> {
    let other = || Error::new(ErrorKind::InvalidArgument, "the event belongs to another device");
    event.0.downcast_ref().ok_or_else(other)
}

impl Device for CudaDevice {
    fn uuid(&self) -> &str {
        &self.uuid
    }

    fn map(&self, memory: &OwnedFd, bytes: usize) -> Result<MappedMemory> {
        self.check()?;
        let memory = SharedGpuMemory::map(&self.context.enter()?, memory, bytes)?;
        Ok(MappedMemory { address: memory.address(), bytes: bytes as u64, owner: Box::new(memory) })
    }

    fn register(&self, base: NonNull<u8>, bytes: usize) -> Result<Box<dyn Any + Send + Sync>> {
        self.check()?;
        Ok(Box::new(HostRegistration::new(&self.context.enter()?, base, bytes)?))
    }

    fn register_read_only(&self, base: NonNull<u8>, bytes: usize) -> Result<Box<dyn Any + Send + Sync>> {
        self.check()?;
        Ok(Box::new(HostRegistration::read_only(&self.context.enter()?, base, bytes)?))
    }

    fn free_bytes(&self) -> Option<u64> {
        self.check().ok()?;
        self.context.enter().ok()?.free_bytes()
    }

    fn total_bytes(&self) -> Option<u64> {
        Some(self.memory_bytes)
    }

    fn try_direct_copies(&self) -> Result<()> {
        self.check()?;
        crate::self_test::direct_copies(&self.context.enter()?)
    }

    fn mark(&self, stream: u64) -> Result<DeviceEvent> {
        self.check()?;
        let (stream, entered) = (StreamHandle(stream), self.context.enter()?);
        if stream.is_capturing()? {
            let message = "the stream is being captured into a graph, and an event of ours must not be part of it";
            return Err(Error::new(ErrorKind::Conflict, message));
        }
        let event = CudaEvent::new(&entered)?;
        event.record(stream)?;
        Ok(DeviceEvent(Arc::new(event)))
    }

    fn has_reached(&self, mark: &DeviceEvent) -> Result<bool> {
        self.check()?;
        let _entered = self.context.enter()?;
        event_of(mark)?.is_reached()
    }

    unsafe fn copy(&self, copy: DeviceCopy) -> oneshot::Receiver<Result<CopyEnd>> {
        // SAFETY: the caller promises it.
        unsafe { self.copy_strided(Vec::new(), copy) }
    }

    unsafe fn copy_strided(&self, strided: Vec<StridedRun>, copy: DeviceCopy) -> oneshot::Receiver<Result<CopyEnd>> {
        // SAFETY: the caller promises it.
        unsafe { self.copy_parts(strided, Vec::new(), copy) }
    }

    unsafe fn copy_parts(
        &self,
        strided: Vec<StridedRun>,
        within: Vec<CopyRun>,
        copy: DeviceCopy,
    ) -> oneshot::Receiver<Result<CopyEnd>> {
        let (done, end) = oneshot::channel();
        if let Err(error) = self.check() {
            // The receiver exists until this function returns it.
            let _ = done.send(Err(error));
        } else {
            // If the thread has ended, the receiver reports that.
            let _ = self.jobs.send(Job { strided, within, copy, done });
        }
        end
    }

    fn fence(&self, gate: &Gate, stream: u64) -> Result<()> {
        let ends = gate.close();
        if ends.is_empty() {
            return Ok(());
        }
        self.check()?;
        let _entered = self.context.enter()?;
        for end in &ends {
            let end = event_of(end)?;
            if end.is_reached()? || StreamHandle(stream).wait_for(end).is_ok() {
                continue;
            }
            // The engine must not use the memory earlier, so its thread waits.
            while !end.is_reached()? {
                std::thread::sleep(QUERY_EVERY);
            }
        }
        Ok(())
    }
}

/// Copies that were submitted.
struct RunningCopy {
    end: DeviceEvent,
    result: Result<CopyEnd>,
    /// Keeps the host memory.
    owner: Box<dyn Any + Send + Sync>,
    done: oneshot::Sender<Result<CopyEnd>>,
}

/// The state of the thread `kvkeep-gpu`.
struct Copier {
    entered: Entered,
    /// For loads and for saves.
    lanes: [Lane; 2],
    running: [VecDeque<RunningCopy>; 2],
    shared: Arc<Shared>,
}

impl Copier {
    fn new(context: &Arc<PrimaryContext>, kernel: Option<Arc<GatherKernel>>, shared: Arc<Shared>) -> Result<Self> {
        let entered = context.enter()?;
        let lanes =
            [Lane::new(&entered, Direction::Load, kernel.clone())?, Lane::new(&entered, Direction::Save, kernel)?];
        Ok(Self { entered, lanes, running: Default::default(), shared })
    }

    fn run(mut self, jobs: &Receiver<Job>) {
        loop {
            let is_idle = self.running.iter().all(VecDeque::is_empty);
            let job = match is_idle {
                // An idle thread does not wake up.
                true => jobs.recv().map_err(|_| RecvTimeoutError::Disconnected),
                false => jobs.recv_timeout(QUERY_EVERY),
            };
            match job {
                Ok(job) => self.submit(job),
                Err(RecvTimeoutError::Timeout) => {}
                Err(RecvTimeoutError::Disconnected) if is_idle => return,
                Err(RecvTimeoutError::Disconnected) => std::thread::sleep(QUERY_EVERY),
            }
            self.collect();
        }
    }

    fn submit(&mut self, job: Job) {
        let Job { strided, within, copy: DeviceCopy { direction, runs, after, gate, owner }, done } = job;
        if let Some(failure) = self.shared.failure.get() {
            let _ = done.send(Err(failure.clone()));
            return;
        }
        let lane = &self.lanes[direction as usize];
        let (entered, stream) = (&self.entered, &lane.stream);
        let (mut result, mut is_submitted) = (Ok(CopyEnd::Copied), false);
        let passed = gate.pass_in_order(direction, || {
            let end = CudaEvent::new(entered)?;
            if let Some(after) = &after {
                stream.handle().wait_for(event_of(after)?)?;
            }
            is_submitted = true;
            // SAFETY: the caller of `Device::copy` promises it, and `owner` is kept until the event.
            result = unsafe { lane.submit(entered, &strided, runs) }.and_then(|small| {
                // SAFETY: as above.
                self.count_small(small + unsafe { lane.submit_within(entered, within) }?);
                Ok(CopyEnd::Copied)
            });
            // Without an event, this thread waits for the end.
            end.record(stream.handle()).or_else(|_| stream.synchronize(entered))?;
            Ok(DeviceEvent(Arc::new(end)))
        });
        // The sender returns an error if nobody waits any more, which is harmless.
        match passed {
            Ok(Some(end)) => self.running[direction as usize].push_back(RunningCopy { end, result, owner, done }),
            Ok(None) => {
                drop(owner);
                let _ = done.send(Ok(CopyEnd::Refused));
            }
            Err(error) => {
                if is_submitted {
                    self.fail(&error);
                    std::mem::forget(owner);
                }
                let _ = done.send(Err(error));
            }
        }
    }

    /// Reports the copies that have ended.
    fn collect(&mut self) {
        let mut failure = None;
        for running in &mut self.running {
            while let Some(copy) = running.front() {
                match event_of(&copy.end).and_then(CudaEvent::is_reached) {
                    Ok(false) => break,
                    Ok(true) => {
                        let Some(RunningCopy { result, owner, done, .. }) = running.pop_front() else { break };
                        // The receiver can use the memory at once.
                        drop(owner);
                        let _ = done.send(result);
                    }
                    Err(error) => {
                        failure = Some(error);
                        break;
                    }
                }
            }
        }
        if let Some(error) = failure {
            self.fail(&error);
        }
    }

    /// Answers all copies with an error, now and later. Nobody can find out when a failed GPU stops writing, so the host memory of
    /// running copies stays allocated.
    fn fail(&mut self, error: &Error) {
        if self.shared.failure.set(error.clone()).is_ok() {
            tracing::error!(%error, "the GPU has failed: from now on, this process uses the store as if it had no blocks");
        }
        for RunningCopy { owner, done, .. } in self.running.iter_mut().flat_map(|running| running.drain(..)) {
            std::mem::forget(owner);
            let _ = done.send(Err(error.clone()));
        }
    }

    fn count_small(&self, small: u64) {
        if small > 0 && self.shared.small_runs.fetch_add(small, Ordering::Relaxed) == 0 {
            tracing::warn!(
                "blocks are copied in pieces below 32 KiB, which is slow: use a layout in which each block is contiguous (vLLM: VLLM_KV_CACHE_LAYOUT=BLHNC)"
            );
        }
    }
}
