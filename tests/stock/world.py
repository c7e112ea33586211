"""The callers and namespaces of one sequence, which are drawn from its seed."""

import secrets
from collections.abc import Callable
from contextlib import ExitStack, closing
from dataclasses import dataclass
from functools import partial
from random import Random

from stock.callers import Caller
from stock.contents import LARGE, LAYOUT, Namespace
from stock.deployment import DIRECT, TENANTS, Deployment
from stock.journal import Journal
from stock.libraries import Call, GrpcioChannel, GrpcJsChannel, NodeProcess, channel_options
from stock.messages import Fields
from stock.rights import Connection, Token

STYLES = {"plain": 9, "named instance": 3, "for a tenant": 2, "Hello": 3, "released": 3, "wrong": 2, "missing": 2}
ROLE_WEIGHTS = {"metrics": 1, "read": 4, "write": 12, "admin": 5}


def weighted(draw: Random, weights: dict[str, int]) -> str:
    return draw.choices(list(weights), list(weights.values()))[0]


@dataclass
class Stream:
    """A call that runs while the sequence goes on."""

    caller: Caller
    token: Token
    call: Call
    conclude: Callable[[], None]
    """Ends the call, and checks or records its effect."""
    may_break: bool = False


class World(ExitStack):
    def __init__(self, deployment: Deployment, node: NodeProcess, name: str, journal: Journal) -> None:
        super().__init__()
        self.deployment = deployment
        self.journal = journal
        self.name = name
        self.registration: Fields = {"name": name, "layout": LAYOUT, "weights_id": "w"}
        self.namespaces: dict[str, Namespace] = {}
        self.callers: list[Caller] = []
        self.greeters: list[Caller] = []
        self.streams: list[Stream] = []
        self.has_had_outage = False
        self.session_id = "s"
        self.unused_letters = iter("cdefghijklmnopqrstuvwxyz")
        self._libraries = {"grpcio": GrpcioChannel, "grpc-js": partial(GrpcJsChannel, node)}

    def populate(self, draw: Random) -> None:
        for tenant in draw.sample(TENANTS, 2):
            owner = self.owner(tenant, draw.randrange(self.deployment.setup.nodes))
            [reply] = owner.call("Blocks.RegisterNamespace", self.registration).replies
            self.namespaces[tenant] = Namespace(tenant, self.name, reply.handle)
        for pool in "ABC"[: draw.randint(2, 3)]:
            self._add_pool(draw, pool)

    def owner(self, tenant: str, node: int) -> Caller:
        """Returns a caller that shares its connection with nobody, so that a server of any release serves it."""
        channel = self.enter_context(closing(self.deployment.connect(node)))
        # Its calls are not drawn, and therefore not counted.
        journal = Journal(self.journal.lines)
        token = self.deployment.tokens[tenant, "write"]
        caller = Caller(f"owner on node {node}", channel, Connection(False), journal, token)
        if self.deployment.is_old:
            caller.greet()
        return caller

    def _add_pool(self, draw: Random, pool: str) -> None:
        """Adds callers that share their connections, either through one channel or through equal ones."""
        setup = self.deployment.setup
        library = draw.choice(list(self._libraries))
        route, addresses = draw.choice(list(self.deployment.routes.items()))
        policy = draw.choice(["round_robin", "pick_first"])
        sharing = draw.choice(["one channel", "equal channels"])
        target = "ipv4:" + ",".join(draw.sample(addresses, len(addresses)))
        options = channel_options(policy, secrets.token_hex(8))
        stays_on_node = setup.nodes == 1 or (route, policy, sharing) == (DIRECT, "pick_first", "one channel")
        connection = Connection(allows_inheriting=not setup.has_proxies or (self.deployment.is_old and route == DIRECT))
        # Among several connections, the model could not tell which one inherits from a Hello.
        styles = STYLES if stays_on_node or not connection.allows_inheriting else STYLES | {"Hello": 0, "released": 0}
        channel = None
        for number in range(draw.randint(1, 3)):
            if not channel or sharing == "equal channels":
                channel = self.enter_context(closing(self._libraries[library](target, options)))
            name = f"{pool}{number} [{library}, {route}]"
            caller = Caller(name, channel, connection, self.journal, None, stays_on_node=stays_on_node)
            style = weighted(draw, styles)
            self._equip(draw, caller, style)
            self.callers.append(caller)
            counted = [f"route: {library} {route}", f"policy: {policy}", f"sharing: {sharing}", f"caller: {style}"]
            self.journal.note(f"{caller}: {policy}, {sharing}", *counted)

    def _equip(self, draw: Random, caller: Caller, style: str) -> None:
        tenant = draw.choice(list(self.namespaces))
        caller.token = self.deployment.tokens[tenant, weighted(draw, ROLE_WEIGHTS)]
        if not self.deployment.is_old:
            caller.scheme = draw.choice(["Bearer", "bearer", "BEARER"])
        match style:
            case "named instance":
                caller.instance = secrets.token_hex(16)
            case "for a tenant" if not self.deployment.is_old:
                caller.token = self.deployment.tokens[draw.choice(TENANTS), weighted(draw, {"admin": 3, "write": 1})]
                caller.acts_for = tenant
            case "Hello" | "released":
                caller.token_only_in_hello = style == "released"
                self.greeters.append(caller)
            case "wrong":
                secret = draw.choice([secrets.token_hex(32), caller.token.secret[:-1], "two words"])
                caller.token = Token(tenant, caller.token.role, "wrong", secret)
            case "missing":
                caller.token = None

    def draw_namespace(self, draw: Random, caller: Caller) -> Namespace:
        """Mostly returns the caller's own."""
        other = draw.choice(list(self.namespaces.values()))
        return self.namespaces.get(caller.tenant, other) if draw.random() < 0.7 else other

    def draw_prompt(self, draw: Random, namespace: Namespace, new_share: float) -> str:
        """Returns a known prompt, or a new one that continues it or diverges from it."""
        known = draw.choice(namespace.prompts or [""])
        if known and draw.random() >= new_share:
            return known
        added = draw.choices(["a", "b", LARGE], [30, 30, 1], k=draw.randint(1, 2))
        return known[: draw.randint(0, 4)] + "".join(added)

    def required(self, namespace: Namespace) -> set[bytes]:
        return namespace.required(is_node_down=self.deployment.down is not None)
