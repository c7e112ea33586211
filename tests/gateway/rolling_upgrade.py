"""A gateway of schema 1 that still runs while today's migrates their database. pytest runs this file only if it is named:

KVKEEP_OLD_GATEWAY=PROGRAM ops/dev/run tests/gateway/rolling_upgrade.py
"""

import os
from collections.abc import Callable

import pytest
from databases import Database
from inputs import about, user
from plain_api import PlainApi, serving, texts_of
from programs import Gateway
from scripted_engine import ScriptedEngine
from testbed.process import StartError


class OldGateway(Gateway):
    def command(self) -> list[object]:
        return [os.environ["KVKEEP_OLD_GATEWAY"], *super().command()[1:]]


def test_an_old_gateway_serves_plain_threads_and_refuses_what_it_would_get_wrong(
    engine: ScriptedEngine, new_database: Callable[[], Database]
) -> None:
    database = new_database()
    with OldGateway(engine.url, "unix:/nothing", *database.flags) as gateway:
        old = PlainApi(gateway)
        document = about("?", file_id=old.upload("private"))
        old.ask(document, conversation=old.conversation(user="ada"))
        first = old.ask("1", user="ada")
        second = old.ask("2", first)
        plain, edited = (old.conversation(items=user("a")) for _ in range(2))
        with serving(engine, database) as new:
            for api in (old, new, old):
                api.ask("b", conversation=plain)
            assert texts_of(old.listed(f"conversations/{plain}/items")) == ["a", *["b", "re: b"] * 3]
            old.delete(f"conversations/{plain}")

            branch = new.ask("3", first)
            new.delete(f"conversations/{edited}/items/{new.listed(f'conversations/{edited}/items')[0]['id']}")
            for request in (
                ("responses", {"input": "4", "previous_response_id": branch["id"]}),
                ("responses", {"input": [{"id": first["output"][0]["id"]}]}),
                ("responses", {"input": document}),
                (f"responses/{branch['id']}/input_items",),
                (f"conversations/{edited}/items",),
                (f"responses/{second['id']}", None, "DELETE"),
                ("users/ada", None, "DELETE"),
            ):
                assert old.status(*request) == 500, request
            assert texts_of(new.listed(f"responses/{branch['id']}/input_items")) == ["1", "re: 1", "3"]
            assert new.delete("users/ada")["files"] == 1
            assert b"private" not in database.everything()
        with pytest.raises(StartError, match="upgrade the gateway"):
            gateway.restart()
