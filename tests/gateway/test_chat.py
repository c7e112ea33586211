"""`kvkeep chat` as a process, with piped input and in a terminal."""

import contextlib
import os
import pty
import re
import select
import shlex
import signal
import subprocess
import sys

import pytest
from programs import Gateway, Server, own_host
from scripted_engine import CRASH, WAIT
from test_safety import token

CHAT = [sys.executable, "-m", "kvkeep", "chat"]


def environment(**more):
    return {name: value for name, value in os.environ.items() if not name.startswith("KVKEEP_")} | more


def chat(*words, text=b"", **variables):
    done = subprocess.run([*CHAT, *words], input=text, capture_output=True, env=environment(**variables), check=False)
    assert b"Traceback" not in done.stderr, done.stderr
    return done.returncode, done.stdout.decode(), done.stderr.decode()


def continuation(notes):
    return shlex.split(re.search(r"\[continue with: kvkeep chat (.*)]", notes)[1])


def test_a_conversation_continues_with_the_printed_command(gateway, engine):
    flags = ["--url", gateway.url, "--system", "Be brief.", "--max-tokens", "20", "--temperature", "0"]
    code, answers, notes = chat(*flags, text="one\n\nzwölf\n".encode())
    assert (code, answers) == (0, "re: one\nre: zwölf\n")
    assert "[12 tokens in, 0 of them cached, 2 out]" in notes
    assert (engine.requests[0]["max_tokens"], engine.requests[0]["temperature"]) == (20, 0)

    code, answers, notes = chat(*continuation(notes), text=b"three")
    assert (code, answers) == (0, "re: three\n")
    assert notes.startswith("system: Be brief.\nuser: one\nassistant: re: one\nuser: zwölf\nassistant: re: zwölf\n")
    assert [text for _, text in engine.prompt()] == ["Be brief.", "one", "re: one", "zwölf", "re: zwölf", "three"]
    assert chat(*continuation(notes))[2].startswith("...\nuser: one\n")


def test_an_answer_cannot_command_the_terminal(gateway, engine):
    engine.say("a\n\tb\x1b", "[2J\r")
    _, answers, notes = chat("--url", gateway.url, text=b"not UTF-8: \xff\n")
    assert answers == "a\n\tb\\u{1b}[2J\\r\n"
    assert f"assistant: {answers}" in chat(*continuation(notes))[2]


def test_piped_input_ends_at_the_first_error(gateway, engine):
    engine.say("half", CRASH)
    code, answers, notes = chat("--url", gateway.url, text=b"one\ntwo\n")
    assert (code, answers, len(engine.requests)) == (1, "half\n", 1)
    assert "kvkeep chat: The engine" in notes and continuation(notes)


@pytest.mark.parametrize(
    ("words", "code", "message"),
    [
        (["conv_unknown/?"], 1, "HTTP 404: Conversation with id"),
        (["--model", "other"], 1, "`other` does not exist"),
        (["--url", f"http://{own_host()}:8100"], 1, "Check that kvkeep-gateway runs there"),
        (["--url", "localhost:8100"], 2, "is not an address"),
    ],
    ids=["conversation", "model", "no gateway", "address"],
)
def test_an_error_names_its_cause(gateway, engine, words, code, message):
    found, answers, notes = chat("--url", gateway.url, *words, text=b"hi\n")
    assert (found, answers) == (code, "") and message in notes, notes


def test_the_token_comes_from_the_environment(engine, tmp_path):
    key = token(tmp_path / "tokens", "ada")
    flags = ["--tokens-file", tmp_path / "tokens"]
    with Server(*flags) as server, Gateway(engine.url, server.endpoint, *flags) as gateway:
        assert "Set KVKEEP_TOKEN" in chat("--url", gateway.url)[2]
        assert chat("--url", gateway.url, text=b"hi", KVKEEP_TOKEN=key)[:2] == (0, "re: hi\n")


def test_a_terminal_session_survives_ctrl_c_and_errors(gateway, engine):
    ours, theirs = pty.openpty()
    streams = {"stdin": theirs, "stdout": theirs, "stderr": theirs}
    # A shell starts background jobs with SIGINT ignored, which the child would inherit.
    command = ["env", "--default-signal=INT", *CHAT, "--url", gateway.url]
    with contextlib.ExitStack() as stack:
        process = stack.enter_context(subprocess.Popen(command, env=environment(TERM="dumb"), **streams))
        stack.callback(process.kill)
        for end in (ours, theirs):
            stack.callback(os.close, end)

        def expect(pattern):
            shown = b""
            while not re.search(pattern, shown, re.DOTALL):
                assert select.select([ours], [], [], 30)[0], shown
                shown += os.read(ours, 4096)

        engine.say("thinking", WAIT)
        engine.say(CRASH)
        expect(b"> ")
        os.write(ours, b"cancelled\n")
        expect(b"thinking")
        process.send_signal(signal.SIGINT)
        expect(rb"\[cancelled].*> ")
        assert engine.cancelled.wait(30)
        os.write(ours, b"failed\n")
        expect(b"kvkeep chat: .*> ")
        os.write(ours, b"answered\n")
        expect(b"re: answered.*> ")
        os.write(ours, b"\x04")
        expect(b"continue with: kvkeep chat conv_")
        assert process.wait(30) == 0
    assert engine.prompt() == [("user", "answered")]
