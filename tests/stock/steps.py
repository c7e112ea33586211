"""What a caller can do in a step, and how the replies are compared with the model of the contents."""

import time
import zlib
from collections.abc import Callable
from dataclasses import dataclass
from random import Random

from stock.callers import MEND_SECONDS, PAUSE_SECONDS, Caller, Disturbance
from stock.contents import LARGE, Namespace, Session, keys_of, leading
from stock.journal import FOREIGN_RIGHTS, LOST, NOT_MENDED, WRONG_CONTENT, require
from stock.messages import Fields, Message
from stock.world import Stream, World

HIT = 1
CHECKSUM_BYTES = 64 << 10
CHUNK_BYTES = 1 << 20


def pieces(data: bytes, size: int) -> list[bytes]:
    return [data[offset : offset + size] for offset in range(0, len(data), size)]


@dataclass
class Step:
    world: World
    draw: Random
    caller: Caller
    namespace: Namespace
    prompt: str
    disturb: Disturbance | None = None
    """Applies to the step's first call."""

    @property
    def keys(self) -> list[bytes]:
        return keys_of(self.prompt)

    def call(self, name: str, *requests: Fields, uses_handle: bool = True) -> list[Message]:
        """Returns no replies if the call is rightly refused."""
        owner = self.namespace.tenant if uses_handle else None
        call = self.caller.call(name, *requests, owner=owner, disturb=self.disturb)
        self.disturb = None
        require(not call or call.replies, WRONG_CONTENT, f"{name} has succeeded without a reply")
        return call.replies if call else []

    def expect_blocks(self, keys: list[bytes], find: Callable[[], list[bytes] | None], is_prefix: bool) -> None:
        """`find` returns the keys that a call has found. Only in a cluster may it briefly miss a stored block."""
        deadline = time.monotonic() + (MEND_SECONDS if self.world.deployment.setup.nodes > 1 else 0)
        while (found := find()) is not None:
            require(self.namespace.possible.issuperset(found), WRONG_CONTENT, f"not all of {found} were stored")
            required = self.world.required(self.namespace)
            missed = required.intersection(keys[: leading(keys, required)] if is_prefix else keys).difference(found)
            if not missed:
                return
            require(time.monotonic() < deadline, LOST, f"{self.caller} misses {sorted(missed)}")
            self.world.journal.note(f"    misses {sorted(missed)}", "seen: brief miss")
            time.sleep(PAUSE_SECONDS)


def identify(step: Step) -> None:
    for reply in step.call("Blocks.RegisterNamespace", step.world.registration, uses_handle=False):
        own = step.world.namespaces[step.caller.tenant]
        require(reply.handle == own.handle, FOREIGN_RIGHTS, f"{step.caller} got another handle than its tenant's")
    for reply in step.call("Admin.ListNamespaces", {}, uses_handle=False):
        listed = {each.tenant for each in reply.namespaces if each.name == step.world.name}
        visible = set(step.world.namespaces) if step.caller.rights.role == "admin" else {step.caller.tenant}
        require(listed <= visible, FOREIGN_RIGHTS, f"{step.caller} sees the namespaces of {listed}")


def administer(step: Step) -> None:
    step.call(step.draw.choice(["Admin.ListTenants", "Blocks.Stats"]), {}, uses_handle=False)


def _reserve_request(step: Step, is_durable: bool) -> Fields:
    step.namespace.prompts.append(step.prompt)
    return {
        "handle": step.namespace.handle,
        "blocks": [{"key": key, "parts": [{"length": len(step.namespace.block(key))}]} for key in step.keys],
        "durability": "DURABILITY_DURABLE" if is_durable else "DURABILITY_CACHED",
    }


def _put_requests(step: Step, is_durable: bool) -> list[Fields]:
    blocks = [step.namespace.block(key) for key in step.keys]
    first = {"reserve": _reserve_request(step, is_durable)}
    if step.draw.random() < 0.5:
        first["crc32"] = [zlib.crc32(piece) for block in blocks for piece in pieces(block, CHECKSUM_BYTES)]
    size = step.draw.choice([50_000, CHUNK_BYTES, 16 << 20])
    chunks = [{"data": piece} for block in blocks for piece in pieces(block, size)]
    return [first, *chunks] if step.draw.random() < 0.5 else [first | chunks[0], *chunks[1:]]


def put(step: Step) -> None:
    is_durable = step.draw.random() < 0.5
    if not step.caller.refusal("Blocks.Put", step.namespace.tenant):
        # An attempt can store blocks although its repetition is refused.
        step.namespace.possible.update(step.keys)
    for reply in step.call("Blocks.Put", *_put_requests(step, is_durable)):
        require(reply.stored_parts + reply.present_parts == len(step.keys), WRONG_CONTENT, reply)
        step.namespace.put(step.keys, is_durable)


def put_in_three_calls(step: Step) -> None:
    is_durable = step.draw.random() < 0.5
    for reply in step.call("Blocks.Reserve", _reserve_request(step, is_durable)):
        writes = []
        parts = []
        stored = []
        for key, answer in zip(step.keys, reply.answers, strict=False):
            kind = answer.WhichOneof("answer")
            if kind in ("slot", "upgrade"):
                parts.append({"reservation_id": getattr(answer, kind).reservation_id})
            if kind == "slot":
                chunks = enumerate(pieces(step.namespace.block(key), CHUNK_BYTES))
                writes += [parts[-1] | {"offset": n * CHUNK_BYTES, "data": data} for n, data in chunks]
            if kind in ("slot", "upgrade", "present"):
                stored.append(key)
        if writes:
            step.call("Blocks.Write", *writes)
        for committed in step.call("Blocks.Commit", {"parts": parts}):
            require(not any(result.error.kind for result in committed.results), NOT_MENDED, committed)
            step.namespace.put(stored, is_durable)
        step.call("Blocks.Release", {"lease_ids": [reply.lease_id]})


def lookup(step: Step) -> None:
    def find() -> list[bytes] | None:
        replies = step.call("Blocks.Lookup", {"queries": [{"handle": step.namespace.handle, "keys": step.keys}]})
        return step.keys[: replies[0].results[0].prefix_blocks] if replies else None

    step.expect_blocks(step.keys, find, is_prefix=True)


def get(step: Step) -> None:
    def find() -> list[bytes] | None:
        replies = step.call(
            "Blocks.Get", {"handle": step.namespace.handle, "items": [{"key": key} for key in step.keys]}
        )
        hits = {reply.item: step.keys[reply.item] for reply in replies if reply.last and reply.status == HIT}
        for item, key in hits.items():
            data = b"".join(reply.data for reply in replies if reply.item == item)
            require(data == step.namespace.block(key), WRONG_CONTENT, f"{step.caller} got wrong bytes for {key!r}")
            step.caller.journal.counts["seen: large block" if key.endswith(LARGE.encode()) else "seen: block"] += 1
        return list(hits.values()) if replies else None

    step.expect_blocks(step.keys, find, is_prefix=False)


def remove_without_right(step: Step) -> None:
    if step.caller.sent_token and step.caller.refusal("Blocks.Remove", step.namespace.tenant):
        step.call("Blocks.Remove", {"handle": step.namespace.handle, "keys": step.keys})


def lease(step: Step) -> None:
    """Takes a lease, which a random caller and then its owner try to release."""
    holder = step.caller
    query = {"request_id": step.draw.randbytes(8), "handle": step.namespace.handle, "keys": step.keys}
    replies = step.call("Blocks.Lookup", {"queries": [query | {"lease": {"ttl_ms": 60_000}}]})
    if not replies or not (lease_id := replies[0].results[0].lease.lease_id):
        return
    owner = (holder.tenant, holder.instance)
    release = step.draw.choice([{"lease_ids": [lease_id]}, {"request_ids": [query["request_id"]]}])
    for caller in (step.draw.choice(step.world.callers), holder):
        if (call := caller.call("Blocks.Release", release)) and call.replies[0].released:
            require((caller.tenant, caller.instance) == owner, FOREIGN_RIGHTS, f"{caller} ended a lease of {holder}")
            step.world.journal.counts["seen: released lease"] += 1
            return
    require(not (call and holder.stays_on_node), LOST, f"{holder} cannot release its lease")


def save(step: Step) -> None:
    namespace = step.namespace
    session_id = step.world.session_id
    if step.disturb:
        # The abandoned attempt could overtake a later Save, so those go to another session.
        step.world.session_id += "+"
    replace = step.draw.random() < 0.2
    request = {
        "name": namespace.session_name(session_id),
        "token_ids": namespace.token_ids(step.prompt),
        "keys": step.keys,
        "replace": replace,
        "durability": "DURABILITY_DURABLE",
    }
    had_outage = step.world.has_had_outage
    for reply in step.call("Sessions.Save", request):
        # A node that has restarted during the call may have been down when its blocks were needed.
        has_met_outage = step.world.has_had_outage and not had_outage
        required = namespace.required(is_node_down=True) if has_met_outage else step.world.required(namespace)
        blocks = len(step.keys) - reply.missing_blocks
        details = f"Save has found {blocks} blocks of {step.prompt}"
        require(blocks <= leading(step.keys, namespace.possible), WRONG_CONTENT, details)
        require(blocks >= leading(step.keys, required), LOST, details)
        session = namespace.sessions.setdefault(session_id, Session())
        session.save(step.prompt, blocks, replace)
        require(reply.session.tokens == len(namespace.token_ids(session.prompt)), WRONG_CONTENT, reply)
        counted = ["seen: branch"] if reply.branch_id else []
        step.world.journal.note(f"    saved {blocks} blocks in {session_id}, {replace=}", *counted)


def turn(step: Step) -> None:
    """The recommended way to store a conversation. A disturbance hits the Save."""
    put(Step(step.world, step.draw, step.caller, step.namespace, step.prompt))
    save(step)


def read_sessions(step: Step) -> None:
    namespace = step.namespace
    for reply in step.call("Sessions.List", {"handle": namespace.handle}):
        found: dict[str, list[list[int]]] = {}
        # A session sorts before its branches.
        for name in sorted(each.name.session_id for each in reply.sessions):
            if not (replies := step.call("Sessions.Tokens", {"name": namespace.session_name(name)})):
                return
            found.setdefault(name.partition("~")[0], []).append(list(replies[0].token_ids))
        require(found.keys() <= namespace.sessions.keys(), WRONG_CONTENT, f"not all of {list(found)} were saved")
        for name, session in namespace.sessions.items():
            require(name in found, LOST, f"the session {name}")
            is_current = found[name][0] == namespace.token_ids(session.prompt)
            require(is_current, WRONG_CONTENT, f"the session {name} is not {session.prompt}")
            for prompt in session.saved:
                ids = namespace.token_ids(prompt)
                require(any(each[: len(ids)] == ids for each in found[name]), LOST, f"{prompt} in the session {name}")


def restore(step: Step) -> None:
    for name, session in step.namespace.sessions.items():
        if replies := step.call("Sessions.Restore", {"name": step.namespace.session_name(name)}):
            require(replies[-1].tokens == len(step.namespace.token_ids(session.prompt)), WRONG_CONTENT, replies[-1])
            require(replies[-1].usable_blocks >= session.blocks, LOST, replies[-1])


def watch(step: Step) -> None:
    """Begins to watch all namespaces of the tenant."""
    if not (call := step.caller.call("Blocks.WatchEvents", {"handle": {}, "snapshot": True})):
        return
    foreign = [each.handle for each in step.world.namespaces.values() if each.tenant != step.caller.tenant]

    def conclude() -> None:
        call.abandon()
        call.wait()
        for event in (event for batch in call.replies for event in batch.events):
            require(event.handle not in foreign, FOREIGN_RIGHTS, f"{step.caller} has watched another tenant")
            step.world.journal.counts["seen: event"] += 1

    step.world.streams.append(Stream(step.caller, step.caller.rights, call, conclude))


def begin_put(step: Step) -> None:
    """Sends all of a Put but its last byte, and later finishes or cancels it."""
    if not step.caller.sent_token or step.caller.refusal("Blocks.Put", step.namespace.tenant):
        return
    # Another Put of the same block would wait for this one.
    prompt = next(step.world.unused_letters)
    [key] = keys_of(prompt)
    block = step.namespace.block(key)
    blocks = [{"key": key, "parts": [{"length": len(block)}]}]
    first = {"reserve": {"handle": step.namespace.handle, "blocks": blocks}, "data": block[:-1]}
    call = step.caller.start("Blocks.Put", [first, {"data": block[-1:]}])
    end = step.draw.choice([call.finish, call.abandon])

    def conclude() -> None:
        end()
        call.wait()
        step.namespace.prompts.append(prompt)
        if call.code == "OK":
            step.namespace.put([key], is_durable=False)

    step.world.streams.append(Stream(step.caller, step.caller.token, call, conclude))
