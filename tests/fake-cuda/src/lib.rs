//! A `libcuda.so.1` for machines without a GPU. It has the functions of the CUDA driver that KVKeep calls, over host memory. It is for
//! tests only, and stricter than a GPU:
//!
//! - The CPU cannot access device memory: its pages have no access rights, and copies use a second mapping of the same memory.
//! - Each stream runs its copies on its own thread, after a random pause. If a copy does not wait for an event that it needs, its bytes
//!   are wrong.
//! - The copies of a batch run in reverse order, so bytes are wrong if one depends on another.
//! - If memory is freed or unregistered before a copy of it has run, all later calls fail, as after error 700 of a GPU.
//! - A copy must lie within one allocation and one registration. Read-only memory needs its flag, and no copy may write to it.
//! - Strided copies obey the limits of their pitches, and are refused within the device, where a GPU may refuse them.
//! - While a graph is captured, unsafe calls fail on threads that have not relaxed their capture mode.
//!
//! | environment variable | meaning |
//! |---|---|
//! | `FAKE_CUDA_REPORT=FILE` | At exit, the driver appends a JSON object with calls, copied bytes, copies of unregistered memory, and leaks |
//! | `FAKE_CUDA_FAIL=function:n:code,...` | The n-th call of a function, or with `*` every call, fails with this code, or with 0 silently does nothing. The function `copy` is a copy on its stream |
//! | `FAKE_CUDA_DELAY_US=200` | The longest pause before a copy |
//! | `FAKE_CUDA_VERSION=13000` | The version that the driver reports |
//! | `FAKE_CUDA_MAX_PITCH=2147483647`, `FAKE_CUDA_INTEGRATED=0`, `FAKE_CUDA_READ_ONLY=1`, `FAKE_CUDA_HOST_POINTER=1` | The device attributes 11, 18, 113 and 91 |
//! | `FAKE_CUDA_SEED=1` | The seed of the pauses |
//! | `FAKE_CUDA_MBPS=0` | The speed of copies between host and device, in MB/s. 0 is the speed of the memory |
//! | `FAKE_CUDA_PIN_MS_PER_GB=100` | The time that registering or unregistering host memory takes. Copies, launches and events wait meanwhile |
//! | `FAKE_CUDA_LOCK=FILE` | That time holds up all processes with this file, as those of one host. Without it, only this process |
//! | `FAKE_CUDA_JOURNAL=FILE` | The driver lists copies to shared memory that have not ended in this file, see [`journal`] |
//! | `FAKE_CUDA_DEVICES=1`, `FAKE_CUDA_MEM=8589934592` | The number of devices, and the bytes of each |
//!
//! The other times of this driver say nothing about a GPU. It imitates only KVKeep's own kernel, and its default stream does not wait for other streams.

#![allow(non_snake_case, reason = "the functions have the names of the CUDA driver")]
#![allow(
    clippy::missing_safety_doc,
    clippy::undocumented_unsafe_blocks,
    reason = "the CUDA driver defines what each function needs"
)]

mod costs;
pub mod journal;
mod kernel;
mod memory;
mod stream;

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::ffi::{CStr, c_char, c_int, c_uint};
use std::io::Write as _;
use std::sync::LazyLock;
use std::sync::atomic::{AtomicBool, AtomicI32, AtomicU64, AtomicUsize, Ordering::SeqCst};

use parking_lot::Mutex;

/// A result with the error codes of CUDA.
pub(crate) type CudaResult<T = ()> = Result<T, c_int>;

pub(crate) const INVALID_VALUE: c_int = 1;
pub(crate) const OUT_OF_MEMORY: c_int = 2;
const NOT_INITIALIZED: c_int = 3;
const NO_DEVICE: c_int = 100;
const INVALID_DEVICE: c_int = 101;
const INVALID_CONTEXT: c_int = 201;
pub(crate) const INVALID_HANDLE: c_int = 400;
pub(crate) const NOT_READY: c_int = 600;
pub(crate) const ILLEGAL_ADDRESS: c_int = 700;
pub(crate) const ALREADY_REGISTERED: c_int = 712;
pub(crate) const NOT_REGISTERED: c_int = 713;
pub(crate) const NOT_SUPPORTED: c_int = 801;
const CAPTURE_UNSUPPORTED: c_int = 900;

/// After one of these errors, a GPU accepts no call any more.
const PERMANENT_ERRORS: [c_int; 13] = [226, 700, 702, 710, 714, 715, 716, 717, 718, 719, 721, 810, 911];

/// In place of the number of a call that fails.
const EVERY_CALL: u64 = u64::MAX;

/// The context of device 0. The others follow.
const FIRST_CONTEXT: usize = 0xc0de_0000;

pub(crate) struct Driver {
    calls: Mutex<BTreeMap<&'static str, u64>>,
    /// A function, the number of its calls until it fails, and the error code.
    failures: Mutex<Vec<(String, u64, c_int)>>,
    /// The permanent error, or 0.
    pub(crate) permanent_error: AtomicI32,
    is_initialized: AtomicBool,
    /// Whether a thread captures a graph.
    is_capturing: AtomicBool,
    captured_stream: AtomicUsize,
    pub(crate) is_stalled: AtomicBool,
    pub(crate) is_discarding: AtomicBool,
    /// Bytes from host to device, from device to host, and within the device.
    pub(crate) copied: [AtomicU64; 3],
    /// Copies of host memory that is not registered.
    pub(crate) unregistered: AtomicU64,
}

pub(crate) static DRIVER: LazyLock<Driver> = LazyLock::new(|| {
    let parse = |failure: &str| {
        let mut fields = failure.split(':');
        let function = fields.next()?;
        let nth = fields.next()?;
        let code = fields.next()?;
        Some((function.to_owned(), if nth == "*" { EVERY_CALL } else { nth.parse().ok()? }, code.parse().ok()?))
    };
    let failures = std::env::var("FAKE_CUDA_FAIL").unwrap_or_default().split(',').filter_map(parse).collect();
    Driver {
        calls: Mutex::default(),
        failures: Mutex::new(failures),
        permanent_error: AtomicI32::new(0),
        is_initialized: AtomicBool::new(false),
        is_capturing: AtomicBool::new(false),
        captured_stream: AtomicUsize::new(0),
        is_stalled: AtomicBool::new(false),
        is_discarding: AtomicBool::new(false),
        copied: Default::default(),
        unregistered: AtomicU64::new(0),
    }
});

thread_local! {
    /// The stack of contexts of a thread. The last one is current.
    static CONTEXTS: RefCell<Vec<usize>> = const { RefCell::new(Vec::new()) };
    static CAPTURE_MODE: Cell<c_uint> = const { Cell::new(0) };
}

/// The number in an environment variable.
pub(crate) fn env(name: &str, default: u64) -> u64 {
    std::env::var(name).ok().and_then(|value| value.parse().ok()).unwrap_or(default)
}

/// The error code if a test wants this call to fail.
pub(crate) fn planned_failure(name: &str) -> Option<c_int> {
    let mut failures = DRIVER.failures.lock();
    if let Some((.., code)) = failures.iter().find(|(function, left, _)| function == name && *left == EVERY_CALL) {
        return Some(*code);
    }
    let due = failures.iter_mut().position(|(function, left, _)| {
        let is_meant = function == name;
        *left = left.saturating_sub(u64::from(is_meant));
        is_meant && *left == 0
    })?;
    Some(failures.remove(due).2)
}

pub(crate) fn permanent_error() -> CudaResult {
    match DRIVER.permanent_error.load(SeqCst) {
        0 => Ok(()),
        code => Err(code),
    }
}

/// These work before `cuInit` and after a permanent error.
const ALWAYS_ALLOWED: [&str; 9] = [
    "cuInit",
    "cuDriverGetVersion",
    "cuDeviceGetCount",
    "cuDeviceGet",
    "cuDevicePrimaryCtxRetain",
    "cuDevicePrimaryCtxRelease_v2",
    "cuCtxPushCurrent_v2",
    "cuCtxPopCurrent_v2",
    "cuGetErrorName",
];
/// These fail while another thread captures a graph.
const UNSAFE_DURING_CAPTURE: [&str; 9] = [
    "cuMemMap",
    "cuMemSetAccess",
    "cuMemUnmap",
    "cuMemAlloc_v2",
    "cuMemFree_v2",
    "cuMemHostRegister_v2",
    "cuMemHostUnregister",
    "cuEventQuery",
    "cuStreamSynchronize",
];

/// The functions with these beginnings submit work, for which they need the lock of [`costs`].
const SUBMITTING: [&str; 4] = ["cuMemcpy", "cuMemset", "cuLaunchKernel", "cuEventRecord"];

/// Runs at the start of every driver function.
pub(crate) fn enter(name: &'static str) -> CudaResult {
    *DRIVER.calls.lock().entry(name).or_default() += 1;
    if let Some(code) = planned_failure(name) {
        if PERMANENT_ERRORS.contains(&code) {
            DRIVER.permanent_error.store(code, SeqCst);
        }
        return Err(code);
    }
    if ALWAYS_ALLOWED.contains(&name) {
        return Ok(());
    }
    if !DRIVER.is_initialized.load(SeqCst) {
        return Err(NOT_INITIALIZED);
    }
    if UNSAFE_DURING_CAPTURE.contains(&name) && DRIVER.is_capturing.load(SeqCst) && CAPTURE_MODE.get() == 0 {
        return Err(CAPTURE_UNSUPPORTED);
    }
    if SUBMITTING.iter().any(|start| name.starts_with(start)) {
        costs::wait_for_lock();
    }
    permanent_error()
}

/// Checks that the calling thread has a context.
pub(crate) fn need_context() -> CudaResult {
    CONTEXTS.with_borrow(|contexts| contexts.last().map(|_| ()).ok_or(INVALID_CONTEXT))
}

/// Defines functions of the driver.
macro_rules! api {
    ($($name:ident($($arg:ident: $type:ty),*) $body:block)+) => {$(
        #[doc = concat!("`", stringify!($name), "` of the CUDA driver.")]
        #[unsafe(no_mangle)]
        pub unsafe extern "C" fn $name($($arg: $type),*) -> std::ffi::c_int {
            let run = || -> $crate::CudaResult {
                $crate::enter(stringify!($name))?;
                #[allow(unused_unsafe, reason = "not every function needs it")]
                unsafe { $body }
            };
            run().err().unwrap_or(0)
        }
    )+};
}
pub(crate) use api;

extern "C" fn write_report() {
    let Ok(path) = std::env::var("FAKE_CUDA_REPORT") else { return };
    let calls: Vec<_> = DRIVER.calls.lock().iter().map(|(name, n)| format!("\"{name}\": {n}")).collect();
    let [to_device, to_host, within] = [0, 1, 2].map(|n| DRIVER.copied[n].load(SeqCst));
    let text = format!(
        "{{\"to_device_bytes\": {to_device}, \"to_host_bytes\": {to_host}, \"within_device_bytes\": {within}, \
         \"unregistered_copies\": {}, \"leaked\": {{{}, {}}}, \"calls\": {{{}}}}}\n",
        DRIVER.unregistered.load(SeqCst),
        memory::leaked(),
        stream::leaked(),
        calls.join(", ")
    );
    let file = std::fs::File::options().create(true).append(true).open(path);
    // A test finds out that the report is missing.
    let _ = file.and_then(|mut file| file.write_all(text.as_bytes()));
}

/// For tests: whether another thread captures a graph from now on.
#[unsafe(no_mangle)]
pub extern "C" fn fake_cuda_capture(on: c_int) {
    DRIVER.is_capturing.store(on != 0, SeqCst);
}

/// For tests: this stream is captured into a graph. 0: none is.
#[unsafe(no_mangle)]
pub extern "C" fn fake_cuda_capture_stream(stream: usize) {
    DRIVER.captured_stream.store(stream, SeqCst);
}

/// For tests: adds an entry of `FAKE_CUDA_FAIL`.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn fake_cuda_fail(name: *const c_char, nth: u64, code: c_int) {
    let name = unsafe { CStr::from_ptr(name) }.to_string_lossy().into_owned();
    DRIVER.failures.lock().push((name, nth, code));
}

/// For tests: whether submitted copies wait instead of running.
#[unsafe(no_mangle)]
pub extern "C" fn fake_cuda_stall(on: c_int) {
    DRIVER.is_stalled.store(on != 0, SeqCst);
}

/// For benchmarks: whether copies are dropped at once, so that they cost the processor nothing.
#[unsafe(no_mangle)]
pub extern "C" fn fake_cuda_discard(on: c_int) {
    DRIVER.is_discarding.store(on != 0, SeqCst);
}

/// For tests: the number of calls of a function so far. `batched copy` counts the entries of all batches.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn fake_cuda_calls(name: *const c_char) -> u64 {
    DRIVER.calls.lock().get(&*unsafe { CStr::from_ptr(name) }.to_string_lossy()).copied().unwrap_or(0)
}

/// For tests: the bytes that were copied from the device to the host so far.
#[unsafe(no_mangle)]
pub extern "C" fn fake_cuda_to_host_bytes() -> u64 {
    DRIVER.copied[1].load(SeqCst)
}

pub(crate) const MAX_PITCH: c_uint = 11;
const INTEGRATED: c_uint = 18;
pub(crate) const CAN_USE_HOST_POINTER: c_uint = 91;
pub(crate) const READ_ONLY_SUPPORTED: c_uint = 113;

pub(crate) fn attribute(number: c_uint) -> CudaResult<u64> {
    match number {
        MAX_PITCH => Ok(env("FAKE_CUDA_MAX_PITCH", c_int::MAX as u64)),
        INTEGRATED => Ok(env("FAKE_CUDA_INTEGRATED", 0)),
        CAN_USE_HOST_POINTER => Ok(env("FAKE_CUDA_HOST_POINTER", 1)),
        READ_ONLY_SUPPORTED => Ok(env("FAKE_CUDA_READ_ONLY", 1)),
        _ => Err(INVALID_VALUE),
    }
}

fn devices() -> c_int {
    env("FAKE_CUDA_DEVICES", 1) as c_int
}

api! {
    cuInit(_flags: c_uint) {
        if devices() == 0 { return Err(NO_DEVICE); }
        if !DRIVER.is_initialized.swap(true, SeqCst) { libc::atexit(write_report); }
        Ok(())
    }
    cuDriverGetVersion(version: *mut c_int) { *version = env("FAKE_CUDA_VERSION", 13000) as c_int; Ok(()) }
    cuDeviceGetCount(count: *mut c_int) { *count = devices(); Ok(()) }
    cuDeviceGet(device: *mut c_int, ordinal: c_int) {
        if !(0..devices()).contains(&ordinal) { return Err(INVALID_DEVICE); }
        *device = ordinal;
        Ok(())
    }
    cuDeviceGetAttribute(value: *mut c_int, number: c_uint, device: c_int) {
        if !(0..devices()).contains(&device) { return Err(INVALID_DEVICE); }
        *value = attribute(number)? as c_int;
        Ok(())
    }
    cuDeviceGetName(name: *mut c_char, len: c_int, _device: c_int) {
        let text = c"fake CUDA device (host memory)".to_bytes_with_nul();
        if (len as usize) < text.len() { return Err(INVALID_VALUE); }
        std::ptr::copy_nonoverlapping(text.as_ptr(), name.cast(), text.len());
        Ok(())
    }
    cuDeviceGetUuid_v2(uuid: *mut [u8; 16], device: c_int) {
        *uuid = *b"FAKE-CUDA-DEVICE";
        (*uuid)[15] = device as u8;
        Ok(())
    }
    cuDeviceTotalMem_v2(bytes: *mut usize, _device: c_int) { *bytes = env("FAKE_CUDA_MEM", 8 << 30) as usize; Ok(()) }
    cuDevicePrimaryCtxRetain(context: *mut usize, device: c_int) {
        if !DRIVER.is_initialized.load(SeqCst) { return Err(NOT_INITIALIZED); }
        *context = FIRST_CONTEXT + device as usize;
        Ok(())
    }
    cuDevicePrimaryCtxRelease_v2(_device: c_int) { Ok(()) }
    cuCtxPushCurrent_v2(context: usize) {
        CONTEXTS.with_borrow_mut(|contexts| contexts.push(context));
        Ok(())
    }
    cuCtxPopCurrent_v2(context: *mut usize) {
        *context = CONTEXTS.with_borrow_mut(Vec::pop).ok_or(INVALID_CONTEXT)?;
        Ok(())
    }
    cuGetErrorName(code: c_int, text: *mut *const c_char) { *text = error_name(code).as_ptr(); Ok(()) }
    cuThreadExchangeStreamCaptureMode(mode: *mut c_uint) { *mode = CAPTURE_MODE.replace(*mode); Ok(()) }
    cuStreamIsCapturing(stream: usize, status: *mut c_uint) {
        *status = u32::from(stream != 0 && stream == DRIVER.captured_stream.load(SeqCst));
        Ok(())
    }
}

fn error_name(code: c_int) -> &'static CStr {
    match code {
        INVALID_VALUE => c"CUDA_ERROR_INVALID_VALUE",
        OUT_OF_MEMORY => c"CUDA_ERROR_OUT_OF_MEMORY",
        INVALID_CONTEXT => c"CUDA_ERROR_INVALID_CONTEXT",
        NOT_READY => c"CUDA_ERROR_NOT_READY",
        ILLEGAL_ADDRESS => c"CUDA_ERROR_ILLEGAL_ADDRESS",
        ALREADY_REGISTERED => c"CUDA_ERROR_HOST_MEMORY_ALREADY_REGISTERED",
        NOT_REGISTERED => c"CUDA_ERROR_HOST_MEMORY_NOT_REGISTERED",
        NOT_SUPPORTED => c"CUDA_ERROR_NOT_SUPPORTED",
        CAPTURE_UNSUPPORTED => c"CUDA_ERROR_STREAM_CAPTURE_UNSUPPORTED",
        _ => c"CUDA_ERROR_UNKNOWN",
    }
}
