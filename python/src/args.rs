//! Conversion of Python arguments: keys, parts, calls and names.

use std::time::Duration;

use bytes::Bytes;
use kvkeep_client as sdk;
use kvkeep_client::engine::DeadlineKind;
use kvkeep_core::ids::{GroupId, LeaseId, RankId};
use kvkeep_core::{Hint, Instant, RequestId, RequestKind, Tier};
use pyo3::buffer::PyUntypedBuffer;
use pyo3::exceptions::{PyTypeError, PyValueError};
use pyo3::prelude::*;
use pyo3::types::{PyBytes, PyInt, PyString};

use crate::error::{invalid, invalid_with, raise_core};
use crate::gpu_order::GpuOrder;
use crate::text::{opt_time, time};

/// Converts seconds into a duration.
pub(crate) fn seconds(value: f64) -> PyResult<Duration> {
    Duration::try_from_secs_f64(value)
        .map_err(|_| PyValueError::new_err("a time must be a number of seconds, 0 or more"))
}

pub(crate) fn opt_seconds(value: Option<f64>) -> PyResult<Option<Duration>> {
    value.map(seconds).transpose()
}

/// Returns the value with this name.
pub(crate) fn word<T: Copy>(name: &str, all: &[T], word: fn(T) -> &'static str) -> PyResult<T> {
    all.iter().copied().find(|value| word(*value) == name).ok_or_else(|| {
        let known: Vec<_> = all.iter().map(|value| word(*value)).collect();
        PyValueError::new_err(format!("{name:?} is not one of {}", known.join(", ")))
    })
}

pub(crate) fn durability(value: Option<&str>) -> PyResult<Option<kvkeep_core::Durability>> {
    value.map(|value| word(value, kvkeep_core::Durability::ALL, kvkeep_core::Durability::word)).transpose()
}

pub(crate) fn tier(value: &str) -> PyResult<Tier> {
    word(value, Tier::ALL, Tier::word)
}

/// Converts a request id from bytes or text.
pub(crate) fn request_id(value: &Bound<'_, PyAny>) -> PyResult<RequestId> {
    let id = match value.cast::<PyString>() {
        Ok(text) => RequestId::new(text.to_str()?.as_bytes()),
        Err(_) => RequestId::new(value.extract::<&[u8]>()?),
    };
    id.map_err(raise_core)
}

/// Copies the bytes of an object with a contiguous buffer.
pub(crate) fn copied(object: &Bound<'_, PyAny>) -> PyResult<Bytes> {
    if let Ok(bytes) = object.cast::<PyBytes>() {
        return Ok(Bytes::copy_from_slice(bytes.as_bytes()));
    }
    let buffer = PyUntypedBuffer::get(object)?;
    let bytes = object.py().import("builtins")?.getattr("bytes")?.call1((object,))?;
    buffer.release(object.py());
    Ok(Bytes::copy_from_slice(bytes.cast::<PyBytes>()?.as_bytes()))
}

/// Converts keys from a sequence of bytes-like objects, or from one buffer with keys of `key_len` bytes each.
pub(crate) fn keys(value: &Bound<'_, PyAny>, key_len: Option<usize>) -> PyResult<Vec<Bytes>> {
    if let Some(len) = key_len {
        let all = copied(value)?;
        if len == 0 || all.len() % len != 0 {
            return Err(invalid_with("the length of joined keys must be a multiple of key_len", "bytes", all.len()));
        }
        return Ok((0..all.len()).step_by(len).map(|at| all.slice(at..at + len)).collect());
    }
    if value.is_instance_of::<PyBytes>() || value.is_instance_of::<PyString>() {
        return Err(invalid("keys must be a sequence of bytes; for keys in one buffer, set key_len"));
    }
    let mut keys = Vec::with_capacity(value.len().unwrap_or_default());
    for key in value.try_iter()? {
        keys.push(copied(&key?)?);
    }
    Ok(keys)
}

/// The parts (group, rank) of each key.
pub(crate) enum Parts {
    /// All keys have the same parts.
    Same(Vec<(GroupId, RankId)>),
    /// One list per key.
    Each(Vec<Vec<(GroupId, RankId)>>),
}

impl Parts {
    pub(crate) fn of(value: Option<&Bound<'_, PyAny>>, keys: usize) -> PyResult<Self> {
        let list = |value: Vec<(u16, u16)>| value.into_iter().map(|(g, s)| (GroupId(g), RankId(s))).collect();
        let Some(value) = value else { return Ok(Self::Same(vec![(GroupId(0), RankId(0))])) };
        if let Ok(same) = value.extract::<Vec<(u16, u16)>>() {
            return Ok(Self::Same(list(same)));
        }
        let each = value
            .extract::<Vec<Vec<(u16, u16)>>>()
            .map_err(|_| PyTypeError::new_err("parts must be a list of (group, rank), or one such list per key"))?;
        if each.len() != keys {
            return Err(invalid_with("parts must have one list per key", "lists", each.len()));
        }
        Ok(Self::Each(each.into_iter().map(list).collect()))
    }

    /// Returns the parts of a key.
    pub(crate) fn at(&self, key: usize) -> &[(GroupId, RankId)] {
        match self {
            Self::Same(parts) => parts,
            Self::Each(parts) => &parts[key],
        }
    }

    /// Returns the total number of parts of all keys.
    pub(crate) fn items(&self, keys: usize) -> usize {
        match self {
            Self::Same(parts) => parts.len() * keys,
            Self::Each(parts) => parts.iter().map(Vec::len).sum(),
        }
    }
}

/// Warns of a value of KVKeep 0.1. `kvkeep/_deprecated.py` translates all others, but would slow down every request for these.
fn deprecated(value: &Bound<'_, PyAny>, old: &str, new: &str) -> PyResult<()> {
    value.py().import("kvkeep._deprecated")?.call_method1("warn", (old, new)).map(drop)
}

/// Converts the id of a session into its number for the eviction policy.
fn session_number(value: &Bound<'_, PyAny>) -> PyResult<u64> {
    if value.is_instance_of::<PyInt>() {
        deprecated(value, "a number in RequestInfo(session=)", "the id of the session, a str")?;
        return value.extract();
    }
    Ok(sdk::convert::session_number(value.extract()?))
}

/// Properties of a request for the eviction policy.
#[pyclass(frozen, module = "kvkeep")]
pub(crate) struct RequestInfo(kvkeep_core::RequestInfo);

#[pymethods]
impl RequestInfo {
    #[new]
    #[pyo3(
        signature = (kind = "unspecified", *, input_tokens = 0, output_tokens = 0, session = 0, client = 0, hint = None, priority = None),
        text_signature = r#"(kind="unspecified", *, input_tokens=0, output_tokens=0, session="", client=0, hint=None, priority=None)"#
    )]
    fn new(
        kind: &str,
        input_tokens: u32,
        output_tokens: u32,
        #[pyo3(from_py_with = session_number)] session: u64,
        client: u64,
        hint: Option<&Bound<'_, PyAny>>,
        priority: Option<i32>,
    ) -> PyResult<Self> {
        let priority = priority.map(kvkeep_core::Priority::of_number);
        let hint = hint.map(|value| match value.extract::<&str>() {
            Ok("finished") => Ok(Hint::Ends),
            Ok("paused") => Ok(Hint::PAUSED),
            Ok("ends") => deprecated(value, "RequestInfo(hint='ends')", "hint='finished'").map(|()| Hint::Ends),
            _ => {
                let due = seconds(time(value)?)?;
                Ok::<_, PyErr>(Hint::DueIn(u32::try_from(due.as_millis()).unwrap_or(u32::MAX)))
            }
        });
        let hint = hint.transpose()?;
        let kind = word(kind, RequestKind::ALL, RequestKind::word)?;
        Ok(Self(kvkeep_core::RequestInfo { kind, input_tokens, output_tokens, session, client, hint, priority }))
    }
}

/// Options of a call.
#[pyclass(frozen, module = "kvkeep")]
pub(crate) struct Call(sdk::Call, DeadlineKind);

#[pymethods]
impl Call {
    #[new]
    #[pyo3(signature = (request_id = None, *, deadline = None, info = None, label = String::new(), compute_us_per_token = 0, late_lookups = 0, traceparent = String::new(), order = None, policy_clock = None, sliding_deadline = false))]
    fn new(
        request_id: Option<&Bound<'_, PyAny>>,
        #[pyo3(from_py_with = opt_time)] deadline: Option<f64>,
        info: Option<&RequestInfo>,
        label: String,
        compute_us_per_token: u32,
        late_lookups: u32,
        traceparent: String,
        order: Option<&GpuOrder>,
        policy_clock: Option<f64>,
        sliding_deadline: bool,
    ) -> PyResult<Self> {
        let policy_clock = opt_seconds(policy_clock)?.map(|time| Instant(time.as_millis() as u64));
        let call = sdk::Call {
            request_id: request_id.map(self::request_id).transpose()?.unwrap_or_default(),
            deadline: opt_seconds(deadline)?,
            info: info.map(|i| i.0).unwrap_or_default(),
            policy_clock,
            label,
            compute_us_per_token,
            late_lookups,
            traceparent,
            order: order.map(|order| order.0.clone()),
        };
        Ok(Self(call, if sliding_deadline { DeadlineKind::Sliding } else { DeadlineKind::Fixed }))
    }

    #[getter]
    fn request_id<'py>(&self, py: Python<'py>) -> Bound<'py, PyBytes> {
        PyBytes::new(py, self.0.request_id.as_bytes())
    }

    #[getter]
    fn deadline(&self) -> Option<f64> {
        self.0.deadline.map(|d| d.as_secs_f64())
    }

    fn reported(&self) -> Self {
        Self(self.0.clone().reported(), self.1)
    }

    fn uncounted(&self) -> Self {
        Self(self.0.clone().uncounted(), self.1)
    }

    fn __repr__(&self) -> String {
        format!("{:?}", self.0)
    }
}

/// Returns the options for the SDK.
pub(crate) fn call(value: Option<&Call>) -> sdk::Call {
    value.map(|call| call.0.clone()).unwrap_or_default()
}

pub(crate) fn deadline_kind(value: Option<&Call>) -> DeadlineKind {
    value.map_or(DeadlineKind::Fixed, |call| call.1)
}

/// One prefix to look up.
#[pyclass(frozen, module = "kvkeep")]
pub(crate) struct Query(pub(crate) sdk::LookupQuery);

#[pymethods]
impl Query {
    #[new]
    #[pyo3(signature = (keys, *, key_len = None, lease = None, request_id = None, promote = false, statuses = false, release = None))]
    pub(crate) fn new(
        keys: &Bound<'_, PyAny>,
        key_len: Option<usize>,
        #[pyo3(from_py_with = opt_time)] lease: Option<f64>,
        request_id: Option<&Bound<'_, PyAny>>,
        promote: bool,
        statuses: bool,
        release: Option<u64>,
    ) -> PyResult<Self> {
        Ok(Self(sdk::LookupQuery {
            keys: self::keys(keys, key_len)?,
            request_id: request_id.map(self::request_id).transpose()?.unwrap_or_default(),
            lease: opt_seconds(lease)?,
            promote,
            statuses,
            release: release.map(LeaseId),
        }))
    }
}
