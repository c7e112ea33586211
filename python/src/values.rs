//! The floating-point values of parts, which a put checks.

use kvkeep_client as sdk;
use pyo3::prelude::*;

use crate::error::{invalid_with, raise_core};

/// Where a part has floating-point values.
#[pyclass(frozen, module = "kvkeep")]
pub(crate) struct ValueLayout(sdk::ValueLayout);

#[pymethods]
impl ValueLayout {
    #[new]
    fn new(runs: Vec<(u32, u32, String)>) -> PyResult<Self> {
        let runs = runs.iter().map(|(offset, length, dtype)| (*offset, *length, dtype.as_str()));
        sdk::ValueLayout::new(runs).map(Self).map_err(raise_core)
    }

    #[getter]
    fn runs(&self) -> Vec<(u32, u32, &'static str)> {
        self.0.runs().collect()
    }

    fn __repr__(&self) -> String {
        format!("ValueLayout({:?})", self.runs())
    }
}

/// Reads the argument `values` of a put with this number of parts: one layout for all, or one for each.
pub(crate) fn value_layouts(
    values: Option<&Bound<'_, PyAny>>,
    parts: usize,
) -> PyResult<Vec<Option<sdk::ValueLayout>>> {
    let Some(values) = values else { return Ok(vec![None; parts]) };
    if let Ok(common) = values.cast::<ValueLayout>() {
        return Ok(vec![Some(common.get().0.clone()); parts]);
    }
    let each: Vec<Option<PyRef<'_, ValueLayout>>> = values.extract()?;
    if each.len() != parts {
        return Err(invalid_with("values must be one layout, or have one entry per part", "entries", each.len()));
    }
    Ok(each.into_iter().map(|layout| Some(layout?.0.clone())).collect())
}
