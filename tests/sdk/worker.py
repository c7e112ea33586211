"""The process in which the sequences of a round run side by side. It reads one command from each line of its input:

| `run` | begins the next phase of all sequences |
| `cut` | breaks all connections to the server |
| `join` | prints a line when the phase has ended |

At the end of its input, it prints the result of each sequence as JSON.
"""

import json
import logging
import os
import socket
import sys
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, suppress

from .rounds import SEQUENCES
from .sequence import Sequence


def cut_connections() -> None:
    """The only sockets of this process that have a named peer are those to its server."""
    for name in os.listdir("/proc/self/fd"):
        # The copy keeps the socket, even if the SDK closes it meanwhile and its number goes to another file.
        with suppress(OSError), ExitStack() as stack:
            copy = os.dup(int(name))
            stack.callback(os.close, copy)
            connection = socket.socket(fileno=copy)
            stack.callback(connection.detach)
            if connection.getpeername():
                connection.shutdown(socket.SHUT_RDWR)


def main(seed: str, *endpoints: str) -> None:
    # Every GPU would warn that its blocks are small.
    logging.disable(logging.WARNING)
    sequences = [Sequence(int(seed), number, *endpoints) for number in range(SEQUENCES)]
    failures = {}
    running = {}
    with ThreadPoolExecutor(len(sequences)) as threads:
        for command in map(str.strip, sys.stdin):
            if command == "run":
                running = {each: threads.submit(each.run_phase) for each in sequences if each not in failures}
            elif command == "cut":
                cut_connections()
            else:
                failures |= {each: error for each, phase in running.items() if (error := phase.exception())}
                print(flush=True)
    results = [
        {"counts": each.counts, "steps": " ".join(each.journal), "failure": each in failures and repr(failures[each])}
        for each in sequences
    ]
    print(json.dumps(results))


if __name__ == "__main__":
    main(*sys.argv[1:])
