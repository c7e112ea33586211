//! Spaces the driver's calls that pin and unpin memory while an engine runs steps. Each call holds a lock for which the CUDA calls of
//! all processes on the host can wait, about 0.1 s for each GB.
//!
//! Pauses in each rank would not be enough, because the calls of eight ranks would fill them. The GPUs that share a server therefore
//! take turns, and a turn includes its pauses. They signal steps and turns by locks on the folder of the server's socket, which
//! containers share. Each byte of it stands for a moment, so the signals of a suspended process expire.

use std::fs::File;
use std::ops::Range;
use std::path::Path;
use std::sync::OnceLock;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::thread::sleep;
use std::time::{Duration, Instant, SystemTime};

use kvkeep_memory::byte_locks;

/// The most that one call pins, which takes the driver about 0.8 ms.
pub(crate) const PIECE_BYTES: usize = 8 << 20;
/// Engines and the next server wait for the memory of one that has ended, so unpinning makes this fraction of the pauses.
const UNPINNING_SHARE: f64 = 0.25;
/// A call that would need a longer pause has mostly waited itself.
const MAX_PAUSE: Duration = Duration::from_millis(250);
/// With fewer, the gaps between the turns would add noticeably to the pauses.
const CALLS_PER_TURN: u32 = 8;
/// Any process that can read the folder can lock it.
const MAX_TURN_WAIT: Duration = Duration::from_secs(5);
const MAX_TURN_POLL: Duration = Duration::from_millis(2);
/// The moment for which a byte stands.
const TICK: Duration = Duration::from_millis(250);
/// A signal lasts for its own tick and a second.
const SIGNAL_TICKS: u64 = 5;

fn tick() -> u64 {
    (SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default().as_millis() / TICK.as_millis()) as u64
}

#[derive(Clone, Copy)]
enum Signal {
    Step = 1,
    Turn = 2,
}

impl Signal {
    const ALL_TICKS: Range<u64> = 0..1 << 48;

    fn bytes(self, ticks: Range<u64>) -> Range<u64> {
        let first = self as u64 * Self::ALL_TICKS.end;
        first + ticks.start..first + ticks.end
    }
}

/// Decides when one GPU may call the driver.
#[derive(Debug)]
pub(crate) struct Pacer {
    /// Without it, this GPU knows only of its own steps.
    folder: OnceLock<File>,
    /// The bits of the length of a pause, as a multiple of its call.
    factor: AtomicU64,
    /// The tick of the last step on this GPU.
    stepped_at: AtomicU64,
}

impl Pacer {
    pub(crate) fn new(factor: f64) -> Self {
        Self { folder: OnceLock::new(), factor: AtomicU64::new(factor.to_bits()), stepped_at: AtomicU64::new(0) }
    }

    pub(crate) fn set_factor(&self, factor: f64) {
        self.factor.store(factor.to_bits(), Relaxed);
    }

    /// Exchanges signals with the other GPUs of the first server whose socket it is given.
    pub(crate) fn join(&self, socket: &Path) {
        if self.folder.get().is_none()
            && let Ok(folder) = File::open(socket.with_file_name("."))
        {
            self.folder.get_or_init(|| folder);
        }
    }

    /// Lets all GPUs of the server pause for about a second.
    pub(crate) fn note_step(&self) {
        let now = tick();
        if self.stepped_at.swap(now, Relaxed) != now {
            self.raise(Signal::Step);
        }
    }

    /// Begins a series of calls that pin memory. Only one series may run at a time.
    pub(crate) fn pinning(&self) -> PacedCalls<'_> {
        PacedCalls { pacer: self, factor: f64::from_bits(self.factor.load(Relaxed)), left_in_turn: 0 }
    }

    /// The same for calls that unpin it.
    pub(crate) fn unpinning(&self) -> PacedCalls<'_> {
        let mut calls = self.pinning();
        calls.factor *= UNPINNING_SHARE;
        calls
    }

    fn sees_steps(&self) -> bool {
        tick().abs_diff(self.stepped_at.load(Relaxed)) < SIGNAL_TICKS || self.is_raised_by_another(Signal::Step)
    }

    fn take_turn(&self) {
        let until = Instant::now() + MAX_TURN_WAIT;
        loop {
            // This comes first, or the GPU that had the last turn would get every one.
            sleep(MAX_TURN_POLL.mul_f32(rand::random()));
            self.raise(Signal::Turn);
            if !self.is_raised_by_another(Signal::Turn) || Instant::now() >= until {
                return;
            }
            self.lower(Signal::Turn);
        }
    }

    // If the folder has no locks, this GPU only makes its own pauses.

    fn raise(&self, signal: Signal) {
        let (Some(folder), now) = (self.folder.get(), tick()) else { return };
        let _ = byte_locks::lock(folder, signal.bytes(now..now + SIGNAL_TICKS));
        let _ = byte_locks::unlock(folder, signal.bytes(0..now.max(1)));
    }

    fn lower(&self, signal: Signal) {
        let _ = self.folder.get().map(|folder| byte_locks::unlock(folder, signal.bytes(Signal::ALL_TICKS)));
    }

    fn is_raised_by_another(&self, signal: Signal) -> bool {
        let (Some(folder), now) = (self.folder.get(), tick()) else { return false };
        byte_locks::is_locked(folder, signal.bytes(now..now + 1)).unwrap_or(false)
    }
}

/// A series of calls of the driver. Its turn ends when it is dropped.
pub(crate) struct PacedCalls<'a> {
    pacer: &'a Pacer,
    factor: f64,
    left_in_turn: u32,
}

impl PacedCalls<'_> {
    /// Makes a call. While an engine runs steps, this blocks the thread before and after it.
    pub(crate) fn call<T>(&mut self, call: impl FnOnce() -> T) -> T {
        if self.factor == 0.0 || !self.pacer.sees_steps() {
            self.end_turn();
            return call();
        }
        if self.left_in_turn == 0 {
            self.pacer.take_turn();
            self.left_in_turn = CALLS_PER_TURN;
        }
        let began = Instant::now();
        let result = call();
        let pause = began.elapsed().mul_f64(self.factor).min(MAX_PAUSE);
        self.pacer.raise(Signal::Turn);
        sleep(pause);
        match self.left_in_turn {
            1 => self.end_turn(),
            _ => self.left_in_turn -= 1,
        }
        result
    }

    fn end_turn(&mut self) {
        if std::mem::take(&mut self.left_in_turn) > 0 {
            self.pacer.lower(Signal::Turn);
        }
    }
}

impl Drop for PacedCalls<'_> {
    fn drop(&mut self) {
        self.end_turn();
    }
}

#[cfg(test)]
mod tests {
    use kvkeep_waiting::patience;

    use super::*;

    /// Two GPUs of one server.
    fn pacers() -> [Pacer; 2] {
        let folder = std::env::temp_dir().join(format!("kvkeep-pacing-{}", rand::random::<u64>()));
        std::fs::create_dir(&folder).unwrap();
        let pacers = [Pacer::new(2.0), Pacer::new(2.0)];
        pacers.iter().for_each(|pacer| pacer.join(&folder.join("socket")));
        std::fs::remove_dir(folder).unwrap();
        pacers
    }

    fn wait_until(holds: impl Fn() -> bool) {
        let until = Instant::now() + patience();
        while !holds() {
            assert!(Instant::now() < until);
            sleep(Duration::from_millis(10));
        }
    }

    #[test]
    fn calls_take_turns_only_while_an_engine_of_the_server_runs_steps() {
        let [pinning, serving] = pacers();
        let takes_turn = || pinning.pinning().call(|| serving.is_raised_by_another(Signal::Turn));
        let takes_turn_after_step = || {
            serving.note_step();
            takes_turn()
        };
        assert!(!takes_turn());
        wait_until(takes_turn_after_step);
        assert!(!serving.is_raised_by_another(Signal::Turn), "the turn has ended with the calls");
        wait_until(|| !takes_turn());
        pinning.set_factor(0.0);
        assert!(!takes_turn_after_step());
    }

    #[test]
    fn a_pause_is_the_set_multiple_of_its_call() {
        let [pacer, _] = pacers();
        let call = Duration::from_millis(5);
        pacer.set_factor(20.0);
        for (mut calls, factor) in [(pacer.pinning(), 20), (pacer.unpinning(), 5)] {
            pacer.note_step();
            let began = Instant::now();
            calls.call(|| sleep(call));
            assert!(began.elapsed() >= call * (1 + factor));
        }
    }

    #[test]
    fn the_turn_of_a_suspended_process_expires() {
        let [suspended, other] = pacers();
        suspended.take_turn();
        wait_until(|| !other.is_raised_by_another(Signal::Turn));
    }
}
