"""Moves the flags that concern clients, such as the address, from an engine to its gateway.

Users write these flags for the engine, but with a gateway in front of it, the gateway is what clients connect to.
"""

import ipaddress
import itertools
import re
import socket
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Self

from . import _drain
from ._serve import ServeError, name_of

_NAMES = {
    "host": ("--host", "LLAMA_ARG_HOST"),
    "port": ("--port", "LLAMA_ARG_PORT"),
    "keys": ("--api-key", "KVKEEP_API_KEY", "VLLM_API_KEY", "LLAMA_API_KEY"),
    "key-files": ("--api-key-file", "LLAMA_ARG_API_KEY_FILE"),
    "tls-cert": ("--tls-cert", "--ssl-certfile", "--ssl-cert-file", "LLAMA_ARG_SSL_CERT_FILE"),
    "tls-key": ("--tls-key", "--ssl-keyfile", "--ssl-key-file", "LLAMA_ARG_SSL_KEY_FILE"),
    "allow-origin": ("--allow-origin", "--allowed-origins", "--cors-origins", "LLAMA_ARG_CORS_ORIGINS"),
    "allow-host": ("--allow-host",),
}
_UNSUPPORTED = re.compile(r"--(uds|api-prefix|headless|grpc|ssl-.*)|LLAMA_ARG_API_PREFIX")
_MAX_PORT = 65535


@dataclass
class Command:
    arguments: list[str]
    environment: dict[str, str]

    def take(self, *names: str) -> list[str]:
        """Removes flags and variables. Returns the values of the flags, or else that of the first variable."""
        values = []
        kept = []
        rest = self.arguments
        while rest:
            argument, *rest = rest
            if not argument.startswith("-") or name_of(argument) not in names:
                kept.append(argument)
                continue
            given = argument.split("=", 1)[1:]
            if not given and rest and not rest[0].startswith("--"):
                # vLLM takes several keys after one flag.
                further = rest[1:] if name_of(argument) == "--api-key" else []
                given = [rest[0], *itertools.takewhile(lambda word: not word.startswith("-"), further)]
                rest = rest[len(given) :]
            if not given or not all(given):
                raise ServeError(f"{name_of(argument)} needs a value")
            values += given
        self.arguments = kept
        variables = [value for name in names if (value := self.environment.pop(name, ""))]
        return values or variables[:1]


@dataclass(frozen=True)
class Front:
    """What the gateway is started with."""

    flags: list[str]
    keys: list[str]
    shutdown_timeout: int

    @classmethod
    def take_from(cls, engine: Command, options: Sequence[str]) -> Self:
        """`options` are further flags of the gateway, as NAME=VALUE."""
        timeout = _take_shutdown_timeout(engine, options)
        given = {setting: engine.take(*names) for setting, names in _NAMES.items()}
        for flag in filter(_UNSUPPORTED.fullmatch, [*map(name_of, engine.arguments), *engine.environment]):
            raise ServeError(f"the gateway has nothing like {flag}. Leave out either it or --conversations")
        host = ["127.0.0.1", *given["host"]][-1].strip("[]")
        port = ["8100", *given["port"]][-1]
        if not re.fullmatch(r"[0-9]{1,5}", port) or int(port) > _MAX_PORT:
            raise ServeError(f"--port must be a number from 0 to {_MAX_PORT}, not {port}")
        keys = [key.strip() for text in given["keys"] for key in text.split(",")]
        keys += [key for path in given["key-files"] for key in _keys_in(path)]
        if not all(re.fullmatch(r"[!-~]+", key) and "," not in key for key in keys):
            raise ServeError("an API key must consist of ASCII characters, without spaces and commas")
        flags = [f"--{name}={given[name][-1]}" for name in ("tls-cert", "tls-key") if given[name]]
        flags += [f"--allow-host={name}" for name in given["allow-host"]]
        flags += [f"--allow-origin={origin}" for text in given["allow-origin"] for origin in _origins_in(text)]
        flags += [f"--{name_of(text).lstrip('-')}{text[len(name_of(text)) :]}" for text in options]
        if not _is_loopback(host) and not keys and "--tokens-file" not in map(name_of, flags):
            raise ServeError(f"--host {host} would let other hosts read all conversations. Add --api-key KEY")
        return cls([f"--listen=[{host}]:{port}" if ":" in host else f"--listen={host}:{port}", *flags], keys, timeout)


def _take_shutdown_timeout(engine: Command, options: Sequence[str]) -> int:
    if any(_drain.is_flag(f"--{option.lstrip('-')}") for option in options):
        raise ServeError(f"the gateway and the engine stop together, so set their time with {_drain.FLAG} SECONDS")
    try:
        seconds = _drain.seconds_of(_drain.given_in(engine.arguments))
    except ValueError as e:
        raise ServeError(str(e)) from None
    engine.take(*(name_of(argument) for argument in engine.arguments if _drain.is_flag(argument)))
    return seconds


def _origins_in(text: str) -> list[str]:
    """vLLM takes a list in JSON. llama-server takes commas, and `localhost` for what the gateway always allows."""
    origins = re.findall(r'"([^"]*)"', text) if text.lstrip().startswith("[") else text.split(",")
    return [origin for origin in origins if origin != "localhost"]


def _keys_in(path: str) -> list[str]:
    try:
        data = Path(path).read_bytes()
    except OSError as e:
        raise ServeError(f"cannot read --api-key-file: {e}") from None
    text = data.decode("utf-16" if data.startswith((b"\xff\xfe", b"\xfe\xff")) else "utf-8-sig", errors="replace")
    if keys := [line for line in map(str.strip, text.splitlines()) if line and not line.startswith("#")]:
        return keys
    raise ServeError(f"--api-key-file {path} has no key. Write one on each line")


def _is_loopback(host: str) -> bool:
    try:
        return all(ipaddress.ip_address(found[4][0]).is_loopback for found in socket.getaddrinfo(host, None))
    except (OSError, ValueError) as e:
        raise ServeError(f"--host {host} is no name or address: {e}") from None
