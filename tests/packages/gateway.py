"""Checks a packaged gateway with TLS, whose engine this script plays:   gateway.py HOST ENGINE_ADDRESS RESTART_COMMAND ...

KVKEEP_API_KEY is the client's key, and CERTIFICATE the file of the gateway's certificate.
"""

import base64
import http.client
import json
import os
import re
import ssl
import subprocess
import sys
from pathlib import Path

sys.path += [str(Path(__file__).parents[1] / folder) for folder in (".", "gateway")]

import scripted_engine
from inputs import about, handbook
from testbed import eventually

HOST, ENGINE_ADDRESS, *RESTART = sys.argv[1:]
TRUST = ssl.create_default_context(cafile=os.environ["CERTIFICATE"])


def call(path, body=None, key=os.environ["KVKEEP_API_KEY"]):
    connection = http.client.HTTPSConnection(HOST, 8100, context=TRUST, timeout=60)
    headers = {"Authorization": f"Bearer {key}", "Content-Type": "application/json"}
    connection.request("POST" if body else "GET", path, body and json.dumps(body), headers)
    reply = connection.getresponse()
    return reply.status, json.load(reply)


def await_readiness(status, engine):
    def has_it():
        try:
            found, parts = call("/ready")
        except (ConnectionError, ssl.SSLEOFError):
            return False
        return (found, parts["engine"], parts["store"], parts["kvkeep"]) == (status, engine, True, True)

    eventually(has_it, 120, f"/ready answers {status}", every=0.3)


def computed_tokens():
    connection = http.client.HTTPConnection(HOST, 8101, timeout=60)
    connection.request("GET", "/metrics")
    counts = re.findall(rb"(?m)^kvkeep_gateway_computed_tokens_total\S* (\d+)", connection.getresponse().read())
    return sum(map(int, counts))


await_readiness(503, engine=False)
scripted_engine.own_host = lambda: ENGINE_ADDRESS
with scripted_engine.ScriptedEngine() as engine:
    await_readiness(200, engine=True)
    assert call("/v1/responses", {"input": "Hello"}, key="wrong")[0] == 401
    # A PDF is read by a further process, which a sandbox could forbid.
    data = "data:application/pdf;base64," + base64.b64encode(handbook(1)).decode()
    status, first = call("/v1/responses", {"input": about("What is this?", filename="key.pdf", file_data=data)})
    assert status == 200, first
    eventually(lambda: computed_tokens() == first["usage"]["input_tokens"])
    subprocess.run(RESTART, check=True)
    await_readiness(200, engine=True)
    assert computed_tokens() == 0, "the gateway has not restarted"
    status, second = call("/v1/responses", {"input": "Where?", "previous_response_id": first["id"]})
    assert status == 200 and "blue box" in str(engine.prompt()), second
print("the gateway works")
