//! The memory of GPUs.

use std::ptr::NonNull;
use std::sync::Arc;

use kvkeep_agent::device::CudaDevice;
use kvkeep_client as sdk;
use kvkeep_client::region::staging::{CHUNK_BYTES, DeviceOrder, STAGING_BYTES, StagedDevice};
use pyo3::prelude::*;

use crate::error::{invalid, raise, raise_core};
use crate::logging::forward_warnings;
use crate::region::Region;
use crate::text::size;

/// A GPU of this process.
#[pyclass(frozen, module = "kvkeep")]
pub(crate) struct Gpu {
    staged: Arc<StagedDevice>,
    number: u32,
}

#[pymethods]
impl Gpu {
    #[new]
    #[pyo3(signature = (number = 0, *, staging_bytes = STAGING_BYTES, chunk_bytes = CHUNK_BYTES))]
    fn new(
        py: Python<'_>,
        number: u32,
        #[pyo3(from_py_with = size)] staging_bytes: usize,
        #[pyo3(from_py_with = size)] chunk_bytes: usize,
    ) -> PyResult<Self> {
        let device = py.detach(|| CudaDevice::open(number)).map_err(raise_core)?;
        let staged = py.detach(|| StagedDevice::new(Arc::new(device), staging_bytes, chunk_bytes));
        forward_warnings(py);
        Ok(Self { staged: staged.map_err(|e| raise(&e))?, number })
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

/// The place of a call in the work of a GPU.
#[pyclass(frozen, module = "kvkeep")]
pub(crate) struct GpuOrder(pub(crate) DeviceOrder);

#[pymethods]
impl GpuOrder {
    fn fence(&self) -> PyResult<()> {
        self.0.fence().map_err(raise_core)
    }
}
