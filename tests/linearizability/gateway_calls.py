"""Draws what the clients of three gateways do to one conversation."""

import json
import random
from functools import partial
from http.client import HTTPException

import kvkeep
from programs import Gateway, http
from scripted_engine import MODEL, ScriptedEngine
from testbed import Kvkeepd

from linearizability.clients import DEADLINE_SECONDS, Client
from linearizability.history import Entry, History
from linearizability.session_calls import choose
from linearizability.world import World

LOGS = "gateway/conversations"
GATEWAYS = 3
STORES = {"log": 2, "long log": 2, "database": 1}
"""A log is a session, and the database is SQLite."""
CALLS = {"add": 4, "turn": 3, "remove": 2, "set_topic": 1, "items": 4, "topic": 1}
PIECES = 254
"""The appends of a long conversation's first record. A page of token ids ends after 256."""


class GatewayClient(Client):
    """A gateway, which is the client of the node, and the requests to it."""

    def __init__(self, node: Kvkeepd, engine: ScriptedEngine, flags: list[object]) -> None:
        super().__init__(node)
        self._gateway = Gateway(engine.url, f"http://{self.proxy.address}", *flags)

    def request(self, path: str, body: object = None, method: str | None = None) -> tuple[int, dict]:
        try:
            return http(f"{self._gateway.url}/{path}", body, method=method)
        except (OSError, HTTPException) as error:
            return 0, {"error": str(error)}

    def run(self, how: str, subject: str, op: dict) -> dict:
        path = f"conversations/{subject}"
        match how:
            case "add":
                messages = [{"role": "user", "content": text} for text in op["items"]]
                status, reply = self.request(f"{path}/items", {"items": messages})
            case "turn":
                turn = {"model": MODEL, "conversation": subject, "input": op["items"][0]}
                status, reply = self.request("responses", turn)
            case "remove":
                status, reply = self.request(f"{path}/items/{op['id']}", method="DELETE")
            case "set_topic":
                status, reply = self.request(path, {"metadata": {"topic": op["topic"]}})
            case "items":
                status, reply = self.request(f"{path}/items?order=asc&limit=100")
            case "topic" | "delete":
                status, reply = self.request(path, method="DELETE" if how == "delete" else "GET")
        if status != 200:
            return {"outcome": "absent"} if status == 404 else {"outcome": "unknown", "error": json.dumps(reply)}
        ids = {item["content"][0]["text"]: item["id"] for item in reply.get("data", ())}
        match how:
            case "add":
                return {"outcome": "done", "ids": ids}
            case "items":
                return {"outcome": "done", "seen": {"items": [item["content"][0]["text"] for item in reply["data"]]}}
            case "topic":
                return {"outcome": "done", "seen": {"topic": reply["metadata"].get("topic", "")}}
        return {"outcome": "done"}

    def is_connected(self) -> bool:
        self.prepare()
        return self.run("topic", f"conv_{0:032}", {})["outcome"] == "absent"

    def prepare(self) -> None:
        if self._gateway.process.poll() is not None:
            self._gateway.start()

    def kill(self) -> None:
        self._gateway.kill()

    def close(self) -> None:
        self._gateway.close()
        super().close()


class GatewayCalls:
    def __init__(self, world: World, store: str, number: int) -> None:
        """Creates the conversation in one of `STORES`."""
        self._world = world
        self._engine = world.shared("engine", lambda: world.enter_context(ScriptedEngine()))
        self._engine.reset()
        flags = ["--database", world.nodes[0].folder / "chats.db"] if store == "database" else []
        new_client = partial(GatewayClient, engine=self._engine, flags=flags)
        self._clients = [world.client(f"gateway {n} {flags}", new_client) for n in range(GATEWAYS)]
        self._calls = 5 if store == "long log" else 8
        self._ids: dict[str, str] = {}
        if store == "long log":
            self.history = History("conversation", f"conv_{number:032}")
            logs, origin = world.shared(LOGS, self._store_origin)
            logs.fork(origin, self.history.subject)
        else:
            self.history = History("conversation", self._create({}))

    def _create(self, metadata: dict) -> str:
        status, reply = self._clients[0].request("conversations", {"metadata": metadata})
        assert status == 200, reply
        return reply["id"]

    def _store_origin(self) -> tuple[kvkeep.Sessions, str]:
        """Stores an empty conversation in many appends, which takes the gateway itself far longer."""
        whole = self._create(dict.fromkeys("abc", "padding " * 50))
        logs = kvkeep.Client(self._world.nodes[0].endpoint, deadline=DEADLINE_SECONDS).namespace(LOGS).sessions
        words = logs.tokens(whole).ids
        logs.delete(whole)
        logs.open("origin", durability="durable")
        for at in range(PIECES):
            logs.append(
                "origin", from_block=0, from_token=at, token_ids=words[at : at + 1 if at + 1 < PIECES else None]
            )
        return logs, "origin"

    def run(self, draw: random.Random) -> None:
        def requests(client: Client, own: random.Random) -> None:
            for _ in range(self._calls):
                self._request(client, choose(own, CALLS), own)
            if own.random() < 0.2:
                self.history.call(client, "delete", {"call": "delete"}, own)

        clients = [partial(requests, client, random.Random(draw.random())) for client in self._clients]
        self.history.run(clients, partial(self._world.disturb, self.history, draw, GATEWAYS * self._calls))

    def finish(self) -> None:
        self.history.call(self._clients[0], "items", {"call": "read"})
        self.history.call(self._clients[0], "delete", {"call": "delete"})

    def _request(self, client: Client, how: str, draw: random.Random) -> None:
        call = partial(self.history.call, client, draw=draw)
        text = str(self._world.new_label())
        match how:
            case "remove" if self._ids:
                item = draw.choice(list(self._ids))
                call(how, {"call": "remove", "item": item, "id": self._ids[item]})
            case "add" | "remove":
                entry = call(
                    "add", {"call": "add", "items": [f"{text}{letter}" for letter in "ab"[: draw.randint(1, 2)]]}
                )
                self._ids = self._ids | entry.op.pop("ids", {})
            case "turn":
                self._add_prompt(call(how, {"call": "add", "items": [text, f"re: {text}"]}))
            case "set_topic":
                call(how, {"call": "set_topic", "topic": text})
            case "items" | "topic":
                call(how, {"call": "read"})

    def _add_prompt(self, turn: Entry) -> None:
        """A turn reads the conversation when it begins, and adds to it when it ends."""
        for request in list(self._engine.requests):
            *earlier, last = (message["content"] for message in request["messages"])
            if last == turn.op["items"][0]:
                op = {"call": "read", "outcome": "done", "seen": {"items": earlier}}
                self.history.add(Entry(turn.client, "prompt", op, turn.began, turn.ended))
