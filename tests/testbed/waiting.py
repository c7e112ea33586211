"""Waits for what another process does. As in tests/waiting, the factor KVKEEP_TEST_PATIENCE stretches every deadline."""

import os
import time
from collections.abc import Callable
from typing import TypeVar

T = TypeVar("T")
VARIABLE = "KVKEEP_TEST_PATIENCE"
MAX_FACTOR = 1000


def parse_factor(text: str) -> float:
    error = ValueError(f"{VARIABLE} is {text!r}, but must be a factor above 0 and up to {MAX_FACTOR}, such as 2.5")
    try:
        factor = float(text or 1)
    except ValueError:
        raise error from None
    if not 0 < factor <= MAX_FACTOR:
        raise error
    return factor


# Read once, because some tests clear the environment.
FACTOR = parse_factor(os.environ.get(VARIABLE, ""))


def eventually(
    condition: Callable[[], T], within: float = 30, what: object = "the condition", every: float = 0.02
) -> T:
    """Returns the first true result of `condition`, or fails after `within` seconds with a message that names `what`."""
    within *= FACTOR
    deadline = time.monotonic() + within
    while not (result := condition()):
        if time.monotonic() > deadline:
            raise AssertionError(f"not within {within:g} s: {what}")
        time.sleep(every)
    return result
