"""The processes of the clients. They are forked from one that has imported everything, since the imports cost as much as a seed."""

import logging
import multiprocessing
import os
import signal
import traceback
from multiprocessing.connection import Connection
from pathlib import Path

from testbed import eventually

from .cast import Role
from .engine import Engine
from .journal import JournalWriter
from .session_writer import SessionWriter
from .stock_client import StockClient

PROGRAMS = {"engine": Engine, "stock": StockClient, "writer": SessionWriter}
FORKS = multiprocessing.get_context("forkserver")
FORKS.set_forkserver_preload([__name__, "load.runner"])


def _act(role: Role, journal_path: Path, commands: Connection) -> None:
    # Victims would warn of every late call.
    logging.disable(logging.WARNING)
    journal = JournalWriter(journal_path, role.name)
    try:
        PROGRAMS[role.program](role, journal, commands).run()
    except Exception as error:  # noqa: BLE001
        journal.violation(f"{error}\n{traceback.format_exc()}")
    # The suite ends the process, or else its own end does.
    commands.poll(None)
    os._exit(0)


class ActorProcess:
    def __init__(self, role: Role, journal_path: Path) -> None:
        self.role = role
        self.is_killed = False
        self._commands, theirs = FORKS.Pipe()
        self._process = FORKS.Process(target=_act, args=(role, journal_path, theirs))
        self._process.start()
        theirs.close()
        self._unanswered = 1

    def ask(self, *command: object) -> None:
        self._unanswered += 1
        self.tell(*command)

    def tell(self, *command: object) -> None:
        self._commands.send(command)

    def has_answered(self) -> bool:
        while self._unanswered and self._commands.poll():
            self._commands.recv()
            self._unanswered -= 1
        return not self._unanswered

    def has_crashed(self) -> bool:
        return not self.is_killed and not self._process.is_alive()

    def freeze(self) -> None:
        os.kill(self._process.pid, signal.SIGSTOP)
        stat = Path(f"/proc/{self._process.pid}/stat")
        eventually(lambda: stat.read_text().rpartition(")")[2].split()[0] == "T", what="it has stopped", every=0.001)

    def thaw(self) -> None:
        os.kill(self._process.pid, signal.SIGCONT)

    def kill(self) -> None:
        if not self.is_killed:
            self.is_killed = True
            self._process.kill()
            self._process.join()
            self._process.close()
            self._commands.close()
