"""The gateway understands an address as psql does, or says what it lacks."""

import random

import pytest
from postgres_addresses import DATABASES, ROLES, Case, SecuredPostgres, draw_case, draw_parameters
from programs import Gateway
from test_database import refusal
from test_responses import ask
from testbed import seeds


@pytest.fixture(scope="module")
def secured(shared_engine, server):
    with SecuredPostgres() as postgres:
        postgres.secure()
        for name in DATABASES:
            address = f"host={postgres.folder} port={postgres.port} user=kvkeep dbname='{name}'"
            Gateway(shared_engine.url, server.endpoint, "--database", address).close()
        yield postgres


@pytest.fixture
def variables(secured):
    return {"PGHOST": secured.host, "PGPORT": str(secured.port), "PGUSER": "app", "PGPASSWORD": ROLES["app"]}


def test_random_addresses_lead_where_they_lead_psql(secured, tmp_path):
    connected = 0
    for seed in seeds(60):
        rng = random.Random(seed)
        parameters = draw_parameters(rng, secured)
        case = draw_case(rng, parameters, secured)
        home = tmp_path / str(seed)
        home.mkdir()
        theirs = case.run([secured.programs / "psql", "-Xwc", "TABLE kvkeep_schema", "-d"], home)
        expected = secured.last_login()
        ours = case.list_users(home)
        story = f"KVKEEP_SEED={seed}: {case}\n{theirs.stderr}{ours.stderr}"
        assert ours.returncode == min(theirs.returncode, 1), story
        if ours.returncode == 0:
            compared = 2 if parameters.get("sslmode", "prefer") in ("allow", "prefer") else 3
            assert secured.last_login()[:compared] == expected[:compared], story
            connected += 1
    print(f"{connected} cases connected")


@pytest.mark.parametrize(
    "address",
    [
        "postgres://app:{password}@{host}:5433/app",
        " postgres://app:{password}@{host}:5433/app?options=-c search_path=public&keepalives_retries=3\n",
        "postgres://app:{password}@/app?host={host}&host={empty}&port=5433",
        "host={host} port=5433 host={empty} port=1 user=app password={password}",
        "host={host} port=5433 user=app password={password} sslmode=require",
    ],
)
def test_addresses_of_releases_work_although_psql_refuses_them(secured, tmp_path, address):
    address = address.format(host=secured.host, password=ROLES["app"], empty=tmp_path)
    files = {".postgresql/root.crt": (secured.certificates / "self.crt").read_text()}
    assert (
        Case(address, {"SSL_CERT_FILE": str(secured.certificates / "ca.crt")}, files).list_users(tmp_path).stderr == ""
    )


@pytest.mark.parametrize(
    ("address", "environment", "cause"),
    [
        ("dbname=app sslcrl=revoked.pem", {}, "support sslcrl"),
        ("dbname=app sslpassword=hunter2", {}, "support sslpassword"),
        ("dbname=app", {"PGGSSENCMODE": "require"}, "PGGSSENCMODE"),
        ("postgres:///app?pgbouncer=true", {}, "parameter pgbouncer"),
        ("dbname=app password=my hunter2=x", {}, "after the password"),
        ("dbname=app password=my hunter2", {}, "single quotes"),
        ("dbname=app port=hunter2", {}, "port must be"),
        ("dbname='app", {}, "closing quote"),
        ('"dbname=app user=app"', {}, "write it as"),
        ("Host=db;Database=app", {}, "parameter Host"),
        ("service=missing", {}, "not defined"),
        ("dbname=app sslmode=require", {}, "sslrootcert"),
        ("dbname=app sslmode=verify-ca sslrootcert=missing", {}, "cannot read sslrootcert"),
        ("dbname=app password=''", {}, "PGPASSWORD"),
        ("database=app", {}, "./NAME"),
        ("app:hunter2@db:5432/app", {}, "./NAME"),
        ("app", {}, "./NAME"),
    ],
)
def test_a_refusal_names_its_cause_and_creates_no_file(
    engine, variables, tmp_path, monkeypatch, address, environment, cause
):
    monkeypatch.chdir(tmp_path)
    message = refusal(engine, KVKEEP_DATABASE=address, HOME=tmp_path, **variables, **environment)
    assert cause in message and "hunter2" not in message
    assert not list(tmp_path.iterdir())


@pytest.mark.parametrize("name", ["chats.db", "./app", "run=1.db", "user=ada/chats.db", "data/user=ada/chats"])
def test_the_name_of_a_file_stays_one(engine, server, variables, tmp_path, monkeypatch, name):
    monkeypatch.chdir(tmp_path)
    with Gateway(engine.url, server.endpoint, "--database", name, environment=variables):
        assert (tmp_path / name).read_bytes().startswith(b"SQLite")


def test_conversations_in_a_file_named_like_the_address_are_not_abandoned(
    engine, server, variables, tmp_path, monkeypatch
):
    monkeypatch.chdir(tmp_path)
    address = "dbname=app user=app"
    with Gateway(engine.url, server.endpoint, "--database", f"./{address}", environment=variables) as gateway:
        response = ask(gateway.client(), "one")
        gateway.kill()
        assert "put ./ before" in refusal(engine, "--database", address, **variables)
        assert "put ./ before" in Case(address, variables).list_users(tmp_path).stderr
        assert gateway.start().client().responses.retrieve(response.id) == response


def test_a_password_file_must_be_private_only_if_it_is_needed(secured, variables, tmp_path):
    (tmp_path / ".pgpass").write_text(f"*:*:*:*:{ROLES['app']}")
    (tmp_path / ".pgpass").chmod(0o644)
    del variables["PGPASSWORD"]
    assert "chmod 600" in Case("dbname=app", variables).list_users(tmp_path).stderr
    assert Case(f"dbname=app user=kvkeep host={secured.folder}", variables).list_users(tmp_path).returncode == 0


def test_spaces_after_a_rejected_password_are_pointed_out(variables, tmp_path):
    case = Case("password=''", variables, {".pgpass": f"*:*:*:*:{ROLES['app']} \n"})
    assert "spaces around it" in case.list_users(tmp_path).stderr


def test_a_host_with_another_name_than_loopback_needs_tls(engine, postgres):
    address = f"host=other.invalid hostaddr={postgres.host} user=kvkeep"
    assert "sslmode=disable" in refusal(engine, "--database", address)


def test_certificates_are_found_in_the_home_folder(secured, variables, tmp_path):
    names = {"root.crt": "ca.crt", "postgresql.crt": "holder.crt", "postgresql.key": "holder.key"}
    files = {f".postgresql/{name}": (secured.certificates / source).read_text() for name, source in names.items()}
    assert Case("dbname=app user=holder sslmode=verify-full", variables, files).list_users(tmp_path).stderr == ""


def test_a_self_signed_certificate_is_trusted_only_as_its_own_root(secured, variables, tmp_path):
    def error(root, host):
        address = f"host={host} hostaddr={secured.host} sslmode=verify-full sslrootcert={secured.certificates / root}"
        return Case(address, variables).list_users(tmp_path).stderr

    secured.present("self")
    try:
        assert error("self.crt", secured.host) == ""
        assert "subjectAltName" in error("self.crt", "other.invalid")
        assert "sslrootcert" in error("ca.crt", secured.host)
    finally:
        secured.present("server")
