//! Reads each PDF in a process of its own, because a small one can unpack to gigabytes, loop, or overflow the stack of its parser.
//!
//! A file's size says little about its cost. Every file therefore begins in a quick lane, which it must leave after a short time.

use std::hash::{BuildHasher as _, Hash, RandomState};
use std::io::{self, Read as _, Write as _};
use std::os::unix::process::ExitStatusExt as _;
use std::pin::pin;
use std::process::{ExitCode, Stdio};
use std::time::Duration;

use rustix::process::{Resource, Rlimit, Signal, setrlimit};
use tokio::io::AsyncWriteExt as _;
use tokio::process::Command;
use tokio::sync::{OwnedMutexGuard, Semaphore, SemaphorePermit};
use tokio::time::timeout;

use super::locks::Locks;
use super::pdf;
use super::reading::{Reading, within_limit};

/// The argument with which the gateway starts itself as a reader.
pub const READ_PDF: &str = "--internal-read-pdf";
const READERS_PER_LANE: usize = 2;
const QUICK_TIME: Duration = Duration::from_secs(2);
const READER_BYTES: u64 = 1 << 30;
const READER_CPU_SECONDS: u64 = 60;
/// The exit code of a reader that prints why it refuses the file.
const REFUSED: u8 = 3;

pub struct Readers {
    quick: Semaphore,
    slow: Semaphore,
    /// A sender has one file in each lane or its queue, so that senders take turns.
    senders: Locks<u64>,
    hasher: RandomState,
}

impl Readers {
    pub fn new() -> Self {
        Self {
            quick: Semaphore::new(READERS_PER_LANE),
            slow: Semaphore::new(READERS_PER_LANE),
            senders: Locks::default(),
            hasher: RandomState::new(),
        }
    }

    /// An I/O error is no fault of the file.
    pub async fn read(&self, sender: impl Hash + Copy, pdf: &[u8]) -> io::Result<Reading> {
        let enter = |name, lane| self.enter(self.hasher.hash_one((name, sender)), lane);
        let quick = enter("quick", &self.quick).await;
        let mut reading = Box::pin(run(pdf));
        if let Ok(result) = timeout(QUICK_TIME, &mut reading).await {
            return result;
        }
        let mut entering = pin!(enter("slow", &self.slow));
        if let Ok(_slow) = timeout(Duration::ZERO, &mut entering).await {
            drop(quick);
            return reading.await;
        }
        // A reader that only paused would keep its memory.
        drop((reading, quick));
        let _slow = entering.await;
        run(pdf).await
    }

    async fn enter<'a>(&self, sender: u64, lane: &'a Semaphore) -> (OwnedMutexGuard<()>, Option<SemaphorePermit<'a>>) {
        (self.senders.lock(sender).await, lane.acquire().await.ok())
    }
}

async fn run(pdf: &[u8]) -> io::Result<Reading> {
    // This path still works after an upgrade has replaced the program's file.
    let mut command = Command::new("/proc/self/exe");
    command.arg(READ_PDF).env_clear().stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::null());
    let mut reader = command.kill_on_drop(true).spawn()?;
    if let Some(mut input) = reader.stdin.take() {
        input.write_all(pdf).await?;
    }
    let output = reader.wait_with_output().await?;
    let text = String::from_utf8_lossy(&output.stdout).into_owned();
    let is_at_limit = [Signal::XCPU, Signal::ABORT, Signal::SEGV]
        .iter()
        .any(|signal| output.status.signal() == Some(signal.as_raw()));
    Ok(match output.status.code() {
        Some(0) => Ok(text),
        Some(code) if code == i32::from(REFUSED) => Err(text),
        Some(_) => Err("is a PDF whose fonts or structure the gateway cannot read. Send its text instead".to_owned()),
        None if is_at_limit => Err(format!(
            "needs more than {READER_CPU_SECONDS} s or {READER_BYTES} bytes to be read. Send its text instead"
        )),
        None => return Err(io::Error::other(output.status.to_string())),
    })
}

/// The whole program of a reader.
pub fn read_pdf() -> anyhow::Result<ExitCode> {
    for (resource, limit) in [(Resource::Data, READER_BYTES), (Resource::Cpu, READER_CPU_SECONDS), (Resource::Core, 0)]
    {
        // This fails only if the limit is lower already. At the maximum, the signal would be SIGKILL, which names no cause.
        let _ = setrlimit(resource, Rlimit { current: Some(limit), maximum: Some(2 * limit) });
    }
    let mut bytes = Vec::new();
    io::stdin().read_to_end(&mut bytes)?;
    let (text, code) = pdf::text_of(bytes).and_then(within_limit).map_or_else(|why| (why, REFUSED), |text| (text, 0));
    io::stdout().write_all(text.as_bytes())?;
    Ok(code.into())
}
