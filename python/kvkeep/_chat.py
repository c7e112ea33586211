"""`kvkeep chat [CONVERSATION]`: a terminal client of `kvkeep-gateway`. Answers go to standard output, and all else to standard error."""

import argparse
import contextlib
import http.client
import json
import os
import re
import shlex
import socket
import ssl
import sys
import urllib.parse
from collections.abc import Iterator
from dataclasses import dataclass
from typing import Any

from . import _native, _running

ABOUT = """\
Chats with a model through the gateway, which stores the conversation. Each line is a message.
Once the conversation exceeds the model's context, the model no longer sees its oldest turns.
Ctrl-C cancels an answer, and Ctrl-D leaves. If the gateway requires a token, set KVKEEP_TOKEN.
For a certificate from your own CA, name the CA's file in SSL_CERT_FILE.

example: echo 'What is my name?' | kvkeep chat CONVERSATION"""
DEFAULT_URL = "http://127.0.0.1:8100/v1"
_SHOWN_ITEMS = 6
_SHOWN_CHARACTERS = 400
_MAX_ERROR_BYTES = 64 << 10
_SILENCE_SECONDS = 3600.0
"""An engine without a GPU can compute a long history for many minutes before its first token."""
_INTERRUPTED = 130


class ChatError(Exception):
    """A request has failed. The message says why."""


def add_flags(parser: argparse.ArgumentParser) -> None:
    start = parser.add_mutually_exclusive_group()
    start.add_argument("conversation", nargs="?", help="id of the conversation to continue (default: a new one)")
    start.add_argument("--system", metavar="TEXT", help="system prompt of a new conversation")
    parser.add_argument(
        "--url", type=_url, help=f"address of the gateway (default: {DEFAULT_URL}, else that of `kvkeep serve`)"
    )
    parser.add_argument("--model", help="name of the model (default: the engine's first)")
    parser.add_argument("--max-tokens", type=int, metavar="N", help="longest answer (default: the engine's limit)")
    parser.add_argument("--temperature", type=float, metavar="T", help="0 always picks the most likely token")


def _url(text: str) -> str:
    with contextlib.suppress(ValueError):
        url = urllib.parse.urlsplit(text)
        if url.scheme in ("http", "https") and url.hostname and url.port != 0 and re.fullmatch(r"[!-~]+", text):
            return f"{url.scheme}://{url.netloc}{url.path.rstrip('/') or '/v1'}"
    raise argparse.ArgumentTypeError(f"{text!r} is not an address such as {DEFAULT_URL}")


@dataclass(frozen=True)
class _Gateway:
    """Makes each request on a connection of its own, because closing that cancels the request."""

    url: str
    token: str

    def call(self, path: str, body: object = None) -> Any:
        with self._request(path, body) as reply:
            return json.load(reply)

    def events(self, path: str, body: object) -> Iterator[dict[str, Any]]:
        with self._request(path, body) as reply:
            yield from (json.loads(line[5:]) for line in reply if re.match(rb"data: *\{", line))

    @contextlib.contextmanager
    def _request(self, path: str, body: object) -> Iterator[http.client.HTTPResponse]:
        url = urllib.parse.urlsplit(self.url)
        connect = http.client.HTTPSConnection if url.scheme == "https" else http.client.HTTPConnection
        headers = {"Content-Type": "application/json"}
        if self.token:
            headers["Authorization"] = f"Bearer {self.token}"
        method, data = ("GET", None) if body is None else ("POST", json.dumps(body).encode())
        try:
            with contextlib.closing(connect(url.netloc, timeout=_SILENCE_SECONDS)) as connection:
                connection.request(method, url.path + path, data, headers)
                with connection.getresponse() as reply:
                    if reply.status != http.HTTPStatus.OK:
                        raise ChatError(_refusal(reply))
                    yield reply
        except ssl.SSLCertVerificationError as e:
            raise ChatError(f"{self.url} is not trusted ({e.verify_message}). SSL_CERT_FILE can name its CA") from None
        except (OSError, http.client.HTTPException, ValueError) as e:
            advice = "Check that kvkeep-gateway runs there, or name its address with --url"
            raise ChatError(f"no complete reply from {self.url}: {e}. {advice}") from None


def _refusal(reply: http.client.HTTPResponse) -> str:
    try:
        error = json.loads(reply.read(_MAX_ERROR_BYTES))["error"]
        # Engines report errors in a similar form, but with a number as their code.
        message = error["message"] + (
            "" if isinstance(error["code"], str) else ". Check that --url names kvkeep-gateway"
        )
    except (ValueError, LookupError, TypeError):
        message = f"{reply.reason}. Check that --url names kvkeep-gateway"
    advice: dict[int, str] = {
        http.HTTPStatus.UNAUTHORIZED: " Set KVKEEP_TOKEN to your token.",
        http.HTTPStatus.BAD_GATEWAY: " If `kvkeep serve` is still starting, wait until it prints `ready at`.",
    }
    return f"HTTP {reply.status}: {message}{advice.get(reply.status, '')}"


def _printable(text: str) -> str:
    return re.sub(r"[^\n\t]+", lambda run: _native._printable(run[0]), text)


def note(text: str) -> None:
    print(_printable(text), file=sys.stderr, flush=True)


def _create(gateway: _Gateway, system: str | None) -> str:
    items = [{"type": "message", "role": "system", "content": system}] if system else []
    return str(gateway.call("/conversations", {"items": items})["id"])


def _show_end(gateway: _Gateway, conversation: str) -> None:
    name = urllib.parse.quote(conversation, safe="", errors="replace")
    page = gateway.call(f"/conversations/{name}/items?order=desc&limit={_SHOWN_ITEMS}")
    if page["has_more"]:
        note("...")
    for item in reversed(page["data"]):
        if item["type"] == "message":
            text = "".join(part.get("text", f"[{part['type']}]") for part in item["content"])
            note(f"{item['role']}: {text[:_SHOWN_CHARACTERS]}{' ...' * (len(text) > _SHOWN_CHARACTERS)}")


def _answer(gateway: _Gateway, request: dict[str, object]) -> None:
    is_begun = False
    try:
        for event in gateway.events("/responses", request):
            if event.get("type") == "response.output_text.delta":
                is_begun = True
                print(_printable(event["delta"]), end="", flush=True)
            elif event.get("type") in ("response.completed", "response.incomplete", "response.failed", "error"):
                break
        else:
            raise ChatError("the gateway ended the answer early, and may not have stored it. Send the message again")
    finally:
        if is_begun:
            print(flush=True)
    if event["type"] in ("response.failed", "error"):
        raise ChatError((event.get("response", event).get("error") or event).get("message", "the answer failed"))
    if usage := event["response"].get("usage"):
        cached = usage["input_tokens_details"]["cached_tokens"]
        cut = ", cut off at the limit" * (event["type"] == "response.incomplete")
        note(f"[{usage['input_tokens']} tokens in, {cached} of them cached, {usage['output_tokens']} out{cut}]")


def _messages() -> Iterator[str]:
    if not sys.stdin.isatty():
        yield from (line.decode(errors="replace").rstrip("\r\n") for line in sys.stdin.buffer)
        return
    with contextlib.suppress(ImportError):
        import readline  # noqa: F401 (importing it gives `input` line editing)
    while True:
        try:
            if sys.stdout.isatty():
                yield input("> ")
            else:
                print("> ", end="", file=sys.stderr, flush=True)
                yield input()
        except (EOFError, KeyboardInterrupt):
            note("")
            return


def _converse(gateway: _Gateway, flags: argparse.Namespace, conversation: str) -> None:
    given = {"model": flags.model, "max_output_tokens": flags.max_tokens, "temperature": flags.temperature}
    request = {name: value for name, value in given.items() if value is not None} | {"truncation": "auto"}
    for message in filter(str.strip, _messages()):
        try:
            _answer(gateway, request | {"conversation": conversation, "input": message, "stream": True})
        except (ChatError, KeyboardInterrupt) as e:
            # A script's later lines build on the message that has failed.
            if not sys.stdin.isatty():
                raise
            note(f"kvkeep chat: {e}" if isinstance(e, ChatError) else "[cancelled]")


def _find_gateway() -> str:
    served = _running.addresses("gateway")
    default = urllib.parse.urlsplit(DEFAULT_URL)
    # The gateway on the default port may speak TLS.
    if on_default := [url for url in served if urllib.parse.urlsplit(url).netloc == default.netloc]:
        return on_default[0]
    with socket.socket() as probe:
        if not served or probe.connect_ex((default.hostname, default.port)) == 0:
            return DEFAULT_URL
    if len(served) > 1:
        raise ChatError(f"{len(served)} gateways run on this host. Choose one with --url: {', '.join(served)}")
    return served[0]


def chat(flags: argparse.Namespace) -> int:
    """Returns the exit code."""
    token = os.environ.get("KVKEEP_TOKEN") or os.environ.get("KVKEEP_API_KEY", "").partition(",")[0]
    again = None
    try:
        gateway = _Gateway(flags.url or _find_gateway(), token.strip())
        if not re.fullmatch(r"[ -~]*", gateway.token):
            raise ChatError("KVKEEP_TOKEN must be one line of ASCII characters")
        if conversation := flags.conversation:
            _show_end(gateway, conversation)
        else:
            conversation = _create(gateway, flags.system)
            note(f"[conversation {conversation}]")
        again = ["kvkeep", "chat", conversation]
        again += ["--url", flags.url] if flags.url not in (None, DEFAULT_URL) else []
        again += ["--model", flags.model] if flags.model else []
        _converse(gateway, flags, conversation)
    except ChatError as e:
        note(f"kvkeep chat: {e}")
        return 1
    except KeyboardInterrupt:
        return _INTERRUPTED
    except BrokenPipeError:
        # Python would otherwise complain when it flushes standard output at the exit.
        os.dup2(os.open(os.devnull, os.O_WRONLY), sys.stdout.fileno())
        return 1
    finally:
        if again:
            note(f"[continue with: {shlex.join(again)}]")
    return 0
