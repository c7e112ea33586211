//! Memory that is shared with the server. Regions are found by address.
//!
//! An engine can unmap its own mapping of a region (`also_at`) and map something else there. Each lookup by such an
//! address therefore checks with the kernel that the file is still mapped. Otherwise the server would use the file, and
//! the engine other memory.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::ffi::c_int;
use std::os::fd::{BorrowedFd, OwnedFd};
use std::os::unix::fs::MetadataExt as _;
use std::path::PathBuf;
use std::sync::Mutex;

use kvkeep_client as sdk;
use kvkeep_client::region::maps::{FileId, Maps};
use pyo3::exceptions::{PyBufferError, PyOSError};
use pyo3::ffi;
use pyo3::prelude::*;

use crate::error::{invalid_with, raise};
use crate::locks::lock;
use crate::text::size;

/// Regions by their first address. Only threads with the GIL lock it.
static REGIONS: Mutex<BTreeMap<usize, KnownRegion>> = Mutex::new(BTreeMap::new());

struct KnownRegion {
    region: sdk::Region,
    number: u64,
    /// File and offset if the mapping belongs to the engine. `None` if it belongs to the region.
    of: Option<(FileId, u64)>,
}

/// Returns the region that contains this memory, and the offset in it.
pub(crate) fn at(address: usize, bytes: usize) -> Option<(sdk::Region, usize)> {
    let known = lock(&REGIONS);
    let (first, found) = known.range(..=address).next_back()?;
    let offset = address - first;
    if offset.checked_add(bytes)? > found.region.len() {
        return None;
    }
    if let Some((file, start)) = &found.of {
        let there = CachedMaps::maps(|maps| maps.file_at(address, bytes))?;
        if there != (file.clone(), start + offset as u64) {
            return None;
        }
    }
    Some((found.region.clone(), offset))
}

thread_local! {
    /// The mappings of this process during one call. The outer option is set during such a call, and the inner one
    /// after the mappings were read.
    static MAPS: RefCell<Option<Option<Maps>>> = const { RefCell::new(None) };
}

/// Makes lookups of this thread read the mappings only once, until it is dropped.
pub(crate) struct CachedMaps(());

impl CachedMaps {
    pub(crate) fn begin() -> Self {
        MAPS.set(Some(None));
        Self(())
    }

    /// Calls `look` with the mappings. Returns `None` if the kernel does not provide them.
    fn maps<T>(look: impl Fn(&Maps) -> Option<T>) -> Option<T> {
        MAPS.with_borrow_mut(|read| match read {
            None => look(&Maps::read().ok()?),
            Some(Some(maps)) => look(maps),
            Some(read) => look(read.insert(Maps::read().ok()?)),
        })
    }
}

impl Drop for CachedMaps {
    fn drop(&mut self) {
        MAPS.set(None);
    }
}

/// Memory that is shared with the server.
#[pyclass(frozen, weakref, module = "kvkeep")]
pub(crate) struct Region {
    pub(crate) region: sdk::Region,
    number: u64,
    also_at: Option<usize>,
}

impl Region {
    /// `also_at` is the address of the engine's own mapping, and its file.
    pub(crate) fn of(region: sdk::Region, also_at: Option<(usize, (FileId, u64))>) -> Self {
        static NUMBER: std::sync::atomic::AtomicU64 = std::sync::atomic::AtomicU64::new(0);
        let number = NUMBER.fetch_add(1, std::sync::atomic::Ordering::Relaxed);
        let own = (region.as_ptr().addr(), None);
        let theirs = also_at.map(|(address, of)| (address, Some(of)));
        let also_at = theirs.as_ref().map(|(address, _)| *address);
        for (address, of) in std::iter::once(own).chain(theirs) {
            lock(&REGIONS).insert(address, KnownRegion { region: region.clone(), number, of });
        }
        Self { region, number, also_at }
    }

    fn by_descriptor(
        py: Python<'_>,
        descriptor: OwnedFd,
        offset: u64,
        bytes: Option<usize>,
        also_at: Option<usize>,
    ) -> PyResult<Self> {
        let found = py.detach(|| {
            let facts = std::fs::File::from(descriptor.try_clone()?).metadata()?;
            let bytes = bytes.unwrap_or_else(|| facts.len().saturating_sub(offset) as usize);
            let there = match also_at {
                Some(address) => Some((address, Maps::read()?.file_at(address, bytes))),
                None => None,
            };
            Ok((sdk::Region::from_descriptor(descriptor, offset, bytes), facts.ino(), there))
        });
        let (region, inode, there) = found.map_err(|e: std::io::Error| PyOSError::new_err(e))?;
        let also_at = match there {
            None => None,
            Some((address, Some((file, start)))) if file.inode() == inode && start == offset => {
                Some((address, (file, start)))
            }
            Some((address, _)) => {
                let what = "also_at must be the start of a shared mapping of the same bytes of the file";
                return Err(invalid_with(what, "also_at", address));
            }
        };
        Ok(Self::of(region.map_err(|e| raise(&e))?, also_at))
    }
}

impl Drop for Region {
    fn drop(&mut self) {
        let mut known = lock(&REGIONS);
        for address in std::iter::once(self.region.as_ptr().addr()).chain(self.also_at) {
            if known.get(&address).is_some_and(|k| k.number == self.number) {
                known.remove(&address);
            }
        }
    }
}

#[pymethods]
impl Region {
    #[new]
    fn new(py: Python<'_>, #[pyo3(from_py_with = size)] bytes: usize) -> PyResult<Self> {
        let region = py.detach(|| sdk::Region::new(bytes)).map_err(|e| raise(&e))?;
        Ok(Self::of(region, None))
    }

    #[staticmethod]
    #[pyo3(signature = (path, offset = 0, bytes = None, *, also_at = None))]
    fn open(
        py: Python<'_>,
        path: PathBuf,
        offset: u64,
        bytes: Option<usize>,
        also_at: Option<usize>,
    ) -> PyResult<Self> {
        let file = std::fs::File::options().read(true).write(true).open(path)?;
        Self::by_descriptor(py, file.into(), offset, bytes, also_at)
    }

    #[staticmethod]
    #[pyo3(signature = (fd, offset = 0, bytes = None, *, also_at = None))]
    fn from_fd(py: Python<'_>, fd: i32, offset: u64, bytes: Option<usize>, also_at: Option<usize>) -> PyResult<Self> {
        if fd < 0 {
            return Err(pyo3::exceptions::PyValueError::new_err("a descriptor must be 0 or more"));
        }
        // SAFETY: it is not -1 and belongs to the caller during this call. If it is not open, `try_clone_to_owned`
        // fails.
        let descriptor = unsafe { BorrowedFd::borrow_raw(fd) }.try_clone_to_owned()?;
        Self::by_descriptor(py, descriptor, offset, bytes, also_at)
    }

    fn __len__(&self) -> usize {
        self.region.len()
    }

    #[getter]
    fn address(&self) -> usize {
        self.region.as_ptr().addr()
    }

    /// # Safety
    /// Python calls this with a `view` to fill.
    unsafe fn __getbuffer__(slf: PyRef<'_, Self>, view: *mut ffi::Py_buffer, flags: c_int) -> PyResult<()> {
        if slf.region.is_on_device() {
            return Err(PyBufferError::new_err("the CPU cannot access the memory of a GPU"));
        }
        let (base, len) = (slf.region.as_ptr(), slf.region.len());
        // SAFETY: the `view` comes from Python. The memory stays mapped as long as this object, and the view has a
        // reference to it. Bytes that a call is filling are undefined, as `_native.pyi` says.
        let failed = unsafe { ffi::PyBuffer_FillInfo(view, slf.as_ptr(), base.cast(), len as isize, 0, flags) } != 0;
        if failed { Err(PyErr::fetch(slf.py())) } else { Ok(()) }
    }

    fn __repr__(&self) -> String {
        format!("Region({} bytes at {:#x})", self.region.len(), self.address())
    }
}
