"""Adds each line of the standard input to a session, and computes only the blocks that KVKeep lacks."""

import argparse
import sys

import model
from connector import Connector, open_channel
from keys import block_keys


def take_turn(connector: Connector, session_id: str, text: str) -> None:
    token_ids = connector.history(session_id) + model.tokenize(text)
    keys = block_keys(token_ids, model.TOKENS_PER_BLOCK)

    loaded = connector.load(keys)
    # Only an example can afford this check.
    if any(block != model.compute(key) for key, block in zip(keys, loaded)):
        raise RuntimeError("a loaded block differs from what the model computes")
    computed = [model.compute(key) for key in keys[len(loaded) :]]

    blocks = loaded + computed
    connector.store(keys, blocks, len(loaded))
    if missing := connector.save(session_id, token_ids, keys):
        # The blocks were evicted after the put, or their node has failed.
        connector.store(keys, blocks, len(keys) - missing)
        connector.save(session_id, token_ids, keys)
    print(f"{len(token_ids)} tokens: {len(loaded)} blocks loaded, {len(computed)} computed", flush=True)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("target", help="gRPC target, such as localhost:7070")
    parser.add_argument("session")
    parser.add_argument("--authority", help="name of the servers, if the target is a Unix socket or a list")
    arguments = parser.parse_args()
    with open_channel(arguments.target, arguments.authority) as channel:
        connector = Connector(channel, model.NAMESPACE, model.LAYOUT, model.WEIGHTS_ID)
        for line in sys.stdin:
            take_turn(connector, arguments.session, line.rstrip("\r\n"))


if __name__ == "__main__":
    main()
