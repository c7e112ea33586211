"""Lives through a case with one of the commands, and records what a user would see. `runner` starts it in new namespaces."""

import contextlib
import math
import os
import pickle
import re
import signal
import socket
import subprocess
import sys
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from testbed import clean_environment, eventually, program

from . import gates
from .cache import Cache
from .cases import STARTING, Case, Event, Life
from .client import HOST, PORT, Client, Turn
from .engines import Engine
from .gates import Gate
from .outcome import Outcome
from .pod import SHM, Pod, free_bytes

NO_CONNECTOR = re.compile(r"^kvkeep_engine_without_cache 1", re.MULTILINE)
NO_SERVER = re.compile(r"^vllm:kvkeep_uncached_requests_total\S* [1-9]", re.MULTILINE)
PAUSE_SECONDS = 0.1
"""Between two signals, which would otherwise merge."""


def happens(condition: Callable[[], object], seconds: float, every: float = 0.02) -> bool:
    with contextlib.suppress(AssertionError):
        return bool(eventually(condition, seconds, every=every))
    return False


class Player:
    def __init__(self, case: Case, engine: Engine, is_alone: bool, folder: Path) -> None:
        self._case = case
        self._engine = engine
        self._is_alone = is_alone
        self._folder = folder
        self.pod = Pod(case, folder)
        self._data = self.pod.disk / "kvkeep"
        self._cache = Cache(self._data)
        self._client = Client(case.conversations, engine.seconds + 100)
        self._owed_messages: list[Turn] = []
        self._owed_sessions: list[str] = []
        os.environ[gates.VARIABLE] = str(folder)
        self._environment = clean_environment() | engine.install(folder / "packages")
        self._environment |= {
            "PYTHONPATH": f"{folder / 'packages'}:{os.environ['PYTHONPATH']}",
            "PATH": f"{program('kvkeepctl').parent}:{os.environ['PATH']}",
            "TMPDIR": str(folder),
            "XDG_DATA_HOME": str(self.pod.disk),
            "XDG_STATE_HOME": str(self.pod.disk / "state"),
        }

    def _command(self) -> list[str]:
        case = self._case
        flags = {"host": HOST, "port": PORT, "shutdown-timeout": case.drain}
        flags["distributed-executor-backend"] = "mp" if case.has_worker else "uni"
        sizes = {name: size for name, size in (("dram", case.dram), ("nvme", case.nvme)) if size}
        if case.idle is not None:
            query = "&".join(f"{name}={value}" for name, value in (sizes | {"idle": case.idle}).items())
            flags["endpoint"] = f"local:{self._data}?{query}"
        elif not self._is_alone:
            flags |= sizes
        words = [word for name, value in flags.items() if value is not None for word in (f"--{name}", str(value))]
        words += ["--conversations"] * case.conversations + [f"--{case.sessions}"] * bool(case.sessions)
        container = ["unshare", "--pid", "--fork", "--mount-proc", "setsid"] * case.is_init
        module = self._engine.module if self._is_alone else "kvkeep"
        return [*container, self._engine.python, "-m", module, "serve", *self._engine.arguments, *words]

    def _server_program(self, phase: str | None) -> Path:
        if phase != "launching":
            return program("kvkeepd")
        gated = self._folder / "kvkeepd"
        lines = [f"#!{sys.executable}", "import os, sys", "from lifecycle.gates import pass_through"]
        lines += ["pass_through('launching')", f"os.execv({str(program('kvkeepd'))!r}, sys.argv)"]
        gated.write_text("\n".join(lines))
        gated.chmod(0o755)
        return gated

    def _start(self, log: Path, phase: str | None) -> None:
        self.pod.account_memory()
        self._log = log
        with log.open("wb") as output:
            self._process = subprocess.Popen(
                self._command(),
                env=self._environment | {"KVKEEP_KVKEEPD": str(self._server_program(phase))},
                cwd=self._folder,
                stdin=subprocess.DEVNULL,
                stdout=output,
                stderr=output,
                start_new_session=True,
            )

    def _has_ended(self) -> bool:
        return self._process.poll() is not None

    def _reaches(self, condition: Callable[[], object]) -> bool:
        """Returns whether the condition holds before the command ends."""
        seconds = self._engine.seconds
        return happens(lambda: self._has_ended() or condition(), seconds, seconds / 1000) and not self._has_ended()

    def _is_ready(self) -> bool:
        return self._client.fetch("/v1/models") is not None

    def _targets(self, target: str, gate: Gate | None) -> list[int]:
        processes = self.pod.processes()
        command = [self._process.pid]
        if self._case.is_init:
            command = [process for process, (_, parent) in processes.items() if parent == self._process.pid]
        cores = [parent for role, parent in processes.values() if role == "core"]
        api = cores or ([gate.waiter()] if gate else [])
        others = [process for process in processes if process not in (self._process.pid, *command)]
        match target:
            case "command":
                return command
            case "group":
                return [-process for process in command]
            case "everything":
                return command + others
            case "api":
                return api
        return [process for process in others if processes[process][0] == target and process not in api]

    def _strike(self, event: Event, gate: Gate | None) -> None:
        if event.action == "error":
            gate.fail()
        elif event.action == "full":
            self.pod.fill_disk()
        else:
            self.pod.send(self._targets(event.target, gate), signal.Signals[event.action])

    def _play(self, life: Life, gate: Gate | None, outcome: Outcome) -> None:
        """Lets the event happen, and then the rest of its phase."""
        outcome.is_struck = True
        self._strike(life.event, gate)
        if life.in_drain:
            time.sleep(PAUSE_SECONDS)
            self._strike(life.in_drain, gate)
        if life.event.seconds == math.inf:
            # Processes must also end in the middle of a phase, since a real one can take minutes.
            self._await_end(outcome)
        elif not life.in_drain or life.in_drain.target in ("command", "server"):
            with contextlib.suppress(subprocess.TimeoutExpired):
                self._process.wait(life.event.seconds)
        if gate:
            gate.open()

    def _await_end(self, outcome: Outcome) -> None:
        if outcome.left is not None:
            return

        def left() -> list[str]:
            return [role for role, _ in self.pod.processes().values() if role != "server"]

        happens(self._has_ended, self._engine.seconds)
        outcome.status = self._process.poll()
        # vLLM's orphans stay for good, so waiting for them would only take time.
        if outcome.status is not None and not self._is_alone:
            happens(lambda: not left(), 30)
        outcome.left = left()
        self.pod.send([each for each, (role, _) in self.pod.processes().items() if role != "server"], signal.SIGKILL)
        self._process.wait()
        eventually(lambda: not left())

    def _ask(self) -> Turn:
        turn = self._client.ask()
        if turn.text is not None and self._case.conversations:
            self._owed_messages.append(turn)
        return turn

    def _is_stored(self, session: str) -> bool:
        return any(each.startswith(session) for each in self._cache.sessions())

    def _state_of_cache(self, turn: Turn) -> str:
        """A connector needs a moment to reach its server, so further turns follow the first."""
        turns = [turn]
        began = time.monotonic()

        def is_on() -> bool:
            return any(each.startswith(turn.session) for each in self._cache.sessions() for turn in turns if turn.text)

        def is_reported(*metrics: re.Pattern[str]) -> bool:
            page = self._client.fetch("/metrics") or ""
            return any(metric.search(page) for metric in metrics)

        def state() -> str | None:
            if is_on():
                return "on"
            if is_reported(NO_CONNECTOR, *[NO_SERVER] * (not self._case.has_room_for_cache)):
                return "reported"
            if time.monotonic() > began + len(turns):
                turns.append(self._ask())
            return None

        with contextlib.suppress(AssertionError):
            return eventually(state, min(self._engine.seconds, 90), every=0.2)
        return "reported" if is_reported(NO_SERVER) else "silent"

    def _inspect(self, life: Life, turn: Turn, outcome: Outcome) -> None:
        outcome.caches.append(self._state_of_cache(turn))
        outcome.lost += [each.session for each in self._owed_messages if not self._client.has_messages(each)]
        if outcome.caches[-1] == "on":
            outcome.lost += [f"session {each}" for each in self._owed_sessions if not self._is_stored(each)]
            self._owed_sessions.clear()
            if self._case.dram is None:
                outcome.sizes = self._cache.sizes()
            if life.fills:
                self._cache.fill(min(outcome.sizes["dram"], self._case.shm))
        outcome.free_shm = free_bytes(SHM)

    def _serve(self, life: Life, outcome: Outcome) -> None:
        event = life.event
        outcome.answers["first"] = (turn := self._ask()).text
        is_full = life.obstacle == "full disk" or (outcome.is_struck and event.target == "disk")
        if is_full:
            turn = self._recover(outcome)
        if turn.text is None:
            return
        if not self._is_alone:
            self._inspect(life, turn, outcome)
        if event and event.phase not in STARTING:
            if event.phase == "answering":
                self._play_in_answer(life, outcome)
            else:
                self._play(life, None, outcome)
            if event.is_fatal:
                return
            outcome.answers["after"] = (turn := self._ask()).text
            if event.target == "disk":
                turn = self._recover(outcome)
            outcome.caches.append(self._state_of_cache(turn))
        outcome.is_stopped = True
        self._strike(Event("serving", "command", "SIGTERM"), None)

    def _recover(self, outcome: Outcome) -> Turn:
        self.pod.free_disk()
        outcome.answers["recovered"] = (turn := self._ask()).text
        return turn

    def _play_in_answer(self, life: Life, outcome: Outcome) -> None:
        gate = Gate("answering")
        with ThreadPoolExecutor(1) as pool:
            asked = pool.submit(self._ask)
            eventually(gate.waiter, self._engine.seconds, "the request reaches the model")
            self._play(life, gate, outcome)
            outcome.answers["running"] = (turn := asked.result()).text
        is_orderly = life.event.is_stop and life.event.target == "command" and life.event.action != "SIGHUP"
        is_undisturbed = not life.in_drain or life.in_drain.is_stop
        if turn.text is not None and is_orderly and is_undisturbed and self._case.sessions:
            self._owed_sessions.append(turn.session)

    def live(self, life: Life, log: Path) -> Outcome:
        outcome = Outcome()
        phase = life.event and life.event.phase
        # Only a start that finds no server launches one.
        if phase == "launching":
            self.pod.send(self.pod.with_role("server"), signal.SIGTERM)
            eventually(lambda: not self.pod.with_role("server"))
        gate = Gate(phase) if phase in STARTING else None
        with contextlib.ExitStack() as cleanup:
            if life.obstacle == "busy port":
                cleanup.enter_context(socket.create_server((HOST, PORT)))
            if "full disk" in (life.obstacle, life.event and f"{life.event.action} {life.event.target}"):
                cleanup.callback(self.pod.free_disk)
            if life.obstacle == "full disk":
                self.pod.fill_disk()
            self._start(log, phase)
            if gate:
                cleanup.callback(gate.open)
                if self._reaches(gate.waiter):
                    self._play(life, gate, outcome)
            if life.obstacle != "busy port" and self._reaches(self._is_ready):
                self._serve(life, outcome)
            self._await_end(outcome)
        self._watch_server(life, outcome)
        outcome.output = log.read_text(errors="replace")
        return outcome

    def _watch_server(self, life: Life, outcome: Outcome) -> None:
        if life.pauses and (self._case.idle or (self._case.idle is None and self._case.conversations)):
            outcome.server_stays = not happens(lambda: not self.pod.with_role("server"), 60, every=0.1)
        elif self._case.idle == 0:
            outcome.server_stays = bool(self.pod.with_role("server"))


def main() -> None:
    folder = Path(sys.argv[1])
    case, engine, is_alone = pickle.loads((folder / "case").read_bytes())
    # The commands would inherit that a shell or nohup ignores these.
    signal.signal(signal.SIGINT, signal.default_int_handler)
    signal.signal(signal.SIGHUP, signal.SIG_DFL)
    player = Player(case, engine, is_alone, folder)
    outcomes = [player.live(life, folder / f"life-{number}.log") for number, life in enumerate(case.lives)]
    player.pod.clear()
    (folder / "outcomes").write_bytes(pickle.dumps(outcomes))


if __name__ == "__main__":
    main()
