"""The command `kvkeep`, which is also `python -m kvkeep`. `doctor` exits with 1 if the server does not reply."""

import argparse
import sys
from typing import NoReturn

from . import _chat, _native, _serve, _stack, doctor


class _Parser(argparse.ArgumentParser):
    def error(self, message: str) -> NoReturn:
        # argparse quotes unknown arguments as they are.
        super().error(_native._printable(message))


def _seconds(text: str) -> float:
    try:
        return _native._duration(text, 1.0)
    except ValueError as e:
        raise argparse.ArgumentTypeError(str(e)) from None


def main() -> int:
    """Runs the command line."""
    parser = _Parser(prog="kvkeep", description="Runs an engine with KVKeep, chats with a model, and checks the installation.")
    parser.add_argument("--version", action="version", version=f"kvkeep {_native.__version__}")
    commands = parser.add_subparsers(dest="command", required=True)
    check = commands.add_parser("doctor", help="check the installation and the server, and print the next step")
    check.add_argument("endpoint", nargs="?", help="default: KVKEEP_ENDPOINT, else http://127.0.0.1:7070")
    check.add_argument("--timeout", type=_seconds, default=5.0, help="time to wait for a server, such as 30s (default: 5s)")
    serve = commands.add_parser(
        "serve",
        help="start vLLM or llama-server with KVKeep",
        usage="kvkeep serve MODEL [flags] [flags of the engine]",
        description=_serve.ABOUT,
        formatter_class=argparse.RawDescriptionHelpFormatter,
        allow_abbrev=False,
    )
    _serve.add_flags(serve)
    _stack.add_flags(serve)
    chat = commands.add_parser(
        "chat",
        help="chat through kvkeep-gateway, or continue a stored conversation",
        description=_chat.ABOUT,
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    _chat.add_flags(chat)
    args, others = parser.parse_known_args()
    if args.command == "serve":
        try:
            if _stack.is_wanted(args, others):
                _stack.serve(args, others)
                return 0
            _serve.serve(args, others)
        except _serve.ServeError as e:
            sys.exit(f"kvkeep serve: {_native._printable(str(e))}")
    if others:
        parser.error(f"unrecognized arguments: {' '.join(others)}")
    if args.command == "chat":
        return _chat.chat(args)
    return 0 if doctor(args.endpoint, timeout=args.timeout) else 1


if __name__ == "__main__":
    sys.exit(main())
