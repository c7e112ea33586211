"""Checks which object storage the image trusts:   unshare --net trust.py IMAGE PODMAN [OPTION ...]

No public authority signs a certificate for loopback. So the test adds its own authority to the image's list, which shows that the
server reads this list.
"""

import http.server
import ssl
import subprocess
import sys
import tempfile
import threading
import time
from pathlib import Path

IMAGE = sys.argv[1]
PODMAN = sys.argv[2:]
ROOTS = "/etc/ssl/certs/ca-certificates.crt"
# Those of S3, Google Cloud Storage and Azure Blob Storage.
CLOUDS = {"Amazon Root CA 1", "GTS Root R1", "DigiCert Global Root G2"}
requests = []


class EmptyBucket(http.server.BaseHTTPRequestHandler):
    def do_GET(self):
        requests.append(self.headers["Authorization"])
        body = b"<ListBucketResult></ListBucketResult>" if "list-type" in self.path else b""
        self.send_response(200 if body else 404)
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        self.wfile.write(body)

    def log_message(self, *_):
        pass


def run(*command, check=True):
    result = subprocess.run(
        command, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True, timeout=90, check=False
    )
    assert not check or result.returncode == 0, (command, result.stdout)
    return result


def certificate(path, *options):
    new = ["openssl", "req", "-x509", "-newkey", "ec", "-pkeyopt", "ec_paramgen_curve:prime256v1", "-nodes"]
    run(*new, "-subj", f"/CN={path.name}", "-keyout", f"{path}.key", "-out", f"{path}.crt", *options)


def list_archive(port, *options):
    """Starts the image, and returns the result of `kvkeepctl archive list`."""
    requests.clear()
    variables = ["AWS_REGION=test", "AWS_ACCESS_KEY_ID=tester", "AWS_SECRET_ACCESS_KEY=test"]
    variables.append(f"AWS_ENDPOINT=https://127.0.0.1:{port}")
    container = [
        "--detach",
        "--name",
        "trust",
        "--network",
        "host",
        "--http-proxy=false",
        "--shm-size",
        "300m",
        "--read-only",
        "--cap-drop",
        "ALL",
    ]
    limits = ["--ulimit", "nofile=4096", "--ulimit", "nproc=4096"]
    settings = [
        "--dram-bytes",
        "256MiB",
        "--nvme-bytes",
        "1GiB",
        "--keep-free-bytes",
        "0",
        "--archive",
        "s3://bucket/path",
    ]
    run(*PODMAN, "run", *container, *limits, *(f"--env={each}" for each in variables), *options, IMAGE, *settings)
    try:
        deadline = time.monotonic() + 60
        while time.monotonic() < deadline:
            result = run(*PODMAN, "exec", "trust", "kvkeepctl", "archive", "list", check=False)
            if result.returncode == 0 or "certificate" in result.stdout:
                return result
            time.sleep(0.5)
        raise AssertionError((result.stdout, run(*PODMAN, "logs", "trust").stdout))
    finally:
        run(*PODMAN, "rm", "--force", "--volumes", "trust")


def main(work):
    run("ip", "link", "set", "lo", "up")
    run(*PODMAN, "create", "--name", "roots", "--network", "none", IMAGE)
    run(*PODMAN, "cp", f"roots:{ROOTS}", work / "roots.crt")
    run(*PODMAN, "rm", "--volumes", "roots")
    roots = ssl.create_default_context(cafile=work / "roots.crt").get_ca_certs()
    names = {value for root in roots for part in root["subject"] for _, value in part}
    assert names >= CLOUDS, CLOUDS - names

    certificate(work / "authority")
    signed = ["-CA", work / "authority.crt", "-CAkey", work / "authority.key"]
    leaf = ["-addext", "basicConstraints=critical,CA:FALSE", "-addext", "subjectAltName=IP:127.0.0.1"]
    certificate(work / "storage", *signed, *leaf)
    tls = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    tls.load_cert_chain(work / "storage.crt", work / "storage.key")
    storage = http.server.ThreadingHTTPServer(("127.0.0.1", 0), EmptyBucket)
    storage.socket = tls.wrap_socket(storage.socket, server_side=True)
    threading.Thread(target=storage.serve_forever, daemon=True).start()

    refused = list_archive(storage.server_port)
    assert "UnknownIssuer" in refused.stdout and not requests, (refused.stdout, requests)
    print("ok: an unknown authority is refused")

    (work / "more.crt").write_text((work / "roots.crt").read_text() + (work / "authority.crt").read_text())
    for name in ("more.crt", "authority.crt"):
        (work / name).chmod(0o644)
    for guarantee, options in {
        "the authorities in the image's list are trusted": [f"--volume={work}/more.crt:{ROOTS}:ro"],
        "SSL_CERT_FILE names a private authority": [
            f"--volume={work}/authority.crt:/ca.crt:ro",
            "--env=SSL_CERT_FILE=/ca.crt",
        ],
    }.items():
        listed = list_archive(storage.server_port, *options)
        assert listed.returncode == 0 and "Credential=tester/" in requests[0], (listed.stdout, requests)
        print("ok:", guarantee)


with tempfile.TemporaryDirectory() as folder:
    main(Path(folder))
