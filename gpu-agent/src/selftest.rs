//! `kvkeep-agent selftest`: the [trials](crate::trials) of the driver's calls, and then random copies between host memory and a GPU, like
//! those of engines. Every byte is compared.
//!
//! Each lane is an engine: it has a stream, memory on the GPU, and host memory. Its operations are:
//! - **compute and save**: the stream fills the memory, and a save copies it. The save must not read the old bytes.
//! - **load and save**: random bytes go to the GPU and return.
//! - **load and cancel**: a load is cancelled while it runs, and the stream then fills the memory. No byte of the load may arrive later.

use std::collections::HashMap;
use std::fmt;
use std::ptr::NonNull;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use kvkeep_client::Region;
use kvkeep_client::region::device::{CopyEnd, CopyRun, Device as _, DeviceCopy, DeviceEvent, Direction, Gate};
use kvkeep_core::{Error, ErrorKind, Result};
use rand::rngs::StdRng;
use rand::seq::SliceRandom as _;
use rand::{Rng as _, RngExt as _, SeedableRng as _};
use serde::Serialize;
use tokio::sync::oneshot;

use crate::cuda::{self, CudaStream, GpuMemory, PrimaryContext};
use crate::device::CudaDevice;
use crate::trials::{Trial, TrialResult, Trials};

/// Number of lanes. Each has its own thread.
const LANES: u64 = 8;
/// Size of the memory of a lane on the GPU. Its host memory has twice the size, for the source and for the result.
const LANE_BYTES: usize = 1 << 20;
/// Maximum number of runs of one copy.
const MAX_RUNS: usize = 8;
/// Time in which an idle thread must not wake up.
const IDLE: Duration = Duration::from_millis(300);
/// Time after which the thread is idle.
const SETTLE: Duration = Duration::from_millis(50);
/// Longest wait for the thread of the device to free its objects.
const MAX_CLOSE: Duration = Duration::from_secs(5);

/// Operations between two failures of the driver, on average.
const OPERATIONS_PER_FAULT: u32 = 20;

/// The flags of `kvkeep-agent selftest`.
#[derive(Clone, Copy, Debug, clap::Args)]
pub struct SelftestArgs {
    /// Number of the GPU
    #[arg(long, default_value_t = 0)]
    pub gpu: u32,
    /// Number of operations
    #[arg(long, default_value_t = 10_000)]
    pub operations: u64,
    /// Let calls of the driver fail at random. This needs the driver of KVKeep's tests
    #[arg(long)]
    pub faults: bool,
    /// Seed of the operations. The same seed gives the same operations in each lane
    #[arg(long, default_value_t = 1)]
    pub seed: u64,
}

/// The result of a self-test.
#[derive(Clone, Debug, Default, Serialize)]
pub struct SelftestReport {
    /// The trials in their order. The last one is that of the random copies, which the other fields count.
    pub trials: Vec<Trial>,
    /// Operations whose bytes were compared.
    pub compared: u64,
    /// Operations that ended with an error of the driver.
    pub failed: u64,
    /// Compared operations with a wrong byte.
    pub wrong: u64,
    /// Streams, events, registrations and allocations that were not freed.
    pub leaked_objects: usize,
    /// Number of times that the idle thread of the device woke up.
    pub idle_wakeups: u64,
}

impl SelftestReport {
    /// Whether no trial has failed.
    pub fn is_ok(&self) -> bool {
        self.names_of(TrialResult::Failed).is_empty()
    }

    fn names_of(&self, result: TrialResult) -> Vec<&str> {
        self.trials.iter().filter(|trial| trial.result == result).map(|trial| trial.name).collect()
    }

    fn check_counts(&self) -> Result<()> {
        let problem = match self {
            Self { wrong: 1.., .. } => "copies have returned wrong bytes",
            Self { compared: 0, .. } => "no operation was compared: raise --operations",
            Self { leaked_objects: 1.., .. } => "objects of the driver were not freed",
            Self { idle_wakeups: 1.., .. } => "the thread for the GPU woke up while it was idle",
            _ => return Ok(()),
        };
        Err(Error::new(ErrorKind::Io, problem))
    }
}

impl fmt::Display for SelftestReport {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for trial in &self.trials {
            writeln!(f, "{trial}")?;
        }
        let failed = self.names_of(TrialResult::Failed);
        let skipped = self.names_of(TrialResult::Skipped);
        if !failed.is_empty() {
            write!(f, "FAILED ({})", failed.join(", "))?;
        } else if !skipped.is_empty() {
            write!(f, "INCOMPLETE (without {})", skipped.join(", "))?;
        } else {
            write!(f, "OK")?;
        }
        write!(
            f,
            ": {} operations compared, {} with wrong bytes, {} failed, {} objects leaked, {} wake-ups while idle",
            self.compared, self.wrong, self.failed, self.leaked_objects, self.idle_wakeups,
        )
    }
}

/// Runs the self-test.
pub fn selftest(args: &SelftestArgs) -> SelftestReport {
    let mut trials = Trials::of_calls(args.gpu);
    let mut report = SelftestReport::default();
    trials.run("random copies", || {
        let counted = random_copies(args);
        if args.faults {
            // These failures were planned.
            cuda::take_errors();
        }
        report = counted?;
        report.check_counts()
    });
    SelftestReport { trials: trials.into_results(), ..report }
}

fn random_copies(args: &SelftestArgs) -> Result<SelftestReport> {
    let device = Arc::new(CudaDevice::open(args.gpu)?);
    let faults = if args.faults { Some(cuda::planned_failures()?) } else { None };
    let (compared, failed, wrong) = (AtomicU64::new(0), AtomicU64::new(0), AtomicU64::new(0));
    let run = |lane: u64| -> Result<()> {
        let mut lane = Lane::open(&device, args.gpu, args.seed + lane)?;
        for _ in 0..args.operations / LANES {
            if let Some(fail) = &faults
                && lane.random.random_ratio(1, OPERATIONS_PER_FAULT)
            {
                fail(lane.random.random_range(1..20));
            }
            match lane.operate() {
                Ok(is_right) => {
                    compared.fetch_add(1, Ordering::Relaxed);
                    wrong.fetch_add(u64::from(!is_right), Ordering::Relaxed);
                }
                Err(error) if args.faults && error.kind() == ErrorKind::Io => {
                    failed.fetch_add(1, Ordering::Relaxed);
                }
                Err(error) => return Err(error),
            }
        }
        Ok(())
    };
    std::thread::scope(|scope| {
        let lanes: Vec<_> = (0..LANES).map(|lane| scope.spawn(move || run(lane))).collect();
        let ended = lanes.into_iter().map(|lane| lane.join().unwrap_or_else(|_| Err(panicked())));
        ended.collect::<Vec<_>>().into_iter().collect::<Result<()>>()
    })?;
    // The thread still has to notice the end of the last copy.
    std::thread::sleep(SETTLE);
    let before = switches();
    std::thread::sleep(IDLE);
    let idle_wakeups = switches().iter().map(|(thread, n)| n - before.get(thread).copied().unwrap_or(*n)).sum();
    drop(device);
    let closed = Instant::now();
    while cuda::objects() > 0 && closed.elapsed() < MAX_CLOSE {
        std::thread::sleep(Duration::from_millis(1));
    }
    Ok(SelftestReport {
        trials: Vec::new(),
        compared: compared.into_inner(),
        failed: failed.into_inner(),
        wrong: wrong.into_inner(),
        leaked_objects: cuda::objects(),
        idle_wakeups,
    })
}

fn panicked() -> Error {
    Error::new(ErrorKind::Unavailable, "a thread of the self-test has panicked")
}

/// How often each thread of the device has waited so far, by its id.
fn switches() -> HashMap<String, u64> {
    let tasks = std::fs::read_dir("/proc/self/task").into_iter().flatten().flatten();
    let count = |task: std::fs::DirEntry| {
        let read = |file| std::fs::read_to_string(task.path().join(file)).ok();
        let status = read("status").filter(|_| read("comm").is_some_and(|name| name.trim() == "kvkeep-gpu"))?;
        let waits = status.lines().find_map(|line| line.strip_prefix("voluntary_ctxt_switches:"))?;
        Some((task.file_name().to_string_lossy().into_owned(), waits.trim().parse().ok()?))
    };
    tasks.filter_map(count).collect()
}

/// An engine with its memory.
struct Lane {
    device: Arc<CudaDevice>,
    context: Arc<PrimaryContext>,
    stream: CudaStream,
    memory: GpuMemory,
    /// It is dropped after `memory`, which waits for all copies, and before `host`.
    _registration: Box<dyn std::any::Any + Send + Sync>,
    host: Region,
    random: StdRng,
}

impl Lane {
    fn open(device: &Arc<CudaDevice>, gpu: u32, seed: u64) -> Result<Self> {
        let context = PrimaryContext::open(gpu)?;
        let entered = context.enter()?;
        let no_memory = |e| Error::new(ErrorKind::Full, "no host memory for the self-test").with("cause", e);
        let host = Region::new(2 * LANE_BYTES).map_err(no_memory)?;
        let base = NonNull::new(host.as_ptr()).ok_or_else(panicked)?;
        Ok(Self {
            device: Arc::clone(device),
            stream: CudaStream::new(&entered)?,
            memory: GpuMemory::new(&entered, LANE_BYTES)?,
            _registration: device.register(base, host.len())?,
            host,
            random: StdRng::seed_from_u64(seed),
            context,
        })
    }

    /// Runs one operation. Returns whether the bytes are right.
    fn operate(&mut self) -> Result<bool> {
        let bytes = self.random.random_range(1..=LANE_BYTES);
        let value = self.random.random();
        match self.random.random_range(0..3) {
            0 => {
                self.compute(value, bytes)?;
                self.save(bytes)?;
                Ok(self.saved(bytes).iter().all(|byte| *byte == value))
            }
            1 => {
                let written = self.write(bytes);
                end_of(self.load(bytes, &Arc::default())?)?;
                self.save(bytes)?;
                Ok(self.saved(bytes) == written)
            }
            _ => {
                self.write(bytes);
                let gate = Arc::default();
                let loading = self.load(bytes, &gate)?;
                if self.random.random() {
                    std::thread::yield_now();
                }
                self.device.fence(&gate, self.stream.handle().0)?;
                self.compute(value, bytes)?;
                self.save(bytes)?;
                let is_right = self.saved(bytes).iter().all(|byte| *byte == value);
                end_of(loading)?;
                Ok(is_right)
            }
        }
    }

    /// Lets the stream fill the memory on the GPU, as if it computed blocks.
    fn compute(&self, value: u8, bytes: usize) -> Result<()> {
        self.stream.fill(&self.context.enter()?, &self.memory, value, bytes)
    }

    /// Writes random bytes to the host memory.
    fn write(&mut self, bytes: usize) -> Vec<u8> {
        let mut written = vec![0; bytes];
        self.random.fill_bytes(&mut written);
        self.host.write(0, &written);
        written
    }

    fn saved(&self, bytes: usize) -> Vec<u8> {
        let mut saved = vec![0; bytes];
        self.host.read(LANE_BYTES, &mut saved);
        saved
    }

    fn load(&mut self, bytes: usize, gate: &Arc<Gate>) -> Result<oneshot::Receiver<Result<CopyEnd>>> {
        let after = self.device.mark(self.stream.handle().0)?;
        let (host, memory) = (self.host.as_ptr() as u64, self.memory.address());
        Ok(self.copy(Direction::Load, memory, host, bytes, after, gate))
    }

    /// Copies the memory on the GPU to the second half of the host memory, and waits for the end.
    fn save(&mut self, bytes: usize) -> Result<()> {
        self.host.write(LANE_BYTES, &vec![0; bytes]);
        let after = self.device.mark(self.stream.handle().0)?;
        let (host, memory) = (self.host.as_ptr() as u64 + LANE_BYTES as u64, self.memory.address());
        end_of(self.copy(Direction::Save, host, memory, bytes, after, &Arc::default()))
    }

    fn copy(
        &mut self,
        direction: Direction,
        to: u64,
        from: u64,
        bytes: usize,
        after: DeviceEvent,
        gate: &Arc<Gate>,
    ) -> oneshot::Receiver<Result<CopyEnd>> {
        let mut cuts: Vec<usize> =
            (1..MAX_RUNS).map(|_| self.random.random_range(0..=bytes)).chain([0, bytes]).collect();
        cuts.sort_unstable();
        let run =
            |cut: &[usize]| CopyRun { to: to + cut[0] as u64, from: from + cut[0] as u64, bytes: cut[1] - cut[0] };
        let mut runs: Vec<_> = cuts.windows(2).map(run).filter(|run| run.bytes > 0).collect();
        runs.shuffle(&mut self.random);
        let owner = Box::new(self.host.clone());
        let copy = DeviceCopy { direction, runs, after: Some(after), gate: Arc::clone(gate), owner };
        // SAFETY: the memory on the GPU is freed only after its copies, because the driver waits for them. `owner` keeps the host
        // memory. This thread does not access either before the end.
        unsafe { self.device.copy(copy) }
    }
}

fn end_of(copy: oneshot::Receiver<Result<CopyEnd>>) -> Result<()> {
    copy.blocking_recv().unwrap_or_else(|_| Err(panicked())).map(|_| ())
}
