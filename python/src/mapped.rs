//! Blocks that Python reads in place, in the memory of the server.
//!
//! All parts of a lookup share one [`MappedLookup`]. It keeps the mapping as long as a part or a buffer of one exists. The
//! lease ends when none is left, or after a call of `release` when no buffer is open.

use std::collections::BTreeMap;
use std::ffi::c_int;
use std::sync::{Arc, Mutex, MutexGuard, Weak};

use kvkeep_client as sdk;
use kvkeep_core::ids::LeaseId;
use pyo3::exceptions::PyBufferError;
use pyo3::ffi;
use pyo3::prelude::*;
use pyo3::types::PyTuple;

use crate::args::{self, Call, Query};
use crate::locks::lock;
use crate::namespace::Namespace;
use crate::results::CachedPrefix;

/// All existing lookups. Only threads with the GIL lock it. Lock the state of a lookup before this.
static ALL: Mutex<All> = Mutex::new(All { lookups: BTreeMap::new(), leases: BTreeMap::new() });

struct All {
    /// The lookups by address, for forks.
    lookups: BTreeMap<usize, Weak<MappedLookup>>,
    /// Number of lookups with the same lease. Two lookups of one request share a lease.
    leases: BTreeMap<LeaseId, usize>,
}

/// State that the parts of one lookup share.
struct MappedLookup {
    namespace: Py<Namespace>,
    mapped: sdk::MappedPrefix,
    state: Mutex<State>,
}

struct State {
    /// `None` if there is no lease, if it was released, or if it belongs to the parent process.
    lease: Option<LeaseId>,
    /// Number of open buffers.
    views: usize,
    /// Reason why no more buffers can be opened.
    closed: Option<&'static str>,
}

/// Invalidates all mapped blocks in a forked child. Their leases and mappings belong to the parent process.
#[pyfunction]
pub(crate) fn _after_fork() {
    crate::logging::forget_warnings();
    lock(&ALL).leases.clear();
    let lookups: Vec<_> = lock(&ALL).lookups.values().filter_map(Weak::upgrade).collect();
    for lookup in lookups {
        lookup.mapped.after_fork();
        let mut state = lookup.state();
        state.lease = None;
        state.closed = Some("a forked child cannot read the server's memory: look the blocks up again there");
    }
}

impl MappedLookup {
    fn new(namespace: Py<Namespace>, mapped: sdk::MappedPrefix) -> Arc<Self> {
        let lease = mapped.found.lease_id();
        let state = Mutex::new(State { lease, views: 0, closed: None });
        let lookup = Arc::new(Self { namespace, mapped, state });
        let mut all = lock(&ALL);
        all.lookups.insert(Arc::as_ptr(&lookup).addr(), Arc::downgrade(&lookup));
        if let Some(lease) = lease {
            *all.leases.entry(lease).or_default() += 1;
        }
        lookup
    }

    fn state(&self) -> MutexGuard<'_, State> {
        lock(&self.state)
    }

    fn release(&self) -> bool {
        let mut state = self.state();
        state.closed.get_or_insert("it was released: look the blocks up again");
        self.end_lease(&mut state);
        state.views == 0
    }

    /// Ends the lease if no buffer is open and no other lookup has it.
    fn end_lease(&self, state: &mut State) {
        if state.views == 0
            && let Some(lease) = state.lease.take()
            && is_last(lease)
            && let Some(engine) = self.namespace.get().engine_if_open()
        {
            // An error means that no engine can run in this process. The lease then ends by itself, as after the end of
            // the namespace.
            let _ = engine.release(vec![lease], Vec::new());
        }
    }
}

/// Removes one lookup from a lease. Returns whether it was the last one.
fn is_last(lease: LeaseId) -> bool {
    let mut all = lock(&ALL);
    match all.leases.get_mut(&lease) {
        Some(lookups) if *lookups > 1 => {
            *lookups -= 1;
            false
        }
        _ => {
            all.leases.remove(&lease);
            true
        }
    }
}

impl Drop for MappedLookup {
    fn drop(&mut self) {
        lock(&ALL).lookups.remove(&std::ptr::from_ref(self).addr());
        self.release();
    }
}

/// The result of a lookup with the addresses of the blocks.
#[pyclass(frozen, module = "kvkeep")]
pub(crate) struct MappedPrefix {
    lookup: Arc<MappedLookup>,
    parts: Py<PyTuple>,
}

#[pymethods]
impl MappedPrefix {
    #[getter]
    fn found(&self) -> CachedPrefix {
        CachedPrefix(Ok(self.lookup.mapped.found.clone()))
    }

    #[getter]
    fn parts(&self, py: Python<'_>) -> Py<PyTuple> {
        self.parts.clone_ref(py)
    }

    fn release(&self) -> bool {
        self.lookup.release()
    }

    fn __enter__(slf: Py<Self>) -> Py<Self> {
        slf
    }

    #[pyo3(signature = (*_args))]
    fn __exit__(&self, _args: &Bound<'_, PyTuple>) {
        self.lookup.release();
    }

    fn __repr__(&self) -> String {
        format!("MappedPrefix({} parts, {})", self.lookup.mapped.parts.len(), self.found().__repr__())
    }
}

/// One part.
#[pyclass(frozen, get_all, module = "kvkeep")]
pub(crate) struct MappedPart {
    item: usize,
    group: u16,
    rank: u16,
    status: u8,
    reason: Option<&'static str>,
    data: Option<Py<MappedBytes>>,
}

impl MappedPart {
    fn of(py: Python<'_>, lookup: &Arc<MappedLookup>, index: usize) -> PyResult<Py<Self>> {
        let part = &lookup.mapped.parts[index];
        let data = part.block.as_ref().map(|_| Py::new(py, MappedBytes { lookup: Arc::clone(lookup), index }));
        let part = Self {
            item: part.item,
            group: part.group.0,
            rank: part.rank.0,
            status: part.status.code(),
            reason: part.reason.map(|r| r.word()),
            data: data.transpose()?,
        };
        Py::new(py, part)
    }
}

#[pymethods]
impl MappedPart {
    fn __repr__(&self) -> String {
        let is_hit = self.data.is_some();
        format!("MappedPart(item={}, group={}, rank={}, is_hit={is_hit})", self.item, self.group, self.rank)
    }
}

/// A part in the memory of the server.
#[pyclass(frozen, module = "kvkeep")]
pub(crate) struct MappedBytes {
    lookup: Arc<MappedLookup>,
    index: usize,
}

impl MappedBytes {
    fn block(&self) -> Option<&sdk::MappedBytes> {
        self.lookup.mapped.parts[self.index].block.as_ref()
    }

    /// Returns the part if a buffer can be opened.
    fn readable(&self) -> PyResult<&sdk::MappedBytes> {
        let closed = self.lookup.state().closed;
        match (self.block(), closed) {
            (Some(block), None) => Ok(block),
            (_, why) => Err(PyBufferError::new_err(why.unwrap_or("the part is not a hit"))),
        }
    }

    fn view_begins(&self) {
        self.lookup.state().views += 1;
    }

    fn view_ends(&self) {
        let mut state = self.lookup.state();
        state.views -= 1;
        if state.closed.is_some() {
            self.lookup.end_lease(&mut state);
        }
    }
}

#[pymethods]
impl MappedBytes {
    /// # Safety
    /// Python calls this with a `view` to fill.
    unsafe fn __getbuffer__(slf: PyRef<'_, Self>, view: *mut ffi::Py_buffer, flags: c_int) -> PyResult<()> {
        let block = slf.readable()?;
        let (base, len) = (block.as_ptr().cast_mut(), block.len());
        // SAFETY: the `view` comes from Python and is read-only (1). The mapping is read-only too. It lives as long as
        // this object, and the view has a reference to it. In a forked child, `_after_fork` maps zeroes there
        // first. After the end of the lease, the server may overwrite the bytes, so readers check `is_still_there`.
        let failed = unsafe { ffi::PyBuffer_FillInfo(view, slf.as_ptr(), base.cast(), len as isize, 1, flags) } != 0;
        if failed {
            return Err(PyErr::fetch(slf.py()));
        }
        slf.view_begins();
        Ok(())
    }

    /// # Safety
    /// Python calls this for a view that was filled above.
    unsafe fn __releasebuffer__(&self, _view: *mut ffi::Py_buffer) {
        self.view_ends();
    }

    fn __len__(&self) -> usize {
        self.block().map_or(0, sdk::MappedBytes::len)
    }

    #[getter]
    fn address(&self) -> usize {
        self.block().map_or(0, |block| block.as_ptr().addr())
    }

    #[getter]
    fn version(&self) -> u64 {
        self.block().map_or(0, |block| block.version.0)
    }

    fn is_still_there(&self) -> bool {
        self.block().is_some_and(sdk::MappedBytes::is_still_there)
    }

    fn __repr__(&self) -> String {
        let there = if self.is_still_there() { "there" } else { "gone" };
        format!("MappedBytes({} bytes, {there})", self.__len__())
    }
}

#[pymethods]
impl Namespace {
    #[pyo3(signature = (query, *, call = None))]
    fn lookup_mapped(slf: Bound<'_, Self>, query: &Query, call: Option<&Call>) -> PyResult<MappedPrefix> {
        let (py, query, call) = (slf.py(), query.0.clone(), args::call(call));
        let mapped = slf.get().with_engine(|engine| engine.lookup_mapped(query, &call))?;
        let lookup = MappedLookup::new(slf.unbind(), mapped);
        let parts = (0..lookup.mapped.parts.len()).map(|index| MappedPart::of(py, &lookup, index));
        let parts = PyTuple::new(py, parts.collect::<PyResult<Vec<_>>>()?)?.unbind();
        Ok(MappedPrefix { lookup, parts })
    }
}
