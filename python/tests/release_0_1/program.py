"""A program in the names of 5df312d. It passes with the package and the server of that commit, too."""

import sys

import kvkeep
from kvkeep.connectors.revision import short

BYTES = 4096
groups = [kvkeep.Group(tokens_per_block=16, size=BYTES, shards=1)]
fmt = kvkeep.Format("m", groups, dtype="bf16", layout="l", hash_algorithm="h", tokens_per_key=16)
client = kvkeep.Client(sys.argv[1], patience=30, way="socket")
ns = client.namespace("old", format=fmt, revision="w1", in_flight_max=8)
assert ns.ready(30) and ns.format == fmt and isinstance(ns.format, kvkeep.Format)
about = ns.describe()
assert (about["standing"], about.get("way")["wire"]) == ("ready", "socket")
ns.after_fork()

keys = [short(str(n)) for n in range(3)]
data = [bytes([n + 1]) * BYTES for n in range(3)]
call = kvkeep.Call("r", info=kvkeep.RequestInfo(session=7, hint="ends"))
events = ns.watch_events()
stored = ns.put_from(keys[:2], places=data[:2], cls="cache")
assert isinstance(stored, kvkeep.Stored) and (stored.kept, stored.copies, stored.degraded) == (2, 1, False)
ns.submit_put(keys[2:], places=data[2:], parent=keys[1], first_position=2, cls="durable")
assert ns.wait(timeout=30)[0].stored.all_kept
assert next(e for batch in events for e in batch.events if e.key == keys[2]).position == 2

found = ns.match([*keys, b"more"], lease=60, call=call)
assert isinstance(found, kvkeep.Match)
assert (found.boundary_positions, found.boundary_tokens, found.lease.positions) == (3, 48, 3)
assert [m.boundary_positions for m in ns.match_many([kvkeep.Query(keys[:1]), kvkeep.Query(keys)])] == [1, 3]
ns.submit_match(kvkeep.Query(keys[:2]))
[done] = ns.wait(timeout=30)
assert done.kind == "match" and done.kind != "wrong" and done.matched[0].boundary_positions == 2
with ns.match_mapped(kvkeep.Query(keys, lease=60)) as mapped:
    assert isinstance(mapped, kvkeep.MappedMatch) and isinstance(mapped.parts[1].block, kvkeep.MappedBlock)
    assert (mapped.parts[1].shard, bytes(mapped.parts[1].block)) == (0, data[1])

region = kvkeep.Region(3 * BYTES)
geometry = kvkeep.Geometry([(region.place(0, BYTES), BYTES)], 3)
assert geometry.block_bytes == len(geometry.place(1)) == BYTES
got = ns.get_into(keys, places=geometry, blocks=[2, 1, 0])
assert isinstance(got, kvkeep.Got) and bytes(region) == b"".join(reversed(data))
ns.submit_get(keys[:1], places=[kvkeep.Place(bytearray(8))])
got = ns.wait(timeout=30)[0].got
assert got.reason == kvkeep.REASONS[got.reasons[0]] == "format"

sessions = ns.sessions
assert sessions.open("short", cls="cache")[0].cls == "cache"
assert sessions.open("long", cls="durable")[0].cls == "durable"
assert sessions.append("long", keys, from_position=0) == (3, 0, False)
assert [(s.id, s.positions, s.revision_matches) for s in sessions.list(cls="durable")] == [("long", 3, True)]
assert sessions.fork("long", "fork", at_position=2)[0].positions == 2
assert sessions.truncate("fork", positions=1).positions == 1
restored = sessions.restore("long")
assert restored.positions == restored.total_positions == restored.usable_positions == 3 and restored.revision_matches

assert ns.advance_revision(revision="w2") and ns.match(keys).boundary_positions == 0
try:
    client.namespace("old", fmt, "w1").ready(30)
except kvkeep.Error as error:
    assert error.kind == "stale_revision"
else:
    sys.exit("the former weights were accepted")
