"""The calls of the connectors with a prompt of a million tokens."""

import kvkeep
from conftest import TOKENS, Server, collect, layout, prefix


def test_a_prompt_of_a_million_tokens_is_found_at_once_and_in_a_queue(own: Server) -> None:
    keys = prefix(1_000_000 // TOKENS)
    call = kvkeep.Call(deadline=120)
    with own.namespace(layout(1024)) as ns:
        assert ns.put_from(keys, [bytes(1024)] * len(keys), keep=True, call=call).all_kept
        assert ns.lookup(keys, statuses=True, call=call).prefix_tokens == 1_000_000
        ns.submit_lookup(kvkeep.Query(keys, lease=30, promote=True), call=call)
        assert collect(ns, 0, 1)[0].lookup_results[0].prefix_tokens == 1_000_000
