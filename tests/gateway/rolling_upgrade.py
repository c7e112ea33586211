"""An old gateway that still runs while today's opens their database. tests/compatibility/old-gateway runs this file as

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


def schema_of(database: Database) -> int:
    return int(database.query("SELECT max(version) FROM kvkeep_schema")[0])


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
        old_schema = schema_of(database)
        with serving(engine, database) as new:
            for api in (old, new, old):
                api.ask("b", conversation=plain)
            assert texts_of(old.listed(f"conversations/{plain}/items")) == ["a", *["b", "re: b"] * 3]
            old.delete(f"conversations/{plain}")

            branch = new.ask("3", first)
            new.delete(f"conversations/{edited}/items/{new.listed(f'conversations/{edited}/items')[0]['id']}")
            if old_schema == 1:
                # That gateway knows neither shared history nor the uses of files.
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
            else:
                last = old.ask("4", branch)
                for api in (old, new):
                    history = texts_of(api.listed(f"responses/{last['id']}/input_items"))
                    assert history == ["1", "re: 1", "3", "re: 3", "4"]
                assert old.listed(f"conversations/{edited}/items") == []
                old.ask(document, user="ada")
                old.delete(f"responses/{second['id']}")
                assert new.status(f"responses/{second['id']}") == 404
            assert texts_of(new.listed(f"responses/{branch['id']}/input_items")) == ["1", "re: 1", "3"]
            assert new.delete("users/ada")["files"] == 1
            assert b"private" not in database.everything()
        if schema_of(database) > old_schema:
            with pytest.raises(StartError, match="upgrade the gateway"):
                gateway.restart()
        else:
            gateway.restart()
            assert old.listed(f"conversations/{edited}/items") == []
