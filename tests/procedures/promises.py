"""How a check fails, and how it waits for background work."""

import time

TIMEOUT_S = 30


class Broken(Exception):
    """The product has broken a promise. The summary groups failures by `promise`, so names belong in `evidence`."""

    def __init__(self, promise, evidence):
        super().__init__(f"{promise}: {evidence}")
        self.promise = promise


class NotYet(Broken):
    """Background work of the server can still keep the promise."""


def require(condition, promise, evidence):
    if not condition:
        raise Broken(promise, evidence)


def expect(condition, promise, evidence):
    """Like `require`, but `eventually` tries again."""
    if not condition:
        raise NotYet(promise, evidence)


def eventually(attempt, seconds):
    deadline = time.monotonic() + seconds
    pause = 0.1
    while True:
        try:
            return attempt()
        except NotYet:
            if time.monotonic() > deadline:
                raise
        time.sleep(pause)
        pause = min(pause * 2, 1)
