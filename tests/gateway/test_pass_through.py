"""Which requests reach the engine, and that they and their replies arrive unchanged."""

import gzip
import itertools
import json
import random
import socket
import subprocess
import zlib

import pytest
import zstandard
from programs import Gateway
from raw_http import send, stream_of
from test_safety import CHAT, token
from testbed import eventually, seeds
from testbed.process import StartError

PREFLIGHT = {"Access-Control-Request-Method": "POST", "Access-Control-Request-Headers": "x-api-key"}


def test_other_routes_pass_with_their_queries_headers_and_bytes(recorder, proxy):
    upload = random.Random(1).randbytes(300_000)
    page = gzip.compress(b"<html>")
    headers = {
        "Content-Type": "multipart/form-data; boundary=x",
        "Accept-Encoding": "gzip",
        "Authorization": "Bearer k",
    }
    answered = {"Content-Encoding": "gzip", "ETag": "1", "Cross-Origin-Opener-Policy": "same-origin"}
    for method, target in [
        ("POST", "/v1/audio/transcriptions"),
        ("POST", "/v1/responses/render"),
        ("POST", "/slots/0?action=erase"),
        ("PUT", "/new/route/?a=b%20c&a=%2F"),
        ("DELETE", "/v1/stream/1::org%2Fmodel"),
        ("GET", "/metrics"),
        ("GET", "/"),
    ]:
        body = None if method == "GET" else upload
        recorder.replies[target] = (207, answered, page)
        reply = send(proxy, target, body, headers, method)
        got = recorder.requests.pop()
        assert (got.start, got.body, reply.start, reply.body) == (f"{method} {target}", body or b"", 207, page)
        assert {name: got.headers[name] for name in headers} == headers
        assert {name: reply.headers[name] for name in answered} == answered
    recorder.replies["/docs/"] = 307, {"Location": f"{recorder.url}/docs"}, {}
    assert send(proxy, "/docs/").headers["Location"] == "/docs"


def test_a_stream_is_the_same_wherever_its_chunks_end(recorder, proxy):
    deltas = [{"content": 'é "error" [DONE]'}, {"tool_calls": [{"index": 0}]}, {}]
    stream = stream_of(*({"choices": [{"delta": delta}]} for delta in deltas), {"usage": {"prompt_tokens": 1}})
    stream += b': ping\r\n\r\ndata: ["cache"]\n\ndata: [DONE]\n\nrest'
    for seed in seeds(30):
        cuts = [0, *sorted(random.Random(seed).sample(range(1, len(stream)), seed % 40)), len(stream)]
        recorder.replies["/chat/completions"] = 200, {}, [stream[a:b] for a, b in itertools.pairwise(cuts)]
        assert send(proxy, "/chat/completions", CHAT | {"stream": True}).body == stream, seed


def test_compressed_json_is_read_within_the_limit_of_a_body(recorder, server):
    with Gateway(recorder.url, server.endpoint, "--max-body-bytes", "100KiB") as gateway:

        def status(encoding, body):
            return send(gateway, "/tokenize", body, {"Content-Encoding": encoding}).start

        for name, compress in {"gzip": gzip.compress, "deflate": zlib.compress, "zstd": zstandard.compress}.items():
            text = json.dumps({"content": name.ljust(90_000)}).encode()
            assert status(name, compress(text)) == 200
            got = [request for request in recorder.requests if request.start == "POST /tokenize"][-1]
            assert (json.loads(got.body), got.headers["Content-Encoding"]) == (json.loads(text), None)
            assert [status(name, compress(body)[:end]) for body, end in ((text, 20), (text * 9, None))] == [400, 413]
        assert (status("br", b"\x0b"), status("UTF-8", b"{}")) == (415, 200)


def test_the_answers_to_several_prompts_are_counted_together(recorder, proxy):
    answers = [{"timings": {"cache_n": n, "prompt_n": 10 * n, "predicted_n": 100 * n}} for n in (1, 2)]
    recorder.replies["/completion"] = 200, {}, json.dumps(answers).encode()
    assert json.loads(send(proxy, "/completion", {"prompt": ["a", "b"]}).body) == answers
    eventually(lambda: "cached_tokens=3 computed_tokens=30 generated_tokens=300" in proxy.log())


def test_a_websocket_is_tunnelled(recorder, proxy):
    recorder.replies["/v1/realtime"] = 101, {"Connection": "Upgrade", "Upgrade": "websocket"}, b""
    with socket.create_connection((proxy.host, 8100), timeout=30) as connection, connection.makefile("rb") as lines:
        connection.sendall(b"GET /v1/realtime HTTP/1.1\r\nConnection: Upgrade\r\nUpgrade: websocket\r\n\r\n")
        assert b" 101 " in lines.readline() and b"upgrade: websocket\r\n" in list(iter(lines.readline, b"\r\n"))
        connection.sendall(b"frame\n")
        assert lines.readline() == b"FRAME\n"


def test_a_stopping_gateway_waits_for_a_websocket(recorder, server):
    recorder.replies["/v1/realtime"] = 101, {"Connection": "Upgrade", "Upgrade": "websocket"}, b""
    with Gateway(recorder.url, server.endpoint, "--shutdown-timeout=1h") as stopping:
        with socket.create_connection((stopping.host, 8100), timeout=30) as client, client.makefile("rb") as lines:
            client.sendall(b"GET /v1/realtime HTTP/1.1\r\nConnection: Upgrade\r\nUpgrade: websocket\r\n\r\n")
            assert b"upgrade: websocket\r\n" in list(iter(lines.readline, b"\r\n"))
            stopping.process.terminate()
            with pytest.raises(subprocess.TimeoutExpired):
                stopping.process.wait(1)
            client.sendall(b"frame\n")
            assert lines.readline() == b"FRAME\n"
        assert stopping.process.wait(60) == 0


def spellings(path):
    letter = ord(path[1])
    rest = path[2:]
    yield from (path, f"/{path}", f"{path}/", f"{path}%3Fa", f"{path}%00", f"{path};a", f"{path}%20")
    yield from (f"/{escape}{letter:x}{rest}" for escape in ("%", "%25", "%u00"))
    yield from (f"{start}{path}" for start in ("/.", "/%2e", "/a/..", "/a/%2E%2e", "/a\\..", "/tokenize%2f.."))
    yield f"/v1/models/../..{path}"


def test_no_spelling_reaches_a_route_that_disturbs_the_cache_or_is_the_gateways(recorder, server, tmp_path):
    with Gateway(recorder.url, server.endpoint, "--slot-dir", tmp_path) as gateway:
        assert "disturb the cache" in send(gateway, "/slots/0?action=restore", {}).json["error"]["message"]
        for path in ("/slots/0", "/reset_prefix_cache", "/update_weights_from_disk", "/v1/responses"):
            for target in spellings(path):
                assert send(gateway, target, {}).start in (400, 403, 404) and not recorder.requests, target
        assert send(gateway, "/slots").start == 200


def test_tenants_get_only_safe_routes_and_each_spelling_is_salted(recorder, server, tmp_path):
    key = {"x-api-key": token(tmp_path / "tokens", "ada"), "X-Conversation-Id": "1"}
    with Gateway(recorder.url, server.endpoint, "--tokens-file", tmp_path / "tokens") as gateway:
        for path in ("/slots", "/props", "/metrics", "/index.html", "/lora-adapters", "/invocations", "/v1/stream"):
            for target, body in itertools.product(spellings(path), (None, {})):
                assert send(gateway, target, body, key).start == 404, target
        assert {request.start for request in recorder.requests} <= {"GET /v1/models"}
        assert send(gateway, "/").start == 401
        for path in ("/v1/chat/completions", "/chat/completions", "/completion", "/infill", "/v1/rerank"):
            recorder.requests.clear()
            for target in spellings(path):
                send(gateway, f"{target}?a=1", CHAT | {"id_slot": 1}, key)
            assert {request.start for request in recorder.requests} == {f"POST {path}"}
            for request in recorder.requests:
                assert set(request.json) == {*CHAT, "cache_salt"} and not any(name in request.headers for name in key)
        assert [send(gateway, path, {}, key).start for path in ("/tokenize", "/v1/messages/count_tokens")] == [200, 200]


def test_only_local_and_named_pages_may_use_the_gateway(recorder, server):
    flags = ["--allow-origin", "HTTPS://Chat.example:443/, app://notes", "--allow-host", "Box.example:8100"]
    recorder.replies["/props"] = 200, {"Access-Control-Allow-Origin": "*"}, {}
    with Gateway(recorder.url, server.endpoint, *flags) as gateway:
        for origin in ("http://localhost:5173", "https://chat.example", "app://notes"):
            asked = send(gateway, "/v1/responses", None, {"Origin": origin} | PREFLIGHT, "OPTIONS")
            assert (asked.start, asked.headers["Access-Control-Allow-Headers"]) == (200, "x-api-key")
            replies = [send(gateway, path, None, {"Origin": origin}) for path in ("/props", "/health", "/v1/files")]
            assert all(each.headers.get_all("Access-Control-Allow-Origin") == [origin] for each in (asked, *replies))
        assert send(gateway, "/tokenize", {}, {"Host": "box.example:1", "Origin": "http://box.example:1"}).start == 200
        recorder.requests.clear()
        for origin in ("null", "http://chat.example", "https://chat.example.test", "http://localhost.test"):
            for method in ("OPTIONS", "POST"):
                reply = send(gateway, "/tools", None, {"Origin": origin} | PREFLIGHT, method)
                assert (reply.start, reply.headers["Access-Control-Allow-Origin"]) == (403, None)
        rebound = {"Host": "page.example", "Origin": "http://page.example"}
        image, link = ({"Sec-Fetch-Site": "cross-site", "Sec-Fetch-Mode": mode} for mode in ("no-cors", "navigate"))
        for headers in (rebound, image, link):
            assert send(gateway, "/props", None, headers).start == 403
        assert not recorder.requests and send(gateway, "/", None, link).start == 200
    for flag, value in [("--allow-origin", "chat.example"), ("--allow-host", "http://box"), ("--allow-host", "*.a")]:
        with pytest.raises(StartError, match="such as"):
            Gateway(recorder.url, server.endpoint, flag, value)


def test_a_key_without_tenants_guards_all_but_the_files_of_the_web_ui(recorder, server):
    with Gateway(recorder.url, server.endpoint, environment={"KVKEEP_API_KEY": "first, second"}) as gateway:
        assert {send(gateway, path).start for path in ("/", "/v1/health", "/bundle.js", "/_app/immutable/a.css")} == {
            200
        }
        for path in ("/props", "/v1/users/a.js", "/_app/../slots/a.js", "/slots%3F.js", "/v1/models"):
            assert {send(gateway, path, None, key).start for key in ({}, {"x-api-key": ""})} == {401}, path
        for key in (
            {"Authorization": "Bearer first"},
            {"Authorization": "first"},
            {"Authorization": "Bearer none", "x-api-key": "second"},
        ):
            assert send(gateway, "/props", None, key | {"Host": "box.example"}).start == 200
            assert not any(name in recorder.requests[-1].headers for name in key)
