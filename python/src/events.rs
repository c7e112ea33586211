//! Events about stored and removed blocks.

use std::time::Instant;

use kvkeep_client::convert::tier_opt_from_proto;
use kvkeep_client::engine::{self, MAX_WAIT, NextEvents};
use kvkeep_client::proto;
use kvkeep_core::Tier;
use pyo3::prelude::*;
use pyo3::types::PyTuple;

use crate::args::{self, Call, seconds};
use crate::error::raise;
use crate::namespace::{Namespace, SIGNAL_CHECK_INTERVAL};
use crate::text::time;

/// A stream of events. It keeps its namespace alive.
#[pyclass(frozen, module = "kvkeep")]
pub(crate) struct Events {
    events: engine::Events,
    _namespace: Py<Namespace>,
}

impl Events {
    /// Waits for the next batch, and checks for signals in between. Returns `None` after `until` or at the end of the
    /// stream.
    fn wait(&self, py: Python<'_>, until: Option<Instant>) -> PyResult<Option<EventBatch>> {
        loop {
            let left = until.map_or(SIGNAL_CHECK_INTERVAL, |until| until.saturating_duration_since(Instant::now()));
            match py.detach(|| self.events.next_batch(left.min(SIGNAL_CHECK_INTERVAL))).map_err(|e| raise(&e))? {
                NextEvents::Batch(batch) => return EventBatch::of(py, batch).map(Some),
                NextEvents::End => return Ok(None),
                NextEvents::Nothing if until.is_some() && left <= SIGNAL_CHECK_INTERVAL => return Ok(None),
                NextEvents::Nothing => py.check_signals()?,
            }
        }
    }
}

#[pymethods]
impl Events {
    #[pyo3(signature = (timeout = 1.0))]
    fn next_batch(&self, py: Python<'_>, #[pyo3(from_py_with = time)] timeout: f64) -> PyResult<Option<EventBatch>> {
        self.wait(py, Some(Instant::now() + seconds(timeout)?.min(MAX_WAIT)))
    }

    #[getter]
    fn ended(&self) -> bool {
        self.events.is_ended()
    }

    fn close(&self, py: Python<'_>) {
        py.detach(|| self.events.close());
    }

    fn __iter__(slf: Py<Self>) -> Py<Self> {
        slf
    }

    fn __next__(&self, py: Python<'_>) -> PyResult<Option<EventBatch>> {
        self.wait(py, None)
    }

    fn __enter__(slf: Py<Self>) -> Py<Self> {
        slf
    }

    #[pyo3(signature = (*_args))]
    fn __exit__(&self, py: Python<'_>, _args: &Bound<'_, PyTuple>) {
        self.close(py);
    }

    fn __repr__(&self) -> &'static str {
        if self.ended() { "Events(ended)" } else { "Events(open)" }
    }
}

/// A batch of events. It may report that events were lost.
#[pyclass(frozen, get_all, module = "kvkeep")]
pub(crate) struct EventBatch {
    events: Py<PyTuple>,
    sequence: u64,
    gap: bool,
    snapshot_end: bool,
}

impl EventBatch {
    fn of(py: Python<'_>, batch: proto::EventBatch) -> PyResult<Self> {
        let proto::EventBatch { events, sequence, gap, snapshot_end } = batch;
        let events = events.into_iter().map(|event| Py::new(py, Event::from(event))).collect::<PyResult<Vec<_>>>()?;
        Ok(Self { events: PyTuple::new(py, events)?.unbind(), sequence, gap, snapshot_end })
    }
}

#[pymethods]
impl EventBatch {
    fn __repr__(&self, py: Python<'_>) -> String {
        let gap = if self.gap { ", gap" } else { "" };
        let end = if self.snapshot_end { ", snapshot_end" } else { "" };
        format!("EventBatch({} events, sequence={}{gap}{end})", self.events.bind(py).len(), self.sequence)
    }
}

/// A change of one block.
#[pyclass(frozen, get_all, module = "kvkeep")]
pub(crate) struct Event {
    sequence: u64,
    what: &'static str,
    handle: (u64, u64),
    key: Vec<u8>,
    parent_key: Option<Vec<u8>>,
    index: u32,
    token_ids: Vec<u32>,
    bytes: u64,
    tier: Option<&'static str>,
    groups: Vec<u32>,
}

impl From<proto::Event> for Event {
    fn from(event: proto::Event) -> Self {
        use proto::event::What;
        let handle = event.handle.unwrap_or_default();
        Self {
            sequence: event.sequence,
            what: match event.what() {
                What::Stored => "stored",
                What::Promoted => "promoted",
                What::Demoted => "demoted",
                What::Removed => "removed",
                What::Unspecified => "unknown",
            },
            handle: (handle.namespace_id.into(), handle.weights_version.into()),
            key: event.key.into(),
            parent_key: (!event.parent_key.is_empty()).then(|| event.parent_key.into()),
            index: event.index,
            token_ids: event.token_ids,
            bytes: event.bytes,
            tier: tier_opt_from_proto(event.tier).map(Tier::word),
            groups: event.groups,
        }
    }
}

#[pymethods]
impl Event {
    fn __repr__(&self) -> String {
        let (what, index, tier) = (self.what, self.index, self.tier.unwrap_or("None"));
        format!("Event({what}, index={index}, tier={tier}, sequence={})", self.sequence)
    }
}

#[pymethods]
impl Namespace {
    #[pyo3(signature = (*, all_namespaces = false, snapshot = false, after_sequence = 0, call = None))]
    fn watch_events(
        slf: Bound<'_, Self>,
        all_namespaces: bool,
        snapshot: bool,
        after_sequence: u64,
        call: Option<&Call>,
    ) -> PyResult<Events> {
        let call = args::call(call);
        let opening = |engine: &engine::Engine| engine.watch_events(all_namespaces, snapshot, after_sequence, &call);
        let events = slf.get().with_engine(opening)?;
        Ok(Events { events, _namespace: slf.unbind() })
    }
}
