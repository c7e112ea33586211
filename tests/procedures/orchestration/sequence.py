"""Draws the events of one seed, and ends with the proof that every acknowledged byte is there and that no admin is needed.

The seed fixes the draws, but not the timing of the nodes, so a failure may need several runs to repeat.
"""

import argparse
from collections.abc import Callable, Iterator

import kvkeep
from clusters.health import BLOCK_BYTES, await_health, check_session
from clusters.runner import perform_all
from engine import Engine
from guarantees import NotYet, eventually
from sequence import Result

from orchestration import events
from orchestration.orchestrator import Orchestrator

Event = Callable[[Orchestrator], None]
WEIGHTS: dict[Event, float] = {
    events.evict: 1,
    events.roll_out: 1,
    events.replace_hosts: 3,
    events.outage: 3,
    events.attach_old_volume: 1.5,
    events.clone_volume: 1.5,
    events.set_wrong_clock: 2,
}
EVENTS = 4
SHORT_EVENTS = 2
FIRST_TURNS = 20


def run(seed: int, options: argparse.Namespace) -> Result:
    orchestrator = Orchestrator(seed, options)
    return perform_all(seed, orchestrator, draw(orchestrator, options), options, orchestrator.stateful_set.close)


def draw(orchestrator: Orchestrator, options: argparse.Namespace) -> Iterator[Event]:
    yield install
    weights = {event: weight for event, weight in WEIGHTS.items() if event.__name__ not in options.without}
    for event in orchestrator.random.choices(
        list(weights), list(weights.values()), k=SHORT_EVENTS if options.short else EVENTS
    ):
        yield event
        yield await_budget
    yield read_everything
    yield let_a_session_expire


def install(orchestrator: Orchestrator) -> None:
    size = orchestrator.random.choice([3, 3, 3, 4, 5])
    orchestrator.pods += [orchestrator.stateful_set.new_pod(f"kvkeep-{number}") for number in range(size)]
    events.start_together(orchestrator, orchestrator.random.sample(orchestrator.pods, size))
    orchestrator.await_budget()
    for _ in range(FIRST_TURNS):
        eventually(orchestrator.append, orchestrator.wait_s)
    orchestrator.await_budget()


def await_budget(orchestrator: Orchestrator) -> None:
    orchestrator.await_budget()


def read_everything(orchestrator: Orchestrator) -> None:
    load = orchestrator.load
    load.close()
    for pod in orchestrator.pods:
        with Engine(pod.endpoint, BLOCK_BYTES) as engine:
            for name, state in load.acknowledged.items():
                check_session(engine, name, load.states_since(name, state), orchestrator.wait_s)
    orchestrator.outcomes["a session had every byte through every pod"] += len(load.acknowledged)
    events.correct_clock(orchestrator)
    await_health(orchestrator.cluster, orchestrator.random.choice(orchestrator.pods), orchestrator.wait_s)


def let_a_session_expire(orchestrator: Orchestrator) -> None:
    """A stamp from the future would have stayed in the log, and would postpone this."""
    with Engine(orchestrator.random.choice(orchestrator.pods).endpoint, BLOCK_BYTES) as engine:
        sessions = engine.namespace().sessions

        def create() -> None:
            try:
                sessions.open("brief", ttl=1)
            except kvkeep.Error as error:
                raise NotYet("a session can be created", error) from error

        def is_gone() -> None:
            try:
                found: object = sessions.get("brief")
            except kvkeep.Error as error:
                if error.kind == "unknown_session":
                    return
                found = error
            raise NotYet("sessions expire once all clocks are right", found)

        eventually(create, orchestrator.wait_s)
        eventually(is_gone, orchestrator.wait_s)
