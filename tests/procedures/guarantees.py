"""How a check fails, and how it waits for background work."""

import time

TIMEOUT_S = 30


class Broken(Exception):
    """The product has broken a guarantee. The summary groups failures by `guarantee`, so names belong in `evidence`."""

    def __init__(self, guarantee, evidence):
        super().__init__(f"{guarantee}: {evidence}")
        self.guarantee = guarantee


class NotYet(Broken):
    """Background work of the server can still keep the guarantee."""


def require(condition, guarantee, evidence):
    if not condition:
        raise Broken(guarantee, evidence)


def expect(condition, guarantee, evidence):
    """Like `require`, but `eventually` tries again."""
    if not condition:
        raise NotYet(guarantee, evidence)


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
