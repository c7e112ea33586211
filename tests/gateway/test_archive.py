"""Conversations whose disk, archived copy or bucket fails."""

import glob
import json
import shutil
from contextlib import ExitStack

import openai
import pytest
from kvkeep.connectors.hints import SessionHints
from programs import Gateway, Server, eventually, http
from scripted_connector import connect, save, stored
from scripted_engine import MODEL
from turns import say, texts

PATIENCE_S = 120


class Site:
    """A server whose archive is a folder, and its gateway."""

    def __init__(self, folder, engine, running):
        self.bucket = folder / "secret-bucket"
        self.config = folder / "kvkeep.toml"
        self.configure()
        self.server = running.enter_context(Server("--config", self.config, dram="64MiB", nvme="64MiB"))
        self.gateway = running.enter_context(Gateway(engine.url, self.server.endpoint))
        self.client = running.enter_context(self.gateway.client())

    def configure(self, **settings):
        settings = {"url": str(self.bucket), "delay_ms": 0, "list_interval_ms": 200} | settings
        self.config.write_text("".join(f"archive.{name} = {json.dumps(value)}\n" for name, value in settings.items()))

    def restart(self, *flags, without=None, **settings):
        """`without` is a folder whose content is lost meanwhile."""
        self.server.lose_memory()
        if without:
            shutil.rmtree(without)
            without.mkdir(mode=0o700)
        self.configure(**settings)
        self.server.start(*flags)
        eventually(lambda: self.status()["ownership"] == "owner", PATIENCE_S, every=0.2)
        eventually(lambda: http(f"{self.gateway.url}/conversations/conv_{0:032}")[0] == 404, PATIENCE_S, every=0.2)

    def status(self):
        return self.server.ctl("archive", "status", check=False)

    def await_copies(self, *states):
        def listed():
            return [copy["state"] for copy in self.server.ctl("archive", "list", check=False)["archived_sessions"]]

        eventually(lambda: listed() == list(states), PATIENCE_S, f"the copies are {states}", every=0.2)

    def let_leave(self, sessions):
        self.restart(idle_ms=1)
        self.await_copies(*["only_archived"] * sessions)

    def objects(self):
        return [self.bucket / name for name in glob.glob("v1/*/sessions/*/*", root_dir=self.bucket)]

    def has_alarm(self):
        return self.server.run_ctl("fsck").returncode == 4 and self.server.ctl("status")["warnings"]


@pytest.fixture
def site(tmp_path, engine):
    with ExitStack() as running:
        yield Site(tmp_path, engine, running)


@pytest.fixture(params=["conversation", "response"])
def secret(request, site):
    """The URL of something that a user has stored, and the id of its sessions."""
    if request.param == "response":
        response = site.client.responses.create(model=MODEL, input="secret").id
        return f"{site.gateway.url}/responses/{response}", f"conv_{response.partition('_')[2][:32]}"
    conversation = site.client.conversations.create().id
    say(site.client, conversation, "secret")
    return f"{site.gateway.url}/conversations/{conversation}", conversation


def test_a_lost_turn_is_an_error_and_an_alarm_until_an_operator_accepts_it(site, engine):
    client = site.client
    conversation = site.client.conversations.create().id
    say(client, conversation, "archived")
    site.await_copies("current")
    site.restart(delay_ms=3_600_000)
    say(client, conversation, "lost")
    site.restart("--forget-lost-blocks", without=site.server.data / "nvme")
    eventually(site.has_alarm, PATIENCE_S, every=0.2)

    engine.reset()
    for attempt in [lambda: texts(client, conversation), lambda: say(client, conversation, "refused")] * 2:
        with pytest.raises(openai.InternalServerError) as failure:
            attempt()
        assert (failure.value.status_code, failure.value.code) == (500, "conversation_unreadable")
    assert site.has_alarm()
    assert not engine.requests

    assert site.server.ctl("archive", "accept-loss", conversation, "--yes")["continued_sessions"] == 1
    say(client, conversation, "next")
    assert texts(client, conversation) == ["archived", "re: archived", "next", "re: next"]
    eventually(lambda: site.server.run_ctl("fsck").returncode == 0, PATIENCE_S, every=0.2)


@pytest.mark.parametrize("listed_objects", [1, 10_000])
def test_a_deletion_in_a_rebuilt_cluster_reaches_the_session_of_a_former_model(site, secret, listed_objects):
    url, session = secret
    with connect(site.server, "former") as namespace:
        save(namespace, SessionHints(session))
        save(namespace, SessionHints("kept"))
    site.let_leave(3)
    site.restart(without=site.server.data, listed_objects=listed_objects)
    assert http(url, method="DELETE")[0] == 200
    eventually(lambda: len({path.parent for path in site.objects()}) == 1, PATIENCE_S)
    assert http(url)[0] == 404
    with connect(site.server, "former") as namespace:
        assert namespace.sessions.get("kept").blocks
        assert list(stored(namespace)) == ["kept"]


@pytest.mark.parametrize("position", [60, -1], ids=["head", "messages"])
def test_a_damaged_idle_copy_can_be_deleted(site, secret, position):
    url, _ = secret
    site.let_leave(1)
    site.server.kill()
    # A kill can leave an unfinished upload, which may be empty. The deletion must remove it too.
    for path in (path for path in site.objects() if "#" not in path.name):
        content = bytearray(path.read_bytes())
        content[position] ^= 0xFF
        path.write_bytes(content)
    site.restart()
    assert http(url)[0] == 500
    assert http(url, method="DELETE")[0] == 200
    assert http(url)[0] == 404
    eventually(lambda: not site.objects(), PATIENCE_S)
    eventually(lambda: site.server.run_ctl("fsck").returncode == 0, PATIENCE_S, every=0.2)


def test_conversations_begin_while_a_large_archive_is_down_and_no_error_names_it(site, tmp_path):
    client = site.client
    idle = [client.conversations.create().id for _ in range(3)]
    site.let_leave(3)
    site.restart(listed_objects=1)
    eventually(lambda: "scanned_objects" in site.status(), PATIENCE_S, every=0.2)
    site.bucket.rename(tmp_path / "unmounted")

    conversation = client.conversations.create().id
    say(client, conversation, "one")
    assert texts(client, conversation) == ["one", "re: one"]
    response = client.responses.create(model=MODEL, input="two")
    assert client.responses.retrieve(response.id).output_text == "re: two"
    for path, body in [(f"conversations/{idle[0]}", None), ("responses", {"conversation": idle[1], "input": "three"})]:
        status, reply = http(f"{site.gateway.url}/{path}", body)
        assert (status, reply["error"]["code"]) == (503, "store_unavailable")
        assert site.bucket.name not in str(reply)
