"""Health checks and reflection, on a server with tokens and TLS."""

import subprocess
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

import grpc
import pytest
from google.protobuf.descriptor_pool import DescriptorPool
from grpc_health.v1.health_pb2 import HealthCheckRequest, HealthCheckResponse
from grpc_health.v1.health_pb2_grpc import HealthStub
from grpc_reflection.v1alpha.proto_reflection_descriptor_database import ProtoReflectionDescriptorDatabase
from testbed import Kvkeepd, clean_environment, program, sizes

from stock import tools

SERVICES = ["kvkeep.v1.Admin", "kvkeep.v1.Blocks", "kvkeep.v1.Sessions"]
CERTIFY = """openssl req -x509 -nodes -newkey ec -pkeyopt ec_paramgen_curve:P-256 -subj /CN=kvkeep
    -addext subjectAltName=IP:127.0.0.1 -keyout key.pem -out cert.pem"""


@dataclass(frozen=True)
class SecuredServer:
    address: str
    certificate: Path
    tokens: dict[str, str]

    def channel(self, token: str) -> grpc.Channel:
        credentials = grpc.ssl_channel_credentials(self.certificate.read_bytes())
        if secret := self.tokens.get(token):
            credentials = grpc.composite_channel_credentials(credentials, grpc.access_token_call_credentials(secret))
        return grpc.secure_channel(self.address, credentials, [("grpc.enable_http_proxy", 0)])

    def grpcurl(self, token: str, command: str) -> str:
        header = ["-H", f"authorization: bearer {self.tokens[token]}"] if token in self.tokens else []
        words = [tools.grpcurl(), "-cacert", self.certificate, *header, self.address, command]
        done = subprocess.run(words, capture_output=True, text=True, check=False)
        return done.stdout + done.stderr


@pytest.fixture(scope="module")
def server(tmp_path_factory: pytest.TempPathFactory) -> Iterator[SecuredServer]:
    folder = tmp_path_factory.mktemp("secured")
    subprocess.run(CERTIFY.split(), cwd=folder, check=True, capture_output=True)
    tokens = {"wrong": "0" * 64}
    for role in ("read", "metrics"):
        create = [program("kvkeepctl"), "token", "create", "acme", "--role", role, "--file", "tokens"]
        tokens[role] = subprocess.check_output(create, cwd=folder, env=clean_environment(), text=True).strip()
    flags = ["--tls-cert", "cert.pem", "--tls-key", "key.pem", "--tokens-file", "tokens", "--require-call-tokens"]
    with Kvkeepd("--listen", "127.0.0.1:0", *flags, *sizes("64MiB", "64MiB"), cwd=folder) as running:
        yield SecuredServer(running.start().address, folder / "cert.pem", tokens)


@pytest.mark.parametrize("token", ["read", "metrics", "missing"])
def test_every_service_reports_its_health(server: SecuredServer, token: str) -> None:
    with server.channel(token) as channel:
        health = HealthStub(channel)
        for service in ["", *SERVICES]:
            assert health.Check(HealthCheckRequest(service=service)).status == HealthCheckResponse.SERVING
        assert next(health.Watch(HealthCheckRequest())).status == HealthCheckResponse.SERVING


@pytest.mark.parametrize("token", ["read", "missing"])
def test_reflection_describes_the_services(server: SecuredServer, token: str) -> None:
    with server.channel(token) as channel:
        database = ProtoReflectionDescriptorDatabase(channel)
        assert set(database.get_services()) >= set(SERVICES)
        assert DescriptorPool(database).FindServiceByName("kvkeep.v1.Blocks").methods_by_name["Put"].client_streaming


def test_health_and_reflection_refuse_a_wrong_token(server: SecuredServer) -> None:
    with server.channel("wrong") as channel:
        with pytest.raises(grpc.RpcError, match="StatusCode.UNAUTHENTICATED"):
            HealthStub(channel).Check(HealthCheckRequest())
        with pytest.raises(grpc.RpcError, match="StatusCode.UNAUTHENTICATED"):
            ProtoReflectionDescriptorDatabase(channel).get_services()


@pytest.mark.parametrize(
    ("token", "command", "printed"),
    [
        ("missing", "list", "kvkeep.v1.Blocks"),
        ("missing", "grpc.health.v1.Health/Check", '"SERVING"'),
        ("missing", "kvkeep.v1.Admin/ListNamespaces", "Code: Unauthenticated"),
        ("read", "kvkeep.v1.Admin/ListNamespaces", "{}"),
        ("read", "kvkeep.v1.Admin/Status", "Code: PermissionDenied"),
        ("wrong", "list", "Unauthenticated"),
    ],
)
def test_grpcurl_needs_no_proto_files_and_has_the_rights_of_its_token(
    server: SecuredServer, token: str, command: str, printed: str
) -> None:
    assert printed in server.grpcurl(token, command)
