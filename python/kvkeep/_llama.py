"""The command line of llama-server, and the folder in which it exchanges slot files with the gateway."""

import contextlib
import fcntl
import os
import re
import shutil
import tempfile
from collections.abc import Iterator, Sequence
from pathlib import Path

from ._front import Command
from ._serve import ServeError, has_flag

_REPOSITORY = re.compile(r"\w[\w.-]*/[\w.-]*[-_]gguf([-_][\w-]+)?(:[\w.-]+)?", re.IGNORECASE)
_FOLDER_PREFIX = "slots-of-kvkeep."


def _is_gguf_file(model: str) -> bool:
    if model.lower().endswith(".gguf"):
        return True
    with contextlib.suppress(OSError), open(model, "rb") as file:
        return file.read(4) == b"GGUF"
    return False


def arguments_for(given: Sequence[str]) -> list[str] | None:
    """Returns the arguments of llama-server, or None if the model is not for it."""
    if has_flag(given, "-m", "-hf", "--hf-repo", "--models-dir"):
        return list(given)
    if not given or given[0].startswith("-"):
        return list(given) if any(word.lower().endswith(".gguf") for word in given) else None
    if _is_gguf_file(given[0]):
        return ["--model", *given]
    return ["--hf-repo", *given] if _REPOSITORY.fullmatch(given[0]) and not os.path.exists(given[0]) else None


def command(engine: Command) -> list[str]:
    if not (program := shutil.which("llama-server")):
        raise ServeError("a GGUF model needs llama-server on the PATH. Install llama.cpp, for example from conda-forge")
    match engine.arguments:
        case ["--model", model, *_] if not os.path.isfile(model):
            raise ServeError(f"there is no file {model}. Name a GGUF file, or a repository as USER/MODEL-GGUF:QUANT")
    # Without this flag, the slots share one KV cache, and each request empties the idle ones.
    has_slots = has_flag(engine.arguments, "-np", "--parallel") or "LLAMA_ARG_N_PARALLEL" in engine.environment
    return [program, *engine.arguments, *([] if has_slots else ["--parallel", "1"])]


@contextlib.contextmanager
def slot_folder() -> Iterator[str]:
    """Makes a private folder in memory, and removes those of killed commands."""
    parent = Path("/dev/shm" if os.access("/dev/shm", os.W_OK) else tempfile.gettempdir())
    for lock in parent.glob(f"{_FOLDER_PREFIX}*/lock"):
        with contextlib.suppress(OSError):
            if lock.parent.lstat().st_uid == os.geteuid():
                with lock.open() as file:
                    fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
                    shutil.rmtree(lock.parent)
    with (
        tempfile.TemporaryDirectory(prefix=_FOLDER_PREFIX, dir=parent, ignore_cleanup_errors=True) as folder,
        open(f"{folder}/new", "w") as file,
    ):
        fcntl.flock(file, fcntl.LOCK_EX)
        os.rename(file.name, f"{folder}/lock")
        yield folder
