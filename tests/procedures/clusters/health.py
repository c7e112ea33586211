"""What `cluster status` must show, and what an engine must find, when all is well."""

import random

import kvkeep
from engine import Engine
from guarantees import NotYet, eventually, expect, require
from model import TOKENS_PER_BLOCK, State
from testbed.cluster import Cluster, Node

BLOCK_BYTES = 4096


def next_turn(state: State, draw: random.Random, blocks: int = 1) -> State:
    keys = tuple(draw.randbytes(16) for _ in range(blocks))
    return state.extended(keys, tuple(draw.getrandbits(18) for _ in range(blocks * TOKENS_PER_BLOCK)))


def await_health(cluster: Cluster, node: Node, seconds: float) -> dict:
    """Returns the status once `node` finds no problem, and as many nodes vote as should."""
    size = len(cluster.nodes)

    def attempt() -> dict:
        status = node.status()
        expect(status.get("state") == "ok", "the cluster becomes healthy", f"{node.name}: {status}")
        roles = [member["session_log"] for member in status["nodes"]]
        expect(len(roles) == size, "every node is a member", status)
        voters = 5 if size >= 5 else 3 if size >= 3 else 1
        expect(size - roles.count("learner") >= voters and "leader" in roles, "enough nodes vote", status)
        return status

    return eventually(attempt, seconds)


def restart(cluster: Cluster, node: Node, seconds: float) -> None:
    """One step of a rolling restart, as the manual describes it."""
    require(node.stop() == 0, "a stop succeeds", f"{node.name}: {node.log()[-1000:]}")
    await_health(cluster, node.start(), seconds)


def check_session(engine: Engine, name: str, allowed: list[State], seconds: float) -> None:
    """Reads all token ids and bytes. An error or a miss may pass, but a wrong answer fails at once."""

    def attempt() -> None:
        namespace = engine.namespace()
        try:
            tokens = namespace.sessions.tokens(name)
            blocks = namespace.sessions.get(name).blocks
        except kvkeep.Error as error:
            require(error.kind != "unknown_session", "a session is not lost", name)
            raise NotYet("a session can be read", f"{name}: {error}") from error
        expect(not tokens.damaged, "a session keeps its token ids", name)
        found = [state for state in allowed if state.tokens == tuple(tokens.ids)]
        require(found, "a session has its newest token ids", f"{name} has {len(tokens.ids)}, allowed: {allowed}")
        keys = found[0].keys
        expect(blocks == len(keys), "a session has its length", f"{name} has {blocks} blocks instead of {found[0]}")
        loss = keys and engine.read(namespace, keys)
        expect(not loss, "a session loses no data", f"{name}: {loss}")

    eventually(attempt, seconds)
