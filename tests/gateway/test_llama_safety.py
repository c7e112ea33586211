"""The cache of llama-server gives no wrong KV cache, keeps tenants apart, and costs only hits when something fails."""

import contextlib
import http.server
import json
import os
import signal
import subprocess
import threading
from http.client import HTTPConnection

import programs
import pytest
from llama_stack import ONE_SLOT, Stack, ask, continued, opening, text
from programs import Gateway, eventually, program
from tiny_models import write_adapter, write_model

pytestmark = pytest.mark.llama

QUESTION = opening(text(1, 500), "Who is there?")
CONNECTED = "the KV cache is in namespace"


@pytest.fixture
def plain(tmp_path):
    return write_model(tmp_path / "plain.gguf")


class Relay(http.server.ThreadingHTTPServer):
    """Stands between the gateway and the engine, and calls `before` and `after` with the action on a slot, or the path."""

    def __init__(self, engine):
        relay = self
        self.before = self.after = lambda action, name: None

        class Handler(http.server.BaseHTTPRequestHandler):
            def do_GET(self):
                body = self.rfile.read(int(self.headers.get("Content-Length", 0))) or None
                action = self.path.partition("?action=")[2]
                name = action and json.loads(body).get("filename")
                if name and not name.endswith(".slot"):
                    action = "length"
                relay.before(action or self.path, name)
                try:
                    with contextlib.closing(HTTPConnection(engine.host, 8000)) as connection:
                        connection.request(self.command, self.path, body)
                        reply = connection.getresponse()
                        content = reply.read()
                except OSError:
                    return
                relay.after(action, name)
                self.send_response(reply.status)
                self.end_headers()
                self.wfile.write(content)

            do_POST = do_GET

            def log_message(self, *_):
                pass

        super().__init__(("127.0.0.1", 0), Handler)
        threading.Thread(target=self.serve_forever, args=[0.01], daemon=True).start()

    @classmethod
    def insert(cls, stack):
        relay = stack.enter_context(cls(stack.engine))
        stack.callback(relay.shutdown)
        stack.gateway.kill()
        stack.gateway.flags[1] = f"http://127.0.0.1:{relay.server_port}"
        return relay


@pytest.mark.parametrize("change", ["weights", "--rope-freq-base 50000", "--rope-scaling yarn --rope-scale 4"])
def test_an_engine_that_restarts_with_a_change_gets_its_own_cache(plain, change):
    with Stack(plain) as stack:
        first = ask(stack.gateway, QUESTION)
        eventually(lambda: stack.namespaces().get("plain", 0) > first.slot_tokens // 32)
        stack.engine.kill()
        if change == "weights":
            write_model(plain, seed=1)
        else:
            stack.engine.flags += change.split()
        stack.engine.start()
        changed = ask(stack.gateway, QUESTION)
        assert changed.cached_tokens == 0
        stack.restart_engine()
        assert ask(stack.gateway, continued(QUESTION, changed)).cached_tokens == changed.slot_tokens
        write_model(plain)
        stack.restart_engine(*ONE_SLOT)
        assert ask(stack.gateway, continued(QUESTION, first)).cached_tokens == first.slot_tokens
        assert len(stack.namespaces()) == 2


@pytest.mark.parametrize("moment", ["restore", "save"])
def test_a_restart_with_other_weights_just_before_an_action_mixes_nothing(plain, tmp_path, moment):
    other = write_model(tmp_path / "other.gguf", seed=1)
    has_swapped = threading.Event()

    def swap(action, name):
        if action == moment and "probe" not in name and not has_swapped.is_set():
            stack.engine.model = other
            stack.engine.restart()
            # The slot then has the very tokens that the gateway expects.
            ask(stack.engine, QUESTION)
            has_swapped.set()

    with Stack(plain) as stack:
        expected = ask(stack.gateway if moment == "restore" else stack.engine, QUESTION)
        stack.restart_engine()
        Relay.insert(stack).before = swap
        stack.gateway.start()
        answer = ask(stack.gateway, QUESTION)
        assert has_swapped.wait(30)
        if moment == "restore":
            answer.assert_computed_like(ask(stack.engine, QUESTION, cache_prompt=False))
        stack.restart_engine(model=plain)
        ask(stack.gateway, QUESTION).assert_computed_like(expected)


def test_a_request_does_not_displace_a_slow_probe(plain):
    calls = []

    def delay(action, name):
        calls.append("probe" if "probe" in (name or "") else action)
        if "probe" in (name or ""):
            eventually(lambda: "/tokenize" in calls)

    with Stack(plain, ("--parallel", "2", "--ctx-size", "2048")) as stack:
        Relay.insert(stack).before = delay
        stack.gateway.start()
        eventually(lambda: "probe" in calls)
        ask(stack.gateway, QUESTION)
        stack.wait_for_log(CONNECTED)
        assert "probe" not in calls[calls.index("/v1/chat/completions") :]


def test_a_reply_with_far_fewer_hits_than_expected_is_counted(plain):
    def erase(action, _):
        if action == "/v1/chat/completions":
            programs.http(f"{stack.engine.url}/slots/0?action=erase", {})

    with Stack(plain) as stack:
        Relay.insert(stack).before = erase
        stack.gateway.start()
        first = ask(stack.gateway, QUESTION)
        ask(stack.gateway, continued(QUESTION, first))
        [warning] = stack.stop_gateway()
        assert f"the engine has reused 0 of {first.slot_tokens} tokens (case 1 " in warning


def test_a_miss_waits_for_no_slot_file(plain):
    with Stack(plain) as stack:
        actions = []
        Relay.insert(stack).before = lambda action, name: "probe" in (name or "") or actions.append(action)
        stack.gateway.start()
        for seed in range(4):
            ask(stack.gateway, opening(text(seed, 200), "Why?"))
        stack.stop_gateway()
        assert actions.count("save") == 4


def test_a_lookup_is_given_up_after_its_timeout(plain):
    with Stack(plain, gateway_flags=["--lookup-timeout", "70ms"]) as stack:
        stack.wait_for_log(CONNECTED)
        stack.server.pause()
        ask(stack.gateway, QUESTION)
        # On a busy machine, the wait for the namespace has already ended, which is twice as long.
        assert any(f"has not answered within {time}ms" in stack.gateway.log() for time in (70, 140))


def test_weights_that_change_under_a_running_engine_end_its_cache(plain, tmp_path):
    with Stack(plain) as stack:
        stack.wait_for_log(CONNECTED)
        write_model(tmp_path / "next.gguf", seed=1).replace(plain)
        ask(stack.gateway, QUESTION)
        stack.wait_for_log("has changed since the engine loaded it")
        assert stack.namespaces() == {"plain": 0}


def test_a_chown_under_a_running_engine_only_pauses_its_cache(plain):
    with Stack(plain) as stack:
        stack.wait_for_log(CONNECTED)
        os.chown(plain, -1, plain.stat().st_gid)
        ask(stack.gateway, QUESTION)
        stack.wait_for_log("the cache pauses until the file was read again")
        eventually(lambda: ask(stack.gateway, QUESTION) and stack.namespaces()["plain"] > 0)


def test_dropped_blocks_are_stored_again_in_the_same_namespace(plain):
    with Stack(plain) as stack:
        first = ask(stack.gateway, QUESTION)
        eventually(lambda: stack.namespaces().get("plain", 0) > first.slot_tokens // 32)
        stack.server.ctl("namespace", "drop-blocks", "plain", "--yes")
        second = ask(stack.gateway, continued(QUESTION, first))
        stack.restart_engine()
        assert ask(stack.gateway, continued(continued(QUESTION, first), second)).cached_tokens == second.slot_tokens
        assert list(stack.namespaces()) == ["plain"]


def test_an_unknown_version_of_the_file_is_not_stored(plain):
    def rewrite(action, name):
        if action == "save":
            with open(stack.engine.slot_dir / name, "r+b") as file:
                file.seek(4)
                file.write((99).to_bytes(4, "little"))

    with Stack(plain) as stack:
        Relay.insert(stack).after = rewrite
        stack.gateway.start()
        ask(stack.gateway, QUESTION)
        assert any("version 99" in line for line in stack.stop_gateway())
        assert not any(stack.namespaces().values())


@pytest.mark.parametrize("keep", [0, -1])
def test_a_shifted_context_is_not_stored(plain, keep):
    with Stack(plain, ("--parallel", "1", "--ctx-size", "768", "--context-shift")) as stack:
        answer = ask(stack.gateway, QUESTION, max_tokens=300, n_keep=keep)
        assert answer.slot_tokens > 768
        stack.stop_gateway()
        assert stack.namespaces() == {"plain": -(-answer.prompt_tokens // 32) if keep else 0}


def test_a_long_answer_without_a_shift_is_stored(plain):
    with Stack(plain, ("--parallel", "1", "--ctx-size", "768")) as stack:
        answer = ask(stack.gateway, QUESTION, max_tokens=180)
        stack.restart_engine()
        assert ask(stack.gateway, continued(QUESTION, answer)).cached_tokens == answer.slot_tokens


@pytest.mark.parametrize(("tokens", "is_stored"), [(180, True), (300, False)])
def test_a_long_response_is_stored_unless_it_was_shifted(plain, tokens, is_stored):
    with Stack(plain, ("--parallel", "1", "--ctx-size", "768", "--context-shift", "--keep", "-1")) as stack:
        usage = stack.gateway.client().responses.create(input=QUESTION, max_output_tokens=tokens, temperature=0).usage
        assert usage.output_tokens == tokens
        stack.stop_gateway()
        assert stack.namespaces() == {"plain": -(-(usage.total_tokens - 1 if is_stored else usage.input_tokens) // 32)}


def test_a_prompt_beyond_the_context_is_refused_without_a_restore(plain):
    with Stack(plain) as stack:
        first = ask(stack.gateway, QUESTION)
        stack.restart_engine()
        actions = []
        Relay.insert(stack).before = lambda action, name: "probe" in (name or "") or actions.append(action)
        stack.gateway.start()
        body = {"model": "m", "messages": continued(QUESTION, first, text(2, 2048))}
        status, reply = programs.http(f"{stack.gateway.url}/chat/completions", body)
        assert (status, reply["error"]["type"], "restore" in actions) == (400, "exceed_context_size_error", False)
        ask(stack.gateway, continued(QUESTION, first))
        assert "restore" in actions


def test_an_engine_with_an_adapter_has_no_persistent_cache(plain, tmp_path):
    with Stack(plain, (*ONE_SLOT, "--lora", write_adapter(tmp_path / "adapter.gguf"))) as stack:
        ask(stack.gateway, QUESTION, lora=[{"id": 0, "scale": 0.5}])
        assert any("LoRA" in line for line in stack.stop_gateway())
        assert stack.namespaces() == {}


def test_tenants_share_neither_blocks_nor_slots_even_through_two_gateways(plain, tmp_path):
    flags = ["--tokens-file", tmp_path / "tokens"]
    command = [program("kvkeepctl"), "token", "create", "--role", "write", "--file", tmp_path / "tokens"]
    ada, bob, eve = (subprocess.check_output([*command, name], text=True).strip() for name in ("ada", "bob", "eve"))
    with Stack(plain, gateway_flags=flags, server_flags=flags) as stack:
        one = stack.gateway
        other = stack.add_gateway(*flags)
        first = ask(one, QUESTION, ada)
        assert ask(one, QUESTION, bob).cached_tokens == 0
        secret = opening(text(2, 500), "Who is there?")
        ask(other, secret, ada)
        # For all that this gateway remembers, the slot is still Bob's.
        assert ask(one, secret, bob).cached_tokens < 32
        # A refused request leaves Bob's tokens in the slot.
        refused = {"model": "m", "messages": secret, "max_tokens": 1, "response_format": {"type": "none"}}
        assert programs.http(f"{one.url}/chat/completions", refused, {"Authorization": f"Bearer {eve}"})[0] >= 400
        assert ask(one, secret, eve, id_slot=0, cache_prompt=True).cached_tokens == 0
        assert ask(other, continued(QUESTION, first), ada).cached_tokens == first.slot_tokens
        stack.server.kill()
        assert ask(one, QUESTION, eve).cached_tokens == 0
        assert ask(other, continued(QUESTION, first), eve).cached_tokens == first.slot_tokens


@pytest.mark.parametrize("failure", [signal.SIGKILL, signal.SIGSTOP])
def test_without_kvkeep_the_engine_keeps_its_own_cache_until_it_is_back(plain, failure):
    other = opening(text(2, 500), "Why?")
    with Stack(plain, gateway_flags=["--lookup-timeout", "3s"]) as stack:
        stack.wait_for_log(CONNECTED)
        stack.server.process.send_signal(failure)
        ask(stack.gateway, opening("Be brief.", text(3, 100)))
        stack.wait_for_log("prompts are computed without KVKeep")
        first = ask(stack.gateway, QUESTION)
        ask(stack.gateway, other)
        assert ask(stack.gateway, continued(QUESTION, first)).cached_tokens == first.slot_tokens
        assert stack.gateway.log().count("prompts are computed without KVKeep") == 1
        stack.server.restart()
        stack.wait_for_log(CONNECTED, times=2)
        answer = ask(stack.gateway, other)
        stack.restart_engine()
        assert ask(stack.gateway, continued(other, answer)).cached_tokens == answer.slot_tokens


def damage(server, pattern):
    """Changes these bytes on the server's disk."""
    assert server.stop() == 0
    server.lose_memory()
    changed = 0
    for path in (server.folder / "data").rglob("*"):
        if path.is_file() and (offset := path.read_bytes().find(pattern)) >= 0:
            with open(path, "r+b") as file:
                changed += os.pwrite(file.fileno(), bytes(len(pattern)), offset)
    assert changed
    server.start()


@pytest.mark.parametrize("kind", ["plain", "hybrid"])
def test_damage_on_the_disk_leads_to_a_shorter_hit(tmp_path, kind):
    with Stack(write_model(tmp_path / "model.gguf", kind), nvme="64MiB") as stack:
        first = ask(stack.gateway, QUESTION)
        saved = programs.http(f"{stack.engine.url}/slots/0?action=save", {"filename": "copy"})
        assert saved[1]["n_saved"] == first.slot_tokens
        # The last bytes before the checkpoints are those of the state, or of the last token's values.
        last = (stack.engine.slot_dir / "copy").read_bytes().partition(b"SCKP\1")[0][-64:]
        stack.stop_gateway()
        damage(stack.server, last)
        stack.restart_engine()
        answer = ask(stack.gateway, continued(QUESTION, first))
        assert len(QUESTION[0]["content"]) < answer.cached_tokens < first.slot_tokens
        answer.assert_computed_like(ask(stack.engine, continued(QUESTION, first), cache_prompt=False))


@pytest.mark.parametrize(
    ("folder", "advice"), [("", "must be the engine's --slot-save-path"), ("gone", "No such file")]
)
def test_a_wrong_slot_folder_is_reported_and_costs_only_hits(plain, tmp_path, folder, advice):
    with Stack(plain, gateway_flags=["--slot-dir", tmp_path / folder]) as stack:
        assert ask(stack.gateway, QUESTION).text == ask(stack.engine, QUESTION, cache_prompt=False).text
        assert advice in stack.gateway.log()


def test_weights_that_the_gateway_cannot_read_need_a_name(plain):
    with Stack(plain) as stack:
        stack.gateway.kill()
        plain.unlink()
        stack.gateway.start()
        ask(stack.gateway, QUESTION)
        assert "--weights-id" in stack.gateway.log()
        named = stack.add_gateway("--weights-id", "first", "--namespace", "named")
        ask(named, QUESTION)
        eventually(lambda: stack.namespaces().get("named"))


def test_the_files_of_a_killed_gateway_are_removed(plain):
    answered = threading.Event()

    def kill(action, name):
        if action == "save" and "probe" not in name and answered.wait(30):
            stack.gateway.kill()

    with Stack(plain) as stack:
        Relay.insert(stack).before = kill
        stack.gateway.start()
        ask(stack.gateway, QUESTION)
        answered.set()
        eventually(stack.slot_files)
        with Gateway(stack.engine.url, stack.server.endpoint, "--slot-dir", stack.engine.slot_dir):
            eventually(lambda: not stack.slot_files())
