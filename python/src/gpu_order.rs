//! Orders the copies of a call against the engine's work on a GPU.

use kvkeep_client::region::staging::DeviceOrder;
use pyo3::prelude::*;

use crate::error::raise_core;

/// The place of a call in the work of a GPU.
#[pyclass(frozen, module = "kvkeep")]
pub(crate) struct GpuOrder(pub(crate) DeviceOrder);

#[pymethods]
impl GpuOrder {
    fn at_once(&self) -> Self {
        Self(self.0.clone().at_once())
    }

    fn is_due(&self) -> bool {
        self.0.is_due()
    }

    fn fence(&self) -> PyResult<()> {
        self.0.fence().map_err(raise_core)
    }
}
