"""The servers, which one seed after the other uses. They keep their full tiers in between, because filling them costs several seeds."""

import hashlib
import json
import math
import secrets
import tempfile
from collections import defaultdict, deque
from contextlib import ExitStack, closing
from dataclasses import dataclass
from functools import partial
from itertools import count
from pathlib import Path

import kvkeep
from stock.libraries import GrpcioChannel, channel_options
from stock.messages import Fields, Message, method
from testbed import Kvkeepd, SlowDisk, eventually, free_port, own_host

from .prefixes import KIB, MIB, Model, Prefix

ADMIN = "ops"
TENANTS = ["acme", "globex", "initech"]
QUOTA = {"tenant": "initech", "dram_quota_bytes": 16 * MIB, "nvme_quota_bytes": 24 * MIB}
MODELS = [
    Model(tenant, *shape)
    for tenant in TENANTS
    for shape in [(32 * KIB, 2), (128 * KIB, 2), (64 * KIB, 1), (512 * KIB, 1)]
]
MAX_RESERVED_BYTES = 6 * MIB
"""Two frozen puts can use up the share of their tenant."""
MAX_TRANSFERS = 8
LONG_MS = 600_000
"""Nothing expires during a seed, since that would hide a leak."""
SETTINGS = {
    "auth.tokens_file": "tokens",
    "dram.bytes": "64MiB",
    "dram.scrub_bytes_per_s": 0,
    "nvme.bytes": "128MiB",
    "nvme.segment_bytes": "16MiB",
    "nvme.keep_free_bytes": 0,
    "nvme.codec": "raw",
    "nvme.scrub_bytes_per_s": 0,
    "limits.max_part_bytes": "1MiB",
    "limits.max_reserved_bytes": MAX_RESERVED_BYTES,
    "limits.max_transfers": MAX_TRANSFERS,
    "limits.reservation_ms": LONG_MS,
    "limits.default_lease_ttl_ms": LONG_MS,
    "limits.max_lease_ttl_ms": LONG_MS,
    "limits.instance_grace_ms": 200,
}
CLUSTER_SETTINGS = {
    "cluster.secret_file": "secret",
    # A node that waits for a processor must not count as silent.
    "cluster.silence_timeout_ms": 10_000,
    "cluster.lookup_timeout_ms": 1000,
}
CALL_MEMORY = "kvkeep_call_memory_bytes"
FILLER_BYTES = MIB
REMEMBERED_PREFIXES = 24


@dataclass(frozen=True)
class Access:
    """How a tenant reaches a node."""

    socket: str
    address: str
    token: str

    def client(self, transport: str = "socket", liveness_timeout: float = 60, **options: object) -> kvkeep.Client:
        endpoint = self.socket if transport == "socket" else self.address
        return kvkeep.Client(
            endpoint,
            token=self.token,
            transport=transport,
            liveness_timeout=liveness_timeout,
            connect_timeout=60,
            deadline=60,
            **options,
        )


class Host:
    def __init__(self, nodes: int) -> None:
        self.stored: dict[Model, deque[Prefix]] = defaultdict(lambda: deque(maxlen=REMEMBERED_PREFIXES))
        """Older prefixes, of which many are only on NVMe or on another node."""
        self._tokens = {tenant: secrets.token_hex(32) for tenant in [ADMIN, *TENANTS]}
        self._fillers = count()
        self._namespaces: dict[tuple[int, Model], kvkeep.Namespace] = {}
        with ExitStack() as self._stack:
            self.folder = Path(self._stack.enter_context(tempfile.TemporaryDirectory(prefix="kvk-")))
            self._write_files(nodes)
            self.disks = [SlowDisk(self.folder) for _ in range(nodes)]
            self.servers = [self._stack.enter_context(server).start() for server in self._make_servers()]
            self._channels = [self._connect(server) for server in self.servers]
            if nodes > 1:
                eventually(self._is_formed, 90, "the cluster is OK", every=0.2)
            self._memory_of_stats = min(self.stats(node).counters.get(CALL_MEMORY, 0) for node in [*self.nodes] * 3)
            self._call(0, "Admin.SetTenantQuota", QUOTA)
            self._stack = self._stack.pop_all()

    def close(self) -> None:
        self._stack.close()

    def _write_files(self, nodes: int) -> None:
        settings = SETTINGS | (CLUSTER_SETTINGS if nodes > 1 else {})
        tokens = [
            f"{tenant} sha256:{hashlib.sha256(token.encode()).hexdigest()} {'admin' if tenant == ADMIN else 'write'}"
            for tenant, token in self._tokens.items()
        ]
        files = {
            "kvkeep.toml": [f"{name} = {json.dumps(value)}" for name, value in settings.items()],
            "tokens": tokens,
            "secret": [secrets.token_hex(32)],
        }
        for name, lines in files.items():
            (self.folder / name).touch(0o600)
            (self.folder / name).write_text("\n".join(lines))

    def _make_servers(self) -> list[Kvkeepd]:
        peers = [f"{own_host()}:{free_port()}" for _ in self.disks]
        servers = []
        for node, disk in enumerate(self.disks):
            flags = ["--config", "kvkeep.toml", "--listen", f"{own_host()}:0", "--node-name", f"node-{node}"]
            if len(peers) > 1:
                flags += ["--nodes-listen", peers[node], *(["--join", peers[0]] if node else [])]
            servers.append(Kvkeepd(*flags, environment=disk.environment, cwd=self.folder))
        return servers

    def _connect(self, server: Kvkeepd) -> GrpcioChannel:
        channel = GrpcioChannel(f"ipv4:{server.address}", channel_options("pick_first", ADMIN))
        return self._stack.enter_context(closing(channel))

    def _is_formed(self) -> bool:
        status = self.servers[0].ctl("cluster", "status", check=False) or {}
        return status.get("state") == "ok" and status["nodes_that_can_fail"] == 1

    def _call(self, node: int, name: str, request: Fields) -> Message:
        call = self._channels[node].start(method(name), [request], {"authorization": f"Bearer {self._tokens[ADMIN]}"})
        call.wait()
        assert call.code == "OK", f"the administrator's {name} on node {node}: {call}"
        return call.replies[0]

    @property
    def nodes(self) -> range:
        return range(len(self.servers))

    def stats(self, node: int) -> Message:
        return self._call(node, "Blocks.Stats", {})

    def gauges(self, node: int) -> dict[str, int]:
        """Returns the present values, whereas /metrics has those of a moment ago. The memory of the call that asks is left out."""
        gauges = dict(self.stats(node).counters)
        if CALL_MEMORY in gauges:
            gauges[CALL_MEMORY] -= self._memory_of_stats
        return gauges

    def leases(self, node: int) -> list[Message]:
        return list(self._call(node, "Admin.ListLeases", {}).leases)

    def collect_garbage(self) -> None:
        for node in self.nodes:
            self._call(node, "Admin.Fsck", {"collect_garbage": True})

    def access(self, node: int, tenant: str) -> Access:
        return Access(self.servers[node].endpoint, self.servers[node].address, self._tokens[tenant])

    def namespace(self, node: int, model: Model) -> kvkeep.Namespace:
        """Returns the suite's own client."""
        if (node, model) not in self._namespaces:
            opened = model.open(self.access(node, model.tenant).client("port"))
            self._namespaces[node, model] = self._stack.enter_context(opened)
        return self._namespaces[node, model]

    def set_disk_speed(self, bytes_per_second: float = math.inf) -> None:
        for disk in self.disks:
            disk.set_speed(bytes_per_second)

    def fill(self) -> None:
        for node in self.nodes:
            eventually(partial(self._is_full_or_fill, node), 120, f"the tiers of node {node} are full", every=0)

    def _is_full_or_fill(self, node: int) -> bool:
        """A full DRAM tier still has free slots, in the files of each tenant and size."""
        stats = self.stats(node)
        dram, nvme = (tier.free_bytes / tier.capacity_bytes for tier in stats.tiers)
        if stats.counters["kvkeep_demoted_parts_total"] and dram < 1 / 2 and nvme < 1 / 8:
            return True
        for model in MODELS:
            self._store_filler(node, model)
        return False

    def _store_filler(self, node: int, model: Model) -> None:
        prefix = Prefix(f"filler-{next(self._fillers)}", model.blocks_in(FILLER_BYTES // model.ranks))
        ranks = range(model.ranks)
        contents = [model.content(key, rank) for key in prefix.keys for rank in ranks]
        parts = [(0, rank) for rank in ranks]
        result = self.namespace(node, model).put_from(prefix.keys, contents, parts=parts, keep=True)
        assert result.all_kept, f"filling node {node}: {result.error}"
        self.stored[model].append(prefix)
