"""Gets and puts that move in several pieces, and leases that the SDK renews."""

import random
import time

import kvkeep
import pytest
from conftest import blocks, layout, prefix
from testbed import eventually

PART = 4 << 20
PARTS = 40
"""Two and a half pieces."""


@pytest.mark.parametrize("is_shared", [True, False])
def test_each_part_of_a_long_transfer_has_its_own_bytes_and_result(own, is_shared):
    keys = prefix(PARTS)
    noise = random.Random(1).randbytes(PART + PARTS)
    memory = memoryview(kvkeep.Region(PARTS * PART) if is_shared else bytearray(PARTS * PART))
    buffers = [memory[n * PART : (n + 1) * PART] for n in range(PARTS)]
    for n, buffer in enumerate(buffers):
        buffer[:] = noise[n : n + PART]
    call = kvkeep.Call(deadline=60, sliding_deadline=True)
    with own.namespace(layout(PART)) as ns:
        assert ns.put_from(keys[:17], buffers[:17], call=call).all_kept
        outcomes = ns.put_from(keys, buffers, call=call).outcomes
        assert list(outcomes) == [kvkeep.ALREADY_PRESENT] * 17 + [kvkeep.STORED] * 23
        keys[15] = b"never stored"
        got = ns.get_into(keys, buffers[::-1], call=call)
    assert [n for n, status in enumerate(got.statuses) if status != kvkeep.HIT] == [15]
    assert [n for n in range(PARTS) if bytes(buffers[-1 - n]) != noise[n : n + PART]] == [15]


def test_a_lease_is_renewed_in_the_background_until_it_is_released(ns):
    keys = prefix(2)
    assert ns.put_from(keys, blocks(2)).all_kept
    renewed, plain = (ns.lookup(keys, lease=3, call=kvkeep.Call(name)).lease for name in ("renewed", "plain"))
    ns.keep_renewed(renewed)
    time.sleep(4.5)
    assert (ns.renew(renewed.id) is not None, ns.renew(plain.id)) == (True, None)
    ns.release(renewed.id)
    eventually(lambda: ns.renew(renewed.id) is None, what="the end of the lease")
