//! Exposes [`kvkeep_client::identity`] to the connectors. A *sketch*, the sample by which two KV caches are compared,
//! is passed as text so that Python can pickle it.

use std::path::PathBuf;
use std::sync::OnceLock;

use kvkeep_client::identity::SketchEncoding::Base85;
use kvkeep_client::identity::{Claim, FileStamp, Probe, Sketch, WeightsFile};
use kvkeep_core::ErrorKind;
use pyo3::buffer::PyBuffer;
use pyo3::exceptions::PyValueError;
use pyo3::prelude::*;

use crate::args::{Call, seconds};
use crate::client::Client;
use crate::error::raise;
use crate::layout::KvLayout;
use crate::logging::forward_warnings;
use crate::namespace::Namespace;

/// See [`kvkeep_client::identity::ClaimedNamespace`].
#[derive(IntoPyObject)]
pub(crate) struct Choice {
    name: String,
    weights_id: String,
    owner: String,
    is_inherited: bool,
    retired: Vec<String>,
    rivals: Vec<String>,
}

#[pyfunction]
pub(crate) fn _choose_namespace(
    py: Python<'_>,
    client: &Client,
    name: &str,
    layout: &KvLayout,
    configuration: &str,
    weights: &str,
    suffix: &str,
    former_id: Py<PyAny>,
    is_named: bool,
    update_weights: bool,
    timeout: f64,
) -> PyResult<Choice> {
    let timeout = seconds(timeout)?;
    let exception = OnceLock::<PyErr>::new();
    // The choice runs on the caller's thread, which may therefore take the GIL.
    let former_id = || -> kvkeep_client::Result<Option<String>> {
        Python::attach(|py| former_id.call0(py)?.extract::<Option<String>>(py)).map_err(|error| {
            let _ = exception.set(error);
            kvkeep_core::Error::new(ErrorKind::Config, "the former weights id is unknown").into()
        })
    };
    let mut claim = Claim::new(name, &layout.0, configuration, weights, suffix).map_err(|e| raise(&e))?;
    claim.former_id = &former_id;
    claim.is_named = is_named;
    claim.update_weights = update_weights;
    let chosen = py.detach(|| claim.choose_blocking(&client.0, timeout));
    forward_warnings(py);
    let chosen = chosen.map_err(|e| exception.get().map_or_else(|| raise(&e), |error| error.clone_ref(py)))?;
    Ok(Choice {
        name: chosen.name,
        weights_id: chosen.weights_id,
        owner: chosen.owner,
        is_inherited: chosen.is_inherited,
        retired: chosen.retired,
        rivals: chosen.rivals,
    })
}

#[pyfunction]
pub(crate) fn _sha256(py: Python<'_>, path: PathBuf, stamp: (u64, u64, i128, i128), entry: &str) -> PyResult<String> {
    let file = WeightsFile::new(path, FileStamp::new(stamp.0, stamp.1, stamp.2, stamp.3));
    let digest = py.detach(|| file.sha256(entry));
    forward_warnings(py);
    Ok(digest?)
}

fn decode(text: &str) -> PyResult<Sketch> {
    Sketch::decode(text, Base85).ok_or_else(|| PyValueError::new_err("the text is no sketch"))
}

#[pyfunction]
pub(crate) fn _sketch(py: Python<'_>, bands: Vec<PyBuffer<f32>>, signs: &[u8]) -> PyResult<String> {
    let bands = bands.iter().map(|band| band.to_vec(py)).collect::<PyResult<Vec<_>>>()?;
    Ok(py.detach(|| Sketch::with_signs(&bands, signs).encode(Base85)))
}

#[pyfunction]
pub(crate) fn _merge_sketches(one: &str, other: &str) -> PyResult<String> {
    let mut sum = decode(one)?;
    sum.merge(&decode(other)?);
    Ok(sum.encode(Base85))
}

#[pyfunction]
pub(crate) fn _sketch_distance(one: &str, other: &str) -> PyResult<f64> {
    Ok(decode(one)?.distance(&decode(other)?))
}

#[pyfunction]
pub(crate) fn _late_lengths(context: usize) -> Vec<usize> {
    Probe::late_lengths(context)
}

#[pyfunction]
pub(crate) fn _compare_probe(
    namespace: &Namespace,
    note: &str,
    sketch: &str,
    late: Vec<(usize, String)>,
    tolerance: f64,
    late_tolerance: f64,
    call: &Call,
) -> PyResult<Vec<(Option<usize>, f64, f64)>> {
    let mut probe = Probe::new(note, Base85, decode(sketch)?);
    for (length, sketch) in late {
        probe.add_late(length, decode(&sketch)?);
    }
    let results = namespace.with_async_namespace(Some(call), async move |ns, call| {
        probe.compare(&ns, tolerance, late_tolerance, &call).await
    })?;
    Ok(results.iter().map(|result| (result.length, result.distance, result.tolerance)).collect())
}
