"""Provokes alerts in a real Prometheus, and runs the gateway's part of the dashboard. `make test-monitoring` runs this."""

import contextlib
import json
import subprocess
import threading
import urllib.parse
from http.server import BaseHTTPRequestHandler, HTTPServer

import openai
import pytest
import yaml
from programs import Gateway, Program, Server, eventually, http
from scripted_engine import MODEL, WAIT, ScriptedEngine
from test_full_disk import FITTING, chat, connect
from testbed import ROOT, install, own_host

SECONDS = 90


class Prometheus(Program):
    """Its alerts fire at once, and an upload is late after 3 s."""

    def __init__(self, jobs):
        install(prometheus="prometheus")
        self.jobs = jobs
        super().__init__()

    def command(self):
        rules = yaml.safe_load((ROOT / "ops/prometheus/alerts.yml").read_text().replace("seconds > 600", "seconds > 3"))
        for group in rules["groups"]:
            group["rules"] = [rule | {"for": "0s"} for rule in group["rules"]]
        config = {
            "global": {"scrape_interval": "1s", "evaluation_interval": "500ms"},
            "rule_files": ["rules.yml"],
            "scrape_configs": [
                {"job_name": job, "static_configs": [{"targets": [at]}]} for job, at in self.jobs.items()
            ],
        }
        for name, content in (("rules", rules), ("config", config)):
            (self.folder / f"{name}.yml").write_text(yaml.safe_dump(content))
        files = [f"--config.file={self.folder}/config.yml", f"--storage.tsdb.path={self.folder}/data"]
        return ["prometheus", *files, f"--web.listen-address={self.host}:9090"]

    def is_ready(self):
        return "Server is ready" in self.log()

    def values(self, query):
        status, reply = http(f"http://{self.host}:9090/api/v1/query?query={urllib.parse.quote(query)}")
        assert status == 200, reply
        return [float(series["value"][1]) for series in reply["data"]["result"]]

    def alerts(self):
        alerts = http(f"http://{self.host}:9090/api/v1/alerts")[1]["data"]["alerts"]
        assert "error expanding" not in json.dumps(alerts)
        return {alert["labels"]["alertname"].removeprefix("Kvkeep") for alert in alerts}

    def wait_for(self, alert, cause=lambda: None, fires=True):
        def has_changed():
            cause()
            return (alert in self.alerts()) == fires

        eventually(has_changed, SECONDS, f"{alert} {'fires' if fires else 'ends'}", every=0.3)


class Site(contextlib.ExitStack):
    def start(self, server_flags=(), gateway_flags=()):
        jobs = {"kvkeep": f"{own_host()}:7072", "kvkeep-gateway": f"{own_host()}:8101"}
        self.engine = self.enter_context(ScriptedEngine())
        self.server = self.enter_context(Server("--metrics-listen", jobs["kvkeep"], *server_flags, nvme="64MiB"))
        flags = ["--metrics-listen", jobs["kvkeep-gateway"], "--database", self.server.folder / "chats.db"]
        self.gateway = self.enter_context(Gateway(self.engine.url, self.server.endpoint, *flags, *gateway_flags))
        prometheus = self.enter_context(Prometheus(jobs))
        eventually(lambda: prometheus.values("up") == [1, 1], SECONDS, every=0.3)
        return prometheus

    def ask(self, model=MODEL):
        return http(f"{self.gateway.url}/responses", {"model": model, "input": "Hello"})[0]

    def store_durably(self, conversations):
        with connect(self.server) as namespace, self.gateway.client() as client:
            for number in range(conversations):
                chat(client, self.engine, namespace, "durable", number)


@pytest.fixture
def site():
    with Site() as site:
        yield site


def test_the_gateways_panels_have_data_and_each_outage_has_its_alert(site):
    prometheus = site.start(gateway_flags=["--max-buffered-bytes", "4MiB"])
    panels = json.loads((ROOT / "ops/grafana/kvkeep.json").read_text())["panels"]
    queries = [each["expr"] for panel in panels for each in panel.get("targets", ()) if "$gateway" in each["expr"]]
    assert queries
    for query in (each.replace("$gateway", ".*").replace("$__rate_interval", "1m") for each in queries):
        eventually(
            lambda q=query: (site.ask(), site.ask("other")) == (200, 404) and prometheus.values(q),
            SECONDS,
            query,
            every=0.3,
        )
    eventually(lambda: not prometheus.alerts(), SECONDS)

    def overload():
        with contextlib.ExitStack() as streams, site.gateway.client() as client, pytest.raises(openai.RateLimitError):
            for _ in range(200):
                site.engine.say("Wait", WAIT)
                streams.enter_context(client.responses.create(model=MODEL, input="Hello", stream=True))

    prometheus.wait_for("GatewayOverloaded", overload)
    site.server.kill()
    prometheus.wait_for("GatewayWithoutCache")
    assert "GatewayNotReady" not in prometheus.alerts()
    site.engine.__exit__()
    prometheus.wait_for("GatewayNotReady")
    prometheus.wait_for("GatewayErrors", site.ask)
    site.gateway.kill()
    prometheus.wait_for("GatewayDown")
    certificate = site.gateway.folder / "crt"
    key = site.gateway.folder / "key"
    request = "openssl req -x509 -newkey rsa:2048 -nodes -subj /CN=gateway -days 13"
    subprocess.run([*request.split(), "-out", certificate, "-keyout", key], check=True, capture_output=True)
    site.gateway.start("--tls-cert", certificate, "--tls-key", key)
    prometheus.wait_for("GatewayCertificateExpires")


def test_only_durable_data_that_nearly_fills_the_tier_raises_an_alert(site):
    prometheus = site.start()
    with connect(site.server) as namespace, site.gateway.client() as client:
        for number in range(FITTING):
            chat(client, site.engine, namespace, "persistent", number)
    site.store_durably(FITTING // 2)
    eventually(lambda: prometheus.values("kvkeep_durable_bytes") == [pytest.approx(32 << 20, rel=0.05)], SECONDS)
    assert "FullOfDurableData" not in prometheus.alerts()
    site.store_durably(FITTING // 2)
    prometheus.wait_for("FullOfDurableData")


def test_uploads_that_are_merely_slow_raise_an_alert_until_they_end(site, tmp_path):
    config = tmp_path / "kvkeep.toml"
    config.write_text(f"[archive]\nurl = '{tmp_path}/bucket'\ndelay_ms = 500\nwrite_bytes_per_s = '1MiB'\n")
    prometheus = site.start(["--config", config])
    assert prometheus.values("kvkeep_archive_upload_lag_seconds") == [0]
    site.store_durably(2)
    prometheus.wait_for("UploadsLate")
    prometheus.wait_for("UploadsLate", fires=False)
    eventually(lambda: prometheus.values("kvkeep_archive_pending_sessions") == [0], SECONDS)


@contextlib.contextmanager
def scrape_target(values):
    """Serves these metrics, and yields its address. tests/engines checks that the real vLLM exports them."""

    class Page(BaseHTTPRequestHandler):
        def do_GET(self):
            self.send_response(200)
            self.send_header("Content-Type", "text/plain; version=0.0.4")
            self.end_headers()
            self.wfile.write("".join(f"{name} {value}\n" for name, value in values.items()).encode())

    with HTTPServer((own_host(), 0), Page) as server:
        threading.Thread(target=server.serve_forever, daemon=True).start()
        try:
            yield "{}:{}".format(*server.server_address)
        finally:
            server.shutdown()


@pytest.mark.parametrize(
    "metric",
    ["kvkeep_engine_without_cache", "vllm:kvkeep_uncached_requests_total", "vllm:kvkeep_tier_uncached_requests_total"],
)
def test_an_engine_that_serves_without_the_cache_raises_an_alert(metric):
    values = {metric: 0}
    with scrape_target(values) as address, Prometheus({"vllm": address}) as prometheus:
        eventually(lambda: prometheus.values(f"count_over_time({metric}[1m]) > 2"), SECONDS, every=0.3)
        assert not prometheus.alerts()
        values[metric] = 1
        prometheus.wait_for("EngineWithoutCache")
