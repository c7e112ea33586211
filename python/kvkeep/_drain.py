"""Reads `--shutdown-timeout`, which says how long running requests get after a signal, and so governs the whole stop."""

import contextlib
import itertools
import re
from collections.abc import Callable, Sequence
from pathlib import Path

FLAG = "--shutdown-timeout"
WITH_GATEWAY = 20
"""The default with --conversations, in seconds."""
LAST_SAVES = 10
"""The seconds that vLLM gets by default, and at least behind a gateway. With 0, it would not wait for its saves."""
AFTERWARDS = 30
"""Seconds that a stop may take beyond the timeout: up to 15 for the gateway's last saves, and the rest for the engine."""


def is_flag(argument: str) -> bool:
    """vLLM also accepts underscores and abbreviations."""
    name = argument.partition("=")[0].replace("_", "-")
    return name.startswith("--shu") and FLAG.startswith(name)


def given_in(arguments: Sequence[str], is_wanted: Callable[[str], bool] = is_flag) -> str | None:
    """Returns the value that vLLM would use: the last on the command line, or else the one in its `--config`."""
    in_file = None
    in_flag = None
    for argument, following in itertools.pairwise([*arguments, ""]):
        name, is_pair, value = argument.partition("=")
        if is_wanted(argument):
            in_flag = value if is_pair else following
        elif name == "--config":
            in_file = _in_config(value if is_pair else following, is_wanted)
    return in_file if in_flag is None else in_flag


def seconds_of(given: str | None) -> int:
    """Raises ValueError."""
    if given is None:
        return WITH_GATEWAY
    if not re.fullmatch(r"[0-9]{1,9}", given):
        raise ValueError(f"{FLAG} must be a whole number of seconds with at most 9 digits, such as 60, not {given!r}")
    return int(given)


def _in_config(path: str, is_wanted: Callable[[str], bool]) -> str | None:
    try:
        import yaml
    except ImportError:
        # It comes with vLLM, and llama-server has no such file.
        return None
    # vLLM explains what is wrong with a file.
    with contextlib.suppress(OSError, ValueError, AttributeError, yaml.YAMLError):
        for name, value in yaml.safe_load(Path(path).read_text()).items():
            if is_wanted(f"--{name}"):
                return str(value)
    return None
