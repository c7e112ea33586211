//! Runs all queries of the Grafana dashboard and of the alert rules in a real Prometheus that scrapes a real server with traffic.

use std::fs;
use std::net::TcpListener;
use std::path::PathBuf;
use std::process::{Child, Command};

use kvkeep_client::{Call, GetItem, LookupQuery};
use kvkeep_core::Durability;
use kvkeep_tests::node::{Node, Options};
use kvkeep_tests::{blocks, http, layouts, payload};
use kvkeep_waiting::eventually;
use serde_json::Value;

const DASHBOARD: &str = include_str!("../../../ops/grafana/kvkeep.json");
const ALERTS: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../../ops/prometheus/alerts.yml");
const BLOCK_BYTES: usize = 4096;

/// A Prometheus that scrapes one server. Dropping it ends it.
struct Prometheus {
    process: Child,
    address: String,
    log: PathBuf,
}

impl Prometheus {
    fn start(node: &Node, metrics: &str) -> Self {
        let [config, log] = ["prometheus.yml", "prometheus.log"].map(|name| node.beside(name));
        let address = free_address();
        let text = format!(
            "global: {{ scrape_interval: 500ms, evaluation_interval: 500ms }}\nrule_files: [{ALERTS:?}]\n\
             scrape_configs: [{{ job_name: kvkeep, static_configs: [{{ targets: [{metrics:?}] }}] }}]\n"
        );
        fs::write(&config, text).expect("the configuration can be written");
        let process = Command::new("prometheus")
            .arg(format!("--config.file={}", config.display()))
            .arg(format!("--storage.tsdb.path={}", node.beside("prometheus").display()))
            .arg(format!("--web.listen-address={address}"))
            .stderr(fs::File::create(&log).expect("the log can be created"))
            .spawn()
            .expect("prometheus can be run");
        Self { process, address, log }
    }

    /// Calls the API. `None`: Prometheus is not ready yet.
    ///
    /// # Panics
    /// If it has ended, or refuses the call.
    fn call(&mut self, path: &str) -> Option<Value> {
        if let Some(status) = self.process.try_wait().expect("a child can be waited for") {
            let log = fs::read_to_string(&self.log).unwrap_or_default();
            panic!("prometheus has ended with {status}: {log}");
        }
        let reply = http::request(&self.address, "GET", path, &[], "").ok().filter(|reply| reply.status != 503)?;
        assert_eq!(reply.status, 200, "{path}: {}", reply.body);
        Some(serde_json::from_str::<Value>(&reply.body).expect("JSON")["data"].take())
    }

    /// Whether a query returns data. Variables of Grafana have a value like in Grafana.
    fn has_data(&mut self, query: &str) -> bool {
        let query = query.replace("$instance", ".*").replace("$__rate_interval", "1m");
        let encoded: String = query.bytes().map(|byte| format!("%{byte:02x}")).collect();
        let data = self.call(&format!("/api/v1/query?query={encoded}"));
        data.is_some_and(|data| data["result"].as_array().is_some_and(|series| !series.is_empty()))
    }
}

impl Drop for Prometheus {
    fn drop(&mut self) {
        let _ = self.process.kill();
        let _ = self.process.wait();
    }
}

fn free_address() -> String {
    let listener = TcpListener::bind("127.0.0.1:0").expect("a free port");
    listener.local_addr().expect("its address").to_string()
}

/// Returns the queries of the server's panels. tests/packages/monitoring.py runs those of the gateway.
fn dashboard_queries() -> Vec<String> {
    let dashboard: Value = serde_json::from_str(DASHBOARD).expect("the dashboard is JSON");
    let panels = dashboard["panels"].as_array().expect("panels");
    let targets = panels.iter().filter_map(|panel| panel["targets"].as_array()).flatten();
    let queries = targets.map(|target| target["expr"].as_str().expect("a query").to_owned());
    queries.filter(|query| !query.contains("$gateway")).collect()
}

/// Returns the conditions of all alerts. With `bool`, a comparison returns 0 instead of nothing, so a condition with the name of a
/// metric that does not exist is found, even if nothing is wrong.
fn alert_conditions(rules: &Value) -> Vec<String> {
    let rules = rules["groups"][0]["rules"].as_array().expect("alert rules");
    let with_bool = |rule: &Value| {
        let condition = rule["query"].as_str().expect("a condition").to_owned();
        [" > ", " < ", " == "].iter().fold(condition, |text, compare| text.replace(compare, &format!("{compare}bool ")))
    };
    rules.iter().map(with_bool).collect()
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "it needs Prometheus: make test-monitoring"]
async fn every_query_of_the_dashboard_and_of_the_alerts_returns_data() {
    if let Err(why) = http::program("prometheus", &["prometheus"]) {
        return kvkeep_tests::skipped(&why);
    }
    let metrics = free_address();
    let arguments = vec!["--metrics-listen".to_owned(), metrics.clone()];
    let node = Node::start(Options { arguments, ..Options::default() });
    let mut prometheus = Prometheus::start(&node, &metrics);
    let client = node.client().await;
    let namespace = blocks::namespace(&client, &layouts::plain(BLOCK_BYTES as u64)).await;

    let mut round = 0;
    eventually("all queries return data", async || {
        // Rates need traffic between two scrapes.
        let keys = payload::prefix(round, 4);
        round += 1;
        blocks::store(&namespace, &keys[..3], BLOCK_BYTES, Durability::Cached).await;
        let call = Call { compute_us_per_token: 1000, ..Call::default() };
        namespace.lookup(&LookupQuery { keys: keys.clone(), ..LookupQuery::default() }, &call).await.expect("a lookup");
        let items: Vec<_> = keys[..3].iter().map(|key| GetItem::of(key.clone())).collect();
        namespace.get(&items, None, &call).await.expect("a get");

        let Some(rules) = prometheus.call("/api/v1/rules") else { return Err(vec!["/api/v1/rules".to_owned()]) };
        let queries = dashboard_queries().into_iter().chain(alert_conditions(&rules));
        let missing: Vec<_> = queries.filter(|query| !prometheus.has_data(query)).collect();
        if missing.is_empty() { Ok(()) } else { Err(missing) }
    })
    .await;
    let alerts = prometheus.call("/api/v1/alerts").expect("alerts");
    assert_eq!(alerts["alerts"], Value::Array(Vec::new()), "a healthy server has no alerts");
}
