//! Status and counters of a namespace.

use pyo3::prelude::*;
use pyo3::types::PyDict;
use pythonize::pythonize;

use crate::namespace::Namespace;

#[pymethods]
impl Namespace {
    fn describe<'py>(&self, py: Python<'py>) -> PyResult<Bound<'py, PyDict>> {
        let d = self.with_engine(|engine| engine.describe())?;
        let dict = pythonize(py, &d)?.cast_into::<PyDict>()?;
        dict.set_item("instance", d.instance.to_string())?;
        dict.set_item("handle", d.handle.map(|h| (h.namespace.0, h.weights_version.0)))?;
        dict.set_item("server", d.server.as_ref().map(|(name, _)| name))?;
        dict.set_item("server_epoch", d.server.as_ref().map(|(_, epoch)| epoch))?;
        dict.set_item("queues", d.queues.iter().map(|q| (q.in_flight, q.waiting)).collect::<Vec<_>>())?;
        dict.set_item("regions", d.regions.iter().map(|r| (r.bytes, r.registered.is_some())).collect::<Vec<_>>())?;
        dict.set_item("text", d.to_string())?;
        Ok(dict)
    }

    fn counters<'py>(&self, py: Python<'py>) -> PyResult<Bound<'py, PyAny>> {
        Ok(pythonize(py, &self.with_engine(|engine| engine.counters())?)?)
    }

    fn __repr__(&self) -> String {
        self.engine().map_or_else(
            |_| "Namespace(closed)".to_owned(),
            |engine| {
                format!("Namespace({:?} at {:?})", engine.config().namespace, engine.config().client.public_endpoint())
            },
        )
    }
}
