//! Declarations of the driver's functions, with the types of cudarc.
//!
//! Everything that the driver returns is an integer here. cudarc declares enums, and a newer driver can return a value that they
//! lack, which would be undefined behaviour.

#![expect(non_snake_case, clippy::too_many_arguments, reason = "names and arguments are those of the CUDA driver")]

use std::ffi::{CString, c_char, c_int, c_uint, c_void};
use std::ptr::NonNull;
use std::sync::LazyLock;
use std::sync::atomic::{AtomicPtr, AtomicU32, Ordering};

pub(super) use cudarc::driver::sys::{
    CUDA_MEMCPY2D, CUcontext, CUdevice, CUevent, CUmemAccess_flags, CUmemAccessDesc, CUmemAllocationHandleType,
    CUmemAllocationProp, CUmemAllocationType, CUmemLocation, CUmemLocationType, CUmemcpyAttributes,
    CUmemcpySrcAccessOrder, CUmemorytype, CUstream, CUuuid_st,
};

/// `CUresult` of `cuda.h`.
pub(super) type CudaCode = c_uint;

pub(super) const SUCCESS: CudaCode = 0;
pub(super) const STUB_LIBRARY: CudaCode = 34;
pub(super) const NO_DEVICE: CudaCode = 100;
pub(super) const INVALID_DEVICE: CudaCode = 101;
const NOT_FOUND: CudaCode = 500;
pub(super) const NOT_READY: CudaCode = 600;
/// The errors after which, according to `cuda.h`, the process cannot use the GPU any more.
pub(super) const PERMANENT_ERRORS: [CudaCode; 13] = [226, 700, 702, 710, 714, 715, 716, 717, 718, 719, 721, 810, 911];

pub(super) const ATTRIBUTE_MAX_PITCH: c_uint = 11;
pub(super) const ATTRIBUTE_INTEGRATED: c_uint = 18;
pub(super) const ATTRIBUTE_CAN_USE_HOST_POINTER: c_uint = 91;
pub(super) const HOST_REGISTER_READ_ONLY: c_uint = 8;
pub(super) const COPY_OVERLAPS_WITH_COMPUTE: c_uint = 1;
pub(super) const CAPTURE_MODE_RELAXED: c_uint = 2;
pub(super) const CAPTURE_STATUS_NONE: c_uint = 0;

/// Returns the driver's library, which is never unloaded. `libcuda.so`, which cudarc prefers, can be the stub of the CUDA toolkit.
pub(super) fn library() -> Option<NonNull<c_void>> {
    static LIBRARY: LazyLock<AtomicPtr<c_void>> = LazyLock::new(|| {
        // SAFETY: the driver's library can be loaded at any time.
        AtomicPtr::new(unsafe { libc::dlopen(c"libcuda.so.1".as_ptr(), libc::RTLD_LAZY) })
    });
    NonNull::new(LIBRARY.load(Ordering::Relaxed))
}

/// Returns the address of a function of the driver.
pub(super) fn symbol(name: &str) -> Option<NonNull<c_void>> {
    let name = CString::new(name).ok()?;
    // SAFETY: the library is loaded, and the name ends with 0.
    NonNull::new(unsafe { libc::dlsym(library()?.as_ptr(), name.as_ptr()) })
}

/// Declares functions, and a list of the names in the first group. A function that the driver lacks returns [`NOT_FOUND`].
macro_rules! functions {
    (required { $($name:ident $arguments:tt;)+ } optional { $($optional:tt)+ }) => {
        /// The functions that every supported driver has.
        pub(super) const FUNCTIONS: &[&str] = &[$(stringify!($name)),+];
        functions! { $($name $arguments;)+ $($optional)+ }
    };
    ($($name:ident($($argument:ident: $type:ty),*);)+) => {
        /// The last error of each function, including those that their callers ignore.
        struct LastErrors {
            $($name: AtomicU32,)+
        }

        static LAST_ERRORS: LastErrors = LastErrors { $($name: AtomicU32::new(SUCCESS),)+ };

        /// Returns the functions that have failed since the last call.
        pub(super) fn take_errors() -> Vec<(&'static str, CudaCode)> {
            let all = [$((stringify!($name), LAST_ERRORS.$name.swap(SUCCESS, Ordering::Relaxed))),+];
            all.into_iter().filter(|(_, code)| *code != SUCCESS).collect()
        }

        $(pub(super) unsafe fn $name($($argument: $type),*) -> CudaCode {
            type Function = unsafe extern "C" fn($($type),*) -> CudaCode;
            static FUNCTION: LazyLock<Option<Function>> = LazyLock::new(|| {
                // SAFETY: the type is that of `cuda.h`, and the library is never unloaded.
                symbol(stringify!($name)).map(|at| unsafe { std::mem::transmute::<NonNull<c_void>, Function>(at) })
            });
            // SAFETY: the caller follows the rules of the function.
            let code = FUNCTION.map_or(NOT_FOUND, |function| unsafe { function($($argument),*) });
            if code != SUCCESS && code != NOT_READY {
                LAST_ERRORS.$name.store(code, Ordering::Relaxed);
            }
            code
        })+
    };
}

functions! {
    required {
        cuInit(flags: c_uint);
        cuDriverGetVersion(version: *mut c_int);
        cuDeviceGetCount(count: *mut c_int);
        cuDeviceGet(device: *mut CUdevice, ordinal: c_int);
        cuDeviceGetName(name: *mut c_char, len: c_int, device: CUdevice);
        cuDeviceGetUuid_v2(uuid: *mut CUuuid_st, device: CUdevice);
        cuDeviceTotalMem_v2(bytes: *mut usize, device: CUdevice);
        cuDevicePrimaryCtxRetain(context: *mut CUcontext, device: CUdevice);
        cuDevicePrimaryCtxRelease_v2(device: CUdevice);
        cuCtxPushCurrent_v2(context: CUcontext);
        cuCtxPopCurrent_v2(context: *mut CUcontext);
        cuThreadExchangeStreamCaptureMode(mode: *mut c_uint);
        cuGetErrorName(code: CudaCode, name: *mut *const c_char);
        cuStreamCreate(stream: *mut CUstream, flags: c_uint);
        cuStreamDestroy_v2(stream: CUstream);
        cuStreamSynchronize(stream: CUstream);
        cuStreamWaitEvent(stream: CUstream, event: CUevent, flags: c_uint);
        cuStreamIsCapturing(stream: CUstream, status: *mut c_uint);
        cuEventCreate(event: *mut CUevent, flags: c_uint);
        cuEventDestroy_v2(event: CUevent);
        cuEventRecord(event: CUevent, stream: CUstream);
        cuEventQuery(event: CUevent);
        cuMemHostRegister_v2(base: *mut c_void, bytes: usize, flags: c_uint);
        cuMemHostUnregister(base: *mut c_void);
        cuMemcpyAsync(to: u64, from: u64, bytes: usize, stream: CUstream);
        cuMemsetD8Async(to: u64, value: u8, bytes: usize, stream: CUstream);
        cuMemAlloc_v2(address: *mut u64, bytes: usize);
        cuMemFree_v2(address: u64);
        cuMemCreate(handle: *mut u64, bytes: usize, properties: *const CUmemAllocationProp, flags: u64);
        cuMemRelease(handle: u64);
        cuMemExportToShareableHandle(exported: *mut c_void, handle: u64, kind: CUmemAllocationHandleType, flags: u64);
        cuMemImportFromShareableHandle(handle: *mut u64, exported: *mut c_void, kind: CUmemAllocationHandleType);
        cuMemAddressReserve(address: *mut u64, bytes: usize, alignment: usize, wanted: u64, flags: u64);
        cuMemAddressFree(address: u64, bytes: usize);
        cuMemMap(address: u64, bytes: usize, offset: usize, handle: u64, flags: u64);
        cuMemSetAccess(address: u64, bytes: usize, access: *const CUmemAccessDesc, count: usize);
        cuMemUnmap(address: u64, bytes: usize);
    }
    optional {
        cuMemGetInfo_v2(free: *mut usize, total: *mut usize);
        cuDeviceGetAttribute(value: *mut c_int, attribute: c_uint, device: CUdevice);
        cuMemcpy2DAsync_v2(copy: *const CUDA_MEMCPY2D, stream: CUstream);
        cuModuleLoadData(module: *mut *mut c_void, image: *const c_char);
        cuModuleGetFunction(function: *mut *mut c_void, module: *mut c_void, name: *const c_char);
        cuModuleUnload(module: *mut c_void);
        cuLaunchKernel(
            function: *mut c_void, grid_x: c_uint, grid_y: c_uint, grid_z: c_uint, block_x: c_uint, block_y: c_uint,
            block_z: c_uint, shared_bytes: c_uint, stream: CUstream, parameters: *mut *mut c_void, extra: *mut *mut c_void
        );
        // From CUDA 12.8 on.
        cuMemcpyBatchAsync(
            to: *mut u64, from: *mut u64, bytes: *mut usize, count: usize, attributes: *mut CUmemcpyAttributes,
            first_copies: *mut usize, attribute_count: usize, failed_copy: *mut usize, stream: CUstream
        );
        // From CUDA 13.0 on.
        cuMemcpyBatchAsync_v2(
            to: *mut u64, from: *mut u64, bytes: *mut usize, count: usize, attributes: *mut CUmemcpyAttributes,
            first_copies: *mut usize, attribute_count: usize, stream: CUstream
        );
    }
}
