"""Compares two gateways on one database with a model of what they have acknowledged, over random sequences of requests.

KVKEEP_SEED=100 KVKEEP_ROUNDS=20 ops/dev/run tests/gateway/test_database_model.py
"""

import random
import re
from collections import Counter
from dataclasses import dataclass, field

import pytest
from programs import Gateway, Server, http
from scripted_engine import MODEL
from testbed import seeds

STEPS_IN_SESSIONS = 30
STEPS = 170
USERS = [None, "ada", "bob"]


@dataclass(eq=False)
class Message:
    role: str
    text: str


@dataclass
class History:
    """A conversation, or a response with all that precedes it."""

    user: str | None
    messages: list[Message] = field(default_factory=list)
    conversation: str | None = None

    def pairs(self):
        return [(message.role, message.text) for message in self.messages]


class Model:
    def __init__(self, rng, engine):
        self.rng = rng
        self.engine = engine
        self.live = {}
        self.gone = set()

    def run(self, gateways, steps, has_database):
        self.has_database = has_database
        clients = [gateway.client() for gateway in gateways]
        actions = {self.create: 2, self.turn: 10, self.resend: 6, self.delete: 3, self.delete_item: 1, self.check: 2}
        actions |= {self.erase: 0.4, self.kill: 0.4} if has_database else {}
        for action in self.rng.choices(list(actions), list(actions.values()), k=steps):
            self.gateway, self.client = self.rng.choice(list(zip(gateways, clients, strict=True)))
            # Most requests continue something recent.
            name = self.rng.choice([None, *list(self.live)[-self.rng.choice([2, 4, 1000]) :]])
            history = self.live.get(name) or History(self.rng.choice(USERS) if has_database else None)
            print(action.__name__, name, history.user)
            action(name or "", history)

    def create(self, _, like):
        name = self.client.conversations.create(extra_body={"user": like.user}).id
        self.live[name] = History(like.user, conversation=name)

    def turn(self, name, history):
        if history.conversation and self.rng.random() < 0.8:
            self.ask(self.live[history.conversation], [], conversation=history.conversation)
        else:
            self.ask(
                history,
                [],
                **{"conversation" if name == history.conversation else "previous_response_id": name or None},
            )

    def resend(self, name, history):
        length = self.rng.choice([None, None, None, self.rng.randint(0, len(history.messages))])
        sent = [{"role": role, "content": text} for role, text in history.pairs()]
        if name and self.has_database and self.rng.random() < 0.5:
            sent = [self.rng.choice([item, {"id": item.id}]) for item in self.items(name)]
        self.ask(History(history.user, history.messages[:length]), sent[:length])

    def ask(self, history, sent, **source):
        text = f"<{self.rng.randrange(self.rng.choice([2, 10**9]))}>"
        question = Message("user", text)
        is_stored = self.rng.random() < 0.9
        # A turn by id belongs to its user even without the name.
        user = self.rng.choice([history.user, None]) if any(source.values()) else history.user
        options = {self.rng.choice(["user", "safety_identifier"]): user, "store": is_stored, "model": MODEL, **source}
        response = self.client.responses.create(input=[*sent, {"role": "user", "content": text}], **options)
        # Adjacent answers are merged into one message.
        seen = [(role, text) for role, content in self.engine.prompt() for text in content.split("\n\n")]
        assert seen == [*history.pairs(), ("user", text)]
        messages = [*history.messages, question, Message("assistant", response.output_text)]
        if conversation := source.get("conversation"):
            history.messages = messages
        if is_stored:
            self.live[response.id] = History(history.user, messages, conversation)
        else:
            self.gone.add(response.id)

    def delete(self, name, _):
        if name:
            assert http(self.url(name), method="DELETE")[0] == 200
            self.forget(lambda other, history: name in (other, history.conversation))

    def delete_item(self, _, history):
        if (name := history.conversation) and (messages := self.live[name].messages):
            index = self.rng.randrange(len(messages))
            self.client.conversations.items.delete(self.items(name)[index].id, conversation_id=name)
            for other in self.live.values():
                if other.conversation == name:
                    other.messages = [message for message in other.messages if message is not messages[index]]

    def erase(self, _, like):
        if like.user:
            assert http(f"{self.gateway.url}/users/{like.user}", method="DELETE")[0] == 200
            self.forget(lambda _, history: history.user == like.user)

    def kill(self, *_):
        self.gateway.restart()

    def check(self, name, history):
        assert not name or [(item.role, item.content[0].text) for item in self.items(name)] == history.pairs()

    def check_all(self, database):
        for name, history in self.live.items():
            self.check(name, history)
        assert {http(self.url(name))[0] for name in self.gone} == {404}
        owned = {(history.user, text) for history in self.live.values() for _, text in history.pairs()}
        stored = re.findall(rb'"((?:re: )?<\d+>)"', b"".join(database.texts()))
        assert Counter(map(bytes.decode, stored)) == Counter(text for _, text in owned)

    def forget(self, is_gone):
        self.gone |= {name for name, history in self.live.items() if is_gone(name, history)}
        self.live = {name: history for name, history in self.live.items() if name not in self.gone}

    def items(self, name):
        if name.startswith("conv_"):
            return list(self.client.conversations.items.list(name, order="asc"))
        return [
            *reversed(list(self.client.responses.input_items.list(name))),
            *self.client.responses.retrieve(name).output,
        ]

    def url(self, name):
        return f"{self.gateway.url}/{'conversations' if name.startswith('conv_') else 'responses'}/{name}"


@pytest.mark.parametrize("seed", seeds(1))
def test_the_database_has_what_was_acknowledged_once_and_nothing_else(engine, new_database, seed):
    database = new_database()
    model = Model(random.Random(f"{seed} {type(database).__name__}"), engine)
    with Server() as server:
        with Gateway(engine.url, server.endpoint) as released:
            model.run([released], STEPS_IN_SESSIONS, has_database=False)
        with (
            Gateway(engine.url, server.endpoint, *database.flags) as first,
            Gateway(engine.url, server.endpoint, *database.flags) as second,
        ):
            model.run([first, second], STEPS, has_database=True)
            database.run("migrate", "--endpoint", server.endpoint)
            assert server.ctl("session", "list")["sessions"] == []
            model.check_all(database)
