//! Methods of a namespace that wait. They release the GIL in the meantime.

use std::sync::{Arc, Mutex, Weak};
use std::time::{Duration, Instant};

use kvkeep_client as sdk;
use kvkeep_client::Fault;
use kvkeep_client::engine::{Engine, EngineConfig, MAX_WAIT};
use kvkeep_core::ids::LeaseId;
use pyo3::prelude::*;
use pyo3::types::PyBytes;

use crate::args::{self, Call, Query, opt_seconds, seconds};
use crate::error::{invalid, raise};
use crate::held::release_unused;
use crate::items::{PutOptions, get_items, put_blocks};
use crate::layout::KvLayout;
use crate::locks::lock;
use crate::logging::forward_warnings;
use crate::region::Region;
use crate::results::{CachedPrefix, GetResult, Lease, PutResult, codes};
use crate::text::{opt_time, time};

/// Interval of the checks for signals during a wait.
pub(crate) const SIGNAL_CHECK_INTERVAL: Duration = Duration::from_millis(200);

/// The engine, or `None` after it was closed. Only threads with the GIL lock it, and never while they wait.
type EngineCell = Mutex<Option<Arc<Engine>>>;

/// All existing namespaces, for the end of the interpreter. Only threads with the GIL lock it.
static OPEN_ENGINES: Mutex<Vec<Weak<EngineCell>>> = Mutex::new(Vec::new());

/// Closes all namespaces at the end of the interpreter, because calls must not use the memory of deleted objects.
#[pyfunction]
pub(crate) fn _close_all(py: Python<'_>) {
    let engines: Vec<_> =
        lock(&OPEN_ENGINES).iter().filter_map(Weak::upgrade).filter_map(|cell| lock(&cell).take()).collect();
    py.detach(|| drop(engines));
    release_unused(py);
    forward_warnings(py);
}

/// An open namespace with its connections, I/O thread and queues. It wraps the SDK's synchronous [`Engine`], whose thread in turn uses
/// the async [`sdk::Namespace`].
#[pyclass(frozen, weakref, module = "kvkeep")]
pub(crate) struct Namespace {
    cell: Arc<EngineCell>,
    pub(crate) layout: Py<KvLayout>,
}

impl Namespace {
    pub(crate) fn open(config: EngineConfig, layout: Py<KvLayout>, has_fixed_connections: bool) -> PyResult<Self> {
        let open = if has_fixed_connections { Engine::open_with_fixed_connections } else { Engine::open };
        let engine = open(config).map_err(|e| raise(&e))?;
        let cell = Arc::new(Mutex::new(Some(Arc::new(engine))));
        let mut all = lock(&OPEN_ENGINES);
        all.retain(|cell| cell.strong_count() > 0);
        all.push(Arc::downgrade(&cell));
        Ok(Self { cell, layout })
    }

    /// # Errors
    /// The namespace was closed.
    pub(crate) fn engine(&self) -> PyResult<Arc<Engine>> {
        self.engine_if_open().ok_or_else(|| invalid("the namespace was closed: open another one"))
    }

    /// Returns the engine, or `None` if the namespace was closed. Does not use Python, which may be ending.
    pub(crate) fn engine_if_open(&self) -> Option<Arc<Engine>> {
        lock(&self.cell).as_ref().map(Arc::clone)
    }

    /// Runs a call of the async SDK.
    pub(crate) fn with_async_namespace<T, F>(
        &self,
        call: Option<&Call>,
        methods: impl FnOnce(sdk::Namespace, sdk::Call) -> F + Send + 'static,
    ) -> PyResult<T>
    where
        T: Send + 'static,
        F: Future<Output = sdk::Result<T>> + Send + 'static,
    {
        let call = args::call(call);
        self.with_engine(move |engine| engine.with_namespace(&call, methods))
    }

    /// Runs a method of the engine without the GIL.
    pub(crate) fn with_engine<T: Send>(&self, method: impl FnOnce(&Engine) -> sdk::Result<T> + Send) -> PyResult<T> {
        let engine = self.engine()?;
        Python::attach(|py| {
            let answer = py.detach(move || {
                let answer = method(&engine);
                // If the namespace was closed in the meantime, this ends the engine, which takes some time.
                drop(engine);
                answer
            });
            release_unused(py);
            forward_warnings(py);
            answer.map_err(|e| raise(&e))
        })
    }

    /// Runs a method that may wait for long. Checks for signals such as Ctrl-C in between. `method` returns `None` if
    /// it needs more time.
    pub(crate) fn wait_with_engine<T: Send>(
        &self,
        within: f64,
        method: impl Fn(&Engine, Duration) -> sdk::Result<Option<T>> + Sync,
    ) -> PyResult<Option<T>> {
        let until = Instant::now() + seconds(within)?.min(MAX_WAIT);
        loop {
            let left = until.saturating_duration_since(Instant::now());
            let answer = self.with_engine(|engine| method(engine, left.min(SIGNAL_CHECK_INTERVAL)))?;
            if answer.is_some() || left <= SIGNAL_CHECK_INTERVAL {
                return Ok(answer);
            }
            Python::attach(|py| py.check_signals())?;
        }
    }
}

impl Drop for Namespace {
    fn drop(&mut self) {
        // Take it in a statement of its own: the lock must not be held during the wait.
        let engine = lock(&self.cell).take();
        if let Some(engine) = engine {
            Python::attach(|py| py.detach(|| drop(engine)));
        }
    }
}

#[pymethods]
impl Namespace {
    #[getter]
    fn name(&self) -> PyResult<String> {
        Ok(self.engine()?.config().namespace.clone())
    }

    #[getter]
    fn layout(&self, py: Python<'_>) -> Py<KvLayout> {
        self.layout.clone_ref(py)
    }

    #[getter]
    fn instance<'py>(&self, py: Python<'py>) -> PyResult<Bound<'py, PyBytes>> {
        let instance = self.engine()?.instance().map_err(|e| raise(&e))?;
        Ok(PyBytes::new(py, &instance.0))
    }

    #[pyo3(signature = (keys, *, key_len = None, lease = None, promote = false, statuses = false, release = None, call = None))]
    fn lookup(
        &self,
        keys: &Bound<'_, PyAny>,
        key_len: Option<usize>,
        #[pyo3(from_py_with = opt_time)] lease: Option<f64>,
        promote: bool,
        statuses: bool,
        release: Option<u64>,
        call: Option<&Call>,
    ) -> PyResult<CachedPrefix> {
        let query = Query::new(keys, key_len, lease, None, promote, statuses, release)?.0;
        let call = args::call(call);
        Ok(CachedPrefix(Ok(self.with_engine(|engine| engine.lookup(query, &call))?)))
    }

    #[pyo3(signature = (queries, *, call = None))]
    fn lookup_many(&self, queries: Vec<PyRef<'_, Query>>, call: Option<&Call>) -> PyResult<Vec<CachedPrefix>> {
        let (queries, call) = (queries.iter().map(|q| q.0.clone()).collect(), args::call(call));
        let found = self.with_engine(|engine| engine.lookup_many(queries, &call))?;
        Ok(found.into_iter().map(CachedPrefix).collect())
    }

    #[pyo3(signature = (keys, *, key_len = None, ttl = None, call = None))]
    fn lease<'py>(
        &self,
        py: Python<'py>,
        keys: &Bound<'_, PyAny>,
        key_len: Option<usize>,
        #[pyo3(from_py_with = opt_time)] ttl: Option<f64>,
        call: Option<&Call>,
    ) -> PyResult<(Option<Lease>, Bound<'py, PyBytes>)> {
        let (keys, ttl, call) = (args::keys(keys, key_len)?, opt_seconds(ttl)?, args::call(call));
        let (lease, found) = self.with_engine(|engine| engine.lease(keys, ttl, &call))?;
        Ok((lease.map(Lease::from), codes(py, found.iter().map(|status| status.code()))))
    }

    #[pyo3(signature = (lease, *, ttl = None, call = None))]
    fn renew(
        &self,
        lease: u64,
        #[pyo3(from_py_with = opt_time)] ttl: Option<f64>,
        call: Option<&Call>,
    ) -> PyResult<Option<Lease>> {
        let (ttl, call) = (opt_seconds(ttl)?, args::call(call));
        Ok(self.with_engine(|engine| engine.renew(LeaseId(lease), ttl, &call))?.map(Lease::from))
    }

    #[pyo3(signature = (keys, *, key_len = None, call = None))]
    fn touch(&self, keys: &Bound<'_, PyAny>, key_len: Option<usize>, call: Option<&Call>) -> PyResult<u32> {
        let (keys, call) = (args::keys(keys, key_len)?, args::call(call));
        self.with_engine(|engine| engine.touch(keys, &call))
    }

    #[pyo3(signature = (keys, buffers, blocks = None, *, key_len = None, parts = None, lease = None, call = None))]
    fn get_into(
        &self,
        keys: &Bound<'_, PyAny>,
        buffers: &Bound<'_, PyAny>,
        blocks: Option<&Bound<'_, PyAny>>,
        key_len: Option<usize>,
        parts: Option<&Bound<'_, PyAny>>,
        lease: Option<u64>,
        call: Option<&Call>,
    ) -> PyResult<GetResult> {
        let (items, buffers) = get_items(keys, key_len, parts, buffers, blocks)?;
        let (call, deadline) = (args::call(call), args::deadline_kind(call));
        Ok(GetResult(
            self.with_engine(|engine| engine.transfers(deadline).get(items, buffers, lease.map(LeaseId), &call))?,
        ))
    }

    #[pyo3(signature = (
        keys, buffers, blocks = None, *, key_len = None, parts = None, parent = None, first_block = 0, durability = None,
        keep = false, unordered = false, ttl = None, priority = 0, token_ids = None,
        values = None, call = None,
    ))]
    fn put_from(
        &self,
        keys: &Bound<'_, PyAny>,
        buffers: &Bound<'_, PyAny>,
        blocks: Option<&Bound<'_, PyAny>>,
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
    ) -> PyResult<PutResult> {
        let options = PutOptions { parent, first_block, durability, keep, unordered, ttl, priority, token_ids, values };
        let put = put_blocks(keys, key_len, parts, buffers, blocks, options)?;
        let (call, deadline) = (args::call(call), args::deadline_kind(call));
        Ok(PutResult(self.with_engine(|engine| engine.transfers(deadline).put(put, &call))?))
    }

    #[pyo3(signature = (region, *, timeout = 10.0))]
    fn register_region(&self, region: &Region, #[pyo3(from_py_with = time)] timeout: f64) -> PyResult<bool> {
        let (region, timeout) = (region.region.clone(), seconds(timeout)?);
        self.with_engine(|engine| engine.register(&region, timeout))
    }

    #[pyo3(signature = (timeout = 1.0))]
    fn settle(&self, #[pyo3(from_py_with = time)] timeout: f64) -> PyResult<bool> {
        let timeout = seconds(timeout)?;
        self.with_engine(|engine| engine.settle(timeout))
    }

    #[pyo3(signature = (timeout = 10.0))]
    fn ready(&self, #[pyo3(from_py_with = time)] timeout: f64) -> PyResult<bool> {
        let step = |engine: &Engine, within| engine.ready(within).map(|ready| ready.then_some(()));
        Ok(self.wait_with_engine(timeout, step)?.is_some())
    }

    #[pyo3(signature = (weights_id, *, call = None))]
    fn update_weights(&self, weights_id: &str, call: Option<&Call>) -> PyResult<bool> {
        let call = args::call(call);
        self.with_engine(|engine| engine.update_weights(weights_id, &call))
    }

    #[pyo3(signature = (name, value = None, *, call = None))]
    fn note(&self, name: String, value: Option<String>, call: Option<&Call>) -> PyResult<Option<String>> {
        self.with_async_namespace(call, async move |ns, call| ns.note(&name, value.as_deref(), &call).await)
    }

    #[pyo3(signature = (keys, *, key_len = None, call = None))]
    fn remove(
        &self,
        keys: &Bound<'_, PyAny>,
        key_len: Option<usize>,
        call: Option<&Call>,
    ) -> PyResult<(u32, u32, u32)> {
        let keys = args::keys(keys, key_len)?;
        let sum = self.with_async_namespace(call, async move |ns, call| ns.remove(&keys, &call).await)?;
        Ok((sum.removed, sum.absent, sum.held))
    }

    #[pyo3(signature = (keys, *, key_len = None, tier = "dram", call = None))]
    fn prefetch(
        &self,
        keys: &Bound<'_, PyAny>,
        key_len: Option<usize>,
        tier: &str,
        call: Option<&Call>,
    ) -> PyResult<(u32, u32, u32)> {
        let (keys, tier) = (args::keys(keys, key_len)?, args::tier(tier)?);
        let sum = self.with_async_namespace(call, async move |ns, call| ns.prefetch(&keys, tier, &call).await)?;
        Ok((sum.started, sum.already, sum.refused))
    }

    fn inject(&self, fault: &str) -> PyResult<()> {
        let fault = match fault {
            "none" => Fault::None,
            "refused" => Fault::Refused,
            "silent" => Fault::Silent,
            "miss" => Fault::Miss,
            _ => return Err(pyo3::exceptions::PyValueError::new_err("a fault must be none, refused, silent or miss")),
        };
        self.engine()?.inject(fault).map_err(|e| raise(&e))
    }

    fn close(&self, py: Python<'_>) {
        let engine = lock(&self.cell).take();
        py.detach(|| drop(engine));
        release_unused(py);
        forward_warnings(py);
    }

    #[getter]
    fn closed(&self) -> bool {
        self.engine().is_err()
    }

    fn __enter__(slf: Py<Self>) -> Py<Self> {
        slf
    }

    #[pyo3(signature = (*_args))]
    fn __exit__(&self, py: Python<'_>, _args: &Bound<'_, pyo3::types::PyTuple>) {
        self.close(py);
    }
}
