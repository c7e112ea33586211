"""The fields in which clients of an engine describe their sessions."""

import logging
import pickle

import pytest

from kvkeep.connectors.hints import HintReader, SessionHints


@pytest.mark.parametrize(
    ("given", "hints"),
    [
        (None, SessionHints()),
        ({}, SessionHints()),
        ({"session": "a", "kind": "tool", "due_in_s": 30}, SessionHints("a", "tool", 30.0)),
        ({"due_in_s": "5min"}, SessionHints(next=300.0)),
        ({"session": "a", "finished": True}, SessionHints("a", next="finished")),
        ({"paused": True, "finished": False}, SessionHints(next="paused")),
        ({"session": "a", "replace": True}, SessionHints("a", replace=True)),
        ({"session": "a", "store": False}, SessionHints("a", store=False)),
        ({"session": "a", "store": True, "ttl_s": 60}, SessionHints("a", ttl=60.0, is_kept=True)),
        ({"ttl_s": "2h"}, SessionHints(ttl=7200.0)),
        # The field that says most counts.
        ({"finished": True, "due_in_s": 3, "paused": True}, SessionHints(next="finished")),
        ({"due_in_s": 0, "paused": True}, SessionHints(next=0.0)),
    ],
)
def test_hints_are_read(given, hints, caplog):
    read = HintReader(logging.getLogger()).read(given)
    assert read == hints and not caplog.records
    assert pickle.loads(pickle.dumps(read)) == hints
    assert read.info(100) is not None


@pytest.mark.parametrize(
    "wrong",
    [
        {"due_in_s": "soon"},
        {"due_in_s": -1},
        {"due_in_s": True},
        {"due_in_s": float("inf")},
        {"due_in_s": float("nan")},
        {"finished": "yes"},
        {"replace": "false"},
        {"store": 0},
        {"ttl_s": 0},
        {"ttl_s": True},
        {"ttl_s": "long"},
        {"ttl_s": float("inf")},
        {"kind": "poem"},
        {"ends": True},
        {"session": 7},
        {"session": "a" * 257},
        {"session": "\ud800"},
        {7: 8},
    ],
)
def test_a_wrong_hint_is_ignored_and_logged_once(wrong, caplog):
    reader = HintReader(logging.getLogger())
    assert [reader.read({"paused": True} | wrong, "b") for _ in range(3)] == [SessionHints("b", next="paused")] * 3
    assert len(caplog.records) == 1 and str(next(iter(wrong))) in caplog.text


def test_the_session_of_the_client_counts_more_than_that_of_the_engine():
    read = HintReader(logging.getLogger()).read
    assert (read({"session": "ours"}, "theirs").session, read(None, "theirs").session) == ("ours", "theirs")
    assert read(["finished"], "theirs") == SessionHints("theirs")
