//! The functions of the CUDA driver that KVKeep calls. No other module calls the driver.
//!
//! The `unsafe` blocks are sound for these reasons:
//! - [`load`] has checked that the driver has every function that is called here, except optional ones. All values here exist only after it succeeded.
//! - Handles are used only as long as their owner exists, and each owner keeps the context.
//! - Functions that need a current context take an [`Entered`], which exists only while the context is current on this thread.
//! - The driver allows calls from several threads at the same time.

mod borders;
mod driver;
mod fast_calls;
mod gather;
mod stream;

use std::ffi::{CStr, c_char, c_int, c_uint, c_void};
use std::marker::PhantomData;
use std::os::fd::{AsRawFd as _, FromRawFd as _, OwnedFd};
use std::ptr::{NonNull, null_mut};
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, OnceLock};

use kvkeep_core::{Error, ErrorKind, Result};

use self::borders::BORDERS;
use self::driver::{self as sys, CudaCode, FUNCTIONS, PERMANENT_ERRORS};
pub(crate) use self::fast_calls::{FastCall, FastCalls};
pub(crate) use self::gather::GatherKernel;
pub use self::stream::{CudaEvent, CudaStream, StreamHandle};

/// Longest name of a GPU.
const NAME_BYTES: usize = 256;

/// Number of objects of this module that exist. A test finds leaks with it.
static OBJECTS: AtomicUsize = AtomicUsize::new(0);

/// Returns the number of streams, events, registrations and allocations that exist.
pub fn objects() -> usize {
    OBJECTS.load(Ordering::SeqCst)
}

/// Counts its owner in [`objects`].
#[derive(Debug)]
struct Counted(());

impl Counted {
    fn new() -> Self {
        OBJECTS.fetch_add(1, Ordering::SeqCst);
        Self(())
    }
}

impl Drop for Counted {
    fn drop(&mut self) {
        OBJECTS.fetch_sub(1, Ordering::SeqCst);
    }
}

/// Converts the result of a driver function.
fn check(function: &'static str, code: CudaCode) -> Result<()> {
    if code == sys::SUCCESS {
        return Ok(());
    }
    let (kind, message) = match PERMANENT_ERRORS.contains(&code) {
        true => {
            (ErrorKind::Unavailable, "the GPU has failed: this process cannot use it any more, so restart the process")
        }
        false => (ErrorKind::Io, "the CUDA driver has refused a call"),
    };
    Err(Error::new(kind, message).with("function", function).with("error", error_name(code)).with("code", code))
}

pub(crate) fn error_name(code: CudaCode) -> String {
    let mut name: *const c_char = std::ptr::null();
    // SAFETY: see the module. The driver returns a static text, or leaves the pointer unchanged.
    let name = unsafe {
        sys::cuGetErrorName(code, &mut name);
        if name.is_null() { c"unknown" } else { CStr::from_ptr(name) }
    };
    name.to_string_lossy().into_owned()
}

/// Returns an error for each function that has failed since the last call, even where KVKeep has ignored or bypassed that.
pub(crate) fn take_errors() -> Vec<Error> {
    sys::take_errors().into_iter().filter_map(|(function, code)| check(function, code).err()).collect()
}

/// Loads the driver. The result is the same in all later calls.
///
/// # Errors
/// `Unavailable` with the reason if this host has no driver, an old one, or no GPU.
pub fn load() -> Result<()> {
    static LOADED: OnceLock<Result<()>> = OnceLock::new();
    LOADED.get_or_init(load_once).clone()
}

fn load_once() -> Result<()> {
    let failed = |message| Error::new(ErrorKind::Unavailable, message);
    if sys::library().is_none() {
        return Err(failed("there is no CUDA driver on this host: the library libcuda.so.1 is missing"));
    }
    if let Some(name) = FUNCTIONS.iter().find(|name| sys::symbol(name).is_none()) {
        return Err(failed("the CUDA driver is too old: install version 525 or later").with("missing_function", name));
    }
    // SAFETY: the function exists, and takes no pointers.
    match unsafe { sys::cuInit(0) } {
        sys::STUB_LIBRARY => Err(failed(
            "the library path contains the stub of the CUDA toolkit, not the driver: remove the folder `stubs` from LD_LIBRARY_PATH",
        )),
        sys::NO_DEVICE => Err(failed("the CUDA driver has found no GPU")),
        code => check("cuInit", code).map_err(|error| failed("the CUDA driver does not start").with("cause", error)),
    }
}

/// Returns a function that lets a call of the driver fail. Its argument is the number of calls until then. Only the driver of KVKeep's
/// tests supports this.
///
/// # Errors
/// `Unavailable` if another driver is loaded.
pub fn planned_failures() -> Result<impl Fn(u64) + Send + Sync> {
    type Fail = unsafe extern "C" fn(*const c_char, u64, c_int);
    const CALLS: [(&CStr, c_int); 5] = [
        (c"cuMemcpyAsync", 1),
        (c"cuMemcpyBatchAsync_v2", 1),
        (c"cuEventCreate", 2),
        (c"cuStreamWaitEvent", 1),
        (c"cuEventRecord", 1),
    ];
    load()?;
    let message = "planned failures need the driver of KVKeep's tests: LD_PRELOAD=target/debug/libfake_cuda.so";
    let fail = sys::symbol("fake_cuda_fail").ok_or_else(|| Error::new(ErrorKind::Unavailable, message))?;
    // SAFETY: only the driver of the tests has a function of this name, with this type.
    let fail = unsafe { std::mem::transmute::<NonNull<c_void>, Fail>(fail) };
    Ok(move |nth: u64| {
        let (call, code) = CALLS[nth as usize % CALLS.len()];
        // SAFETY: the name is a static text.
        unsafe { fail(call.as_ptr(), nth, code) }
    })
}

/// Returns the version of CUDA that the driver supports, for example (13, 0).
///
/// # Errors
/// See [`load`].
pub fn version() -> Result<(u32, u32)> {
    load()?;
    let mut version: c_int = 0;
    // SAFETY: see the module.
    check("cuDriverGetVersion", unsafe { sys::cuDriverGetVersion(&mut version) })?;
    Ok((version as u32 / 1000, version as u32 % 1000 / 10))
}

/// A GPU of this host.
#[derive(Clone, Debug, PartialEq, Eq, serde::Serialize)]
pub struct Gpu {
    /// Number of the GPU in this process. It depends on `CUDA_VISIBLE_DEVICES`.
    pub number: u32,
    /// Name of the model.
    pub name: String,
    /// Identity of the GPU, which is the same in all processes.
    pub uuid: String,
    /// Size of its memory.
    pub memory_bytes: u64,
    /// Whether that memory is the host's, as in a DGX Spark.
    pub integrated: bool,
}

/// Returns the GPUs that this process can use.
///
/// # Errors
/// See [`load`].
pub fn gpus() -> Result<Vec<Gpu>> {
    load()?;
    let mut count: c_int = 0;
    // SAFETY: see the module.
    check("cuDeviceGetCount", unsafe { sys::cuDeviceGetCount(&mut count) })?;
    (0..count.unsigned_abs()).map(gpu).collect()
}

/// Returns a GPU.
///
/// # Errors
/// See [`load`]. `Io` if there is no such GPU.
pub fn gpu(number: u32) -> Result<Gpu> {
    load()?;
    let device = device(number)?;
    let (mut name, mut uuid, mut memory) = ([0 as c_char; NAME_BYTES], sys::CUuuid_st { bytes: [0; 16] }, 0usize);
    // SAFETY: see the module. The driver writes at most `NAME_BYTES` bytes, and a text that ends with 0.
    let name = unsafe {
        check("cuDeviceGetName", sys::cuDeviceGetName(name.as_mut_ptr(), NAME_BYTES as c_int, device))?;
        check("cuDeviceGetUuid_v2", sys::cuDeviceGetUuid_v2(&mut uuid, device))?;
        check("cuDeviceTotalMem_v2", sys::cuDeviceTotalMem_v2(&mut memory, device))?;
        CStr::from_ptr(name.as_ptr()).to_string_lossy().into_owned()
    };
    let uuid = uuid.bytes.iter().map(|byte| format!("{:02x}", *byte as u8)).collect();
    Ok(Gpu { number, name, uuid, memory_bytes: memory as u64, integrated: is_integrated(device) })
}

fn attribute(device: sys::CUdevice, attribute: c_uint) -> Option<usize> {
    let mut value: c_int = 0;
    // SAFETY: see the module.
    let code = unsafe { sys::cuDeviceGetAttribute(&mut value, attribute, device) };
    usize::try_from(value).ok().filter(|_| code == sys::SUCCESS)
}

fn is_integrated(device: sys::CUdevice) -> bool {
    attribute(device, sys::ATTRIBUTE_INTEGRATED) == Some(1)
}

fn device(number: u32) -> Result<sys::CUdevice> {
    let mut device: sys::CUdevice = 0;
    // SAFETY: see the module.
    match unsafe { sys::cuDeviceGet(&mut device, number as c_int) } {
        sys::INVALID_DEVICE => {
            let message = "this process has no such GPU: `kvkeep agent probe` lists them";
            return Err(Error::new(ErrorKind::InvalidArgument, message).with("gpu", number));
        }
        code => check("cuDeviceGet", code).map_err(|error| error.with("gpu", number))?,
    }
    Ok(device)
}

/// The context of a GPU that all libraries in a process share, for example with PyTorch.
#[derive(Debug)]
pub struct PrimaryContext {
    device: sys::CUdevice,
    context: sys::CUcontext,
    fast_calls: FastCalls,
}

// SAFETY: the driver allows the use of a context on several threads.
unsafe impl Send for PrimaryContext {}
// SAFETY: as above.
unsafe impl Sync for PrimaryContext {}

impl PrimaryContext {
    /// Opens the context of a GPU.
    ///
    /// # Errors
    /// See [`load`]. `Io` if there is no such GPU, or its memory is full; `Config` if `KVKEEP_CUDA_AVOID` is wrong.
    pub fn open(gpu: u32) -> Result<Arc<Self>> {
        load()?;
        let (device, mut context) = (device(gpu)?, null_mut());
        let fast_calls = FastCalls::from_env()?;
        // In a batch, the GPU may access registered memory by its address on the host, which some platforms do not support.
        if version()? < (12, 8) || attribute(device, sys::ATTRIBUTE_CAN_USE_HOST_POINTER) == Some(0) {
            fast_calls.turn_off(FastCall::Batch);
        }
        // SAFETY: see the module.
        check("cuDevicePrimaryCtxRetain", unsafe { sys::cuDevicePrimaryCtxRetain(&mut context, device) })?;
        Ok(Arc::new(Self { device, context, fast_calls }))
    }

    pub(crate) fn fast_calls(&self) -> &FastCalls {
        &self.fast_calls
    }

    /// Makes the context current on this thread, until the result is dropped. Meanwhile, another thread can capture a graph. Otherwise, some
    /// calls of ours would make its capture fail.
    ///
    /// # Errors
    /// `Unavailable` if the GPU has failed.
    pub fn enter(self: &Arc<Self>) -> Result<Entered> {
        // SAFETY: see the module.
        check("cuCtxPushCurrent_v2", unsafe { sys::cuCtxPushCurrent_v2(self.context) })?;
        // The context comes first. In the other order, the driver can create a second one.
        let capture_mode = exchange_capture_mode(sys::CAPTURE_MODE_RELAXED);
        Ok(Entered { context: Arc::clone(self), capture_mode, _this_thread: PhantomData })
    }
}

/// Sets the mode for calls of this thread while another thread captures a graph. Returns the former one.
fn exchange_capture_mode(mut mode: c_uint) -> c_uint {
    // SAFETY: see the module. The function only fails for an invalid mode.
    let _ = unsafe { sys::cuThreadExchangeStreamCaptureMode(&mut mode) };
    mode
}

impl Drop for PrimaryContext {
    fn drop(&mut self) {
        // SAFETY: see the module. Nothing else uses this reference to the context any more.
        let _ = unsafe { sys::cuDevicePrimaryCtxRelease_v2(self.device) };
    }
}

/// The context is current on this thread. The thread's earlier context returns when this is dropped.
#[derive(Debug)]
pub struct Entered {
    context: Arc<PrimaryContext>,
    /// The former mode of this thread.
    capture_mode: c_uint,
    /// It must not be sent to another thread.
    _this_thread: PhantomData<*const ()>,
}

impl Entered {
    pub(crate) fn fast_calls(&self) -> &FastCalls {
        &self.context.fast_calls
    }

    /// `None`: unknown. The driver of an integrated GPU counts the page cache as used, so its answer means nothing.
    pub(crate) fn free_bytes(&self) -> Option<u64> {
        let mut free = 0;
        let mut total = 0;
        // SAFETY: see the module.
        let code = unsafe { sys::cuMemGetInfo_v2(&mut free, &mut total) };
        (code == sys::SUCCESS && !is_integrated(self.context.device)).then_some(free as u64)
    }
}

impl Drop for Entered {
    fn drop(&mut self) {
        exchange_capture_mode(self.capture_mode);
        let mut context = null_mut();
        // SAFETY: this thread has pushed the context, and values like this one are dropped in reverse order.
        let _ = unsafe { sys::cuCtxPopCurrent_v2(&mut context) };
    }
}

/// Host memory that the GPU can read and write without the CPU. Its owner keeps the memory at least as long as this value.
#[derive(Debug)]
pub struct HostRegistration {
    base: NonNull<u8>,
    context: Arc<PrimaryContext>,
    _counted: Counted,
}

// SAFETY: the pointer is only passed to the driver.
unsafe impl Send for HostRegistration {}
// SAFETY: as above.
unsafe impl Sync for HostRegistration {}

impl HostRegistration {
    /// Registers memory. The CUDA calls of all processes on this host wait meanwhile: about 0.1 s per GB.
    ///
    /// # Errors
    /// `Io` if the driver refuses, for example because the memory is mapped read-only; `Unavailable` if the GPU has failed.
    pub fn new(entered: &Entered, base: NonNull<u8>, bytes: usize) -> Result<Self> {
        Self::with_flags(entered, base, bytes, 0)
    }

    /// Registers memory that is mapped read-only.
    ///
    /// # Errors
    /// `Io` if the driver refuses, for example because the GPU does not support this; `Unavailable` if the GPU has failed.
    pub fn read_only(entered: &Entered, base: NonNull<u8>, bytes: usize) -> Result<Self> {
        Self::with_flags(entered, base, bytes, sys::HOST_REGISTER_READ_ONLY)
    }

    fn with_flags(entered: &Entered, base: NonNull<u8>, bytes: usize, flags: c_uint) -> Result<Self> {
        // SAFETY: the driver checks that the range is mapped, and does not change it.
        check("cuMemHostRegister_v2", unsafe { sys::cuMemHostRegister_v2(base.as_ptr().cast(), bytes, flags) })
            .map_err(|error| error.with("bytes", bytes))?;
        BORDERS.write().0.insert(base.addr().get() as u64);
        Ok(Self { base, context: Arc::clone(&entered.context), _counted: Counted::new() })
    }
}

impl Drop for HostRegistration {
    fn drop(&mut self) {
        BORDERS.write().0.remove(&(self.base.addr().get() as u64));
        if let Ok(_entered) = self.context.enter() {
            // SAFETY: see the module. This value has registered the memory.
            let _ = unsafe { sys::cuMemHostUnregister(self.base.as_ptr().cast()) };
        }
    }
}

/// Memory on the GPU.
#[derive(Debug)]
pub struct GpuMemory {
    address: u64,
    bytes: usize,
    context: Arc<PrimaryContext>,
    _counted: Counted,
}

impl GpuMemory {
    /// Allocates memory.
    ///
    /// # Errors
    /// `Io` if there is not enough; `Unavailable` if the GPU has failed.
    pub fn new(entered: &Entered, bytes: usize) -> Result<Self> {
        let mut address = 0;
        // SAFETY: see the module.
        check("cuMemAlloc_v2", unsafe { sys::cuMemAlloc_v2(&mut address, bytes) })
            .map_err(|error| error.with("bytes", bytes))?;
        Ok(Self { address, bytes, context: Arc::clone(&entered.context), _counted: Counted::new() })
    }

    /// Returns its address.
    pub fn address(&self) -> u64 {
        self.address
    }
}

impl Drop for GpuMemory {
    fn drop(&mut self) {
        if let Ok(_entered) = self.context.enter() {
            // SAFETY: this is the only owner. The driver waits for the copies of the memory.
            let _ = unsafe { sys::cuMemFree_v2(self.address) };
        }
    }
}

/// Memory handles are exchanged as file descriptors.
const DESCRIPTOR: sys::CUmemAllocationHandleType =
    sys::CUmemAllocationHandleType::CU_MEM_HANDLE_TYPE_POSIX_FILE_DESCRIPTOR;

fn location(device: sys::CUdevice) -> sys::CUmemLocation {
    // SAFETY: all fields are numbers, and 0 is valid for each of them.
    let mut location: sys::CUmemLocation = unsafe { std::mem::zeroed() };
    location.type_ = sys::CUmemLocationType::CU_MEM_LOCATION_TYPE_DEVICE;
    location.id = device;
    location
}

/// Allocates memory on a GPU for several processes. It exists as long as any process has its descriptor or maps it. This needs no
/// context, which would take about 0.5 GB on the GPU.
///
/// # Errors
/// See [`load`]. `Io` if there is no such GPU, if it has not enough memory, or if `bytes` is not a multiple of 2 MiB.
pub fn allocate_shared(gpu: u32, bytes: usize) -> Result<OwnedFd> {
    load()?;
    // SAFETY: all fields are numbers or null pointers.
    let mut properties: sys::CUmemAllocationProp = unsafe { std::mem::zeroed() };
    properties.type_ = sys::CUmemAllocationType::CU_MEM_ALLOCATION_TYPE_PINNED;
    properties.requestedHandleTypes = DESCRIPTOR;
    properties.location = location(device(gpu)?);
    let (mut handle, mut descriptor) = (0, -1);
    // SAFETY: see the module. The driver writes a handle and a descriptor, which belongs to this function.
    unsafe {
        check("cuMemCreate", sys::cuMemCreate(&mut handle, bytes, &properties, 0))
            .map_err(|error| error.with("bytes", bytes))?;
        let exported = sys::cuMemExportToShareableHandle((&raw mut descriptor).cast::<c_void>(), handle, DESCRIPTOR, 0);
        // The descriptor keeps the memory.
        let _ = sys::cuMemRelease(handle);
        check("cuMemExportToShareableHandle", exported)?;
        Ok(OwnedFd::from_raw_fd(descriptor))
    }
}

/// Memory on a GPU that several processes share, as this process sees it.
#[derive(Debug)]
pub struct SharedGpuMemory {
    address: u64,
    bytes: usize,
    context: Arc<PrimaryContext>,
    _counted: Counted,
}

impl SharedGpuMemory {
    /// Maps memory of [`allocate_shared`].
    ///
    /// # Errors
    /// `Io` if the driver refuses; `Unavailable` if the GPU has failed.
    pub fn map(entered: &Entered, memory: &OwnedFd, bytes: usize) -> Result<Self> {
        let (mut handle, mut address) = (0, 0);
        let descriptor = memory.as_raw_fd() as usize as *mut c_void;
        // SAFETY: see the module. The driver does not keep the descriptor.
        unsafe {
            check(
                "cuMemImportFromShareableHandle",
                sys::cuMemImportFromShareableHandle(&mut handle, descriptor, DESCRIPTOR),
            )?;
            let reserved = check("cuMemAddressReserve", sys::cuMemAddressReserve(&mut address, bytes, 0, 0, 0));
            let mapped = reserved.and_then(|()| {
                check("cuMemMap", sys::cuMemMap(address, bytes, 0, handle, 0)).inspect_err(|_| {
                    let _ = sys::cuMemAddressFree(address, bytes);
                })
            });
            // The mapping keeps the memory.
            let _ = sys::cuMemRelease(handle);
            mapped?;
        }
        // From here on, `Drop` removes the mapping.
        let this = Self { address, bytes, context: Arc::clone(&entered.context), _counted: Counted::new() };
        let access = sys::CUmemAccessDesc {
            location: location(entered.context.device),
            flags: sys::CUmemAccess_flags::CU_MEM_ACCESS_FLAGS_PROT_READWRITE,
        };
        // SAFETY: the range was mapped above.
        check("cuMemSetAccess", unsafe { sys::cuMemSetAccess(address, bytes, &access, 1) })?;
        Ok(this)
    }

    /// Returns its address in this process.
    pub fn address(&self) -> u64 {
        self.address
    }
}

impl Drop for SharedGpuMemory {
    fn drop(&mut self) {
        if let Ok(_entered) = self.context.enter() {
            // SAFETY: this is the only owner of the mapping, and its users have kept this value until their copies ended.
            unsafe {
                let _ = sys::cuMemUnmap(self.address, self.bytes);
                let _ = sys::cuMemAddressFree(self.address, self.bytes);
            }
        }
    }
}
