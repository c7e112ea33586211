//! The time that registrations take. The driver holds one lock meanwhile, for which all work that is submitted to a GPU waits.
//!
//! The lock is only the time at which it is free again. Each call appends its cost and sleeps until then, so a process that wakes up
//! late, or is killed, delays no other.

use std::fs::File;
use std::os::fd::AsRawFd as _;
use std::sync::LazyLock;
use std::sync::atomic::{AtomicU64, Ordering::SeqCst};
use std::time::Duration;

use crate::env;

/// Measured on four H200 in <https://github.com/vllm-project/vllm/issues/51080>.
const PIN_MS_PER_GB: u64 = 100;

/// In the time of [`now_ns`].
static FREE_AT: LazyLock<&'static AtomicU64> = LazyLock::new(|| {
    static OF_PROCESS: AtomicU64 = AtomicU64::new(0);
    let Some(path) = std::env::var_os("FAKE_CUDA_LOCK") else { return &OF_PROCESS };
    let file = File::options().read(true).write(true).create(true).truncate(false).open(path);
    let bytes = size_of::<AtomicU64>();
    let file = file.and_then(|file| file.set_len(bytes as u64).map(|()| file)).expect("FAKE_CUDA_LOCK is writable");
    let protection = libc::PROT_READ | libc::PROT_WRITE;
    let mapped = unsafe { libc::mmap(std::ptr::null_mut(), bytes, protection, libc::MAP_SHARED, file.as_raw_fd(), 0) };
    assert_ne!(mapped, libc::MAP_FAILED, "FAKE_CUDA_LOCK cannot be mapped");
    unsafe { AtomicU64::from_ptr(mapped.cast()) }
});

/// A clock that all processes share.
fn now_ns() -> u64 {
    let mut now = libc::timespec { tv_sec: 0, tv_nsec: 0 };
    unsafe { libc::clock_gettime(libc::CLOCK_MONOTONIC, &raw mut now) };
    now.tv_sec as u64 * 1_000_000_000 + now.tv_nsec as u64
}

fn sleep_until(ns: u64) {
    std::thread::sleep(Duration::from_nanos(ns.saturating_sub(now_ns())));
}

/// Registers or unregisters this many bytes with `work`, whose own time is a part of the cost.
pub(crate) fn charged<T>(bytes: usize, work: impl FnOnce() -> T) -> T {
    let cost = bytes as u64 * env("FAKE_CUDA_PIN_MS_PER_GB", PIN_MS_PER_GB) / 1000;
    FREE_AT.fetch_max(now_ns(), SeqCst);
    let end = FREE_AT.fetch_add(cost, SeqCst) + cost;
    let result = work();
    sleep_until(end);
    result
}

/// Waits for the registrations that have begun.
pub(crate) fn wait_for_lock() {
    sleep_until(FREE_AT.load(SeqCst));
}
