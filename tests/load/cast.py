"""Draws the processes of a seed."""

import random
from dataclasses import dataclass

from .host import MODELS, TENANTS, Access, Host
from .prefixes import KIB, Model, Prefix

ORDINARY_BYTES = [64 * KIB, 128 * KIB, 128 * KIB, 256 * KIB, 512 * KIB]
"""Of a prefix, for each rank. Only the puts in which victims are frozen are larger."""
MEMORIES = {"socket": ["heap", "heap", "heap", "region", "file", "gpu", "gpu"], "port": ["heap"]}
COLD_PREFIXES = 8


@dataclass(frozen=True)
class Role:
    """One process."""

    seed: int
    client: str
    """The name of the instance, which the ranks of an engine share."""
    program: str
    """`engine`, `stock` or `writer`."""
    is_healthy: bool
    node: int
    access: Access
    model: Model
    ranks: tuple[int, ...]
    transport: str
    memory: str
    cold: tuple[Prefix, ...]

    @property
    def name(self) -> str:
        return f"{self.client}.{self.ranks[0]}"

    @property
    def instance(self) -> bytes:
        return random.Random(f"{self.seed} {self.client}").randbytes(16)

    @property
    def takes_leases(self) -> bool:
        """As in vLLM, one process looks up for all ranks."""
        return self.ranks[0] == 0

    def __str__(self) -> str:
        place = f"{self.model.tenant}/{self.model.name} on node {self.node}"
        return f"{self.name}: {place}, {self.transport}, {self.memory}, instance {self.instance.hex()}"


def draw_cast(seed: int, draw: random.Random, host: Host) -> list[Role]:
    """Most clients crowd into one tenant and node, where they compete for the same prefixes and limits."""
    crowded, *others = draw.sample(TENANTS, len(TENANTS))
    models = {tenant: draw.choice([model for model in MODELS if model.tenant == tenant]) for tenant in TENANTS}
    crowded_node = draw.choice(host.nodes)
    roles = []

    def add(program: str, is_healthy: bool, tenant: str, node: int) -> None:
        model = models[tenant]
        client = f"{'healthy' if is_healthy else 'victim'}-{program}-{len(roles)}"
        transport = "grpc" if program == "stock" else draw.choice(["socket", "socket", "port"])
        memory = draw.choice(MEMORIES[transport]) if program == "engine" else "heap"
        cold = tuple(draw.choices(host.stored[model], k=COLD_PREFIXES))
        every_rank = tuple(range(model.ranks))
        for ranks in [(rank,) for rank in every_rank] if program == "engine" else [every_rank]:
            access = host.access(node, tenant)
            roles.append(Role(seed, client, program, is_healthy, node, access, model, ranks, transport, memory, cold))

    def add_anywhere(program: str, is_healthy: bool, tenants: list[str]) -> None:
        add(program, is_healthy, draw.choice(tenants), draw.choice([crowded_node, *host.nodes]))

    add("engine", True, crowded, crowded_node)
    add("engine", False, crowded, crowded_node)
    add("stock", False, crowded, crowded_node)
    add_anywhere(draw.choice(["engine", "writer"]), False, [crowded, crowded, *others])
    first, second = draw.sample(["stock", "writer"], 2)
    add_anywhere(first, True, [crowded])
    add_anywhere(second, True, others)
    return roles
