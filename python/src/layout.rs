//! The layout of a model's KV cache.

use kvkeep_core::{Rule, SizeRule, Topology};
use pyo3::exceptions::PyTypeError;
use pyo3::prelude::*;
use pyo3::types::{PyDict, PyMapping};
use pythonize::pythonize;

use crate::error::raise_core;

/// One KV-cache group.
#[pyclass(frozen, subclass, module = "kvkeep")]
#[derive(Clone)]
pub(crate) struct Group(kvkeep_core::Group);

fn rule(value: &Bound<'_, PyAny>) -> PyResult<Rule> {
    match (value.extract::<&str>(), value.extract::<(String, u32)>()) {
        (Ok("all"), _) => Ok(Rule::All),
        (Ok("state"), _) => Ok(Rule::State),
        (_, Ok((name, tokens))) if name == "window" => Ok(Rule::Window { tokens }),
        _ => Err(PyTypeError::new_err(r#"a rule is "all", "state" or ("window", tokens)"#)),
    }
}

fn size(value: &Bound<'_, PyAny>) -> PyResult<SizeRule> {
    if let Ok(bytes) = value.extract::<u64>() {
        return Ok(SizeRule::Exact(bytes));
    }
    match (value.extract::<(String, u64)>(), value.extract::<(String, u64, u64)>()) {
        (Ok((name, max)), _) if name == "up_to" => Ok(SizeRule::UpTo(max)),
        (_, Ok((name, step, max))) if name == "multiple_of" => Ok(SizeRule::MultipleOf { step, max }),
        _ => Err(PyTypeError::new_err(r#"a size is bytes, ("up_to", max) or ("multiple_of", step, max)"#)),
    }
}

#[pymethods]
impl Group {
    #[new]
    #[pyo3(signature = (tokens_per_part, size, *, rule = None, ranks = 1, replicated = false))]
    fn new(
        tokens_per_part: u32,
        size: &Bound<'_, PyAny>,
        rule: Option<&Bound<'_, PyAny>>,
        ranks: u16,
        replicated: bool,
    ) -> PyResult<Self> {
        let rule = rule.map_or(Ok(Rule::All), self::rule)?;
        Ok(Self(kvkeep_core::Group { rule, tokens_per_part, ranks, replicated, size: self::size(size)? }))
    }

    fn __repr__(&self) -> String {
        format!("{:?}", self.0)
    }
}

/// The layout of a model's KV cache.
#[pyclass(frozen, subclass, module = "kvkeep")]
pub(crate) struct KvLayout(pub(crate) kvkeep_core::KvLayout);

impl KvLayout {
    /// Returns an instance of `kvkeep.KvLayout`. That is a subclass of this class, so only its constructor can create one.
    pub(crate) fn object(py: Python<'_>, layout: &kvkeep_core::KvLayout) -> PyResult<Py<Self>> {
        let kvkeep_core::KvLayout { model, groups, topology, .. } = layout;
        let keywords = pythonize(py, layout)?.cast_into::<PyDict>()?;
        keywords.update(pythonize(py, topology)?.cast::<PyMapping>()?)?;
        ["model", "groups", "topology"].into_iter().try_for_each(|name| keywords.del_item(name))?;
        let groups: Vec<_> = groups.iter().cloned().map(Group).collect();
        let object = py.import("kvkeep")?.getattr("KvLayout")?.call((model, groups), Some(&keywords))?;
        Ok(object.cast_into::<Self>()?.unbind())
    }
}

#[pymethods]
impl KvLayout {
    #[new]
    #[pyo3(signature = (
        model, groups, *, dtype, memory_layout, hash_algorithm, tokens_per_block, hash_seed = String::new(), tp = 1, pp = 1, cp = 1,
        canonical = false, prefill_us_per_token = 0, prefill_doubles_at_tokens = 0, near_row_values = 0,
    ))]
    fn new(
        model: String,
        groups: Vec<PyRef<'_, Group>>,
        dtype: String,
        memory_layout: String,
        hash_algorithm: String,
        tokens_per_block: u32,
        hash_seed: String,
        tp: u16,
        pp: u16,
        cp: u16,
        canonical: bool,
        prefill_us_per_token: u32,
        prefill_doubles_at_tokens: u32,
        near_row_values: u16,
    ) -> PyResult<Self> {
        let layout = kvkeep_core::KvLayout {
            model,
            dtype,
            memory_layout,
            hash_algorithm,
            hash_seed,
            tokens_per_block,
            topology: Topology { canonical, tp, pp, cp },
            groups: groups.iter().map(|group| group.0.clone()).collect(),
            prefill_us_per_token,
            prefill_doubles_at_tokens,
            near_row_values,
        };
        layout.validate().map_err(raise_core)?;
        Ok(Self(layout))
    }

    #[getter]
    fn fingerprint(&self) -> String {
        self.0.fingerprint().to_string()
    }

    fn differences(&self, other: &Self) -> Vec<String> {
        self.0.differences(&other.0)
    }

    fn __eq__(&self, other: &Self) -> bool {
        self.0 == other.0
    }

    fn __hash__(&self) -> u64 {
        let bytes = self.0.fingerprint().0;
        u64::from_le_bytes([bytes[0], bytes[1], bytes[2], bytes[3], bytes[4], bytes[5], bytes[6], bytes[7]])
    }

    fn __repr__(&self) -> String {
        format!("{:?}", self.0)
    }
}
