"""The launcher of MinIO, which `ops/dev/with-s3` installs.

`python3 -m testbed.minio FOLDER COMMAND...` runs a command beside a server that keeps its data below FOLDER."""

import http.client
import os
import secrets
import subprocess
import sys
import tempfile
from contextlib import closing, suppress
from pathlib import Path

from .process import Process, free_port


class Minio(Process):
    """An S3 server with the bucket `kvkeep`. `variables` give a client its address and credentials."""

    def __init__(self, data: Path, host: str = "127.0.0.1") -> None:
        (data / "kvkeep").mkdir(parents=True)
        self.address = f"{host}:{free_port()}"
        secret = secrets.token_hex(16)
        self.variables = {
            "AWS_ENDPOINT": f"http://{self.address}",
            "AWS_ALLOW_HTTP": "true",
            "AWS_ACCESS_KEY_ID": "kvkeep",
            "AWS_SECRET_ACCESS_KEY": secret,
        }
        own = {
            "MINIO_ROOT_USER": "kvkeep",
            "MINIO_ROOT_PASSWORD": secret,
            "MINIO_BROWSER": "off",
            "MINIO_UPDATE": "off",
        }
        command = ["minio", "server", "--quiet", "--address", self.address, data]
        super().__init__(*command, environment=own, log_file=data.with_suffix(".log"))

    def is_ready(self) -> bool:
        with suppress(OSError), closing(http.client.HTTPConnection(self.address, timeout=5)) as connection:
            connection.request("GET", "/minio/health/cluster")
            return connection.getresponse().status == http.client.OK
        return False


def main(parent: str, *command: str) -> int:
    with tempfile.TemporaryDirectory(prefix="minio-", dir=parent) as folder, Minio(Path(folder) / "s3") as server:
        inherited = {name: value for name, value in os.environ.items() if not name.startswith("AWS_")}
        return subprocess.run(command, env=inherited | server.start().variables, check=False).returncode


if __name__ == "__main__":
    sys.exit(main(*sys.argv[1:]))
