"""The script that downloads the model of the tests and the demo."""

import os
import subprocess
import threading
from http.server import BaseHTTPRequestHandler, HTTPServer
from pathlib import Path

import pytest
from programs import REPOSITORY, llama

pytestmark = pytest.mark.llama


def test_the_download_reaches_a_mirror_whose_timeout_is_set_to_years(tmp_path):
    requested = []

    class EmptyMirror(BaseHTTPRequestHandler):
        def do_HEAD(self):
            requested.append(self.path)
            self.send_error(404)

    source = REPOSITORY / "ops/deps/llama-model"
    venv = Path(llama("model")).with_name("venv")
    subprocess.run([REPOSITORY / "ops/deps/venv", venv, source / "requirements.txt"], check=True)
    with HTTPServer(("127.0.0.1", 0), EmptyMirror) as mirror:
        threading.Thread(target=mirror.serve_forever, daemon=True).start()
        environment = {
            "PATH": os.environ["PATH"],
            "HF_HOME": str(tmp_path),
            "HF_ENDPOINT": f"http://127.0.0.1:{mirror.server_port}",
            "HF_HUB_DISABLE_TELEMETRY": "1",
            "HF_HUB_ETAG_TIMEOUT": "1500000000",
            "HF_HUB_DOWNLOAD_TIMEOUT": "1500000000",
        }
        command = [venv / "bin/python", source / "convert.py", "some/model", tmp_path / "model.gguf"]
        done = subprocess.run(command, env=environment, capture_output=True, text=True, check=False)
        mirror.shutdown()
    assert requested == ["/some/model/resolve/main/config.json"], done.stderr
