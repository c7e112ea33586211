//! The GPU of a test process. Without a GPU, the driver of `tests/fake-cuda` stands for it.

use std::ffi::CString;
use std::os::unix::ffi::OsStrExt as _;
use std::path::PathBuf;
use std::ptr::NonNull;
use std::sync::{Arc, LazyLock};

use kvkeep_agent::cuda::{GpuMemory, PrimaryContext};
use kvkeep_agent::device::CudaDevice;
use kvkeep_client::region::device::{CopyEnd, CopyRun, Device as _, DeviceCopy, Direction};
use kvkeep_client::region::staging::StagedDevice;
use kvkeep_client::{MemorySlice, Region};
use kvkeep_waiting::eventually_blocking;

/// Size of a block.
pub const BYTES: usize = 1 << 20;
/// Host memory between the GPU and the store: four chunks of two blocks.
const STAGING_BYTES: usize = 8 * BYTES;
/// Size of a chunk.
pub const CHUNK_BYTES: usize = 2 * BYTES;

/// Where the memory of an engine is.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Place {
    /// In host memory.
    Host,
    /// On the GPU.
    Gpu,
}

impl Place {
    /// Both places.
    pub const BOTH: [Self; 2] = [Self::Host, Self::Gpu];
}

/// The GPU of this process.
pub struct Gpu {
    /// Its context.
    pub context: Arc<PrimaryContext>,
    /// Its memory.
    pub device: Arc<CudaDevice>,
    /// Its memory, with host memory for blocks.
    pub staged: Arc<StagedDevice>,
}

/// Returns the path of the library that stands for the driver of a GPU.
pub fn fake_driver() -> PathBuf {
    crate::node::binary("libfake_cuda.so")
}

/// The GPU of this process.
pub static GPU: LazyLock<Gpu> = LazyLock::new(|| {
    let library = fake_driver();
    let path = CString::new(library.as_os_str().as_bytes()).unwrap();
    // SAFETY: the library has no code that runs when it is loaded.
    let loaded = unsafe { libc::dlopen(path.as_ptr(), libc::RTLD_NOW | libc::RTLD_GLOBAL) };
    assert!(!loaded.is_null(), "{} cannot be loaded", library.display());
    let device = Arc::new(CudaDevice::open(0).unwrap());
    let staged = StagedDevice::new(Arc::clone(&device) as _, STAGING_BYTES, CHUNK_BYTES).unwrap();
    Gpu { context: PrimaryContext::open(0).unwrap(), device, staged }
});

/// Memory of an engine that the test can read and write, also on a GPU.
pub struct EngineMemory {
    /// The memory.
    pub region: Region,
    /// Where it is.
    pub place: Place,
}

impl EngineMemory {
    /// Allocates memory with zeroes.
    pub fn new(place: Place, bytes: usize) -> Self {
        let region = match place {
            Place::Host => Region::new(bytes).unwrap(),
            Place::Gpu => {
                let memory = GpuMemory::new(&GPU.context.enter().unwrap(), bytes).unwrap();
                let address = NonNull::new(memory.address() as *mut u8).unwrap();
                // SAFETY: `memory` is the owner of the memory.
                unsafe { Region::on_device(Arc::clone(&GPU.staged), address, bytes, Box::new(memory)) }
            }
        };
        let memory = Self { region, place };
        memory.write(0, &vec![0; bytes]);
        memory
    }

    /// Returns this number of slices of the size of a block.
    pub fn slices(&self, blocks: usize) -> Vec<MemorySlice> {
        self.slices_of(blocks, BYTES)
    }

    /// Returns this number of slices of `bytes` bytes.
    pub fn slices_of(&self, blocks: usize, bytes: usize) -> Vec<MemorySlice> {
        // SAFETY: each test uses a piece of memory in one call at a time, and reads it after the reply.
        (0..blocks).map(|n| unsafe { self.region.slice(n * bytes, bytes) }).collect()
    }

    /// Reads bytes.
    pub fn read(&self, offset: usize, to: &mut [u8]) {
        match self.place {
            Place::Host => self.region.read(offset, to),
            Place::Gpu => {
                let host = Region::new(to.len()).unwrap();
                self.copy(Direction::Save, offset, &host);
                host.read(0, to);
            }
        }
    }

    /// Writes bytes.
    pub fn write(&self, offset: usize, from: &[u8]) {
        match self.place {
            Place::Host => self.region.write(offset, from),
            Place::Gpu => {
                let host = Region::new(from.len()).unwrap();
                host.write(0, from);
                self.copy(Direction::Load, offset, &host);
            }
        }
    }

    fn copy(&self, direction: Direction, offset: usize, host: &Region) {
        let (gpu, cpu) = (self.region.as_ptr() as u64 + offset as u64, host.as_ptr() as u64);
        let (to, from) = if direction == Direction::Load { (gpu, cpu) } else { (cpu, gpu) };
        let runs = vec![CopyRun { to, from, bytes: host.len() }];
        let copy = DeviceCopy { direction, runs, after: None, gate: Arc::default(), owner: Box::new(host.clone()) };
        // SAFETY: both regions exist until the end of the copy, and nobody else uses them.
        let mut end = unsafe { GPU.device.copy(copy) };
        let end = eventually_blocking("the copy ends", || end.try_recv());
        assert_eq!(end.unwrap(), CopyEnd::Copied);
    }
}
