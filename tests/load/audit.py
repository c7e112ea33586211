"""Checks what the servers hold once all calls have ended."""

from collections import Counter
from collections.abc import Iterable

import kvkeep
from testbed import eventually
from testbed.sequences import Violation

from .actor import MISSES
from .cast import Role
from .host import CALL_MEMORY, Host
from .journal import Call
from .prefixes import Model, Prefix, token_ids

OF_CALLS = [
    "kvkeep_reservations",
    "kvkeep_reserved_bytes",
    "kvkeep_stalled_bytes",
    "kvkeep_leases",
    "kvkeep_leased_blocks",
    "kvkeep_dram_pinned_bytes",
    "kvkeep_mapped_slots",
    "kvkeep_mapped_bytes",
    "kvkeep_mapped_orphaned_bytes",
    "kvkeep_transfers",
    "kvkeep_unsent_reply_bytes",
    CALL_MEMORY,
    "kvkeep_nvme_reads_in_flight",
    "kvkeep_nvme_buffer_bytes",
    "kvkeep_dirty_bytes",
    "kvkeep_spill_transfers",
    "kvkeep_corrupt_copies_total",
    "kvkeep_block_violations_total",
]
"""These are zero while the clients are idle. A release's server may lack some of them."""
OF_CLIENTS = [*OF_CALLS, "kvkeep_regions", "kvkeep_region_bytes", "kvkeep_sessions", "kvkeep_durable_bytes"]
"""These are zero when the clients and their sessions are gone."""
SETTLE_SECONDS = 10


def expect_zero(host: Host, gauges: list[str], when: str) -> None:
    left = {}

    def are_zero() -> bool:
        left.clear()
        for node in host.nodes:
            values = host.gauges(node)
            left.update({f"{name} on node {node}": values[name] for name in gauges if values.get(name)})
        return not left

    try:
        eventually(are_zero, SETTLE_SECONDS, every=0.1)
    except AssertionError:
        if not left:
            raise
        leases = [
            f"\n  a lease of {lease.instance_id.hex()} on {lease.blocks} blocks, {lease.age_ms} ms old, for {lease.request_id!r}"
            for node in host.nodes
            for lease in host.leases(node)
        ]
        raise Violation("left over", f"{when}: {left}{''.join(leases)}") from None


class Audit:
    """Reads what was promised and what was disturbed, and then deletes what the servers cannot evict."""

    def __init__(self, host: Host, roles: list[Role], calls: list[Call]) -> None:
        self.counts = Counter[str]()
        self._host = host
        self._roles = {role.name: role for role in roles}
        self._puts = [call for call in calls if call.kind == "put"]
        self._saves = [call for call in calls if call.kind == "save"]

    def run(self) -> None:
        for put in self._puts:
            is_promised = put.retention == "durable" and put.has_succeeded
            if is_promised or not put.has_succeeded:
                self._read_blocks(self._roles[put.actor], put.prefix, is_promised)
        for session in {save.name for save in self._saves}:
            self._read_and_delete_session([save for save in self._saves if save.name == session])
        self._remove(put for put in self._puts if put.retention == "durable")
        # The blocks of deleted sessions would otherwise fill their tenant's quota in the course of many seeds.
        self._host.collect_garbage()

    def _read_blocks(self, role: Role, prefix: Prefix, is_promised: bool) -> None:
        items = [(key, rank) for key in prefix.keys for rank in role.ranks]
        buffers = [bytearray(role.model.part_bytes) for _ in items]
        namespace = self._host.namespace(role.node, role.model)
        result = namespace.get_into(prefix.keys, buffers, parts=[(0, rank) for rank in role.ranks])
        for item, buffer, reason in zip(items, buffers, (kvkeep.REASONS[code] for code in result.reasons), strict=True):
            if not reason:
                role.model.verify(*item, buffer)
                self.counts[f"verified parts: {'durable' if is_promised else 'of failed puts'}"] += 1
            elif is_promised or reason not in {*MISSES, "refused"}:
                raise Violation("lost block", f"{item}, which {role.name} has put, misses with {reason}")

    def _read_and_delete_session(self, saves: list[Call]) -> None:
        role = self._roles[saves[0].actor]
        session = saves[0].name
        promised = max((save.size for save in saves if save.has_succeeded), default=0)
        sessions = self._host.namespace(role.node, role.model).sessions
        try:
            ids = sessions.tokens(session).ids
        except kvkeep.Error as error:
            if error.kind != "unknown_session":
                raise
            ids = []
        if len(ids) < promised or ids != token_ids(session, len(ids)):
            raise Violation(
                "wrong byte", f"the session {session} has {len(ids)} token ids, of which {promised} were saved"
            )
        self.counts["verified sessions: at the end"] += 1
        sessions.delete(session)

    def _remove(self, puts: Iterable[Call]) -> None:
        keys: dict[tuple[int, Model], set[bytes]] = {}
        for put in puts:
            role = self._roles[put.actor]
            keys.setdefault((role.node, role.model), set()).update(put.prefix.keys)
        for place, durable in keys.items():
            self._host.namespace(*place).remove(list(durable))
