//! The routes for supervisors, load balancers and Prometheus. They need no key, so they name no address and no cause.

use std::sync::Arc;
use std::time::{Duration, Instant};

use axum::Router;
use axum::extract::State;
use axum::http::StatusCode;
use axum::http::header::CONTENT_TYPE;
use axum::response::Response;
use axum::routing::get;
use futures_util::FutureExt as _;
use futures_util::future::{BoxFuture, Shared};
use kvkeep_client::ErrorKind::Refused;
use kvkeep_client::{Call, Client};
use kvkeep_core::ErrorKind;
use metrics::gauge;
use metrics_exporter_prometheus::PrometheusHandle;
use parking_lot::Mutex;
use serde_json::json;

use crate::database::Database;
use crate::engine::Engine;
use crate::error::json_response;
use crate::memory::Budget;
use crate::meters;

const CHECK_TIMEOUT: Duration = Duration::from_secs(2);
/// Callers share a check for this long, so that they cannot load the components.
const CHECK_LIFETIME: Duration = Duration::from_millis(500);

#[derive(Clone, Copy)]
struct Readiness {
    engine: bool,
    /// Whatever holds the conversations.
    store: bool,
    kvkeep: bool,
    checked_at: Instant,
}

pub struct Monitor {
    engine: Engine,
    database: Option<Database>,
    kvkeep: Client,
    last_check: Mutex<Option<Shared<BoxFuture<'static, Readiness>>>>,
}

impl Monitor {
    pub fn new(engine: Engine, database: Option<Database>, kvkeep: Client) -> Arc<Self> {
        Arc::new(Self { engine, database, kvkeep, last_check: Mutex::default() })
    }

    pub fn probes(self: &Arc<Self>) -> Router {
        Router::new()
            .route("/health", get(async || json_response(&json!({"status": "ok"}))))
            .route("/ready", get(ready))
            .with_state(Arc::clone(self))
    }

    pub fn probes_and_metrics(self: &Arc<Self>, recorder: PrometheusHandle, memory: Arc<Budget>) -> Router {
        let this = Arc::clone(self);
        let scrape = move || async move {
            let Readiness { engine, store, kvkeep, .. } = this.readiness().await;
            for (component, is_up) in [("engine", engine), ("store", store), ("kvkeep", kvkeep)] {
                gauge!(meters::UP, "component" => component).set(u8::from(is_up));
            }
            gauge!(meters::BUFFERED).set(memory.used() as f64);
            ([(CONTENT_TYPE, "text/plain; version=0.0.4")], recorder.render())
        };
        self.probes().route("/metrics", get(scrape))
    }

    fn readiness(self: &Arc<Self>) -> impl Future<Output = Readiness> + use<> {
        let mut last = self.last_check.lock();
        last.take_if(|check| check.peek().is_some_and(|found| found.checked_at.elapsed() > CHECK_LIFETIME));
        let start = || {
            let check = Arc::clone(self).check().boxed().shared();
            // It must end even if its caller leaves.
            tokio::spawn(check.clone());
            check
        };
        last.get_or_insert_with(start).clone()
    }

    async fn check(self: Arc<Self>) -> Readiness {
        let kvkeep = async {
            // Tenants bring their own tokens, so the gateway needs none.
            let answer = self.kvkeep.stats(&Call::default()).await;
            answer.err().is_none_or(|error| error.kind() == Refused(ErrorKind::Denied) || error.is_throttled())
        };
        let database = async { Some(in_time(self.database.as_ref()?.is_ready()).await) };
        let (engine, kvkeep, database) = tokio::join!(in_time(self.engine.is_ready()), in_time(kvkeep), database);
        Readiness { engine, store: database.unwrap_or(kvkeep), kvkeep, checked_at: Instant::now() }
    }
}

async fn in_time(check: impl Future<Output = bool>) -> bool {
    tokio::time::timeout(CHECK_TIMEOUT, check).await.unwrap_or(false)
}

/// With a database, a KVKeep that is down costs only hits.
async fn ready(State(monitor): State<Arc<Monitor>>) -> (StatusCode, Response) {
    let Readiness { engine, store, kvkeep, .. } = monitor.readiness().await;
    let (status, word) =
        if engine && store { (StatusCode::OK, "ready") } else { (StatusCode::SERVICE_UNAVAILABLE, "unavailable") };
    (status, json_response(&json!({"status": word, "engine": engine, "store": store, "kvkeep": kvkeep})))
}
