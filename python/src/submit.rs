//! Methods of a namespace that do not wait, and their completions.

use std::os::fd::AsRawFd as _;

use kvkeep_client::engine::{Engine, Ticket};
use kvkeep_client::{PromptOutcome, PromptReport};
use kvkeep_core::MissReason;
use kvkeep_core::ids::LeaseId;
use pyo3::prelude::*;

use crate::args::{self, Call, Query};
use crate::error::raise;
use crate::held::release_unused;
use crate::items::{PutOptions, get_items, put_blocks};
use crate::logging::forward_warnings;
use crate::namespace::Namespace;
use crate::results::{Completion, Lease};
use crate::text::{opt_time, time};

fn to_bits(ticket: kvkeep_client::Result<Option<Ticket>>) -> PyResult<Option<u64>> {
    Ok(ticket.map_err(|e| raise(&e))?.map(Ticket::to_bits))
}

#[pymethods]
impl Namespace {
    fn keep_renewed(&self, lease: &Lease) -> PyResult<()> {
        self.engine()?.keep_renewed(lease.into()).map_err(|e| raise(&e))
    }

    #[pyo3(signature = (
        prefix, *, blocks, own, requested = 0, loaded = 0, unvouched_tokens = 0, disk_busy = false, load_failure = "io",
        request_id = None,
    ))]
    fn report_prompt(
        &self,
        prefix: Option<&crate::results::CachedPrefix>,
        blocks: u32,
        own: u32,
        requested: u32,
        loaded: u32,
        unvouched_tokens: u32,
        disk_busy: bool,
        load_failure: &str,
        request_id: Option<&Bound<'_, PyAny>>,
    ) -> PyResult<()> {
        let mut report = PromptReport::new(PromptOutcome { blocks, own, requested, loaded });
        report.is_disk_busy = disk_busy;
        report.load_failure = args::word(load_failure, MissReason::ALL, MissReason::word)?;
        report.request_id = request_id.map(args::request_id).transpose()?.unwrap_or_default();
        self.engine()?.report_unvouched(unvouched_tokens).map_err(|e| raise(&e))?;
        // A query that the server has refused as invalid does not count.
        let Ok(prefix) = prefix.map(|prefix| prefix.0.as_ref()).transpose() else { return Ok(()) };
        self.engine()?.submit_report(prefix, &report).map_err(|e| raise(&e))
    }

    #[pyo3(signature = (*, outage_tokens = 0, hashing_tokens = 0, refused_tokens = 0))]
    fn report_holes(&self, outage_tokens: u32, hashing_tokens: u32, refused_tokens: u32) -> PyResult<()> {
        self.engine()?.report_holes(outage_tokens, hashing_tokens, refused_tokens).map_err(|e| raise(&e))
    }

    #[pyo3(signature = (leases = None, *, requests = Vec::new()))]
    fn release(&self, leases: Option<&Bound<'_, PyAny>>, requests: Vec<Bound<'_, PyAny>>) -> PyResult<()> {
        let leases: Vec<u64> = match leases {
            None => Vec::new(),
            Some(value) => value.extract::<u64>().map(|one| vec![one]).or_else(|_| value.extract())?,
        };
        let requests = requests.iter().map(args::request_id).collect::<PyResult<_>>()?;
        self.engine()?.release(leases.into_iter().map(LeaseId).collect(), requests).map_err(|e| raise(&e))
    }

    #[pyo3(signature = (
        keys, buffers, blocks = None, *, queue = 0, key_len = None, parts = None, lease = None, call = None,
    ))]
    fn submit_get(
        &self,
        py: Python<'_>,
        keys: &Bound<'_, PyAny>,
        buffers: &Bound<'_, PyAny>,
        blocks: Option<&Bound<'_, PyAny>>,
        queue: usize,
        key_len: Option<usize>,
        parts: Option<&Bound<'_, PyAny>>,
        lease: Option<u64>,
        call: Option<&Call>,
    ) -> PyResult<Option<u64>> {
        let engine = self.engine()?;
        let (items, buffers) = get_items(keys, key_len, parts, buffers, blocks)?;
        let transfers = engine.transfers(args::deadline_kind(call));
        let submitted = transfers.submit_get(queue, items, buffers, lease.map(LeaseId), args::call(call));
        release_unused(py); // the buffers of a call that a full queue rejected
        to_bits(submitted)
    }

    #[pyo3(signature = (
        keys, buffers, blocks = None, *, queue = 0, key_len = None, parts = None, parent = None, first_block = 0,
        durability = None, keep = false, unordered = false, ttl = None, priority = 0, token_ids = None,
        values = None, call = None,
    ))]
    fn submit_put(
        &self,
        py: Python<'_>,
        keys: &Bound<'_, PyAny>,
        buffers: &Bound<'_, PyAny>,
        blocks: Option<&Bound<'_, PyAny>>,
        queue: usize,
        key_len: Option<usize>,
        parts: Option<&Bound<'_, PyAny>>,
        parent: Option<&Bound<'_, PyAny>>,
        first_block: u32,
        durability: Option<&str>,
        keep: bool,
        unordered: bool,
        #[pyo3(from_py_with = opt_time)] ttl: Option<f64>,
        priority: i32,
        token_ids: Option<Vec<Vec<u32>>>,
        values: Option<&Bound<'_, PyAny>>,
        call: Option<&Call>,
    ) -> PyResult<Option<u64>> {
        let engine = self.engine()?;
        let options = PutOptions { parent, first_block, durability, keep, unordered, ttl, priority, token_ids, values };
        let put = put_blocks(keys, key_len, parts, buffers, blocks, options)?;
        let transfers = engine.transfers(args::deadline_kind(call));
        let submitted = transfers.submit_put(queue, put, args::call(call));
        release_unused(py);
        to_bits(submitted)
    }

    #[pyo3(signature = (queries, *, queue = 0, call = None))]
    fn submit_lookup(&self, queries: &Bound<'_, PyAny>, queue: usize, call: Option<&Call>) -> PyResult<Option<u64>> {
        let queries = match queries.cast::<Query>() {
            Ok(one) => vec![one.get().0.clone()],
            Err(_) => queries.extract::<Vec<PyRef<'_, Query>>>()?.iter().map(|q| q.0.clone()).collect(),
        };
        to_bits(self.engine()?.submit_lookup(queue, queries, args::call(call)))
    }

    #[pyo3(signature = (queue = 0, max = 64))]
    fn poll(&self, py: Python<'_>, queue: usize, max: usize) -> PyResult<Vec<Completion>> {
        let done = self.engine()?.poll(queue, max).map_err(|e| raise(&e))?;
        release_unused(py);
        forward_warnings(py);
        done.into_iter().map(|done| Completion::of(py, done)).collect()
    }

    #[pyo3(signature = (queue = 0, max = 64, timeout = 1.0))]
    fn wait(
        &self,
        py: Python<'_>,
        queue: usize,
        max: usize,
        #[pyo3(from_py_with = time)] timeout: f64,
    ) -> PyResult<Vec<Completion>> {
        let step = |engine: &Engine, within| engine.wait(queue, max, within).map(|d| (!d.is_empty()).then_some(d));
        let done = self.wait_with_engine(timeout, step)?;
        done.unwrap_or_default().into_iter().map(|done| Completion::of(py, done)).collect()
    }

    #[pyo3(signature = (queue = 0))]
    fn event_fd(&self, queue: usize) -> PyResult<i32> {
        Ok(self.engine()?.event_fd(queue).map_err(|e| raise(&e))?.as_raw_fd())
    }

    fn cancel(&self, ticket: u64) -> PyResult<bool> {
        self.engine()?.cancel(Ticket::from_bits(ticket)).map_err(|e| raise(&e))
    }

    fn cancel_request(&self, request_id: &Bound<'_, PyAny>) -> PyResult<usize> {
        self.engine()?.cancel_request(&args::request_id(request_id)?).map_err(|e| raise(&e))
    }
}
