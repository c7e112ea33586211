"""`kvkeep` leads to every program, both as the script of the Python package and as the program of the other packages."""

import contextlib
import json
import os
import re
import shutil
import subprocess
import sys

import pytest
from testbed import Process, eventually, program
from testbed.process import clean_environment

SCRIPT = [sys.executable, "-m", "kvkeep"]
NATIVE = [program("kvkeepctl").with_name("kvkeep")]


@pytest.fixture(scope="module", autouse=True)
def native(tmp_path_factory):
    """The programs of a wheel have no `kvkeep` among them, so they get the link of the other packages."""
    if not NATIVE[0].exists():
        NATIVE[0] = tmp_path_factory.mktemp("bin") / "kvkeep"
        NATIVE[0].symlink_to(program("kvkeepctl"))


def run(*command, code=0, **variables):
    environment = {name: value for name, value in os.environ.items() if name != "KVKEEP_ENDPOINT"} | variables
    done = subprocess.run(command, env=environment, capture_output=True, text=True, timeout=120, check=False)
    assert done.returncode == code, done.stdout + done.stderr
    return done.stdout + done.stderr


def script(folder, command):
    (folder / "kvkeep").write_text(f'#!/bin/sh\nexec {" ".join(map(str, command))} "$@"\n')
    (folder / "kvkeep").chmod(0o755)
    return f"{NATIVE[0].parent}:{folder}"


def test_one_help_lists_all_commands_and_each_is_named_as_it_was_typed(tmp_path):
    overview = run(*SCRIPT, "--help")
    path = script(tmp_path, SCRIPT)
    assert overview == run(*NATIVE, "--help") and "\nGet started:\n  serve " in overview
    listed = r"(?m)^  ([a-z-]+)  +[A-Z]"
    names = set(re.findall(listed, overview))
    released = set(re.findall(listed, run(program("kvkeepctl"), "--help")))
    assert names > released - {"help"} | {"serve", "chat", "server", "gateway", "agent", "plan", "bench"}
    for name in sorted(names):
        text = run(*NATIVE, "help", name, PATH=path)
        assert re.search(rf"(?mi)^usage: kvkeep {name}\b", text), text
        assert not re.search(r"(?m)^  kvkeep[^ ]", text), text
    assert "\n  kvkeepctl session list" in run(program("kvkeepctl"), "session", "--help")


@pytest.mark.parametrize(
    ("new", "old", "code"),
    [
        ("server config sample", "kvkeepd config sample", 0),
        ("server --config /nonexistent config check", "kvkeepd --config /nonexistent config check", 1),
        ("plan --list", "kvkeep-bench plan --list", 0),
        ("gateway --version", "kvkeep-gateway --version", 0),
        ("--json --endpoint unix:/nonexistent fsck", "kvkeepctl --json --endpoint unix:/nonexistent fsck", 3),
    ],
)
def test_a_command_has_the_output_and_exit_code_of_its_program(new, old, code):
    name, *words = old.split()
    expected = run(program(name), *words, code=code, KVKEEP_LOG="error")
    assert run(*SCRIPT, *new.split(), code=code, KVKEEP_LOG="error") == expected


def test_a_wrong_command_line_gets_the_next_step():
    assert "'plan'" in run(*NATIVE, "plann", code=2)
    assert "write them after it" in run(*NATIVE, "--json", "agent", "probe", code=2)
    assert "is no GGUF file" in run(*SCRIPT, "demo", __file__, code=1)


def test_what_an_installation_lacks_is_named(tmp_path):
    for path in (str(NATIVE[0].parent), script(tmp_path, NATIVE)):
        for command in ("serve", "chat", "check", "demo"):
            assert "needs the Python package" in run(*NATIVE, command, "x", code=1, PATH=path)
        for command in ("serve", "chat", "check"):
            text = run(*NATIVE, "help", command, PATH=path)
            assert f"Usage: kvkeep {command} " in text and "needs the Python package" in text
    alone = shutil.copy(program("kvkeepctl"), tmp_path / "kvkeep")
    assert "needs kvkeep-agent" in run(alone, "agent", "probe", code=1, PATH="")
    os.unlink(alone)


def test_the_man_pages_have_the_flags_of_the_other_programs(tmp_path):
    run(*NATIVE, "man", tmp_path)
    for name, flag in {"server": "listen", "gateway": "engine", "plan": "workload", "session-list": "prefix"}.items():
        assert rf"\-\-{flag}" in (tmp_path / f"kvkeep-{name}.1").read_text()


def test_the_doctor_checks_package_machine_and_a_private_server(tmp_path):
    # The folder in memory would be needed only for a further server.
    words = ["doctor", f"local:{tmp_path}?dram=64MiB&nvme=off&idle=5", "--json", "--dram-dir=/proc"]
    levels = {check["name"]: check["level"] for check in json.loads(run(*SCRIPT, *words))["checks"]}
    assert [levels[name] for name in ("Python package", "endpoint", "memory folder")] == ["ok", "ok", "warn"]
    assert "bad   endpoint" in run(*NATIVE, "doctor", "local:/proc/none", "--timeout=0", code=1)


@pytest.mark.parametrize(("version", "level"), [("0.36.0+cpu", "ok"), ("0.9.0", "warn"), (None, "warn")])
def test_the_doctor_warns_about_an_engine_that_was_not_tested(version, level, tmp_path):
    (tmp_path / "vllm.py").write_text("raise SystemExit('importing an engine is too slow')")
    if version:
        (tmp_path / "vllm-0.dist-info").mkdir()
        (tmp_path / "vllm-0.dist-info/METADATA").write_text(f"Name: vllm\nVersion: {version}\n")
    path = f"{tmp_path}:{os.environ['PYTHONPATH']}"
    checks = json.loads(run(*SCRIPT, "doctor", "--offline", "--json", PYTHONPATH=path))["checks"]
    assert [check["level"] for check in checks if check["name"] == "engines"] == [level]


def test_the_doctor_waits_for_a_server_that_starts(own):
    own.kill()
    with subprocess.Popen([*NATIVE, "doctor", own.endpoint, "--timeout=2min"]) as doctor:
        own.start()
    assert doctor.returncode == 0


def test_the_server_of_serve_is_found_among_others_while_the_command_runs(server, own, tmp_path):
    (tmp_path / "vllm/entrypoints/cli").mkdir(parents=True)
    engine = "import signal\ndef main():\n    print('serving', flush=True)\n    signal.pause()"
    (tmp_path / "vllm/entrypoints/cli/main.py").write_text(engine)
    state = {"XDG_STATE_HOME": str(tmp_path)}
    variables = state | {"PYTHONPATH": f"{tmp_path}:{os.environ['PYTHONPATH']}", "KVKEEP_KVKEEPD": program("kvkeepd")}

    def serve(folder):
        command = [*SCRIPT, "serve", "model", f"--endpoint=local:{folder.name}"]
        return running.enter_context(
            Process(*command, ready="serving", environment=variables, cwd=folder.parent)
        ).start()

    def found(*flags):
        environment = clean_environment() | state
        done = subprocess.run([*NATIVE, "status", "--json", *flags], env=environment, capture_output=True, check=False)
        return done.stdout and json.loads(done.stdout)["data_dir"]

    with contextlib.ExitStack() as running:
        first = serve(own.data)
        assert (found(), found("--endpoint", server.endpoint)) == (str(own.data), str(server.data))
        assert "using that of `kvkeep serve`" in run(*SCRIPT, "tier", "list", **state)
        serve(server.data)
        offered = re.findall(r"  kvkeep --endpoint (\S+) status", run(*NATIVE, "status", code=2, **state))
        assert offered == sorted([own.endpoint, server.endpoint])
        first.kill()
        eventually(lambda: found() == str(server.data))
