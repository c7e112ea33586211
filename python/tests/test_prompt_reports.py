"""What a connector's reports of its prompts add to `status` and `explain`."""

import kvkeep
import pytest
from conftest import TOKENS, blocks, eventually, prefix


def stored_prompt(ns, request_id=b""):
    """Returns the result of a lookup of eight blocks, of which six are stored."""
    keys = prefix(8)
    assert ns.put_from(keys[:6], blocks(6), keep=True).all_kept
    found = ns.lookup(keys, statuses=True, call=kvkeep.Call(request_id).reported())
    assert found.prefix_blocks == 6
    return found


def whole_prefix(ns, keys, call):
    found = ns.lookup(keys, statuses=True, call=call)
    return found if found.prefix_blocks == len(keys) else None


def counted_blocks(server):
    benefit = server.ctl("status")["benefit"]
    return {name: tokens // TOKENS for name, tokens in (benefit["found"] | benefit["missed"]).items()}


@pytest.mark.parametrize("reason", ["late", "evicted", "unreachable"])
def test_a_failed_load_counts_under_its_own_reason(own, reason):
    ns = own.namespace()
    ns.report_prompt(stored_prompt(ns), blocks=8, own=0, requested=6, loaded=1, load_failure=reason)
    eventually(lambda: counted_blocks(own) == {"dram": 1, reason: 5, "never_stored": 2})


def test_an_unknown_reason_is_refused_with_the_known_ones(ns):
    with pytest.raises(ValueError, match="not one of never_stored, evicted"):
        ns.report_prompt(None, blocks=8, own=0, load_failure="slow")


def test_each_prompt_counts_once_although_the_server_hangs(own):
    ns = own.namespace(liveness_timeout=0.2)
    keys = prefix(6)
    eventually(lambda: ns.put_from(keys, blocks(6), keep=True).all_kept)
    call = kvkeep.Call().reported()
    found = eventually(lambda: whole_prefix(ns, keys, call))
    own.pause()
    # The first report reaches the server's socket, and the later ones are not even sent.
    for _ in range(3):
        ns.report_prompt(found, blocks=6, own=0, requested=6, loaded=6)
        eventually(lambda: ns.lookup(keys, call=call).reason == "unreachable")
    own.resume()
    eventually(lambda: counted_blocks(own).get("dram", 0) >= 18)
    assert ns.ready(30)
    ns.report_prompt(found, blocks=6, own=5, requested=6, loaded=5, load_failure="late")
    eventually(lambda: "late" in counted_blocks(own))
    assert counted_blocks(own) == {"dram": 18, "late": 1}


def test_explain_says_that_the_disk_was_busy(own):
    ns = own.namespace()
    found = stored_prompt(ns, "cmpl-1-0-7f3a")
    ns.report_prompt(found, blocks=8, own=2, disk_busy=True, request_id="cmpl-1-0-7f3a")
    eventually(lambda: counted_blocks(own) == {"disk_busy": 4, "never_stored": 2})
    explained = own.ctl("explain", "--request", "cmpl-1")
    summary = "6 of 8 blocks were found, but the engine computed 4 of them because the disk was busy"
    assert explained["summary"] == summary
    assert [call["method"] for call in explained["calls"]] == ["lookup"]
