"""PostgreSQL with restricted roles, publications, standbys and poolers."""

import os
import subprocess
from concurrent.futures import ThreadPoolExecutor

import pytest
from databases import PASSWORD, PgBouncer, Postgres, PostgresDatabase
from inputs import user
from programs import Gateway, eventually, http
from test_database import refusal
from test_released import unpack
from test_responses import ask
from testbed.process import clean_environment
from turns import say, texts


def use_everything(gateway, name="ada"):
    with gateway.client() as client:
        file = client.files.create(file=name.encode(), purpose="user_data").id
        conversation = client.conversations.create(items=user("first"), metadata={"a": "b"}).id
        say(client, conversation, name, user=name)
        assert texts(client, conversation) == ["first", name, f"re: {name}"]
        first = ask(client, [{"role": "user", "content": [{"type": "input_file", "file_id": file}]}], user=name)
        branches = [ask(client, text, previous_response_id=first.id, user=name) for text in ("one", "two")]
        client.responses.delete(branches[0].id)
        assert client.responses.retrieve(branches[1].id) == branches[1]
        assert f"re: {name}" in client.get(f"/users/{name}/export", cast_to=str)
        assert client.delete(f"/users/{name}", cast_to=object)["files"] == 1
        assert http(f"{gateway.url}/conversations/{conversation}")[0] == 404


def await_readiness(gateway, is_ready):
    eventually(lambda: http(gateway.url.replace("/v1", "/ready"))[1]["store"] == is_ready, every=0.2)


def with_role(database, role):
    database.query(f"CREATE ROLE {role} LOGIN PASSWORD '{PASSWORD}'; REVOKE CREATE ON SCHEMA public FROM PUBLIC")
    database.query(f"REVOKE TEMPORARY ON DATABASE {database.name} FROM PUBLIC")
    restricted = PostgresDatabase(database.server, database.name)
    restricted.address = database.address.replace("kvkeep:", f"{role}:")
    return restricted


def test_a_role_needs_only_rights_on_rows_once_the_tables_exist(engine, server, postgres):
    database = postgres.new_database()
    restricted = with_role(database, "clerk")
    assert "has CREATE" in refusal(engine, *restricted.flags)
    Gateway(engine.url, server.endpoint, *database.flags).close()
    assert "lacks SELECT on" in refusal(engine, *restricted.flags)
    database.query("GRANT SELECT ON ALL TABLES IN SCHEMA public TO clerk")
    assert restricted.user("list") == []
    assert "lacks INSERT on" in refusal(engine, *restricted.flags)
    database.query("GRANT INSERT, UPDATE, DELETE ON ALL TABLES IN SCHEMA public TO clerk")
    assert "lacks USAGE on" in refusal(engine, *restricted.flags)
    database.query("GRANT USAGE ON ALL SEQUENCES IN SCHEMA public TO clerk")
    with Gateway(engine.url, server.endpoint, *restricted.flags) as gateway:
        use_everything(gateway)
        assert restricted.user("erase", "ada")[0]["deleted"]
        await_readiness(gateway, True)
        database.query("REVOKE INSERT ON items FROM clerk")
        assert http(f"{gateway.url}/responses", {"input": "one"})[0] == 500
        await_readiness(gateway, False)
        database.query("GRANT INSERT ON items TO clerk")
        await_readiness(gateway, True)


def test_a_released_database_is_upgraded_and_works_under_a_publication(engine, server, postgres, tmp_path):
    database = postgres.new_database()
    unpack("0.4.0", "postgres-plain", tmp_path)
    database.read_from(tmp_path / "database")
    database.query("CREATE PUBLICATION everything FOR ALL TABLES")
    (tmp_path / "key").touch(0o600)
    (tmp_path / "key").write_text(os.urandom(32).hex())
    for flags in [(), ("--key-file", tmp_path / "key")]:
        with Gateway(engine.url, server.endpoint, *database.flags, *flags) as gateway:
            use_everything(gateway, "newcomer")
            await_readiness(gateway, True)
        assert database.user("erase", "ada", *flags)[0]["deleted"]


def test_a_gateway_on_a_standby_is_not_ready_until_the_promotion(engine, server, postgres):
    with (
        Postgres() as standby,
        Gateway(engine.url, server.endpoint, *(database := standby.new_database()).flags) as gateway,
    ):
        ask(gateway.client(), "one", user="ada")
        await_readiness(gateway, True)
        (standby.folder / "data/standby.signal").touch()
        standby.restart()
        eventually(lambda: "read-only transaction" in standby.log())
        await_readiness(gateway, False)
        assert database.user("list")[0]["id"] == "ada"
        assert "read-only" in refusal(engine, *database.flags)
        both = f"postgres://kvkeep:{PASSWORD}@{standby.host},{postgres.host}/postgres?target_session_attrs="
        for wanted in ("read-write", "primary"):
            Gateway(engine.url, server.endpoint, "--database", both + wanted, "--cluster", wanted).close()
            assert wanted in postgres.query("postgres", "SELECT name FROM clusters")
        standby.query("postgres", "SELECT pg_promote()")
        await_readiness(gateway, True)
        use_everything(gateway)


@pytest.mark.parametrize("query", ["", "?application_name=chat"])
def test_gateways_share_a_pooler_in_transaction_mode_and_leave_nothing_in_it(engine, server, postgres, query):
    database = postgres.new_database()
    database.query(f"ALTER DATABASE {database.name} SET synchronous_commit = off")
    with (
        PgBouncer(postgres, "transaction") as pooler,
        Gateway(engine.url, server.endpoint, "--database", pooler.address_of(database) + query) as first,
        Gateway(engine.url, server.endpoint, "--database", pooler.address_of(database) + query) as second,
        ThreadPoolExecutor(6) as pool,
    ):
        database.query("ALTER TABLE threads ADD CHECK (current_setting('synchronous_commit') = 'on')")
        list(pool.map(use_everything, [first, second] * 3, "abcdef"))
        await_readiness(first, True)
        leftovers = """SELECT name FROM pg_prepared_statements
            UNION SELECT locktype FROM pg_locks WHERE locktype = 'advisory' AND pid = pg_backend_pid()
            UNION SELECT name FROM pg_settings WHERE source = 'session' AND name NOT IN ('application_name', 'client_encoding')"""
        command = [postgres.programs / "psql", "-XAt", pooler.address_of(database), *["-c", leftovers] * 4]
        assert subprocess.check_output(command, env=clean_environment()) == b""
        pooler.restart()
        use_everything(first)


def test_a_pooler_in_statement_mode_is_refused_at_the_start(engine, postgres):
    with PgBouncer(postgres, "statement") as pooler:
        assert "statement pooling" in refusal(engine, "--database", pooler.address_of(postgres.new_database()))


@pytest.mark.parametrize("query", ["", "?application_name=chat"])
def test_a_direct_connection_prepares_its_statements(engine, server, postgres, query):
    database = postgres.new_database()
    with Gateway(engine.url, server.endpoint, "--database", database.address + query) as gateway:
        database.query(
            "CREATE FUNCTION prepared() RETURNS bigint LANGUAGE sql AS 'SELECT count(*) FROM pg_prepared_statements'"
        )
        database.query("ALTER TABLE threads ADD CHECK (prepared() > 0)")
        assert ask(gateway.client(), "one").output_text == "re: one"
