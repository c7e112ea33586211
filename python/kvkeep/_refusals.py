"""Notices whether vLLM has refused KVKeep's connector, as opposed to failing for any other reason.

vLLM refuses connectors in its configuration, its scheduler, its executors and several models, and each release adds
cases. Most of them reach its first process only as "Engine core initialization failed", just as a lack of memory does.
Each process therefore examines the errors that it logs, and notes a refusal in a file that they all share.
"""

import contextlib
import logging
import os
import re
import traceback
from pathlib import Path
from typing import Any

_FILE = "_KVKEEP_REFUSALS"
_LASTING = (AssertionError, AttributeError, LookupError, NotImplementedError, TypeError, ValueError)
"""Errors of a configuration or a program, which another start would repeat."""
_WORDS = re.compile(r"connectors?(?![\w/-])|kv[ _-]transfer|external cache|KVKeepTier", re.IGNORECASE)
_CONNECTORS = Path(__file__).with_name("connectors")


def is_refusal(error: BaseException | None) -> bool:
    """Returns whether the error speaks of connectors, or has arisen in ours."""
    if not isinstance(error, _LASTING):
        return False
    files = [frame.f_code.co_filename for frame, _ in traceback.walk_tb(error.__traceback__)]
    return bool(_WORDS.search(str(error))) or any(Path(file).is_relative_to(_CONNECTORS) for file in files[-1:])


def collect() -> None:
    """For the first process, before it starts others. The file has no name on a disk, so a kill leaves nothing."""
    os.environ[_FILE] = f"/proc/{os.getpid()}/fd/{os.memfd_create('kvkeep-refusals')}"


def watch_log() -> None:
    """For each process. A handler would not do, because vLLM replaces those when it configures its loggers."""
    create = logging.getLogRecordFactory()

    def create_and_examine(*args: Any, **kwargs: Any) -> logging.LogRecord:
        record = create(*args, **kwargs)
        # The connector logs only the errors that it survives.
        if record.exc_info and record.levelno >= logging.ERROR and record.name != "vllm.kvkeep":
            with contextlib.suppress(Exception):
                if is_refusal(record.exc_info[1]):
                    Path(os.environ[_FILE]).write_text("refused")
        return record

    logging.setLogRecordFactory(create_and_examine)


def was_logged() -> bool:
    with contextlib.suppress(OSError):
        return bool(Path(os.environ[_FILE]).read_text())
    return False
