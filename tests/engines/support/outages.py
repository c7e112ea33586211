"""A conversation whose first turn cannot be saved, and one that can, for comparing what a second engine finds of each."""

import contextlib
import time

from testbed.waiting import eventually

TURNS = (330, 530, 710, 930)
"""The prompts' lengths. No answer fills a block of 32 tokens or more."""
NEXT_TURN = 1000
UNDISTURBED, DISTURBED = 1, 2
"""The seeds of the two conversations."""
TARGET = 0.95


@contextlib.contextmanager
def outage(server):
    server.kill()
    yield
    server.start()


def hold_hashing(gate):
    """For `before`: the weights are being hashed until this file exists."""
    from kvkeep.connectors.identity import Identity

    digest = Identity.weights_digest

    def slowly(identity):
        while not gate.exists():
            time.sleep(0.02)
        return digest(identity)

    Identity.weights_digest = slowly


def talk(server, engine, ask, seed, turns, block_tokens, settle, stored_before=0):
    """Sends the turns, and waits for the blocks of the last one. Returns the number of all stored blocks."""
    for length in turns:
        engine.call(ask, seed, length=length)

    def is_saved():
        return settle() and server.status()["blocks"] - stored_before >= turns[-1] // block_tokens

    eventually(is_saved, 60, f"conversation {seed} is stored", every=0.2)
    server.wait_quiet()
    return server.status()["blocks"]


def check_second_engine(engine, ask, block_tokens, answer):
    """`answer`: what the first engine has generated in the next turn of the disturbed conversation."""
    undisturbed, _ = engine.call(ask, UNDISTURBED, length=NEXT_TURN)
    disturbed, tokens = engine.call(ask, DISTURBED, length=NEXT_TURN)
    print(f"the second engine finds {disturbed} tokens, and {undisturbed} of the undisturbed conversation")
    assert undisturbed >= TURNS[-1] // block_tokens * block_tokens
    assert disturbed >= TARGET * undisturbed
    assert tokens == answer


def answer_without_saving(server, engine, ask):
    """Returns the tokens of the next turn from the first engine's own cache, and ends that engine."""
    with outage(server):
        tokens = engine.call(ask, DISTURBED, length=NEXT_TURN)[1]
        engine.kill()
    return tokens
