"""`kvkeep serve MODEL --conversations` with the real llama-server. tests/engines/vllm/test_vllm_gateway.py has vLLM."""

import io
import json
import os
import re
import signal
import socket
import ssl
import subprocess
import sys
from http.client import HTTPSConnection
from pathlib import Path

import openai
import pytest
from databases import PASSWORD
from kvkeep.__main__ import main
from llama_stack import text
from programs import LlamaServer, Server, eventually, http, llama
from testbed import Process, StartError, own_host, program
from tiny_models import write_model

pytestmark = pytest.mark.llama


class Serve(Process):
    def __init__(self, model):
        super().__init__(ready="gateway +ready at")
        self.model = model
        self.host = own_host()
        self.folder = self.temporary_folder()
        self.url = f"http://{self.host}:8100/v1"
        self.sizes = ["--dram=64MiB", "--nvme=256MiB"]
        self.flags = ["--conversations", "--host", self.host]
        path = f"{program('kvkeepd').parent}:{Path(llama('server')).parent}:{os.environ['PATH']}"
        self.environment = dict(LlamaServer.economy) | {"PATH": path}
        self.environment |= {"XDG_DATA_HOME": self.folder, "XDG_CACHE_HOME": self.folder}

    def command(self):
        flags = ["--offline", "-t", 1, "-c", 2048, "--gateway", "lookup_timeout=20s"]
        return [sys.executable, "-m", "kvkeep", "serve", self.model, *self.sizes, *flags]

    def programs(self):
        """Returns the ids of the processes that have inherited this command's environment."""
        found = {}
        marks = {b"--listen=": "gateway", b"--slot-save-path": "engine", b"--detached": "server"}
        for process in Path("/proc").glob("[0-9]*"):
            try:
                command = (process / "cmdline").read_bytes()
                for mark, name in marks.items():
                    if mark in command and f"={self.folder}\0".encode() in (process / "environ").read_bytes():
                        found[name] = int(process.name)
            except OSError:
                continue
        return found

    def engine_flag(self, name):
        return re.search(rf"{name} (\S+)", self.output())[1]

    def client(self, key="none", **options):
        connections = openai.DefaultHttpxClient(trust_env=False, **options)
        return openai.OpenAI(base_url=self.url, api_key=key, max_retries=0, http_client=connections)

    def close(self):
        self.stop()
        super().close()


@pytest.fixture(scope="module")
def model(tmp_path_factory):
    # Ollama's store also has GGUF files without their suffix.
    path = tmp_path_factory.mktemp("models") / "tiny model"
    write_model(path)
    return path


@pytest.fixture
def serve(model):
    with Serve(model) as serve:
        yield serve


def say(client, conversation, words, tokens=4, **more):
    more |= {"max_output_tokens": tokens, "temperature": 0, "extra_body": {"ignore_eos": True}}
    return client.responses.create(conversation=conversation, input=words, **more)


def test_ctrl_c_finishes_the_turn_and_stops_everything_and_a_restart_continues_from_the_cache(serve):
    client = serve.start("--persistent").client()
    assert set(serve.programs()) == {"gateway", "engine", "server"}
    eventually(lambda: "the KV cache is in namespace" in serve.log())
    conversation = client.conversations.create().id
    events = say(client, conversation, text(1, 600), 200, stream=True)
    serve.process.send_signal(signal.SIGINT)
    first = list(events)[-1].response.usage
    assert (first.output_tokens, serve.process.wait(90), serve.programs()) == (200, 0, {})
    assert not Path(serve.engine_flag("--slot-save-path")).exists() and "Traceback" not in serve.log()
    assert (serve.folder / "kvkeep/conversations.db").read_bytes().startswith(b"SQLite")

    serve.start("--persistent")
    eventually(lambda: "the KV cache is in namespace" in serve.log())
    assert say(client, conversation, "And?").usage.input_tokens_details.cached_tokens >= first.input_tokens


def test_an_answer_that_outlasts_the_default_arrives_within_a_longer_shutdown_timeout(serve):
    client = serve.start("--shutdown-timeout", 600).client()
    conversation = client.conversations.create().id
    events = say(client, conversation, "Write.", 1500, stream=True)
    os.kill(engine := serve.programs()["engine"], signal.SIGSTOP)
    serve.process.terminate()
    with pytest.raises(subprocess.TimeoutExpired):
        serve.process.wait(22)
    os.kill(engine, signal.SIGCONT)
    assert (list(events)[-1].response.usage.output_tokens, serve.process.wait(90)) == (1500, 0)
    serve.start()
    assert len(client.conversations.items.list(conversation).data) == 2


def test_a_killed_command_leaves_no_program_and_a_killed_server_returns(serve):
    # Without vLLM, a GGUF model needs no flag.
    serve.flags.remove("--conversations")
    client = serve.start().client()
    conversation = client.conversations.create().id
    slots = Path(serve.engine_flag("--slot-save-path"))
    os.kill(server := serve.programs()["server"], signal.SIGKILL)
    say(client, conversation, "One")
    eventually(lambda: serve.programs().get("server", server) != server)
    serve.kill()
    eventually(lambda: not serve.programs())
    serve.start()
    assert len(client.conversations.items.list(conversation).data) == 2 and not slots.exists()


@pytest.mark.parametrize(("role", "name"), [("engine", "llama-server"), ("gateway", "kvkeep-gateway")])
def test_a_program_that_dies_is_named_and_stops_the_others(serve, role, name):
    os.kill(serve.start().programs()[role], signal.SIGKILL)
    assert (serve.process.wait(90), serve.programs()) == (1, {})
    assert f"{name} has ended by the signal 9" in serve.log()


def test_a_second_ctrl_c_kills_a_program_that_hangs(serve):
    os.kill(serve.start().programs()["gateway"], signal.SIGSTOP)
    serve.process.send_signal(signal.SIGINT)
    eventually(lambda: "Ctrl-C again" in serve.output())
    serve.process.send_signal(signal.SIGINT)
    assert serve.process.wait(45) == 0
    eventually(lambda: not serve.programs())


def test_a_server_that_another_engine_uses_stays(serve, model):
    with Serve(model) as other:
        server = serve.start().programs()["server"]
        other.start("--data-dir", serve.folder / "kvkeep", "--port=0")
        assert (serve.stop(), serve.programs()) == (0, {"server": server})
        assert http(re.search(r"ready at (\S+)", other.output())[1] + "/models")[0] == 200
    assert not serve.programs()


def test_keys_and_tls_guard_the_one_port_and_the_engine_accepts_only_the_gateway(serve, tmp_path):
    request = (
        f"req -x509 -newkey rsa:2048 -nodes -subj /CN=a -addext subjectAltName=IP:{serve.host} -out crt -keyout key"
    )
    subprocess.run(["openssl", *request.split()], cwd=tmp_path, check=True, capture_output=True)
    (tmp_path / "keys").write_text("# ours\r\nsecret-3 \r\n", encoding="utf-16")
    serve.flags += ["--ssl-cert-file", tmp_path / "crt", f"--ssl_keyfile={tmp_path}/key", "--port", 8200]
    serve.flags += ["--api-key", "secret-1", "secret-2", "--api-key-file", tmp_path / "keys"]
    serve.url = f"https://{serve.host}:8200/v1"
    trust = ssl.create_default_context(cafile=tmp_path / "crt")
    with Server() as server:
        serve.sizes = ["--endpoint", server.endpoint, "--database", tmp_path / "own.db"]
        conversation = serve.start().client("secret-1", verify=trust).conversations.create().id
        for key in ("secret-2", "secret-3"):
            assert say(serve.client(key, verify=trust), conversation, "Hello").usage.output_tokens == 4
        with pytest.raises(openai.AuthenticationError):
            serve.client(verify=trust).conversations.retrieve(conversation)
        assert http(f"http://127.0.0.1:{serve.engine_flag('--port')}/v1/completions", {"prompt": "a"})[0] == 401
        page = HTTPSConnection(serve.host, 8200, context=trust)
        page.request("GET", "/props", headers={"Authorization": "Bearer secret-1"})
        assert json.load(page.getresponse())["total_slots"] == 1
        commands = [Path(f"/proc/{process}/cmdline").read_text() for process in serve.programs().values()]
        assert "secret-" not in json.dumps([serve.log(), commands])
        assert serve.stop() == 0 and server.ctl("status") and (tmp_path / "own.db").exists()


def test_a_taken_port_shows_before_the_model_loads(serve):
    with socket.create_server((serve.host, 8100)), pytest.raises(StartError, match=f"cannot listen on {serve.host}"):
        serve.start()
    assert "llama-server" not in serve.output() and not serve.programs()


def test_a_repository_of_gguf_files_goes_to_llama_server_whose_failure_ends_the_start():
    with Serve("nobody/Tiny-GGUF:Q8_0") as serve:
        with pytest.raises(StartError, match="llama-server has ended"):
            serve.start("--no-such-flag")
        assert serve.engine_flag("--hf-repo") == serve.model and not serve.programs()


def test_chat_finds_the_gateway_on_any_port(serve, monkeypatch, capsys):
    monkeypatch.setenv("XDG_STATE_HOME", str(serve.folder))
    monkeypatch.setattr("kvkeep._chat.DEFAULT_URL", serve.url)
    monkeypatch.setattr("sys.argv", ["kvkeep", "chat", "--max-tokens=2"])
    monkeypatch.setattr("sys.stdin", io.TextIOWrapper(io.BytesIO(b"Hello")))
    serve.start("--port=0")
    assert main() == 0 and "tokens in" in capsys.readouterr().err
    serve.kill()
    assert main() == 1 and f"no complete reply from {serve.url}" in capsys.readouterr().err


def test_the_demo_continues_from_disk_and_leaves_no_program(serve):
    with Process(sys.executable, "-m", "kvkeep", "demo", serve.model, environment=serve.environment) as demo:
        assert demo.start().process.wait(300) == 0 and "tokens were loaded from disk" in demo.output()
    assert not serve.programs()


def test_an_address_with_keywords_is_used_and_not_shown(serve, postgres):
    database = postgres.new_database()
    serve.environment |= {"KVKEEP_DATABASE": f"dbname={database.name} password={PASSWORD}"}
    serve.environment |= {"PGHOST": postgres.host, "PGUSER": "kvkeep"}
    serve.start().client().conversations.create()
    assert database.count("threads") == 1
    assert "in PostgreSQL" in serve.output() and PASSWORD not in serve.log()
