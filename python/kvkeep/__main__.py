"""The command `kvkeep`, which is also `python -m kvkeep`. What needs no Python goes to `kvkeepctl` under that name."""

import argparse
import sys
from typing import NoReturn

from . import _chat, _demo, _doctor, _native, _programs, _serve, _stack
from ._check import command as _check


class _Parser(argparse.ArgumentParser):
    def error(self, message: str) -> NoReturn:
        # argparse quotes unknown arguments as they are.
        super().error(_native._printable(message))


def _run_serve(words: list[str]) -> int:
    parser = _Parser(
        "kvkeep serve",
        usage="kvkeep serve MODEL [flags] [flags of the engine]",
        description=_serve.ABOUT,
        formatter_class=argparse.RawDescriptionHelpFormatter,
        allow_abbrev=False,
    )
    _serve.add_flags(parser)
    _stack.add_flags(parser)
    flags, for_engine = parser.parse_known_args(words)
    (_stack.serve if _stack.is_wanted(flags, for_engine) else _serve.serve)(flags, for_engine)
    return 0


def _run_chat(words: list[str]) -> int:
    parser = _Parser("kvkeep chat", description=_chat.ABOUT, formatter_class=argparse.RawDescriptionHelpFormatter)
    _chat.add_flags(parser)
    return _chat.chat(parser.parse_args(words))


def _run_check(words: list[str]) -> int:
    parser = _Parser(
        "kvkeep check",
        usage=_check.USAGE,
        description=_check.ABOUT,
        formatter_class=argparse.RawDescriptionHelpFormatter,
        allow_abbrev=False,
    )
    _check.add_flags(parser)
    own = words.index("--") if "--" in words else len(words)
    return _check.check(parser.parse_intermixed_args(words[:own]), words[own + 1 :])


def main() -> int:
    """Runs the command line."""
    words = sys.argv[1:]
    if words in (["help", "serve"], ["help", "chat"], ["help", "check"]):
        words = [words[1], "--help"]
    try:
        match words:
            case ["serve", *rest]:
                return _run_serve(rest)
            case ["chat", *rest]:
                return _run_chat(rest)
            case ["check", *rest]:
                return _run_check(rest)
            case ["demo", model] if not model.startswith("-"):
                return _demo.run(model)
    except _serve.ServeError as e:
        sys.exit(f"kvkeep {words[0]}: {_native._printable(str(e))}")
    _programs.kvkeep(_doctor.variables() if "doctor" in words else {})


if __name__ == "__main__":
    sys.exit(main())
