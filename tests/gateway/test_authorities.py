"""A running gateway follows the certificate authorities of its engine and its database."""

import os
import shutil
import ssl
from contextlib import suppress
from pathlib import Path

import pytest
from databases import PASSWORD, Postgres
from programs import Gateway, eventually, http
from scripted_engine import ScriptedEngine
from testbed.cluster import Cluster


@pytest.fixture
def authorities():
    """The files of two authorities, each with a certificate for `localhost`."""
    with Cluster({}) as cluster:
        yield [cluster.new_authority("localhost") for _ in range(2)]


def trust(file, *authorities):
    file.write_text("".join(Path(authority["cluster.ca_file"]).read_text() for authority in authorities))


def answers(gateway):
    return http(f"{gateway.url}/responses", {"input": "hello"})[0] == 200


def test_the_gateway_follows_a_new_authority_of_its_engine(server, authorities, tmp_path):
    old, new = authorities
    file = tmp_path / "ca.pem"
    trust(file, old)
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(new["listen.tls_cert"], new["listen.tls_key"])

    class SecureEngine(ScriptedEngine):
        def server_bind(self):
            self.server_address = ("127.0.0.1", 0)
            self.socket = context.wrap_socket(self.socket, server_side=True)
            super().server_bind()

        def shutdown_request(self, request):
            # A reply without a length is complete only if TLS announces its end.
            with suppress(OSError):
                request.unwrap()
            super().shutdown_request(request)

    with SecureEngine() as engine:
        url = f"https://localhost:{engine.server_port}"
        with Gateway(url, server.endpoint, environment={"SSL_CERT_FILE": file}) as gateway:
            assert not answers(gateway)
            trust(file, old, new)
            eventually(lambda: answers(gateway), 60, "the gateway accepts the engine", every=0.2)


def test_the_gateway_follows_a_new_authority_of_its_database_and_outlasts_a_damaged_file(
    engine, server, authorities, tmp_path
):
    file = tmp_path / "ca.pem"
    with Postgres() as postgres:
        address = postgres.new_database().address.replace(f":{PASSWORD}", "")
        postgres.flags.append("-l")

        def restart_with(authority):
            data = postgres.folder / "data"
            for name, setting in {"server.crt": "listen.tls_cert", "server.key": "listen.tls_key"}.items():
                os.chown(shutil.copy(authority[setting], data / name), data.stat().st_uid, -1)
            postgres.restart()

        old, new = authorities
        trust(file, old)
        restart_with(old)
        environment = {"KVKEEP_DATABASE": f"{address}?sslmode=verify-ca&sslrootcert={file}", "PGPASSWORD": PASSWORD}
        with Gateway(engine.url, server.endpoint, environment=environment) as gateway:
            trust(file, old, new)
            restart_with(new)
            eventually(lambda: answers(gateway), 60, "the gateway accepts the new authority", every=0.2)
            file.write_text(file.read_text()[:-100])
            postgres.restart()
            eventually(lambda: answers(gateway), 60, "the gateway keeps the last usable version", every=0.2)
