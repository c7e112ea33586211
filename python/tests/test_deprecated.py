"""The names of KVKeep 0.1 work, with a warning. release_0_1/ lists everything that this release had."""

import ast
import inspect
import json
import os
import re
import socket
import subprocess
import sys
import tomllib
import urllib.request
from pathlib import Path

import kvkeep
import pytest
from conftest import blocks, eventually, prefix
from kvkeep import _deprecated
from kvkeep.connectors.options import StoreOptions

HERE = Path(__file__).parent
RELEASE = HERE / "release_0_1"
PAGE = (HERE.parents[1] / "docs/operation/upgrading-old-releases.md").read_text()


def listed(name):
    return [line.split() for line in (RELEASE / name).read_text().splitlines()[1:]]


def run(program, *arguments, **environment):
    command = [Path(os.environ["KVKEEP_KVKEEPD"]).with_name(program), *arguments]
    return subprocess.run(
        command, check=False, capture_output=True, text=True, timeout=120, env=os.environ | environment
    )


def renames(stderr):
    return re.findall(r"(\S+) is deprecated: use (\S+)$", stderr, re.MULTILINE)


def assert_documented(old, new):
    assert re.search(rf"^\|.*`{re.escape(old)}`.*\|.*`{re.escape(new)}`", PAGE, re.MULTILINE), (
        f"upgrading-old-releases.md lacks {old}"
    )


def shown(*arguments, **environment):
    result = run("kvkeepd", "config", "show", "--nvme-bytes", "1GiB", *arguments, **environment)
    assert result.returncode == 0, result.stderr
    return tomllib.loads(result.stdout), result.stderr


def test_every_old_command_is_accepted_and_the_help_hides_its_old_flags():
    for command in listed("commands.txt"):
        # Flags and values before `--help` are checked.
        result = run(*command, "--help")
        assert result.returncode == 0, (command, result.stderr)
        for flag in {word for word in command if word.startswith("--")} - set(re.findall(r"--[\w-]+", result.stdout)):
            assert re.search(f"warning: {flag}( \\w+)? is deprecated", result.stderr), (command, flag)
            assert f"`{flag}`" in PAGE


def test_old_flags_and_variables_set_the_new_settings(tmp_path):
    folder = tmp_path / "--arena-bytes=1"
    settings, stderr = shown("--arena-bytes=96MiB", "--arena-dir", folder, "--node-name=--arena-dir")
    assert (settings["dram"]["bytes"], settings["dram"]["dir"]) == ("96MiB", str(folder))
    assert settings["node_name"] == "--arena-dir"
    assert renames(stderr) == [("--arena-bytes", "--dram-bytes"), ("--arena-dir", "--dram-dir")]
    settings, stderr = shown(KVKEEP_ARENA_BYTES="80MiB", KVKEEP_ARENA_DIR=str(tmp_path))
    assert (settings["dram"]["bytes"], settings["dram"]["dir"]) == ("80MiB", str(tmp_path))
    assert renames(stderr) == [("KVKEEP_ARENA_BYTES", "KVKEEP_DRAM_BYTES"), ("KVKEEP_ARENA_DIR", "KVKEEP_DRAM_DIR")]
    assert "unknown" not in stderr
    assert shown("--dram-bytes", "96MiB", KVKEEP_ARENA_BYTES="80MiB")[0]["dram"]["bytes"] == "96MiB"
    settings, stderr = shown(KVKEEP_DRAM_BYTES="96MiB", KVKEEP_ARENA_BYTES="80MiB")
    assert settings["dram"]["bytes"] == "96MiB"
    assert "KVKEEP_ARENA_BYTES is deprecated and has no effect" in stderr


def test_every_old_setting_keeps_its_value(tmp_path):
    # Values that differ from the defaults, so that a setting that is ignored or swapped is noticed.
    text = (RELEASE / "kvkeep.toml").read_text()
    lines = enumerate(text.splitlines())
    changed = (re.sub(r"(?<=_max = )\d{3,}$", lambda m, n=n: str(int(m[0]) - n), line) for n, line in lines)
    (tmp_path / "old.toml").write_text(text := "\n".join(changed))
    settings, stderr = shown("--config", tmp_path / "old.toml")
    renamed = dict(renames(stderr))
    assert renamed.pop("[arena]") == "[dram]"
    for section, values in tomllib.loads(text).items():
        section = section.replace("arena", "dram")
        for name, value in values.items() if isinstance(values, dict) else ():
            new = renamed.get(f"{section}.{name}", name).removeprefix(f"{section}.")
            assert settings[section][new] == value, name
    for old, new in renamed.items():
        assert_documented(old.split(".")[1], new.split(".")[1])


def test_an_old_and_a_new_name_together_are_an_error(tmp_path):
    def refused(text, *arguments, **environment):
        (tmp_path / "file").write_text(text)
        result = run("kvkeepd", "config", "show", "--config", tmp_path / "file", *arguments, **environment)
        assert result.returncode != 0 and not result.stdout
        return result.stderr

    assert "keep only --dram-bytes" in refused("", "--dram-bytes=1GiB", "--arena-bytes", "1GiB")
    assert "keep only limits.max_runs" in refused("[limits]\nruns_max = 9\nmax_runs = 9")
    assert "keep only [dram]" in refused("[arena]\n[dram]")
    assert "line=3" in refused("[limits]\nruns_max = 9\nevents_max = 'many'")
    with pytest.raises(TypeError, match="keep only ranks"):
        kvkeep.Group(16, 4096, shards=2, ranks=2)
    with pytest.raises(ValueError, match="keep only weights_id"):
        StoreOptions.of({"revision": "a", "weights_id": "a"})


def test_old_flags_of_kvkeepctl_select_the_same_sessions(server, ns, tmp_path):
    ns.sessions.open("short")
    ns.sessions.open("long", durability="durable")
    for value, expected in ("cache", "short"), ("replicated", "long"), ("durable", "long"):
        result = run("kvkeepctl", "--endpoint", server.endpoint, "--json", "session", "list", "--class", value)
        assert [session["session_id"] for session in json.loads(result.stdout)["sessions"]] == [expected]
        assert "use --durability" in result.stderr
    result = run("kvkeepctl", "--endpoint", server.endpoint, "session", "export", "--complete", "long", tmp_path / "f")
    assert result.returncode == 0 and "--complete is deprecated and has no effect" in result.stderr


@pytest.mark.parametrize(
    ("arguments", "expected"),
    [
        ("match --calls=5", {"match": "lookup"}),
        ("replay --block-bytes 1 --shards 1", {"--block-bytes": "--part-bytes", "--shards": "--ranks"}),
        ("sessions --block-bytes 1", {}),
        ("sessions --block-bytes 1 --position-bytes 1", {"--block-bytes": "--part-bytes", "--position-bytes": "--block-bytes"}),
    ],
)  # fmt: skip
def test_flags_of_the_benchmarks_get_their_new_meaning(arguments, expected):
    result = run("kvkeep-bench", *arguments.split(), "--help")
    assert (result.returncode, dict(renames(result.stderr))) == (0, expected)


def test_old_metrics_have_the_values_of_the_new_ones(own):
    with socket.create_server(("127.0.0.1", 0)) as free:
        address = f"127.0.0.1:{free.getsockname()[1]}"
    own.kill()
    own.start("--metrics-listen", address)

    def scrape():
        direct = urllib.request.build_opener(urllib.request.ProxyHandler({}))
        return direct.open(f"http://{address}/metrics", timeout=30).read().decode()

    with own.namespace() as ns:
        assert ns.put_from(keys := prefix(3), blocks(3)).all_kept
        assert ns.lookup(keys, lease=60).prefix_blocks == 3
        expected = "\nkvkeep_positions 3\n", "\nkvkeep_leased_positions 3\n", "\nkvkeep_match_queries_total 1\n"
        text = eventually(lambda: all(line in scrape() for line in expected) and scrape())
    for old, new in re.findall(r"^# HELP (\w+) Deprecated: use (.+)\.$", text, re.MULTILINE):
        assert re.search(f"^{re.escape(new)}[ {{]", text, re.MULTILINE), new
        assert_documented(old, new)


@pytest.mark.filterwarnings("ignore::DeprecationWarning")
def test_every_old_python_name_and_argument_exists(monkeypatch):
    # The wrappers would stay for the other tests of this process.
    monkeypatch.setattr(_deprecated, "_install_wrappers", lambda: None)
    keywords = _deprecated.CONSTRUCTORS | _deprecated.METHODS | _deprecated.FREQUENT_METHODS
    for name, *arguments in listed("python.txt"):
        owner, _, member = name.partition(".")
        found = getattr(kvkeep, owner)
        path = _deprecated.CLASSES.get(owner, owner)
        if member:
            assert hasattr(found, member), name
            member = _deprecated.ATTRIBUTES.get(path, {}).get(member, member)
            found = getattr(found, member)
            path = f"{path}.{member}"
        for argument in arguments:
            assert keywords.get(path, {}).get(argument, argument) in inspect.signature(found).parameters, name
    for renamed in _deprecated.CLASSES, _deprecated.OPTIONS, *_deprecated.ATTRIBUTES.values(), *keywords.values():
        for old, new in renamed.items():
            assert_documented(old, new)


def test_every_old_option_of_a_connector_has_a_new_name():
    def options(file, name):
        """Reads the source, because most connectors cannot be imported without their engine."""
        tree = ast.parse((Path(kvkeep.__file__).parent / "connectors" / file).read_text())
        [found] = [node for node in tree.body if getattr(node, "name", "") == name]
        for init in [node for node in found.body if getattr(node, "name", "") == "__init__"]:
            assert "accepts_options" in ast.unparse(init.decorator_list)
            return {argument.arg for argument in init.args.args + init.args.kwonlyargs}
        inherited = [options("options.py", base.id) for base in found.bases]
        return {node.target.id for node in found.body if isinstance(node, ast.AnnAssign)}.union(*inherited)

    for file, name, *old in listed("options.txt"):
        known = options(file, name)
        translated = _deprecated.options(dict.fromkeys(old), known)
        assert len(translated) == len(old) and set(translated) <= known, file


def test_old_options_keep_their_values_and_are_logged_once(caplog, monkeypatch):
    monkeypatch.setattr(_deprecated, "_warned", set())
    old = {
        "revision": "w",
        "advance_revision": True,
        "cls": "replicated",
        "match_seconds_max": 7,
        "patience_seconds": 2,
    }
    new = StoreOptions(
        weights_id="w", update_weights=True, durability="durable", max_lookup_seconds=7, liveness_timeout_seconds=2
    )
    assert StoreOptions.of(old) == StoreOptions.of(old) == new
    assert len(caplog.messages) == len(old)
    assert caplog.messages[0] == "kvkeep: the option revision is deprecated: use weights_id"
    with pytest.raises(ValueError, match="no option transfer_seconds_max"):
        StoreOptions.of({"transfer_seconds_max": 1})


def test_an_old_program_gets_the_right_results_and_one_warning_for_each_name(server):
    program = RELEASE / "program.py"
    command = [sys.executable, "-W", "always", program, server.endpoint]
    result = subprocess.run(command, check=False, capture_output=True, text=True, timeout=120)
    assert result.returncode == 0, result.stderr
    warned = re.findall(r"^(.*):\d+: DeprecationWarning: (.*)$", result.stderr, re.MULTILINE)
    assert {file for file, _ in warned} == {str(program)}
    messages = [message for _, message in warned]
    assert len(messages) == len(set(messages)) > 40
    assert "Namespace.match is deprecated: use `lookup`" in messages
    assert "Namespace.put_from(cls='cache') is deprecated: use durability='cached'" in messages


def test_programs_with_the_new_names_call_the_native_methods():
    program = "import kvkeep; print(type(kvkeep.Namespace.put_from).__name__, type(kvkeep.Completion.kind).__name__)"
    assert subprocess.check_output([sys.executable, "-c", program]).split() == [
        b"method_descriptor",
        b"getset_descriptor",
    ]
    assert not set(_deprecated.CLASSES) & set(dir(kvkeep))


def test_looking_at_an_object_uses_no_old_name():
    program = "import inspect, kvkeep; inspect.getmembers(kvkeep.Region(4096)); print(type(kvkeep.Namespace.put_from).__name__)"
    assert subprocess.check_output([sys.executable, "-W", "error", "-c", program]).strip() == b"method_descriptor"


def test_an_old_option_of_a_connector_prepares_its_namespace_for_old_names():
    program = """
import kvkeep
kvkeep._deprecated.accepts_options(lambda weights_id: None)(revision="a")
error = kvkeep.Error()
error.kind, error.context = "stale_weights", {"method": "get"}
error.context["added"] = 1
print(error.kind == "stale_revision", error.context["verb"], error.context["added"])
"""
    assert subprocess.check_output([sys.executable, "-c", program]).split() == [b"True", b"get", b"1"]
