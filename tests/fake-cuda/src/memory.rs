//! Device memory and registered host memory. Each piece of device memory is a memfd with two mappings: one without access rights at its
//! device address, and one that copies use. Processes share device memory by its memfd.

use std::collections::{BTreeMap, HashMap};
use std::ffi::{c_int, c_uint, c_void};
use std::sync::LazyLock;

use parking_lot::Mutex;

use crate::{
    ALREADY_REGISTERED, CudaResult, INVALID_VALUE, NOT_REGISTERED, NOT_SUPPORTED, OUT_OF_MEMORY, READ_ONLY_SUPPORTED,
    api, attribute, costs, env, need_context, stream,
};

/// The page size of a GPU.
const DEVICE_PAGE: usize = 2 << 20;

/// Memory at a device address.
#[derive(Clone, Copy)]
struct DeviceMemory {
    bytes: usize,
    /// The address where the CPU can copy it.
    readable: usize,
    kind: Kind,
}

#[derive(Clone, Copy, PartialEq)]
enum Kind {
    /// Allocated with `cuMemAlloc`.
    Allocated,
    /// Host memory that a test has declared to be device memory.
    Adopted,
    /// Mapped with `cuMemMap`. It is accessible after `cuMemSetAccess`. `file`: the inode of its memfd, which is the same in all processes.
    Mapped { is_accessible: bool, file: u64 },
}

/// Memory that `cuMemCreate` has made, or that another process has exported.
struct Shareable {
    file: c_int,
    bytes: usize,
}

#[derive(Default)]
struct Addresses {
    device: BTreeMap<usize, DeviceMemory>,
    /// Registered host memory: its address, its size, and whether copies may write to it.
    host: BTreeMap<usize, (usize, bool)>,
    shareable: HashMap<u64, Shareable>,
    /// Reserved addresses and their size.
    reserved: BTreeMap<usize, usize>,
    last_handle: u64,
}

static ADDRESSES: LazyLock<Mutex<Addresses>> = LazyLock::new(Mutex::default);

/// Fields of the report.
pub(crate) fn leaked() -> String {
    let addresses = ADDRESSES.lock();
    let device = addresses.device.values().filter(|memory| memory.kind != Kind::Adopted).count();
    format!(
        "\"device_memory\": {device}, \"registrations\": {}, \"shareable\": {}, \"reserved\": {}",
        addresses.host.len(),
        addresses.shareable.len(),
        addresses.reserved.len()
    )
}

/// The address where the CPU can copy this range of device memory. `None`: the range is not device memory.
pub(crate) fn readable(at: usize, bytes: usize) -> Option<usize> {
    let addresses = ADDRESSES.lock();
    let (start, memory) = addresses.device.range(..=at).next_back()?;
    let is_accessible = !matches!(memory.kind, Kind::Mapped { is_accessible: false, .. });
    (is_accessible && at + bytes <= start + memory.bytes).then(|| memory.readable + (at - start))
}

/// The file and the offset of an address in memory that processes share. `None`: it is not shared.
pub(crate) fn shared(at: usize) -> Option<(u64, u64)> {
    let addresses = ADDRESSES.lock();
    let (start, memory) = addresses.device.range(..=at).next_back()?;
    match memory.kind {
        Kind::Mapped { file, .. } if at < start + memory.bytes => Some((file, (at - start) as u64)),
        _ => None,
    }
}

pub(crate) fn is_device(at: usize) -> bool {
    readable(at, 1).is_some()
}

pub(crate) fn is_registered(at: usize, bytes: usize) -> bool {
    let addresses = ADDRESSES.lock();
    addresses.host.range(..=at).next_back().is_some_and(|(start, (len, _))| at + bytes <= start + len)
}

/// Refuses a range that is only partly within a registration, and a write to read-only memory.
pub(crate) fn check_host(at: usize, bytes: usize, is_written: bool) -> CudaResult {
    let addresses = ADDRESSES.lock();
    let overlapping = addresses.host.range(..at + bytes).next_back().filter(|(start, (len, _))| *start + len > at);
    let is_valid = overlapping.is_none_or(|(&start, &(len, is_writable))| {
        start <= at && at + bytes <= start + len && (is_writable || !is_written)
    });
    if is_valid { Ok(()) } else { Err(INVALID_VALUE) }
}

/// Faults the pages in, as pinning does. This fails if one is not mapped, or not with this access.
fn populate(at: usize, bytes: usize, is_writable: bool) -> CudaResult {
    let before = at % unsafe { libc::sysconf(libc::_SC_PAGESIZE) } as usize;
    let advice = if is_writable { libc::MADV_POPULATE_WRITE } else { libc::MADV_POPULATE_READ };
    if unsafe { libc::madvise((at - before) as *mut c_void, before + bytes, advice) } == 0 {
        Ok(())
    } else {
        Err(INVALID_VALUE)
    }
}

/// For tests: treats host memory as device memory, so that an engine on the CPU can test the path for GPUs.
#[unsafe(no_mangle)]
pub extern "C" fn fake_cuda_adopt(at: usize, bytes: usize) {
    let mut addresses = ADDRESSES.lock();
    addresses.forget_adopted(at, bytes);
    addresses.device.insert(at, DeviceMemory { bytes, readable: at, kind: Kind::Adopted });
}

/// For tests: the size of the registration that begins at this address, or 0.
#[unsafe(no_mangle)]
pub extern "C" fn fake_cuda_registered_bytes(at: usize) -> usize {
    ADDRESSES.lock().host.get(&at).map_or(0, |(bytes, _)| *bytes)
}

unsafe fn map(at: usize, bytes: usize, protection: c_int, file: c_int) -> CudaResult<usize> {
    let flags = libc::MAP_SHARED | if at == 0 { 0 } else { libc::MAP_FIXED };
    let mapped = unsafe { libc::mmap(at as *mut c_void, bytes, protection, flags, file, 0) };
    if mapped == libc::MAP_FAILED { Err(OUT_OF_MEMORY) } else { Ok(mapped as usize) }
}

unsafe fn new_file(bytes: usize) -> CudaResult<c_int> {
    unsafe {
        let file = libc::memfd_create(c"fake-gpu-memory".as_ptr(), libc::MFD_CLOEXEC);
        if file < 0 || libc::ftruncate(file, bytes as i64) != 0 { Err(OUT_OF_MEMORY) } else { Ok(file) }
    }
}

/// Reserves addresses that are aligned like those of a GPU. The pages before and after them stay reserved.
unsafe fn reserve(bytes: usize) -> CudaResult<usize> {
    let flags = libc::MAP_PRIVATE | libc::MAP_ANONYMOUS | libc::MAP_NORESERVE;
    let at = unsafe { libc::mmap(std::ptr::null_mut(), bytes + DEVICE_PAGE, libc::PROT_NONE, flags, -1, 0) };
    if at == libc::MAP_FAILED { Err(OUT_OF_MEMORY) } else { Ok((at as usize).next_multiple_of(DEVICE_PAGE)) }
}

impl Addresses {
    /// A new use of these addresses shows that the engine has freed the memory that it had there.
    fn forget_adopted(&mut self, at: usize, bytes: usize) {
        self.device.retain(|start, old| old.kind != Kind::Adopted || start + old.bytes <= at || at + bytes <= *start);
    }

    fn free_bytes(&self) -> usize {
        let allocated = self.device.values().filter(|memory| memory.kind == Kind::Allocated).map(|memory| memory.bytes);
        let used: usize = allocated.chain(self.shareable.values().map(|memory| memory.bytes)).sum();
        let page_tables: usize = self.host.values().map(|(bytes, _)| bytes / 512).sum();
        (env("FAKE_CUDA_MEM", 8 << 30) as usize).saturating_sub(used + page_tables)
    }

    fn check_free(&self, bytes: usize) -> CudaResult {
        if bytes > self.free_bytes() { Err(OUT_OF_MEMORY) } else { Ok(()) }
    }

    unsafe fn add(&mut self, at: usize, bytes: usize, file: c_int, kind: Kind) -> CudaResult {
        let at = unsafe { map(at, bytes, libc::PROT_NONE, file)? };
        let readable = unsafe { map(0, bytes, libc::PROT_READ | libc::PROT_WRITE, file)? };
        self.forget_adopted(at, bytes);
        self.device.insert(at, DeviceMemory { bytes, readable, kind });
        Ok(())
    }

    unsafe fn remove(&mut self, at: usize) -> CudaResult {
        let memory = self.device.remove(&at).ok_or(INVALID_VALUE)?;
        unsafe {
            libc::munmap(memory.readable as *mut c_void, memory.bytes);
            libc::munmap(at as *mut c_void, memory.bytes);
        }
        Ok(())
    }

    fn add_shareable(&mut self, file: c_int, bytes: usize) -> u64 {
        self.last_handle += 1;
        self.shareable.insert(self.last_handle, Shareable { file, bytes });
        self.last_handle
    }
}

unsafe fn duplicate(file: c_int) -> CudaResult<c_int> {
    let copy = unsafe { libc::fcntl(file, libc::F_DUPFD_CLOEXEC, 3) };
    if copy < 0 { Err(INVALID_VALUE) } else { Ok(copy) }
}

unsafe fn stat(file: c_int) -> CudaResult<libc::stat> {
    unsafe {
        let mut stat: libc::stat = std::mem::zeroed();
        if libc::fstat(file, &mut stat) == 0 { Ok(stat) } else { Err(INVALID_VALUE) }
    }
}

/// The number of file descriptors in `CUmemAllocationHandleType`.
const FILE_DESCRIPTOR: c_uint = 1;

api! {
    cuMemAlloc_v2(at: *mut usize, bytes: usize) {
        need_context()?;
        if bytes == 0 { return Err(INVALID_VALUE); }
        let mut addresses = ADDRESSES.lock();
        addresses.check_free(bytes)?;
        let (start, file) = (reserve(bytes)?, new_file(bytes)?);
        addresses.add(start, bytes, file, Kind::Allocated)?;
        libc::close(file);
        *at = start;
        Ok(())
    }
    cuMemGetInfo_v2(free: *mut usize, total: *mut usize) {
        need_context()?;
        *free = ADDRESSES.lock().free_bytes();
        *total = env("FAKE_CUDA_MEM", 8 << 30) as usize;
        Ok(())
    }
    cuMemFree_v2(at: usize) {
        need_context()?;
        // The real function waits, too.
        stream::wait_for_all();
        ADDRESSES.lock().remove(at)
    }
    cuMemHostRegister_v2(at: usize, bytes: usize, flags: c_uint) {
        const READ_ONLY: c_uint = 8;
        need_context()?;
        if at == 0 || bytes == 0 || flags > 0xf { return Err(INVALID_VALUE); }
        let is_writable = flags & READ_ONLY == 0;
        if !is_writable && attribute(READ_ONLY_SUPPORTED)? == 0 { return Err(NOT_SUPPORTED); }
        costs::charged(bytes, || populate(at, bytes, is_writable))?;
        let mut addresses = ADDRESSES.lock();
        if addresses.host.range(..at + bytes).next_back().is_some_and(|(start, (len, _))| start + len > at) {
            return Err(ALREADY_REGISTERED);
        }
        addresses.forget_adopted(at, bytes);
        addresses.host.insert(at, (bytes, is_writable));
        Ok(())
    }
    cuMemHostUnregister(at: usize) {
        need_context()?;
        let bytes = fake_cuda_registered_bytes(at);
        costs::charged(bytes, || ADDRESSES.lock().host.remove(&at).map(|_| ()).ok_or(NOT_REGISTERED))
    }

    // Memory that processes share. These functions need no context, except `cuMemSetAccess`.

    cuMemCreate(handle: *mut u64, bytes: usize, _properties: *const c_void, _flags: u64) {
        if bytes == 0 || !bytes.is_multiple_of(DEVICE_PAGE) { return Err(INVALID_VALUE); }
        let mut addresses = ADDRESSES.lock();
        addresses.check_free(bytes)?;
        *handle = addresses.add_shareable(new_file(bytes)?, bytes);
        Ok(())
    }
    cuMemRelease(handle: u64) {
        let memory = ADDRESSES.lock().shareable.remove(&handle).ok_or(INVALID_VALUE)?;
        libc::close(memory.file);
        Ok(())
    }
    cuMemExportToShareableHandle(out: *mut c_int, handle: u64, kind: c_uint, _flags: u64) {
        if kind != FILE_DESCRIPTOR { return Err(INVALID_VALUE); }
        *out = duplicate(ADDRESSES.lock().shareable.get(&handle).ok_or(INVALID_VALUE)?.file)?;
        Ok(())
    }
    cuMemImportFromShareableHandle(handle: *mut u64, descriptor: usize, kind: c_uint) {
        if kind != FILE_DESCRIPTOR { return Err(INVALID_VALUE); }
        let file = duplicate(descriptor as c_int)?;
        *handle = ADDRESSES.lock().add_shareable(file, stat(file)?.st_size as usize);
        Ok(())
    }
    cuMemAddressReserve(at: *mut usize, bytes: usize, _alignment: usize, _hint: usize, _flags: u64) {
        *at = reserve(bytes)?;
        ADDRESSES.lock().reserved.insert(*at, bytes);
        Ok(())
    }
    cuMemAddressFree(at: usize, bytes: usize) {
        let mut addresses = ADDRESSES.lock();
        // Memory must be unmapped first.
        if addresses.device.range(at..at + bytes).next().is_some() { return Err(INVALID_VALUE); }
        addresses.reserved.remove(&at).map(|_| ()).ok_or(INVALID_VALUE)
    }
    cuMemMap(at: usize, bytes: usize, offset: usize, handle: u64, _flags: u64) {
        let mut addresses = ADDRESSES.lock();
        let memory = addresses.shareable.get(&handle).ok_or(INVALID_VALUE)?;
        if offset != 0 || bytes != memory.bytes || !addresses.reserved.contains_key(&at) { return Err(INVALID_VALUE); }
        let file = memory.file;
        let kind = Kind::Mapped { is_accessible: false, file: stat(file)?.st_ino };
        addresses.add(at, bytes, file, kind)
    }
    cuMemSetAccess(at: usize, _bytes: usize, _description: *const c_void, _count: usize) {
        need_context()?;
        match ADDRESSES.lock().device.get_mut(&at).map(|memory| &mut memory.kind) {
            Some(Kind::Mapped { is_accessible, .. }) => *is_accessible = true,
            _ => return Err(INVALID_VALUE),
        }
        Ok(())
    }
    cuMemUnmap(at: usize, _bytes: usize) { ADDRESSES.lock().remove(at) }
}
