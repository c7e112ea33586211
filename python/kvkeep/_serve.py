"""`kvkeep serve MODEL [vLLM's flags]`: starts a KVKeep server, and replaces this process with a vLLM that uses it."""

import argparse
import contextlib
import importlib.metadata
import importlib.util
import json
import os
import re
import shlex
import subprocess
import sys
import threading
import time
import urllib.parse
from collections.abc import Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, NoReturn

from . import _drain, _hardware, _native, _offloading, _programs, _running, _utilization, _vllm
from .connectors.option_values import session_option, switch

ABOUT = """\
Starts vLLM with KVKeep as its external KV cache. The model and all other flags go to `vllm serve`.
With --conversations, a gateway in front also stores the messages, and a GGUF model selects llama-server.

example: kvkeep serve Qwen/Qwen3-0.6B --persistent --port 8001
example: kvkeep serve model.gguf --conversations"""
_SESSION_KINDS = {
    "persistent": "sessions survive a power cut. On a full disk, the KV cache of rarely used ones gives way",
    "durable": "sessions survive a power cut, and are never evicted",
}
_TRANSFER = "--kv-transfer-config"
_GIB = 1 << 30
_START_SECONDS = 120.0
_PREPARE_SECONDS = 30.0
_INTEGRATED_SHARE = 16
"""By default, the cache gets this fraction of the memory that a GPU shares with the host."""
_MIN_DRAM = 64 << 20
_MAX_INTEGRATED_DRAM = 4 * _GIB
_AS_TIER = "KVKeep is a tier of vLLM's OffloadingConnector"
_CPU_CACHE = "VLLM_CPU_KVCACHE_SPACE"
_ALLOCATOR = "PYTORCH_CUDA_ALLOC_CONF"
_EXPANDABLE = "expandable_segments:True"


class ServeError(Exception):
    """The command cannot continue. The message says what to change."""


class NoCache(Exception):
    """vLLM can start, but only without KVKeep."""


@dataclass
class Launch:
    """What vLLM is started with."""

    arguments: list[str]
    environment: dict[str, str] = field(default_factory=dict)

    def __str__(self) -> str:
        variables = (f"{name}={value}" for name, value in self.environment.items())
        return shlex.join([*variables, "vllm", "serve", *self.arguments])


def add_flags(parser: argparse.ArgumentParser) -> None:
    kinds = parser.add_mutually_exclusive_group()
    for kind, description in _SESSION_KINDS.items():
        kinds.add_argument(f"--{kind}", dest="sessions", action="store_const", const=kind, help=description)
    parser.add_argument("--data-dir", metavar="DIR", help="folder of the cache (default: ~/.local/share/kvkeep)")
    parser.add_argument(
        "--dram",
        metavar="SIZE",
        help="memory for the cache (default: a quarter of what is available, up to half of /dev/shm)",
    )
    parser.add_argument(
        "--nvme", metavar="SIZE", help="disk space for the cache, or off (default: half of what is free, up to 64GiB)"
    )
    parser.add_argument("--endpoint", help="use this server instead of starting one (default: KVKEEP_ENDPOINT)")
    parser.add_argument(
        "--option",
        action="append",
        default=[],
        metavar="NAME=VALUE",
        help="an option of the connector, such as namespace=chat. Can be repeated",
    )


def say(name: str, what: str) -> None:
    # A closed terminal must not keep the programs from being stopped.
    with contextlib.suppress(OSError):
        print(f"kvkeep: {name:<9} {_native._printable(what)}", flush=True)


def check_vllm(flags: argparse.Namespace, for_vllm: Sequence[str]) -> None:
    if not for_vllm:
        raise ServeError("name a model, as in: kvkeep serve Qwen/Qwen3-0.6B")
    if importlib.util.find_spec("vllm") is None:
        raise ServeError(f"vLLM is not installed for {sys.executable}. Install it there: pip install vllm")
    if flags.sessions and (platform := _tier_platform()):
        raise ServeError(f"on {platform}, {_AS_TIER}, which has no sessions. Leave out --{flags.sessions}")


def _tier_platform() -> str | None:
    return None if _is_for_cpus() else _hardware.platform_without_cuda()


def serve(flags: argparse.Namespace, for_vllm: Sequence[str]) -> NoReturn:
    """Raises ServeError."""
    check_vllm(flags, for_vllm)
    plain = Launch(list(for_vllm))
    if _is_for_cpus():
        _limit_cpu_cache(plain)
    if names_kvkeep(for_vllm):
        if flags.sessions or flags.option or _names_server(flags):
            raise ServeError(f"{_TRANSFER} configures KVKeep already. Leave out either it or kvkeep's own flags")
        print(f"kvkeep: {_TRANSFER} configures KVKeep already, so vLLM starts with its flags unchanged")
        _vllm.become(plain.arguments, os.environ | plain.environment)
    try:
        _serve_with_cache(flags, plain.arguments, plain.environment)
    except NoCache as e:
        if asked := _asked_sessions(flags):
            raise ServeError(f"{e}. To serve without KVKeep and its sessions, leave out {asked}") from None
        _vllm.become_without_cache(_native._printable(str(e)), plain.arguments, os.environ | plain.environment)


def _asked_sessions(flags: argparse.Namespace) -> str | None:
    """Returns the flag with which the user has asked for sessions that last."""
    if flags.sessions:
        return f"--{flags.sessions}"
    try:
        name = session_option(_options(flags.option))
    except ValueError as e:
        raise ServeError(str(e)) from None
    return name and f"--option {name}"


def _serve_with_cache(flags: argparse.Namespace, for_vllm: Sequence[str], variables: dict[str, str]) -> NoReturn:
    # These would otherwise fail only after minutes of loading.
    if refused := _refusing_part(for_vllm):
        raise NoCache(f"vLLM accepts only its own connectors with {refused}")
    if has_flag(for_vllm, "--kv-offloading-size"):
        raise NoCache("--kv-offloading-size replaces every connector. Leave it out, and give that memory to --dram")
    try:
        client = _native.Client(endpoint_of(flags), name="kvkeep serve")
    except _native.Error as e:
        raise ServeError(str(e)) from None
    launch = launch_of(flags, client.endpoint, for_vllm)
    lines = [("server", client.public_endpoint), ("cache", start_server(client, flags))]
    launch.environment |= variables
    if replaced := _fix_segments(launch):
        why = f"vLLM refuses connectors with {_EXPANDABLE}, so it is off. --enable-cumem-allocator keeps it on"
        lines += [("allocator", why)]
    if platform := _tier_platform():
        lines += [("tier", f"on {platform}, {_AS_TIER}, which has no sessions and finds prompts by their prefix")]
    else:
        sessions = flags.sessions or "cached (with --persistent, their KV cache survives a power cut)"
        lines += [("sessions", f"{sessions}. A request names its own in the header X-Session-ID")]
        if _has_direct_copies(flags) and (utilization := _utilization.lowered_for(client, for_vllm)):
            launch.arguments[-2:-2] = [_utilization.FLAG, f"{utilization:.2f}"]
            why = f"leaves room to page-lock the dram. Set {_utilization.FLAG} yourself to override it"
            lines += [("GPU", f"a utilization of {utilization:.2f} {why}")]
    lines += [("engine", str(Launch(masked(launch.arguments), launch.environment)))]
    if has_flag(for_vllm, "--kv-events-config") and not has_flag(for_vllm, "--enable-scale-out"):
        lines += [("routers", "vllm-router routes chats by their prefix only if you add --enable-scale-out")]
    for name, what in lines:
        say(name, what.replace(client.endpoint, client.public_endpoint))
    second = None if _asked_sessions(flags) else _vllm.SecondStart(for_vllm, replaced)
    private_server = client.endpoint if client.endpoint.startswith("local:") else None
    _vllm.become(launch.arguments, os.environ | launch.environment, second, private_server)


def _has_direct_copies(flags: argparse.Namespace) -> bool:
    try:
        return not _is_for_cpus() and switch("direct_copies", _options(flags.option).get("direct_copies", True))
    except ValueError as e:
        raise ServeError(str(e)) from None


def names_kvkeep(for_vllm: Sequence[str]) -> bool:
    theirs = _without_transfer(for_vllm)[1]
    return bool(theirs.get("kv_connector")) and "KVKeep" in json.dumps(theirs)


def _names_server(flags: argparse.Namespace) -> bool:
    return any(each is not None for each in (flags.endpoint, flags.data_dir, flags.dram, flags.nvme))


def _fix_segments(launch: Launch) -> dict[str, str]:
    """Turns off PyTorch's expandable segments where vLLM refuses them. Returns the variables that it has replaced."""
    given = os.environ.get(_ALLOCATOR, "")
    if _EXPANDABLE not in given or has_flag(launch.arguments, "--enable-cumem-allocator", "--enable-sleep-mode"):
        return {}
    launch.environment[_ALLOCATOR] = given.replace(_EXPANDABLE, "expandable_segments:False")
    return {_ALLOCATOR: given}


def _refusing_part(for_vllm: Sequence[str]) -> str | None:
    """Returns the model or draft that checks the connector's name against a list, and would end vLLM at its start."""
    if re.search(r'method("\s*:\s*"|[= ])dfly\b', " ".join(for_vllm)):
        return "a DFly draft. Start without the draft to use KVKeep"
    try:
        is_step_5 = json.loads(Path(for_vllm[0], "config.json").read_text())["model_type"] in ("step5", "step5_vl")
    except (OSError, ValueError, LookupError, TypeError):
        is_step_5 = for_vllm[0].startswith("stepfun-ai/Step-5-")
    return "Step-5" if is_step_5 else None


def default_folder() -> Path:
    return Path(os.environ.get("XDG_DATA_HOME") or "~/.local/share").expanduser() / "kvkeep"


def endpoint_of(flags: argparse.Namespace) -> str:
    sizes = {name: value for name in ("dram", "nvme") if (value := getattr(flags, name)) is not None}
    is_private = bool(sizes) or flags.data_dir is not None
    if flags.endpoint is not None and is_private:
        raise ServeError("--endpoint names a server that has its own settings. Leave out --data-dir, --dram and --nvme")
    if named := flags.endpoint or (None if is_private else os.environ.get("KVKEEP_ENDPOINT")):
        return str(named)
    folder = Path(flags.data_dir or default_folder()).expanduser().absolute()
    if "?" in str(folder):
        raise ServeError(f"the path of the data folder cannot contain a question mark: {folder}")
    if _hardware.has_integrated_gpu():
        # An engine takes the memory that is free at its start, so the arena must not grow afterwards.
        small = max(_hardware.memory_share(_INTEGRATED_SHARE, _MAX_INTEGRATED_DRAM), _MIN_DRAM)
        sizes["ready"] = sizes.setdefault("dram", f"{small >> 20}MiB")
    return f"local:{folder}?{urllib.parse.urlencode(sizes)}".removesuffix("?")


def launch_of(flags: argparse.Namespace, endpoint: str, for_vllm: Sequence[str]) -> Launch:
    common = {"kv_role": "kv_both", "kv_load_failure_policy": "recompute"}
    transfer = _connector_of(flags, endpoint) | common
    arguments, theirs = _without_transfer(for_vllm)
    if transfer["kv_connector"] == _offloading.CONNECTOR and f'"{_offloading.CONNECTOR}"' in json.dumps(theirs):
        raise NoCache(f"here, {_AS_TIER}, and {_TRANSFER} has one already. Add KVKeepTier to its secondary_tiers")
    if not theirs.get("kv_connector"):
        transfer |= {name: theirs[name] for name in ("kv_role", "engine_id") if theirs.get(name)}
    else:
        # The first connector that finds a prompt loads it, and a prefill engine may have sent it to theirs.
        outer = {name: theirs.pop(name) for name in ("engine_id",) if name in theirs}
        outer |= {"kv_role": theirs.get("kv_role", "kv_both"), "kv_connector": "MultiConnector"}
        transfer = common | outer | {"kv_connector_extra_config": {"connectors": [theirs, transfer]}}
    # Finished requests are appended to their sessions in the background.
    if _drain.given_in(arguments) is None:
        arguments += [_drain.FLAG, str(_drain.LAST_SAVES)]
    if not has_flag(arguments, "--enable-prompt-tokens-details", "--no-enable-prompt-tokens-details"):
        arguments += ["--enable-prompt-tokens-details"]
    return Launch([*arguments, _TRANSFER, json.dumps(transfer)])


def _connector_of(flags: argparse.Namespace, endpoint: str) -> dict[str, Any]:
    options = _options(flags.option)
    if platform := _tier_platform():
        _check_options({name: value for name, value in options.items() if name in _offloading.SHARED_OPTIONS})
        try:
            return _offloading.transfer_config(endpoint, options)
        except ValueError as e:
            raise ServeError(f"on {platform}, {_AS_TIER}, which {e}") from None
    _check_options(options)
    sessions = {f"{flags.sessions}_sessions": True} if flags.sessions else {}
    return {
        "kv_connector": "KVKeepConnector",
        "kv_connector_module_path": "kvkeep.connectors.vllm",
        "kv_connector_extra_config": {"endpoint": endpoint} | sessions | options,
    }


def _options(given: Sequence[str]) -> dict[str, Any]:
    found: dict[str, Any] = {}
    for text in given:
        name, is_pair, value = text.partition("=")
        if not is_pair or name == "endpoint":
            raise ServeError(f"--option takes NAME=VALUE for any option but endpoint (use --endpoint), not {text}")
        found[name] = value
        if name not in ("namespace", "weights_id"):
            with contextlib.suppress(ValueError):
                found[name] = json.loads(value)
    return found


def _check_options(options: dict[str, Any]) -> None:
    if not options:
        return
    try:
        # This imports vLLM, which takes seconds.
        from .connectors.vllm.options import Options
    except (ImportError, AttributeError):
        # The connector will say why it cannot run with this release.
        return
    try:
        Options.of(options)
    except ValueError as e:
        raise ServeError(str(e)) from None


def name_of(argument: str) -> str:
    """vLLM accepts underscores in a flag."""
    return argument.partition("=")[0].replace("_", "-")


def has_flag(arguments: Sequence[str], *flags: str) -> bool:
    return any(name_of(argument) in flags for argument in arguments)


def _without_transfer(given: Sequence[str]) -> tuple[list[str], dict[str, Any]]:
    """Returns the other arguments, and the user's own configuration, which need not name a connector."""
    arguments = []
    theirs = {}
    rest = iter(given)
    fields: dict[str, Any] = {}
    for argument in rest:
        name, is_pair, text = argument.partition("=")
        flag, *path = name.split(".")
        if name_of(flag) != _TRANSFER:
            arguments.append(argument)
            continue
        text = text if is_pair else next(rest, "")
        if path:
            _set_field(fields, path, text)
            continue
        try:
            theirs = json.loads(text)
        except ValueError as e:
            raise ServeError(f"{_TRANSFER} is not valid JSON: {e}") from None
        if not isinstance(theirs, dict):
            raise ServeError(f"{_TRANSFER} must be the JSON object of another connector. Set KVKeep's with --option")
    return arguments, fields or theirs


def _set_field(fields: dict[str, Any], path: list[str], text: str) -> None:
    """vLLM accepts each field of a JSON object as a flag, such as `--flag.outer.inner 1`. A final + extends a list."""
    *outer, name = path
    for each in outer:
        if not isinstance(fields.get(each), dict):
            fields[each] = {}
        fields = fields[each]
    if name.endswith("+"):
        former = fields.get(name[:-1])
        fields[name[:-1]] = (former if isinstance(former, list) else []) + text.split(",")
        return
    fields[name] = text
    with contextlib.suppress(ValueError):
        fields[name] = json.loads(text)


def _reach(client: _native.Client, seconds: float) -> None:
    """Python handles no Ctrl-C during a native call, so this one, which can take minutes, gets a thread of its own."""
    errors: list[_native.Error] = []

    def call() -> None:
        try:
            client.namespaces(timeout=seconds)
        except _native.Error as e:
            errors.append(e)

    thread = threading.Thread(target=call, daemon=True)
    thread.start()
    thread.join()
    if errors:
        raise errors[0]


def _cause_of(error: _native.Error) -> str:
    """A refused setting is all that matters in the log of a server that has not started."""
    _, is_refused, reason = error.context.get("log_tail", "").rpartition("kvkeepd: config: ")
    return reason.strip() if is_refused else str(error)


def start_server(client: _native.Client, flags: argparse.Namespace) -> str:
    """Starts a private server, and describes the tiers. The engine does not need a server of others at its start."""
    is_private = client.endpoint.startswith("local:")
    try:
        _reach(client, _START_SECONDS if is_private else 2.0)
    except _native.Error as e:
        asked_sessions = _asked_sessions(flags)
        if is_private and (asked_sessions or _names_server(flags)):
            raise ServeError(f"the KVKeep server does not start: {_cause_of(e)}") from None
        if asked_sessions and not e.retryable:
            raise ServeError(f"{asked_sessions} needs a server that accepts this engine: {e}") from None
        why = f"the server does not start: {e}" if is_private else e
        return f"none at the moment, so the engine computes all prompts until the server answers: {why}"
    folder, _, query = client.endpoint.removeprefix("local:").partition("?")
    if is_private:
        _running.announce("server", f"local:{Path(folder).absolute()}")
    command = [_programs.find("kvkeepctl") or "kvkeepctl", "--json", "status"]
    try:
        environment = os.environ | {"KVKEEP_ENDPOINT": client.endpoint}
        # A node that is not ready yet fails the command, but serves engines and shows its tiers.
        status = subprocess.run(command, env=environment, capture_output=True, check=False, timeout=10)
        shown = json.loads(status.stdout)["tiers"]
        sizes = {tier["tier"]: tier["capacity_bytes"] for tier in shown}
        has_disk = any(tier["tier"] == "nvme" and tier["used_bytes"] + tier["free_bytes"] for tier in shown)
    except (OSError, subprocess.SubprocessError, ValueError, KeyError):
        return "the server answers, but `kvkeep status` does not show its sizes"
    if (asked_sessions := _asked_sessions(flags)) and not has_disk:
        raise ServeError(f"{asked_sessions} needs a server with disk space, and this one has none")
    tiers = ", ".join(f"{_size(size)} of {tier}" for tier, size in sizes.items() if size)
    asked = urllib.parse.parse_qs(query)
    if not is_private or "ready" not in asked or asked["ready"] != asked.get("dram"):
        return tiers
    if _wait_for_arena(client, server_folder(Path(folder)) / "dram", sizes["dram"]):
        return f"{tiers}. The dram is allocated before the engine measures the free memory"
    return f"{tiers}. The dram can still grow, so leave room for it with --gpu-memory-utilization"


def server_folder(named: Path) -> Path:
    """A server takes a subfolder if other users can write to the named one."""
    own = named / f"kvkeep-{os.geteuid()}"
    return own if own.is_dir() else named


def _wait_for_arena(client: _native.Client, folder: Path, capacity: int) -> bool:
    """Returns whether all of its memory was allocated in time."""
    until = time.monotonic() + _PREPARE_SECONDS
    while time.monotonic() < until:
        with contextlib.suppress(OSError, _native.Error):
            # Without a client, the server would end meanwhile.
            client.namespaces()
            allocated = [file.stat().st_blocks * 512 for file in folder.iterdir()]
            # The server makes no file for a rest below a quarter of the others.
            if capacity - sum(allocated) <= max(allocated, default=0) // 4:
                return True
        time.sleep(0.1)
    return False


def _size(size: int) -> str:
    return f"{size / _GIB:.1f} GiB" if size >= _GIB else f"{size >> 20} MiB"


def _is_for_cpus() -> bool:
    if os.environ.get("VLLM_TARGET_DEVICE") == "cpu":
        return True
    with contextlib.suppress(importlib.metadata.PackageNotFoundError):
        return importlib.metadata.version("vllm").endswith("cpu")
    return any(importlib.metadata.distributions(name="vllm-cpu"))


def _limit_cpu_cache(launch: Launch) -> None:
    """vLLM would take nearly all memory of the host for its own cache."""
    sizing = ("--kv-cache-memory-bytes", "--gpu-memory-utilization", "--config")
    if _CPU_CACHE in os.environ or has_flag(launch.arguments, *sizing):
        return
    memory = _hardware.available_memory()
    if memory >= 4 * _GIB:
        launch.environment[_CPU_CACHE] = str(max(1, memory // 8 // _GIB))
    else:
        # The variable takes only whole GiB.
        launch.arguments += [sizing[0], str(memory // 4)]


def masked(given: Sequence[str]) -> list[str]:
    arguments = []
    is_secret = False
    for argument in given:
        if argument.startswith("-"):
            is_secret = any(word in name_of(argument) for word in ("-key", "password")) or name_of(argument).endswith(
                ("-token", "-hft")
            )
            name, is_pair, _ = argument.partition("=")
            arguments.append(f"{name}=..." if is_secret and is_pair else argument)
        else:
            arguments.append("..." if is_secret else argument)
    return arguments
