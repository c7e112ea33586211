"""The checker refuses each kind of wrong history, and accepts its nearest right one."""

import pytest

from linearizability import porcupine
from linearizability.history import Entry, History

OLD = [(0, 16), (1, 32)]
NEW = [(0, 16), (2, 32)]
CREATE = {"call": "create", "tokens": OLD, "blocks": 4}
DELETE = {"call": "delete"}
APPEND = {"call": "append", "from_token": 32, "from_block": 4, "turn": (3, 48), "blocks": 6, "content": [(3, 32)]}


def save(tokens, replace=False, **fields):
    return {"call": "save", "tokens": tokens, "blocks": tokens[-1][1] // 8, "replace": replace, **fields}


def read(**seen):
    return {"call": "read", "seen": seen}


def unknown(op):
    return op | {"outcome": "unknown"}


def history_of(steps):
    """Steps follow each other. The first operation of a tuple lasts while the others run."""
    history = History("session", "")
    for number, step in enumerate(steps, 1):
        outer, *inner = step if isinstance(step, tuple) else (step,)
        spans = [(outer, 0, 900), *((op, 100 * n, 100 * n + 50) for n, op in enumerate(inner, 1))]
        for op, began, ended in spans:
            history.add(Entry(1, op["call"], {"outcome": "done"} | op, 1000 * number + began, 1000 * number + ended))
    return history


CASES = {
    "a spliced read": lambda wrong: [(save(NEW), read(tokens=[(0, 16), (1, 24), (2, 32)] if wrong else OLD))],
    "spliced keys": lambda wrong: [(save(NEW), read(keys=[(0, 2), (1, 3), (2 if wrong else None, 4)]))],
    "a cut session": lambda wrong: [(save(NEW), read(length=16 if wrong else 32))],
    "a stale read": lambda wrong: [save(NEW), read(tokens=OLD if wrong else NEW)],
    "a save that is undone": lambda wrong: [(save(NEW), read(tokens=NEW), read(tokens=OLD if wrong else NEW))],
    "lost content": lambda wrong: [APPEND, read(content=[] if wrong else [(3, 32)])],
    "an append at another length": lambda wrong: [
        save([*OLD, (4, 40)]),
        APPEND | {"outcome": "done" if wrong else "conflict"},
    ],
    "a lost branch": lambda wrong: [save(NEW), read(branches=[] if wrong else [OLD])],
    "a branch of a replaced conversation": lambda wrong: [save(NEW, replace=wrong), read(branches=[OLD])],
    "a shorter save that cuts": lambda wrong: [save(OLD[:1], replace=not wrong), read(tokens=OLD[:1])],
    "an unknown save that acts twice": lambda wrong: [
        unknown(save(NEW)),
        read(tokens=OLD),
        read(tokens=NEW),
        save(OLD),
        read(tokens=NEW if wrong else OLD),
    ],
    "an empty session that no save has opened": lambda wrong: [
        DELETE,
        read(length=0) if wrong else (save(NEW), read(length=0)),
    ],
    "a uid that returns": lambda wrong: [read(uid="1"), DELETE, CREATE, read(uid="1" if wrong else "2")],
    "a change with a stale revision": lambda wrong: [
        read(revision="1"),
        save(NEW),
        save(OLD),
        APPEND | {"if_revision": "1", "outcome": "done" if wrong else "conflict"},
    ],
}


@pytest.mark.parametrize("is_wrong", [False, True])
@pytest.mark.parametrize("case", CASES)
def test_the_model_of_a_session_tells_right_from_wrong(tmp_path, case, is_wrong):
    history_of([CREATE, *CASES[case](is_wrong)]).write(tmp_path / "history")
    assert bool(porcupine.objection("session", tmp_path / "history")) == is_wrong


@pytest.mark.parametrize(("items", "is_wrong"), [(["a", "b", "c"], False), (["b", "c"], True), (["a", "c", "b"], True)])
def test_the_model_of_a_conversation_keeps_its_items_in_order(tmp_path, items, is_wrong):
    steps = [({"call": "add", "items": ["a", "b"]}, {"call": "add", "items": ["c"]}), read(items=items)]
    history_of(steps).write(tmp_path / "history")
    assert bool(porcupine.objection("conversation", tmp_path / "history")) == is_wrong


@pytest.mark.parametrize(
    ("failed", "other", "is_needless"),
    [(read(), APPEND, True), (read(), save(NEW), False), (save(OLD), save(NEW), True), (APPEND, DELETE, False)],
)
def test_neither_appends_excuse_a_failed_read_nor_saves_a_failed_save(failed, other, is_needless):
    assert len(list(history_of([(unknown(failed), other)]).needless_failures())) == is_needless
