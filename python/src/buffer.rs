//! Memory of Python objects: buffers, raw addresses and regions, given one by one or as block ids.

use std::ptr::NonNull;

use kvkeep_client as sdk;
use pyo3::buffer::PyUntypedBuffer;
use pyo3::exceptions::{PyBufferError, PyTypeError};
use pyo3::prelude::*;
use pyo3::types::{PyBytes, PyList, PyTuple};

use crate::error::{invalid, invalid_with, raise};
use crate::held::HeldBuffer;
use crate::region::{self, Region};

/// A range of memory in this process.
pub(crate) struct Memory {
    region: sdk::Region,
    /// Offset in the region.
    start: usize,
    bytes: usize,
    readonly: bool,
}

impl Memory {
    pub(crate) fn of_region(region: &sdk::Region) -> Self {
        Self { region: region.clone(), start: 0, bytes: region.len(), readonly: false }
    }

    fn of(value: &Bound<'_, PyAny>) -> PyResult<Self> {
        if let Ok(region) = value.cast::<Region>() {
            return Ok(Self::of_region(&region.get().region));
        }
        if let Ok(raw) = value.cast::<PyTuple>() {
            let (address, bytes): (usize, usize) = raw.extract()?;
            return match NonNull::new(address as *mut u8) {
                Some(base) if bytes > 0 => Ok(Self::at(base, bytes, false, Box::new(()))),
                _ => Err(invalid("a raw buffer must have an address other than 0 and at least one byte")),
            };
        }
        let held = HeldBuffer::of(value)?;
        let (base, bytes, readonly) =
            held.memory().ok_or_else(|| PyBufferError::new_err("the buffer has no memory"))?;
        Ok(Self::at(base, bytes, readonly, Box::new(held)))
    }

    /// Returns memory by its address. If it is not in a registered region, a new region for it is created.
    fn at(base: NonNull<u8>, bytes: usize, readonly: bool, owner: sdk::MemoryOwner) -> Self {
        if let Some((region, start)) = region::at(base.addr().get(), bytes) {
            return Self { region, start, bytes, readonly };
        }
        // SAFETY: `owner` holds the buffer, or the caller promised to keep the memory until the call ends ("Ownership
        // of memory" in `_native.pyi`). Read-only memory is never used for a get, see `MemorySlice::sdk`.
        let region = unsafe { sdk::Region::from_raw_parts(base, bytes, owner) };
        Self { region, start: 0, bytes, readonly }
    }

    /// Returns `count` runs of `bytes` bytes from `offset` on. `stride` is the distance between their starts. If
    /// `bytes` is `None`, the run goes to the end.
    pub(crate) fn slice(
        &self,
        offset: usize,
        bytes: Option<usize>,
        stride: usize,
        count: u32,
    ) -> PyResult<MemorySlice> {
        let bytes = bytes.unwrap_or_else(|| self.bytes.saturating_sub(offset));
        let stride = if count == 1 { bytes } else { stride };
        let end = stride
            .checked_mul(count.saturating_sub(1) as usize)
            .and_then(|end| end.checked_add(offset))
            .and_then(|end| end.checked_add(bytes));
        if bytes == 0 || count == 0 || stride < bytes || end.is_none_or(|end| end > self.bytes) {
            return Err(invalid_with(
                "the runs of a slice must not overlap, and must be within its memory",
                "bytes",
                self.bytes,
            ));
        }
        // SAFETY: the callers promise the rules for memory in `_native.pyi`.
        let buffer = unsafe { self.region.strided(self.start + offset, bytes, stride, count) };
        Ok(MemorySlice { buffer, readonly: self.readonly })
    }
}

/// The memory of one part.
#[pyclass(frozen, module = "kvkeep")]
#[derive(Clone)]
pub(crate) struct MemorySlice {
    buffer: sdk::MemorySlice,
    readonly: bool,
}

impl MemorySlice {
    fn of(value: &Bound<'_, PyAny>) -> PyResult<Self> {
        match value.cast::<Self>() {
            Ok(buffer) => Ok(buffer.get().clone()),
            Err(_) => Memory::of(value)?.slice(0, None, 0, 1),
        }
    }

    /// # Errors
    /// `BufferError` if it is read-only and `filled` is set.
    fn sdk(self, filled: bool) -> PyResult<sdk::MemorySlice> {
        if filled && self.readonly {
            return Err(PyBufferError::new_err("a get writes to its buffers, and this one is read-only"));
        }
        Ok(self.buffer)
    }
}

#[pymethods]
impl MemorySlice {
    #[new]
    #[pyo3(signature = (memory, offset = 0, bytes = None, *, stride = 0, count = 1))]
    fn new(
        memory: &Bound<'_, PyAny>,
        offset: usize,
        bytes: Option<usize>,
        stride: usize,
        count: u32,
    ) -> PyResult<Self> {
        Memory::of(memory)?.slice(offset, bytes, stride, count)
    }

    fn __add__(&self, other: &Self) -> Self {
        Self { buffer: self.buffer.clone().and(other.buffer.clone()), readonly: self.readonly || other.readonly }
    }

    fn __len__(&self) -> usize {
        self.buffer.len() as usize
    }

    #[getter]
    fn is_shared(&self) -> bool {
        self.buffer.is_shared()
    }

    fn __repr__(&self) -> String {
        let shared = if self.buffer.is_shared() { "shared" } else { "not shared" };
        format!("MemorySlice({} bytes, {shared})", self.buffer.len())
    }
}

/// The memory of an engine's blocks.
#[pyclass(frozen, module = "kvkeep")]
pub(crate) struct Geometry {
    geometry: sdk::Geometry,
    readonly: bool,
    shared: bool,
}

#[pymethods]
impl Geometry {
    #[new]
    fn new(areas: Vec<(Bound<'_, PyAny>, u64)>, blocks: u32) -> PyResult<Self> {
        let (mut readonly, mut shared, mut of) = (false, true, Vec::with_capacity(areas.len()));
        for (buffer, stride) in areas {
            // This is the slice of block 0. Its region contains the other blocks.
            let buffer = MemorySlice::of(&buffer)?;
            readonly |= buffer.readonly;
            shared &= buffer.buffer.is_shared();
            of.push((buffer.buffer, stride));
        }
        // SAFETY: as in `Memory::slice`.
        let geometry = unsafe { sdk::Geometry::new(of, blocks) }.map_err(|e| raise(&e))?;
        Ok(Self { geometry, readonly, shared })
    }

    #[getter]
    fn blocks(&self) -> u32 {
        self.geometry.blocks()
    }

    #[getter]
    fn part_bytes(&self) -> u64 {
        self.geometry.part_bytes()
    }

    #[getter]
    fn is_shared(&self) -> bool {
        self.shared
    }

    fn slice(&self, block: u32) -> PyResult<MemorySlice> {
        let buffer = self.geometry.slice(block).map_err(|e| raise(&e))?;
        Ok(MemorySlice { buffer, readonly: self.readonly })
    }

    fn __repr__(&self) -> String {
        format!("Geometry({} blocks of {} bytes)", self.blocks(), self.part_bytes())
    }
}

/// Converts block ids from a sequence of ints or a buffer.
fn block_ids(value: &Bound<'_, PyAny>) -> PyResult<Vec<u32>> {
    if value.is_instance_of::<PyList>() || value.is_instance_of::<PyTuple>() {
        return value.extract();
    }
    ids(value)
}

/// Converts 32-bit numbers from a sequence of ints, or from a buffer of integers with 4 or 8 bytes.
pub(crate) fn ids(value: &Bound<'_, PyAny>) -> PyResult<Vec<u32>> {
    let py = value.py();
    let Ok(buffer) = PyUntypedBuffer::get(value) else { return value.extract() };
    let wrong_type = || PyTypeError::new_err("a buffer of ids must have int32 or int64 values from 0 to 2^32 - 1");
    fn narrow<T: TryInto<u32>>(ids: Vec<T>) -> Option<Vec<u32>> {
        ids.into_iter().map(|id| id.try_into().ok()).collect()
    }
    let ids = if let Ok(of) = buffer.as_typed::<i32>() {
        narrow(of.to_vec(py)?)
    } else if let Ok(of) = buffer.as_typed::<i64>() {
        narrow(of.to_vec(py)?)
    } else if let Ok(of) = buffer.as_typed::<u32>() {
        Some(of.to_vec(py)?)
    } else if let Ok(of) = buffer.as_typed::<u64>() {
        narrow(of.to_vec(py)?)
    } else {
        None
    };
    buffer.release(py);
    ids.ok_or_else(wrong_type)
}

/// Returns one slice per item. `filled` means that the call writes to them.
pub(crate) fn buffers(
    value: &Bound<'_, PyAny>,
    blocks: Option<&Bound<'_, PyAny>>,
    items: usize,
    filled: bool,
) -> PyResult<Vec<sdk::MemorySlice>> {
    let buffers = match (value.cast::<Geometry>(), blocks) {
        (Ok(geometry), Some(blocks)) => {
            let geometry = geometry.get();
            if filled && geometry.readonly {
                return Err(PyBufferError::new_err("a get writes to its buffers, and this geometry is read-only"));
            }
            geometry.geometry.slices(&block_ids(blocks)?).map_err(|e| raise(&e))?
        }
        (Ok(_), None) => return Err(invalid("a geometry needs block ids, one per item")),
        (Err(_), Some(_)) => return Err(invalid("block ids need a geometry")),
        (Err(_), None) if value.is_instance_of::<PyBytes>() => {
            return Err(invalid("buffers must be a sequence with one buffer per item"));
        }
        (Err(_), None) => {
            let mut buffers = Vec::with_capacity(items);
            let _once = region::CachedMaps::begin();
            for buffer in value.try_iter()? {
                buffers.push(MemorySlice::of(&buffer?)?.sdk(filled)?);
            }
            buffers
        }
    };
    if buffers.len() != items {
        return Err(invalid_with("a call needs one buffer (or block id) per item", "buffers", buffers.len()));
    }
    Ok(buffers)
}

#[pymethods]
impl Region {
    #[pyo3(signature = (offset, bytes, *, stride = 0, count = 1))]
    fn slice(&self, offset: usize, bytes: usize, stride: usize, count: u32) -> PyResult<MemorySlice> {
        Memory::of_region(&self.region).slice(offset, Some(bytes), stride, count)
    }
}
