//! Exposes the Rust programs' parsers for durations and sizes, and their escaping for terminals, so that Python's
//! commands behave alike.

use std::time::Duration;

use kvkeep_core::size::ByteSize;
use kvkeep_input::{printable, units};
use pyo3::exceptions::PyValueError;
use pyo3::prelude::*;
use pyo3::types::PyString;

/// Returns the seconds of a text such as `500ms`. A number without a unit counts `bare` seconds.
#[pyfunction]
pub(crate) fn _duration(text: &Bound<'_, PyString>, bare: f64) -> PyResult<f64> {
    let bare = Duration::try_from_secs_f64(bare).ok();
    Ok(units::duration(&text.to_string_lossy(), bare).map_err(PyValueError::new_err)?.as_secs_f64())
}

/// Escapes whatever a terminal would not show as text.
#[pyfunction]
pub(crate) fn _printable(text: &Bound<'_, PyString>) -> String {
    printable(&text.to_string_lossy())
}

/// Reads an argument that is a number of seconds, or a text with a unit.
pub(crate) fn time(value: &Bound<'_, PyAny>) -> PyResult<f64> {
    match value.cast::<PyString>() {
        Ok(text) => _duration(text, 1.0),
        Err(_) => value.extract(),
    }
}

pub(crate) fn opt_time(value: &Bound<'_, PyAny>) -> PyResult<Option<f64>> {
    (!value.is_none()).then(|| time(value)).transpose()
}

/// Reads an argument that is a number of bytes, or a text such as `4GiB`.
pub(crate) fn size(value: &Bound<'_, PyAny>) -> PyResult<usize> {
    match value.cast::<PyString>() {
        Ok(text) => Ok(text.to_string_lossy().parse::<ByteSize>().map_err(PyValueError::new_err)?.0.try_into()?),
        Err(_) => value.extract(),
    }
}
