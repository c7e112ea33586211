//! Address of the server and timeouts.

use kvkeep_client as sdk;
use kvkeep_client::Transport;
use kvkeep_client::engine::EngineConfig;
use pyo3::exceptions::{PyTypeError, PyValueError};
use pyo3::prelude::*;
use pyo3::types::PyDict;

use crate::args::seconds;
use crate::error::raise;
use crate::layout::KvLayout;
use crate::logging::forward_warnings;
use crate::namespace::Namespace;
use crate::text::time;

/// Configuration of a client. Each namespace has its own connections.
#[pyclass(frozen, subclass, module = "kvkeep")]
pub(crate) struct Client(
    pub(crate) sdk::ClientConfig,
    /// Whether the caller has set the number of connections.
    bool,
);

#[pymethods]
impl Client {
    #[new]
    #[pyo3(signature = (
        endpoint = None, *, token = None, ca_file = None, name = None, instance = None, deadline = 10.0, liveness_timeout = 0.1,
        connect_timeout = 2.0, block_connections = None, transport = "fastest",
    ), text_signature = "(endpoint=None, *, token=None, ca_file=None, name=None, instance=None, deadline=10.0, liveness_timeout=0.1, \
        connect_timeout=2.0, block_connections=16, transport='fastest')")]
    fn new(
        endpoint: Option<String>,
        token: Option<String>,
        ca_file: Option<std::path::PathBuf>,
        name: Option<String>,
        instance: Option<&[u8]>,
        #[pyo3(from_py_with = time)] deadline: f64,
        #[pyo3(from_py_with = time)] liveness_timeout: f64,
        #[pyo3(from_py_with = time)] connect_timeout: f64,
        block_connections: Option<usize>,
        transport: &str,
    ) -> PyResult<Self> {
        let defaults = sdk::ClientConfig::from_env();
        let instance = instance
            .map(|id| id.try_into().map_err(|_| PyValueError::new_err("an instance id must have 16 bytes")))
            .transpose()?;
        let config = sdk::ClientConfig {
            endpoint: endpoint.unwrap_or(defaults.endpoint),
            token: token.or(defaults.token),
            ca_file: ca_file.or(defaults.ca_file),
            name: name.unwrap_or_else(|| concat!("kvkeep-python/", env!("CARGO_PKG_VERSION")).to_owned()),
            instance: instance.map_or(defaults.instance, kvkeep_core::InstanceId),
            deadline: seconds(deadline)?,
            liveness_timeout: seconds(liveness_timeout)?,
            connect_timeout: seconds(connect_timeout)?,
            block_connections: block_connections.unwrap_or(defaults.block_connections),
            transport: match transport {
                "fastest" => sdk::TransportPreference::Fastest,
                "socket" => sdk::TransportPreference::Only(Transport::Socket),
                "port" => sdk::TransportPreference::Only(Transport::Port),
                _ => return Err(PyValueError::new_err("a transport must be fastest, socket or port")),
            },
            ..defaults
        };
        config.check().map_err(|e| raise(&e))?;
        Ok(Self(config, block_connections.is_some()))
    }

    #[getter]
    fn endpoint(&self) -> &str {
        &self.0.endpoint
    }

    #[getter]
    fn public_endpoint(&self) -> String {
        self.0.public_endpoint()
    }

    #[pyo3(signature = (name, layout = None, weights_id = None, *, queues = 1, max_in_flight = 64))]
    fn namespace(
        &self,
        py: Python<'_>,
        name: &str,
        layout: Option<Py<KvLayout>>,
        weights_id: Option<&str>,
        queues: usize,
        max_in_flight: usize,
    ) -> PyResult<Namespace> {
        let client = self.0.clone();
        let (config, layout) = match (layout, weights_id) {
            (Some(layout), Some(weights_id)) => {
                (EngineConfig { client, ..EngineConfig::new(name, layout.get().0.clone(), weights_id) }, layout)
            }
            (None, None) => {
                let found = py.detach(|| EngineConfig::of_existing(client, name));
                forward_warnings(py);
                let config = found.map_err(|e| raise(&e))?;
                let layout = KvLayout::object(py, &config.layout)?;
                (config, layout)
            }
            _ => {
                return Err(PyTypeError::new_err(
                    "pass both layout and weights_id, or neither to open an existing namespace",
                ));
            }
        };
        Namespace::open(EngineConfig { queues, max_in_flight, ..config }, layout, self.1)
    }

    #[pyo3(signature = (*, timeout = 10.0))]
    fn namespaces<'py>(
        &self,
        py: Python<'py>,
        #[pyo3(from_py_with = time)] timeout: f64,
    ) -> PyResult<Vec<Bound<'py, PyDict>>> {
        let timeout = seconds(timeout)?;
        let listed = py.detach(|| sdk::engine::namespaces(&self.0, timeout));
        forward_warnings(py);
        let describe = |namespace: sdk::proto::NamespaceInfo| {
            let fingerprint: String = namespace.fingerprint.iter().map(|byte| format!("{byte:02x}")).collect();
            let dict = PyDict::new(py);
            dict.set_item("name", namespace.name)?;
            dict.set_item("fingerprint", fingerprint)?;
            dict.set_item("weights_id", namespace.weights_id)?;
            dict.set_item("weights_version", namespace.weights_version)?;
            Ok(dict)
        };
        listed.map_err(|e| raise(&e))?.into_iter().map(describe).collect()
    }

    fn __repr__(&self) -> String {
        format!("Client({:?})", self.0.public_endpoint())
    }
}
