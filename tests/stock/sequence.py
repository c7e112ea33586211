"""Draws and runs one sequence: steps of callers, mixed with cancellations, revocations and failures of nodes."""

import copy
import dataclasses
import itertools
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partial
from random import Random

from stock import steps
from stock.callers import WrongRefusal, is_transient
from stock.journal import WRONG_CODE, Journal, require
from stock.libraries import Call
from stock.steps import Step
from stock.world import Stream, World, weighted

STEPS = 20
OUTAGE_SHARE = 0.2
REVOCATION_SHARE = 0.35

REPEATABLE = {
    "put": 4,
    "turn": 4,
    "save": 2,
    "lookup": 3,
    "get": 5,
    "read_sessions": 1,
    "restore": 1,
    "identify": 1,
    "administer": 1,
}
OTHERS = {"put_in_three_calls": 1, "lease": 2, "watch": 2, "begin_put": 1, "remove_without_right": 1}
OF_OLD_SERVERS = {"put": 0, "turn": 0, "save": 0, "begin_put": 0, "put_in_three_calls": 6}


def run(world: World) -> None:
    draw = Random(world.name)
    world.populate(draw)
    outage = draw.randrange(3, STEPS - 3) if draw.random() < OUTAGE_SHARE else None
    revocation = draw.randrange(STEPS // 2, STEPS) if draw.random() < REVOCATION_SHARE else None
    for caller in world.greeters:
        with recording_refusals(world.journal):
            caller.greet()
    for number in range(STEPS):
        # What a step draws must not depend on how often the former ones were repeated.
        own_draw = Random(draw.random())
        if number == revocation:
            revoke(world, own_draw)
        with recording_refusals(world.journal):
            take_step(world, own_draw, has_outage=number == outage)
    for stream in world.streams:
        stream.conclude()
        check_end(world, stream, {"CANCELLED" if stream.call.is_abandoned else "OK"})
    world.deployment.bring_up()
    audit(world, draw)


@contextmanager
def recording_refusals(journal: Journal) -> Iterator[None]:
    try:
        yield
    except WrongRefusal as violation:
        journal.violations.append(violation)


def take_step(world: World, draw: Random, has_outage: bool) -> None:
    caller = draw.choice(world.callers)
    namespace = world.draw_namespace(draw, caller)
    weights = REPEATABLE | OTHERS | (OF_OLD_SERVERS if world.deployment.is_old else {})
    if not caller.stays_on_node:
        weights["put_in_three_calls"] = 0
    if has_outage:
        weights |= dict.fromkeys([*OTHERS, "restore"], 0)
    name = weighted(draw, weights)
    prompt = world.draw_prompt(draw, namespace, new_share=0.8 if name.startswith(("put", "turn")) else 0.2)
    step = Step(world, draw, caller, namespace, prompt)
    world.journal.note(f"{name} {prompt} of {namespace.tenant}", f"step: {name}")
    twist = weighted(draw, {"none": 8, "cancel": 1, "repeat": 1}) if name in REPEATABLE else "none"
    delay = draw.choice([0, 0.001, 0.003, 0.01, 0.03])
    # A repetition without a token may be refused, which would leave the effect of the first attempt unknown.
    may_interrupt = caller.sent_token or name not in ("turn", "save")
    if has_outage and may_interrupt:
        step.disturb = partial(after, delay, lambda _: fail_node(world, draw))
    elif has_outage:
        fail_node(world, draw)
    elif twist == "cancel" and may_interrupt:
        step.disturb = partial(after, delay, Call.abandon)
    elif twist == "repeat":
        world.journal.note("    twice", "event: repetition")
        getattr(steps, name)(dataclasses.replace(step, draw=copy.copy(draw)))
    getattr(steps, name)(step)


def after(seconds: float, disturb: Callable[[Call], None], call: Call) -> None:
    time.sleep(seconds)
    disturb(call)


def fail_node(world: World, draw: Random) -> None:
    """Restarts a node, or in a cluster may leave it down for the remaining steps."""
    deployment = world.deployment
    node = draw.randrange(deployment.setup.nodes)
    how = draw.choice(["stop", "kill", "lose_memory"])
    event = "failover" if deployment.setup.nodes > 1 and draw.random() < 0.6 else "restart"
    world.journal.note(f"{event} of node {node} by {how}", f"event: {event}", f"outage: {how}")
    world.has_had_outage = True
    deployment.take_down(node, how)
    for caller in world.callers:
        caller.connection.may_have_closed()
    for stream in world.streams:
        stream.may_break = True
    if how == "lose_memory":
        for namespace in world.namespaces.values():
            namespace.lose_memory()
    if event == "restart":
        deployment.bring_up()


def revoke(world: World, draw: Random) -> None:
    """Prefers a token with a running stream."""
    token = draw.choice(world.streams or world.callers).token
    if not token or token.state != "valid":
        return
    world.journal.note(f"revocation of the {token}", "event: revocation")
    world.deployment.revoke(token)
    for caller in world.callers:
        if token in caller.connection.certainly_seen:
            caller.connection.may_have_closed()
    for stream in [each for each in world.streams if each.token is token]:
        world.streams.remove(stream)
        stream.call.wait()
        is_tied = token in stream.caller.connection.greeted
        check_end(world, stream, {"UNAUTHENTICATED", "UNAVAILABLE"} if is_tied else {"UNAUTHENTICATED"})
        stream.conclude()


def check_end(world: World, stream: Stream, codes: set[str]) -> None:
    ending = f"{stream.call.method.path} of {stream.caller} has ended with {stream.call}"
    world.journal.note(ending, f"end of stream: {stream.call.code}")
    require(stream.call.code in codes or (stream.may_break and is_transient(stream.call)), WRONG_CODE, ending)


def audit(world: World, draw: Random) -> None:
    """Compares everything on every node with the model, and then frees the space for the next sequence."""
    for tenant, namespace in world.namespaces.items():
        world.journal.note(f"audit of {tenant}")
        owners = [world.owner(tenant, node) for node in range(world.deployment.setup.nodes)]
        prompts = set(namespace.prompts)
        longest = sorted(prompts - {prompt[:end] for prompt in prompts for end in range(len(prompt))})
        # A get copies blocks to its node, which could hide a fault from the lookups.
        for check, owner, prompt in itertools.product([steps.lookup, steps.get], owners, longest):
            check(Step(world, draw, owner, namespace, prompt))
        owner = draw.choice(owners)
        steps.read_sessions(Step(world, draw, owner, namespace, ""))
        owner.call("Blocks.RemoveNamespace", {"namespace_id": namespace.handle.namespace_id, "force": True})
