"""Draws what writers and readers do to one session."""

import random
from dataclasses import dataclass
from functools import partial

import kvkeep

from linearizability import transcripts
from linearizability.clients import Client, CommandClient, SdkClient, StockClient
from linearizability.history import Entry, History
from linearizability.transcripts import TOKENS_PER_BLOCK, Turns, length
from linearizability.world import World


@dataclass(frozen=True)
class Shape:
    """How long the conversations are. Those of a history share a beginning, and differ around the end of the first page."""

    name: str
    beginning: int
    """The tokens that all share."""
    turn_lengths: tuple[int, ...]
    calls: int
    """Of each client."""
    pieces: int = 1
    """The appends in which the beginning was stored."""
    max_blocks: int = 1 << 20
    paged: str = "tokens"
    """The read that needs several pages."""

    def blocks(self, turns: Turns) -> int:
        return min(length(turns) // TOKENS_PER_BLOCK, self.max_blocks)


# A page of token ids ends after 256 appends or 262,144 ids, and one of keys after 1,024 blocks. An append of the SDK takes several
# requests beyond 65,536 ids.
MANY_APPENDS = Shape("many-appends", 256, (16, 20), calls=5, pieces=253)
MANY_BLOCKS = Shape("many-blocks", 1004 * TOKENS_PER_BLOCK, (48, 52), calls=4, paged="keys")
MANY_TOKENS = Shape("many-tokens", 32, (70_000,), calls=2, max_blocks=4)
SHORT = Shape("short", 16, (16, 20), calls=9)
SHAPES = {MANY_APPENDS: 10, MANY_BLOCKS: 3, MANY_TOKENS: 1, SHORT: 6}
ORIGIN_TURNS = 4

SDK_CHANGES = {"extend": 3, "edit": 5, "repeat": 1, "shorten": 1, "append": 4, "truncate": 1, "delete": 1}
STOCK_CHANGES = {"extend": 3, "edit": 4, "repeat": 1, "shorten": 1, "guarded": 5}
GUARDED_CHANGES = {"extend": 1, "edit": 2, "append": 2, "truncate": 1, "delete": 1}
READS = {"paged": 4, "tokens": 1, "keys": 1, "get": 1, "restore": 1, "fork": 1}


def choose(draw: random.Random, weights: dict):
    return draw.choices(list(weights), list(weights.values()))[0]


class SessionCalls:
    def __init__(self, world: World, shape: Shape, session: str) -> None:
        """Creates the session, as a fork of the shape's origin."""
        self.history = History("session", session)
        self._world = world
        self._shape = shape
        self._origin_id = f"origin-of-{shape.name}"
        self._origin: Turns = world.shared(shape, self._put_origin)
        if not world.sessions.list(self._origin_id):
            self._store_origin()
        self._latest = self._origin
        """What the session probably contains."""
        self._saved: dict[Client, dict] = {}
        self.writers = [self._sdk(f"writer {n}", world.packages.writers) for n in (1, 2)]
        self.stock = world.client("stock", StockClient)
        self.readers = [self._sdk(f"reader {n}", world.packages.readers) for n in (1, 2)]
        self.commands = world.client("commands", CommandClient)
        self._create_by_fork(self.writers[0], None)

    def _sdk(self, name: str, package) -> Client:
        return self._world.client(name, partial(SdkClient, package=package))

    def _put_origin(self) -> Turns:
        turns = [(0, self._shape.beginning)]
        for _ in range(ORIGIN_TURNS):
            turns.append((self._world.new_label(), length(turns) + self._shape.turn_lengths[0]))
        for node in self._world.nodes:
            assert self._world.put(node, turns, self._shape.blocks(turns))
        return turns

    def _store_origin(self) -> None:
        world, origin = self._world, self._origin
        world.sessions.open(self._origin_id, durability="durable")
        start = 0
        for end in [*range(1, self._shape.pieces), *(end for _, end in origin)]:
            turns = transcripts.first_tokens(origin, end)
            first = min(start // TOKENS_PER_BLOCK, self._shape.max_blocks)
            keys = transcripts.keys(turns, self._shape.blocks(turns), first)
            ids = transcripts.token_ids(turns, start)
            world.sessions.append(self._origin_id, keys, from_block=first, token_ids=ids, from_token=start)
            start = end

    def run(self, draw: random.Random) -> None:
        def repeated(action, client: Client, weights: dict, count: int, first: tuple[str, ...] = ()):
            own = random.Random(draw.random())
            kinds = [*first, *(choose(own, weights) for _ in range(count - len(first)))]
            return lambda: [action(client, kind, own) for kind in kinds]

        calls = self._shape.calls
        clients = [repeated(self.change, client, SDK_CHANGES, calls) for client in self.writers]
        clients.append(repeated(self.change, self.stock, STOCK_CHANGES, calls // 2))
        # The first edit can leave the session with a single page.
        clients += [repeated(self.read, client, READS, calls - 1, ("paged",)) for client in self.readers]
        if draw.random() < 0.4:
            clients.append(repeated(self.read, self.commands, {"export": 2, "backup": 1}, 1))
        self.history.run(clients, partial(self._world.disturb, self.history, draw, 4 * calls))

    def finish(self) -> None:
        """Reads the session with its branches, and deletes it."""
        sessions, session = self._world.sessions, self.history.subject

        def versions() -> list[tuple]:
            return [(info.id, info.uid, info.appends, info.tokens) for info in sessions.list(session)]

        def tokens(name: str) -> Turns | None:
            try:
                return transcripts.turns_of(sessions.tokens(name).ids)
            except kvkeep.Error as error:
                if error.kind != "unknown_session" or versions() == before:
                    raise
                return None

        entry = Entry(0, "audit", {"call": "read", "outcome": "absent"}, self.history.now())
        before = None
        # The request of a killed client can still take effect.
        while before != (before := versions()):
            found = {name: tokens(name) for name, *_ in before}
        if found:
            entry.op |= {"outcome": "done", "seen": {"tokens": found.pop(session, None), "branches": [*found.values()]}}
        entry.ended = self.history.now()
        self.history.add(entry)
        sessions.delete(session)
        if self._shape.pieces == 1:
            # Every backup would copy it.
            sessions.delete(self._origin_id)

    def read(self, client: Client, how: str, draw: random.Random | None) -> Entry:
        how = self._shape.paged if how == "paged" else how
        if how != "fork":
            return self.history.call(client, how, {"call": "read"}, draw)
        at_block = draw.choice([None, self._some_block(draw)])
        copy = f"copy-{self._world.new_label()}"
        entry = self.history.call(client, how, {"call": "read", "to": copy, "at_block": at_block}, draw)
        if entry.op["outcome"] == "done":
            entry.op["seen"] = client.run("tokens", copy, {}).get("seen", {}) | {"revision": None}
        client.run("delete", copy, {})
        return entry

    def change(self, client: Client, what: str, draw: random.Random, **guard: str) -> None:
        """`guard` is the revision that the session must have."""
        latest = self._latest
        earlier = latest[: max(1, len(latest) - draw.randint(1, 4))]
        match what:
            case "extend":
                self._save(client, self._extended(latest, 1, draw), draw, guard)
            case "edit":
                self._save(client, self._extended(earlier, max(1, len(latest) - len(earlier)), draw), draw, guard)
            case "shorten":
                self._save(client, earlier, draw, guard)
            case "repeat":
                self._store(client, "save", *self._saved.get(client, (latest, self._save_op(latest, False))), draw)
            case "append":
                self.append(client, draw.choice(self._shape.turn_lengths), draw, **guard)
            case "truncate":
                self._truncate(client, draw, guard)
            case "delete":
                self.history.call(client, "delete", {"call": "delete", **guard}, draw)
                self._create(client, "save" if guard else draw.choice(["fork", "fork", "save", "open"]), draw)
            case "guarded":
                if seen := self.read(client, "get", draw).op.get("seen"):
                    self.change(client, choose(draw, GUARDED_CHANGES), draw, if_revision=seen["revision"])

    def append(self, client: Client, tokens: int, draw: random.Random | None, **guard: str) -> Entry | None:
        before = self._latest
        label = self._world.new_label()
        turns = [*before, (label, length(before) + tokens)]
        # Content lies in a block that this turn fills alone, so that an edit keeps it if it keeps the turn.
        content = [(label, -(-length(before) // TOKENS_PER_BLOCK) * TOKENS_PER_BLOCK)]
        lengths = {"from_token": length(before), "from_block": self._shape.blocks(before)}
        op = {"call": "append", **lengths, "turn": turns[-1], "blocks": self._shape.blocks(turns), "content": content}
        return self._store(client, "append", turns, op | guard, draw)

    def _extended(self, turns: Turns, count: int, draw: random.Random) -> Turns:
        for _ in range(count):
            turns = [*turns, (self._world.new_label(), length(turns) + draw.choice(self._shape.turn_lengths))]
        return turns

    def _save_op(self, turns: Turns, replace: bool) -> dict:
        return {"call": "save", "tokens": turns, "blocks": self._shape.blocks(turns), "replace": replace}

    def _save(self, client: Client, turns: Turns, draw: random.Random, guard: dict) -> None:
        self._saved[client] = (turns, self._save_op(turns, replace=draw.random() < 0.25) | guard)
        self._store(client, "save", *self._saved[client], draw)

    def _store(self, client: Client, how: str, turns: Turns, op: dict, draw: random.Random | None) -> Entry | None:
        if not self._world.put(client.node, turns, op["blocks"], self._shape.beginning // TOKENS_PER_BLOCK):
            self.history.wait_for_healing(client)
            return None
        entry = self.history.call(client, how, op, draw)
        if entry.op["outcome"] == "done":
            self._latest = turns
        return entry

    def _some_block(self, draw: random.Random) -> int:
        return max(self._shape.beginning // TOKENS_PER_BLOCK, self._shape.blocks(self._latest) - draw.randint(0, 6))

    def _truncate(self, client: Client, draw: random.Random, guard: dict) -> None:
        op = {"call": "truncate", "blocks": self._some_block(draw), "keep_tokens": draw.random() < 0.25, **guard}
        if self.history.call(client, "truncate", op, draw).op["outcome"] == "done" and not op["keep_tokens"]:
            self._latest = transcripts.first_tokens(self._latest, op["blocks"] * TOKENS_PER_BLOCK)

    def _create(self, client: Client, how: str, draw: random.Random) -> None:
        match how:
            case "fork":
                self._create_by_fork(client, draw)
            case "save":
                self.change(client, "edit", draw)
            case "open":
                self.history.call(client, "open", {"call": "create", "tokens": [], "blocks": 0}, draw)

    def _create_by_fork(self, client: Client, draw: random.Random | None) -> None:
        op = {"call": "create", "origin": self._origin_id, "tokens": self._origin}
        entry = self.history.call(client, "create_by_fork", op | {"blocks": self._shape.blocks(self._origin)}, draw)
        if entry.op["outcome"] == "done":
            self._latest = self._origin
