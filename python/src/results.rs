//! Results of calls. They have codes and numbers instead of one object per part.

use std::time::Duration;

use kvkeep_client as sdk;
use kvkeep_client::PartOutcome;
use kvkeep_client::engine::{self, Outcome};
use kvkeep_client::proto::load_estimate::Verdict;
use kvkeep_core::Tier;
use kvkeep_core::ids::LeaseId;
use pyo3::prelude::*;
use pyo3::types::PyBytes;

use crate::error::{as_object, raise};

/// Codes for the result of a part of a put.
pub(crate) const STORED: u8 = 1;
pub(crate) const ALREADY_PRESENT: u8 = 2;
pub(crate) const IN_PROGRESS: u8 = 3;
pub(crate) const REFUSED: u8 = 4;

/// Returns codes as bytes.
pub(crate) fn codes<'py>(py: Python<'py>, codes: impl Iterator<Item = u8>) -> Bound<'py, PyBytes> {
    PyBytes::new(py, &codes.collect::<Vec<_>>())
}

fn micros(us: u64) -> Option<f64> {
    (us > 0).then(|| us as f64 / 1e6)
}

fn tier_code(tier: Option<Tier>) -> u8 {
    tier.map_or(0, Tier::code)
}

/// A granted lease.
#[pyclass(frozen, get_all, module = "kvkeep")]
pub(crate) struct Lease {
    id: u64,
    ttl: f64,
    blocks: u32,
}

impl From<sdk::Lease> for Lease {
    fn from(lease: sdk::Lease) -> Self {
        Self { id: lease.id.0, ttl: lease.ttl.as_secs_f64(), blocks: lease.blocks }
    }
}

impl From<&Lease> for sdk::Lease {
    fn from(lease: &Lease) -> Self {
        Self { id: LeaseId(lease.id), ttl: Duration::from_secs_f64(lease.ttl), blocks: lease.blocks }
    }
}

#[pymethods]
impl Lease {
    fn __repr__(&self) -> String {
        format!("Lease(id={}, ttl={}, blocks={})", self.id, self.ttl, self.blocks)
    }
}

/// The longest cached prefix, or the error of an invalid query.
#[pyclass(frozen, module = "kvkeep")]
pub(crate) struct CachedPrefix(pub(crate) Result<sdk::CachedPrefix, sdk::Error>);

impl CachedPrefix {
    fn found(&self) -> Option<&sdk::CachedPrefix> {
        self.0.as_ref().ok()
    }
}

#[pymethods]
impl CachedPrefix {
    #[getter]
    fn prefix_blocks(&self) -> u32 {
        self.found().map_or(0, |m| m.prefix_blocks)
    }

    #[getter]
    fn prefix_tokens(&self) -> u64 {
        self.found().map_or(0, |m| m.prefix_tokens)
    }

    #[getter]
    fn lease(&self) -> Option<Lease> {
        self.found().and_then(|m| m.lease).map(Lease::from)
    }

    #[getter]
    fn lease_id(&self) -> Option<u64> {
        self.found().and_then(sdk::CachedPrefix::lease_id).map(|id| id.0)
    }

    #[getter]
    fn statuses<'py>(&self, py: Python<'py>) -> Bound<'py, PyBytes> {
        codes(py, self.found().into_iter().flat_map(|m| &m.statuses).map(|s| s.code()))
    }

    #[getter]
    fn tiers<'py>(&self, py: Python<'py>) -> Bound<'py, PyBytes> {
        codes(py, self.found().into_iter().flat_map(|m| &m.tiers).map(|t| tier_code(*t)))
    }

    #[getter]
    fn bytes(&self) -> u64 {
        self.found().map_or(0, |m| m.estimate.bytes)
    }

    #[getter]
    fn load_seconds(&self) -> Option<f64> {
        self.found().and_then(|m| micros(m.estimate.load_us))
    }

    #[getter]
    fn nvme_read_seconds(&self) -> Option<f64> {
        self.found().and_then(|m| micros(m.estimate.nvme_read_us))
    }

    #[getter]
    fn nvme_wait_seconds(&self) -> f64 {
        self.found().and_then(|m| micros(m.estimate.nvme_wait_us)).unwrap_or_default()
    }

    #[getter]
    fn recompute_seconds(&self) -> Option<f64> {
        self.found().and_then(|m| micros(m.estimate.recompute_us))
    }

    #[getter]
    fn verdict(&self) -> Option<&'static str> {
        match self.found()?.estimate.verdict() {
            Verdict::Load => Some("load"),
            Verdict::Recompute => Some("recompute"),
            Verdict::Unspecified => None,
        }
    }

    #[getter]
    fn reason(&self) -> Option<&'static str> {
        Some(self.found()?.reason?.word())
    }

    #[getter]
    fn error(&self, py: Python<'_>) -> Option<Py<PyAny>> {
        self.0.as_ref().err().map(|e| as_object(py, e))
    }

    pub(crate) fn __repr__(&self) -> String {
        match &self.0 {
            Ok(m) => format!(
                "CachedPrefix(prefix_blocks={}, prefix_tokens={}, reason={})",
                m.prefix_blocks,
                m.prefix_tokens,
                self.reason().unwrap_or("None")
            ),
            Err(e) => format!("CachedPrefix(error={e})"),
        }
    }
}

/// Results of a get.
#[pyclass(frozen, module = "kvkeep")]
pub(crate) struct GetResult(pub(crate) Vec<sdk::GetResult>);

#[pymethods]
impl GetResult {
    fn __len__(&self) -> usize {
        self.0.len()
    }

    #[getter]
    fn hits(&self) -> usize {
        self.0.iter().take_while(|g| g.is_hit()).count()
    }

    #[getter]
    fn all_hit(&self) -> bool {
        self.0.iter().all(sdk::GetResult::is_hit)
    }

    #[getter]
    fn statuses<'py>(&self, py: Python<'py>) -> Bound<'py, PyBytes> {
        codes(py, self.0.iter().map(|g| g.status.code()))
    }

    #[getter]
    fn reasons<'py>(&self, py: Python<'py>) -> Bound<'py, PyBytes> {
        codes(py, self.0.iter().map(|g| g.reason.map_or(0, |r| r.code())))
    }

    #[getter]
    fn reason(&self) -> Option<&'static str> {
        let missed = self.0.iter().find(|g| !g.is_hit())?;
        Some(missed.reason.map_or(missed.status.word(), |r| r.word()))
    }

    #[getter]
    fn lengths(&self) -> Vec<usize> {
        self.0.iter().map(|g| g.len).collect()
    }

    #[getter]
    fn in_doubt(&self) -> Vec<usize> {
        self.0.iter().enumerate().filter(|(_, g)| g.in_doubt).map(|(n, _)| n).collect()
    }

    #[getter]
    fn retry_after(&self) -> Option<f64> {
        self.0.iter().find_map(|g| g.retry_after).map(|t| t.as_secs_f64())
    }

    #[getter]
    fn tiers<'py>(&self, py: Python<'py>) -> Bound<'py, PyBytes> {
        codes(py, self.0.iter().map(|g| tier_code(g.tier)))
    }

    fn __repr__(&self) -> String {
        format!("GetResult({} of {} hits, reason={})", self.hits(), self.0.len(), self.reason().unwrap_or("None"))
    }
}

/// Results of a put.
#[pyclass(frozen, module = "kvkeep")]
pub(crate) struct PutResult(pub(crate) Vec<PartOutcome>);

fn outcome_code(outcome: &PartOutcome) -> u8 {
    match outcome {
        PartOutcome::Stored { .. } => STORED,
        PartOutcome::AlreadyPresent { .. } => ALREADY_PRESENT,
        PartOutcome::InProgressElsewhere { .. } => IN_PROGRESS,
        PartOutcome::Refused(_) => REFUSED,
    }
}

#[pymethods]
impl PutResult {
    fn __len__(&self) -> usize {
        self.0.len()
    }

    #[getter]
    fn kept(&self) -> usize {
        self.0.iter().take_while(|o| o.is_kept()).count()
    }

    #[getter]
    fn all_kept(&self) -> bool {
        self.0.iter().all(PartOutcome::is_kept)
    }

    #[getter]
    fn outcomes<'py>(&self, py: Python<'py>) -> Bound<'py, PyBytes> {
        codes(py, self.0.iter().map(outcome_code))
    }

    #[getter]
    fn not_finite(&self) -> Vec<usize> {
        (0..self.0.len()).filter(|part| self.0[*part].is_not_finite()).collect()
    }

    #[getter]
    fn error(&self, py: Python<'_>) -> Option<Py<PyAny>> {
        self.0.iter().find_map(|o| match o {
            PartOutcome::Refused(e) => Some(as_object(py, e)),
            _ => None,
        })
    }

    #[getter]
    fn retry_after(&self) -> Option<f64> {
        let after = self.0.iter().find_map(|o| match o {
            PartOutcome::InProgressElsewhere { retry_after } => Some(*retry_after),
            PartOutcome::Refused(e) => e.retry_after(),
            _ => None,
        });
        after.map(|t| t.as_secs_f64())
    }

    fn __repr__(&self) -> String {
        let refused = self.0.iter().find_map(|o| match o {
            PartOutcome::Refused(e) => Some(format!(", error={e}")),
            _ => None,
        });
        format!("PutResult({} of {} kept{})", self.kept(), self.0.len(), refused.unwrap_or_default())
    }
}

/// A submitted call that has ended.
#[pyclass(frozen, get_all, module = "kvkeep")]
pub(crate) struct Completion {
    ticket: u64,
    request_id: Vec<u8>,
    cancelled: bool,
    kind: &'static str,
    get_result: Option<Py<GetResult>>,
    put_result: Option<Py<PutResult>>,
    lookup_results: Option<Vec<Py<CachedPrefix>>>,
    error: Option<Py<PyAny>>,
}

impl Completion {
    pub(crate) fn of(py: Python<'_>, done: engine::Completion) -> PyResult<Self> {
        let mut completion = Self {
            ticket: done.ticket.to_bits(),
            request_id: done.request_id.as_bytes().to_vec(),
            cancelled: done.cancelled,
            kind: "error",
            get_result: None,
            put_result: None,
            lookup_results: None,
            error: None,
        };
        match done.outcome {
            Outcome::Get(got) => (completion.kind, completion.get_result) = ("get", Some(Py::new(py, GetResult(got))?)),
            Outcome::Put(put) => (completion.kind, completion.put_result) = ("put", Some(Py::new(py, PutResult(put))?)),
            Outcome::Lookup(found) => {
                let found = found.into_iter().map(|m| Py::new(py, CachedPrefix(m))).collect::<PyResult<_>>()?;
                (completion.kind, completion.lookup_results) = ("lookup", Some(found));
            }
            Outcome::Invalid(e) => completion.error = Some(raise(&e).into_value(py).into_any()),
        }
        Ok(completion)
    }
}

#[pymethods]
impl Completion {
    fn __repr__(&self) -> String {
        format!("Completion(ticket={}, kind={:?}, cancelled={})", self.ticket, self.kind, self.cancelled)
    }
}
