"""`python -m kvkeep doctor [ENDPOINT]`. Exits with 1 if the server does not reply."""

import argparse
import sys
from typing import NoReturn

from . import _native, doctor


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
    parser = _Parser(prog="python -m kvkeep", description="KVKeep for Python.")
    commands = parser.add_subparsers(dest="command", required=True)
    check = commands.add_parser("doctor", help="check the installation and the server, and print the next step")
    check.add_argument("endpoint", nargs="?", help="default: KVKEEP_ENDPOINT, else http://127.0.0.1:7070")
    check.add_argument("--timeout", type=_seconds, default=5.0, help="time to wait for a server, such as 30s (default: 5s)")
    args = parser.parse_args()
    return 0 if doctor(args.endpoint, timeout=args.timeout) else 1


if __name__ == "__main__":
    sys.exit(main())
