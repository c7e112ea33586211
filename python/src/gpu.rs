//! The memory of GPUs.

use std::ptr::NonNull;
use std::sync::Arc;
use std::time::Instant;

use kvkeep_agent::device::CudaDevice;
use kvkeep_client as sdk;
use kvkeep_client::region::staging::{
    CHUNK_BYTES, PIN_PAUSE_FACTOR, STAGING_BYTES, StagedDevice, default_pinned_bytes,
};
use pyo3::prelude::*;

use crate::args::seconds;
use crate::client::Client;
use crate::error::{invalid, raise, raise_core};
use crate::gpu_order::GpuOrder;
use crate::logging::forward_warnings;
use crate::region::Region;
use crate::text::{size, time};

/// A GPU of this process.
#[pyclass(frozen, module = "kvkeep")]
pub(crate) struct Gpu {
    staged: Arc<StagedDevice>,
    number: u32,
}

#[pymethods]
impl Gpu {
    #[new]
    #[pyo3(signature = (number = 0, *, staging_bytes = STAGING_BYTES, chunk_bytes = CHUNK_BYTES, direct_copies = true, max_pinned_bytes = None, pin_pause_factor = PIN_PAUSE_FACTOR))]
    fn new(
        py: Python<'_>,
        number: u32,
        #[pyo3(from_py_with = size)] staging_bytes: usize,
        #[pyo3(from_py_with = size)] chunk_bytes: usize,
        direct_copies: bool,
        max_pinned_bytes: Option<&Bound<'_, PyAny>>,
        pin_pause_factor: f64,
    ) -> PyResult<Self> {
        let limit = max_pinned_bytes.map(size).transpose()?.map_or_else(default_pinned_bytes, |bytes| bytes as u64);
        let limit = if direct_copies { limit } else { 0 };
        let device = py.detach(|| CudaDevice::open(number)).map_err(raise_core)?;
        let staged = py.detach(|| StagedDevice::with_pinned_limit(Arc::new(device), staging_bytes, chunk_bytes, limit));
        forward_warnings(py);
        let staged = staged.map_err(|e| raise(&e))?;
        staged.set_pin_pause_factor(pin_pause_factor).map_err(|e| raise(&e))?;
        Ok(Self { staged, number })
    }

    #[getter]
    fn direct_copies(&self) -> bool {
        self.staged.has_direct_copies()
    }

    #[getter]
    fn pinned_bytes(&self) -> u64 {
        self.staged.pinned_bytes()
    }

    #[getter]
    fn direct_bytes(&self) -> u64 {
        self.staged.direct_bytes()
    }

    #[getter]
    fn staged_bytes(&self) -> u64 {
        self.staged.staged_bytes()
    }

    fn note_step(&self) {
        self.staged.note_step();
    }

    #[pyo3(signature = (client, *, timeout = 30.0))]
    fn pin(&self, py: Python<'_>, client: &Client, #[pyo3(from_py_with = time)] timeout: f64) -> PyResult<bool> {
        let timeout = seconds(timeout)?;
        let began = Instant::now();
        let mut signal = Ok(());
        let waits = || {
            signal = Python::attach(|py| py.check_signals());
            signal.is_ok() && began.elapsed() < timeout
        };
        let is_complete = py.detach(|| sdk::engine::pin_while(&client.0, &self.staged, waits));
        forward_warnings(py);
        signal.map(|()| is_complete)
    }

    fn region(&self, address: usize, bytes: usize) -> PyResult<Region> {
        let Some(address) = NonNull::new(address as *mut u8).filter(|_| bytes > 0) else {
            return Err(invalid("memory of a GPU must have an address other than 0 and at least one byte"));
        };
        // SAFETY: the caller promised to keep the memory as long as the region, see `_native.pyi`.
        let region = unsafe { sdk::Region::on_device(Arc::clone(&self.staged), address, bytes, Box::new(())) };
        Ok(Region::of(region, None))
    }

    #[pyo3(signature = (stream = 0))]
    fn order(&self, stream: u64) -> PyResult<GpuOrder> {
        self.staged.order(stream).map(GpuOrder).map_err(raise_core)
    }

    fn __repr__(&self) -> String {
        format!("Gpu({})", self.number)
    }
}

/// Returns the free bytes that a GPU of this size needs to pin the server's memory, and the utilization that leaves them.
#[pyfunction]
pub(crate) fn _pinning_needs(
    py: Python<'_>,
    client: &Client,
    gpu_bytes: u64,
    timeout: f64,
) -> PyResult<Option<(u64, f64)>> {
    let timeout = seconds(timeout)?;
    let tables = py.detach(|| sdk::engine::page_tables(&client.0, timeout)).map_err(|e| raise(&e))?;
    Ok(tables.and_then(|tables| Some((tables.needed_bytes(), tables.utilization(gpu_bytes)?))))
}
