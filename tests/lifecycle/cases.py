"""Draws a pod, the flags of its command, and what happens to each start of that command."""

import math
import random
from dataclasses import dataclass, replace

MIB = 1 << 20
GIB = 1 << 30
LONG_DRAIN = 200
STARTING = ("launching", "importing", "loading")
"""KVKeep's server is about to start, vLLM has no signal handlers yet, and the weights are being read."""
PHASES = (*STARTING, "serving", "answering")
WHOLE = ("command", "group", "everything")
"""An orchestrator signals the command, a terminal its process group, and systemd every process."""
ADDED = ("server", "gateway", "helper")
"""`vllm serve` has none of these. A helper is any process of KVKeep but the other two."""
KINDS = (
    "stop",
    "killed command",
    "failed start",
    "small /dev/shm",
    "drain",
    "killed part of KVKeep",
    "full disk",
    "killed part of vLLM",
    "memory limit",
    "busy port",
    "excessive size",
)
"""Consecutive seeds take turns, so that a few of them cover all kinds."""


@dataclass(frozen=True)
class Event:
    phase: str
    target: str
    action: str
    """The name of a signal, `error` for an exception in the model, or `full` for the disk."""
    seconds: float = 0
    """How long the phase lasts after the event."""

    @property
    def is_stop(self) -> bool:
        return self.target in WHOLE and self.action != "SIGKILL"

    @property
    def is_fatal(self) -> bool:
        return self.target not in ("server", "helper", "disk")


@dataclass(frozen=True)
class Life:
    """One start of the command. If the events leave it running, SIGTERM ends it."""

    event: Event | None = None
    in_drain: Event | None = None
    obstacle: str | None = None
    """A `busy port` or a `full disk`, which is gone at the next start."""
    fills: bool = False
    """Traffic fills the DRAM tier."""
    pauses: bool = False
    """The next start waits until the server has ended."""


@dataclass(frozen=True)
class Case:
    lives: tuple[Life, ...] = ()
    is_init: bool = False
    """The command is the first process of a container, so its end kills the rest. Otherwise a supervisor starts it."""
    has_worker: bool = True
    drain: int | None = None
    shm: int = GIB
    memory: int | None = None
    disk: int = 4230 * MIB
    """A server keeps 4 GiB free, and would spend CPU time on the files of a larger tier."""
    conversations: bool = False
    sessions: str | None = None
    dram: int | None = 64 * MIB
    nvme: int | None = None
    idle: int | None = None
    """The server ends this many seconds after its last client. With 0, the user asks it to stay."""

    @property
    def is_excessive(self) -> bool:
        return (self.dram or 0) > min(self.shm, self.memory or math.inf) or (self.nvme or 0) > self.disk

    @property
    def has_room_for_cache(self) -> bool:
        return self.shm >= 384 * MIB

    def for_vllm(self, life: Life) -> "Case":
        """Returns one life without what only concerns KVKeep, so that many cases share its outcome."""

        def common(event: Event | None) -> Event | None:
            if event is None or event.target in (*ADDED, "disk"):
                return None
            return replace(event, phase="importing") if event.phase == "launching" else event

        obstacle = life.obstacle if life.obstacle == "busy port" else None
        alone = Life(common(life.event), common(life.in_drain), obstacle)
        drain = self.drain if alone.event and alone.event.phase == "answering" else None
        is_init = self.is_init and alone.event is not None
        return Case((alone,), is_init, self.has_worker, drain, min(self.shm, GIB), self.memory)


def kind_of(seed: int) -> str:
    return KINDS[seed % len(KINDS)]


def draw(seed: int, max_lives: int = 3) -> Case:
    """The last life has no fault, and shows what the others have left behind."""
    rng = random.Random(seed)
    kind = kind_of(seed)
    case = _pod(rng, kind)
    if case.is_excessive:
        return replace(case, lives=(Life(),))
    lives = [_life(rng, case, kind)]
    while len(lives) < max_lives - 1 and rng.random() < 0.25:
        lives.append(_life(rng, case, kind if kind == "small /dev/shm" else rng.choice(KINDS)))
    return replace(case, lives=(*lives, Life(pauses=True)))


def _pod(rng: random.Random, kind: str) -> Case:
    case = Case(
        is_init=rng.random() < 0.35,
        has_worker=rng.random() < 0.75,
        drain=LONG_DRAIN if kind == "drain" else rng.choice([None, None, 0, 1, LONG_DRAIN]),
        conversations=rng.random() < 0.4,
        sessions=rng.choice([None, None, "persistent", "durable"]),
        idle=rng.choice([None, None, 1, 0]),
    )
    match kind:
        case "small /dev/shm":
            return replace(case, dram=None, shm=rng.choice([64, 256, 384, 400, 448, 512]) * MIB)
        case "memory limit":
            return replace(case, dram=None, shm=16 * GIB, memory=rng.choice([3, 4]) * GIB)
        case "full disk":
            return replace(case, dram=None, idle=None, shm=512 * MIB, disk=rng.choice([GIB, case.disk]))
        case "excessive size":
            too_much = [{"dram": 2 * GIB}, {"dram": 4 * GIB, "memory": 3 * GIB, "shm": 16 * GIB}, {"nvme": 32 * GIB}]
            return replace(case, **rng.choice(too_much))
    return case


def _life(rng: random.Random, case: Case, kind: str) -> Life:
    life = Life(pauses=rng.random() < 0.3)
    phase = rng.choice(PHASES)
    engine = ["core", "worker"] if case.has_worker else ["core"]
    match kind:
        case "stop":
            return replace(life, event=_stop(rng, case, phase))
        case "drain" if case.drain == LONG_DRAIN:
            # The long answers outlast any time limit that a program is likely to have built in.
            seconds = rng.choices([0.3, 25, 70], [8, 2, 1])[0]
            second = [("command", "SIGTERM"), ("command", "SIGKILL"), ("server", "SIGKILL"), (engine[-1], "SIGKILL")]
            in_drain = Event("draining", *rng.choice(second)) if rng.random() < 0.4 else None
            return replace(life, event=Event("answering", "command", "SIGTERM", seconds), in_drain=in_drain)
        case "killed command":
            target = rng.choice(["command", *WHOLE])
            return replace(life, event=Event(phase, target, "SIGKILL", math.inf))
        case "failed start":
            failure = rng.choice([(engine[-1], "error"), *((each, "SIGKILL") for each in engine)])
            return replace(life, event=Event("loading", *failure))
        case "killed part of vLLM":
            phase = rng.choice(PHASES[2:])
            if (target := rng.choice(["api", *engine])) == "api":
                return replace(life, event=Event(phase, target, "SIGKILL", math.inf))
            action = rng.choice(["SIGKILL", "SIGTERM"]) if phase == "serving" else "SIGKILL"
            return replace(life, event=Event(phase, target, action))
        case "killed part of KVKeep":
            target = rng.choice(["server", "server", "helper", *["gateway"] * 2 * case.conversations])
            phase = phase if target == "server" else rng.choice(PHASES[1:])
            action = rng.choice(["SIGKILL", "SIGTERM"]) if target == "server" else "SIGKILL"
            is_endless = target == "gateway" and phase in STARTING
            return replace(life, event=Event(phase, target, action, math.inf if is_endless else 0))
        case "full disk" if rng.random() < 0.5:
            return replace(life, event=Event(rng.choice(PHASES[2:]), "disk", "full"))
        case "full disk" | "busy port":
            return replace(life, obstacle=kind)
    crash = Event("serving", rng.choice(["command", "everything"]), "SIGKILL", math.inf)
    return replace(life, event=rng.choice([crash, crash, None]), fills=kind == "small /dev/shm" and case.dram is None)


def _stop(rng: random.Random, case: Case, phase: str) -> Event:
    target = rng.choice(["command", *WHOLE])
    action = rng.choice(["SIGTERM", "SIGTERM", "SIGINT", "SIGHUP"])
    # The kernel gives a container's first process only the signals that it handles.
    if case.is_init and (action == "SIGHUP" or phase in STARTING[:2]):
        action = "SIGINT"
    # An answer either ends well within the drain or never, so that no outcome depends on the machine's speed.
    ends_in_time = phase == "answering" and case.drain in (None, LONG_DRAIN)
    return Event(phase, target, action, 0.3 if ends_in_time else math.inf)
