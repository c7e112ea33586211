"""TLS, readiness, metrics, the log of requests, traces, and what errors reveal."""

import contextlib
import re
import socket
import ssl
import subprocess
import time
from http.client import HTTPSConnection

import pytest
from databases import Sqlite
from programs import REPOSITORY, Gateway, Server, eventually
from raw_http import send, stream_of
from scripted_engine import CRASH, MODEL, WAIT
from test_safety import CHAT, token
from testbed.process import StartError

TRACE = {"traceparent": f"00-{'ab' * 16}-{'cd' * 8}-01", "tracestate": "a=1", "baggage": "b=2", "X-Request-ID": "r-1"}
ANSWER = {"choices": [{"delta": {"content": "secret"}, "finish_reason": "stop"}]}
USAGE = {"prompt_tokens": 100, "prompt_tokens_details": {"cached_tokens": 64}, "completion_tokens": 5}


class Monitored(Gateway):
    def command(self):
        return [*super().command(), "--metrics-listen", f"{self.host}:8101"]

    def scrape(self):
        return send(f"http://{self.host}:8101", "/metrics").body.decode()

    def metrics(self):
        return {name: float(value) for name, value in re.findall(r"(?m)^kvkeep_gateway_(\S+) (.+)", self.scrape())}

    def requests(self, count):
        eventually(lambda: self.log().count(" requests: ") == count)
        lines = re.findall(r" requests: (.*)", self.log())
        return [dict(re.findall(r'(\w+)="?([^" ]*)', line)) for line in lines]


def certify(folder, days):
    kind = f"-newkey ec -pkeyopt ec_paramgen_curve:P-256 -subj /CN=gateway -days {days}"
    command = f"openssl req -x509 -nodes {kind} -keyout key.pem -out cert.pem"
    subprocess.run(command.split(), cwd=folder, check=True, capture_output=True)
    trust = ssl.create_default_context(cafile=folder / "cert.pem")
    trust.check_hostname = False
    return trust


def test_tls_serves_a_renewed_certificate_and_outlasts_a_damaged_one(engine, server, tmp_path):
    def works(trust):
        connection = HTTPSConnection(gateway.host, 8100, context=trust, timeout=30)
        with contextlib.closing(connection), contextlib.suppress(ssl.SSLCertVerificationError):
            connection.request("POST", "/v1/responses", '{"input": "hi", "stream": true}')
            return b"response.completed" in connection.getresponse().read()

    old = certify(tmp_path, 2)
    flags = ["--tls-cert", tmp_path / "cert.pem", "--tls-key", tmp_path / "key.pem"]
    with Monitored(engine.url, server.endpoint, *flags) as gateway, socket.create_connection((gateway.host, 8100)):
        assert "ready at https://" in gateway.log() and works(old)
        eventually(lambda: "expires in 1 days" in gateway.log())
        (tmp_path / "key.pem").write_text("damaged")
        with pytest.raises(StartError, match="cannot read the TLS key"):
            Gateway(engine.url, server.endpoint, *flags)
        eventually(lambda: "the former one stays" in gateway.log())
        assert works(old)
        new = certify(tmp_path, 90)
        eventually(lambda: gateway.metrics()["certificate_expires_timestamp_seconds"] > time.time() + 89 * 86_400)
        assert works(new) and not works(old)


def test_a_gateway_is_ready_while_its_engine_and_its_store_answer(recorder, tmp_path):
    def becomes(gateway, status, *down):
        parts = {name: name not in down for name in ("engine", "store", "kvkeep")}
        eventually(lambda: (got := send(gateway, "/ready")).start == status and parts.items() <= got.json.items())
        assert send(gateway, "/health").start == 200

    flags = ["--tokens-file", tmp_path / "tokens"]
    database = Sqlite(tmp_path)
    token(flags[1], "ada")
    with (
        Server(*flags) as server,
        Gateway(recorder.url, server.tcp, *flags) as plain,
        Monitored(recorder.url, server.endpoint, *database.flags) as gateway,
    ):
        becomes(plain, 200)
        recorder.replies["/health"] = 503, {}, {}
        becomes(gateway, 503, "engine")
        recorder.replies["/health"] = 404, {}, {}
        server.kill()
        becomes(plain, 503, "store", "kvkeep")
        becomes(f"http://{gateway.host}:8101", 200, "kvkeep")
        database.query("DROP TABLE kvkeep_schema")
        becomes(gateway, 503, "store", "kvkeep")
        eventually(
            lambda: (
                {name for name, up in gateway.metrics().items() if up and "up{" in name} == {'up{component="engine"}'}
            )
        )


def test_every_format_is_counted_and_logged_without_its_text(recorder, server):
    anthropic = {"input_tokens": 6, "cache_creation_input_tokens": 30, "cache_read_input_tokens": 64}
    chunks = stream_of(ANSWER, {"choices": [], "usage": USAGE})
    body = {"model": MODEL, "input": "secret"}
    cases = [
        ("responses", "chat/completions", chunks),
        ("completions", "completions", {"usage": USAGE}),
        ("infill", "infill", {"timings": {"cache_n": 64, "prompt_n": 36, "predicted_n": 5}}),
        ("messages", "messages", stream_of({"message": {"usage": anthropic}}, {"usage": {"output_tokens": 5}})),
    ]
    with Monitored(recorder.url, server.endpoint) as gateway:
        for route, of_engine, reply in cases:
            recorder.replies[f"/v1/{of_engine}"] = 200, {}, reply
            assert send(gateway, f"/v1/{route}", body, {"Authorization": "Bearer secret"}).start == 200
        assert send(gateway, "/v1/chat/completions", CHAT | {"stream": True}).events == [ANSWER]
        assert recorder.requests[-1].json["stream_options"] == {"include_usage": True}
        for line in gateway.requests(5):
            assert [line[f"{kind}_tokens"] for kind in ("cached", "computed", "generated")] == ["64", "36", "5"], line
        send(gateway, "/secret?secret")
        send(gateway, "/v1/users/secret")
        assert sorted(line["status"] for line in gateway.requests(7)) == ["200"] * 6 + ["404"]
        expected = {
            'cached_tokens_total{tenant="default"}': 320,
            'computed_tokens_total{tenant="default"}': 180,
            'generated_tokens_total{tenant="default"}': 25,
            'requests_total{route="messages",status="200"}': 1,
            'request_duration_seconds_count{route="other"}': 1,
            'errors_total{code="unknown_url"}': 1,
        } | dict.fromkeys(["running_requests", "buffered_bytes", "connections"], 0)
        eventually(lambda: expected.items() <= gateway.metrics().items())
        assert "secret" not in gateway.log() + gateway.scrape()
        listed = re.findall(
            r"(?m)^\| `(kvkeep_gateway_\w+)` \| (\w+)", (REPOSITORY / "docs/reference/metrics.md").read_text()
        )
        assert set(listed) == set(re.findall(r"# TYPE (\w+) (\w+)", gateway.scrape()))


def test_a_stream_that_fails_or_is_left_does_not_count_as_a_success(engine, server):
    with Monitored(engine.url, server.endpoint) as gateway:
        engine.say("a", CRASH)
        assert send(gateway, "/v1/responses", {"input": "hi", "stream": True}).start == 200
        engine.say("a", WAIT)
        with gateway.client().chat.completions.create(**CHAT, stream=True):
            assert gateway.metrics()["buffered_bytes"] >= 256 << 10
        assert [line["status"] for line in gateway.requests(2)] == ["502", "499"] and engine.cancelled.wait(30)


@pytest.mark.parametrize("has_tenants", [False, True])
def test_trace_headers_reach_the_engine_on_every_route(recorder, server, tmp_path, has_tenants):
    key = {"x-api-key": token(tmp_path / "tokens", "ada")}
    flags = [*Sqlite(tmp_path).flags, *["--tokens-file", tmp_path / "tokens"] * has_tenants]
    posted = ("chat/completions", "completions", "embeddings", "messages", "messages/count_tokens")
    bodies = dict.fromkeys(posted, CHAT) | dict.fromkeys(["models", "models/m", *["other"] * (not has_tenants)])
    history = [*CHAT["messages"], {"role": "assistant", "content": "Hello."}]
    bodies |= {route: {"model": MODEL, "input": history} for route in ("responses", "responses/compact")}
    recorder.replies["/v1/models"] = 200, {}, {"data": [{"id": MODEL}]}
    with Monitored(recorder.url, server.endpoint, *flags) as gateway:
        for route, body in bodies.items():
            recorder.requests.clear()
            assert send(gateway, f"/v1/{route}", body, TRACE | key).headers["X-Request-ID"] == "r-1"
            assert {name: recorder.requests[-1].headers[name] for name in TRACE} == TRACE, route
        logged = {(line["id"], line["trace"], line["tenant"]) for line in gateway.requests(len(bodies))}
        assert logged == {("r-1", "ab" * 16, "ada" if has_tenants else "default")}
        made = send(gateway, "/v1/models", None, key).headers["X-Request-ID"]
        assert made == recorder.requests[-1].headers["X-Request-ID"] != "r-1"


def test_only_the_log_names_the_address_of_what_is_down():
    with Server() as server, Gateway(f"http://{server.host}:8000", server.tcp) as gateway:
        server.kill()
        replies = [send(gateway, route, {}) for route in ("/v1/conversations", "/v1/messages", "/props")]
        assert [reply.start for reply in replies] == [503, 502, 502]
        assert not any(server.host.encode() in reply.body for reply in replies)
        assert re.search(f"a request has failed.*{server.host}", gateway.log())


def test_the_errors_of_a_router_lose_their_addresses(recorder, proxy):
    text = "At 12:30, std::bad 1.5 from {}, {}.\n{} é{} [{}]"
    named = ("http://pod.example/v1", "192.0.2.1:80", "pod-1:8000", "[2001:db8::1]:80", "192.0.2.7")
    error = {"error": {"message": text.format(*named), "code": 500}}
    expected = text.format(*["(address)"] * 5)
    for status, body in [(500, error), (200, stream_of(error))]:
        recorder.replies = dict.fromkeys(["/v1/chat/completions", "/v1/messages"], (status, {}, body))
        for route in ("chat/completions", "messages", "responses"):
            reply = send(proxy, f"/v1/{route}", {"model": MODEL, "input": "hi"})
            assert expected in (reply.events or [reply.json])[0]["error"]["message"], route
