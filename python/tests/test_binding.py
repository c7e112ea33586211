"""Each identity gets a namespace of its own, and the same one again."""

import contextlib
import logging
import os
import subprocess
import uuid
from pathlib import Path

import kvkeep
import pytest
from conftest import BLOCK, blocks, eventually, layout
from kvkeep.connectors import binding
from kvkeep.connectors.binding import Binding
from kvkeep.connectors.identity import Identity, Named, Unknown, digest_of

log = logging.getLogger("kvkeep.test")
KEYS = [b"first", b"second"]


class Engines:
    """Starts engines that use the same name."""

    def __init__(self, server):
        self.server = server
        self.name = uuid.uuid4().hex
        self._bound = []

    def start(self, settings="plain", weights="v1", *, block=BLOCK, former=None, **more):
        identity = Identity(digest_of(settings), (Named(weights) if isinstance(weights, str) else weights,))
        client = self.server.client(liveness_timeout=5.0)
        bound = Binding(client, self.name, layout(block), identity, log, former_id=lambda: former, **more)
        self._bound.append(bound)
        return bound

    def namespace(self, *arguments, **more):
        bound = self.start(*arguments, **more)
        namespace = bound.wait(60)
        assert namespace is not None, bound.problem
        return namespace

    def released(self, weights_id):
        """Opens the namespace as a connector of 0.2 or a program of the user does."""
        namespace = self.server.client(liveness_timeout=5.0).namespace(self.name, layout(), weights_id)
        assert namespace.ready(30)
        return namespace

    def close(self):
        for bound in self._bound:
            bound.close()


@pytest.fixture
def engines(server):
    engines = Engines(server)
    yield engines
    engines.close()


def fill(namespace, block=BLOCK):
    assert namespace.put_from(KEYS, blocks(2, block)).all_kept
    return namespace


def found(namespace):
    return namespace.lookup(KEYS).prefix_blocks


def with_session(namespace):
    fill(namespace).sessions.open("chat")
    namespace.sessions.append("chat", KEYS, from_block=0, token_ids=list(range(32)))
    return namespace


def test_other_settings_layouts_and_weights_each_keep_a_cache(engines):
    kinds = [{}, {"settings": "yarn"}, {"block": 2 * BLOCK}, {"weights": "v2"}, {"weights": "v3"}]
    names = []
    for kind in kinds:
        namespace = engines.namespace(**kind)
        assert found(namespace) == 0
        names.append(fill(namespace, kind.get("block", BLOCK)).name)
    assert names[0] == engines.name and len(set(names)) == len(kinds)
    again = [engines.namespace(**kind) for kind in reversed(kinds)]
    assert [(namespace.name, found(namespace)) for namespace in again] == [(name, 2) for name in reversed(names)]


def test_names_and_weights_ids_are_those_of_release_0_3(engines):
    configuration = digest_of("plain")
    weights = [digest_of([name]) for name in ("v1", "v2", "v3")]
    stem = f"{engines.name}@{digest_of([configuration, layout().fingerprint])[:12]}"
    names = [engines.namespace(weights=name).name for name in ("v1", "v2", "v3")]
    assert names == [engines.name, stem, f"{stem}-{weights[2][:12]}"]
    listed = {each["name"]: each["weights_id"] for each in engines.server.client().namespaces()}
    assert [listed[name] for name in names] == [f"{configuration}:{each}" for each in weights]


def test_processes_that_start_at_once_agree(engines):
    started = [(n % 3, engines.start(settings=n % 3)) for n in range(9)]
    chosen = {(settings, bound.wait(60).name) for settings, bound in started}
    assert len(chosen) == len({name for _, name in chosen}) == 3


def test_update_weights_retires_only_other_weights_of_the_same_configuration(engines, caplog, monkeypatch):
    monkeypatch.setattr(binding, "_CHECK_EVERY", 0.05)
    old = with_session(engines.namespace())
    canary = fill(engines.namespace(weights="v2"))
    yarn = fill(engines.namespace("yarn"))
    new = engines.namespace(weights="v3", update_weights=True)
    assert [found(each) for each in (old, canary, yarn, new)] == [0, 0, 2, 0]
    assert new.name == engines.name and new.sessions.tokens("chat").ids == list(range(32))
    eventually(lambda: sum("Restart the engine" in message for message in caplog.messages) == 2)
    fill(new)
    assert found(engines.namespace(weights="v3", update_weights=True)) == 2
    assert found(engines.namespace()) == 0


def test_an_unchanged_engine_inherits_its_blocks_and_sessions_and_no_other_does(engines):
    with_session(engines.released("samples"))
    assert found(engines.namespace(weights="v2", former="other samples")) == 0
    heir = engines.namespace(former="samples")
    assert (heir.name, found(heir), heir.sessions.get("chat").blocks) == (engines.name, 2, 2)
    assert found(engines.namespace("yarn", former="samples")) == 0
    assert found(engines.namespace(weights="three other rows", former="samples")) == 0
    assert found(engines.namespace(former="samples")) == found(engines.released("samples")) == 2


def test_a_program_opens_the_namespace_with_the_weights_id_of_the_engine(engines):
    with_session(engines.namespace(weights="mine", former="mine", is_named=True))
    assert engines.released("mine").sessions.get("chat").blocks == 2
    assert found(engines.namespace("yarn", "mine", former="mine", is_named=True)) == 0
    engines.namespace(weights="next", former="next", is_named=True, update_weights=True)
    assert engines.released("next").sessions.tokens("chat").total == 32


def test_engines_return_to_their_sessions_after_the_blocks_were_dropped(engines):
    with_session(engines.released("samples"))
    names = [engines.namespace(former="samples").name, with_session(engines.namespace("yarn")).name]
    ctl = Path(os.environ["KVKEEP_KVKEEPD"]).with_name("kvkeepctl")
    for name in names:
        subprocess.run(
            [ctl, "--endpoint", engines.server.endpoint, "namespace", "drop-blocks", "--yes", name], check=True
        )
    yarn = engines.namespace("yarn")
    plain = engines.namespace(former="samples")
    assert [plain.name, yarn.name] == names
    for namespace in (plain, yarn):
        assert (found(namespace), namespace.sessions.tokens("chat").ids) == (0, list(range(32)))
    fill(plain)
    assert found(engines.namespace(former="samples")) == 2


def test_engines_that_want_one_retired_namespace_at_once_each_keep_their_own(engines):
    engines.released("samples").update_weights("retired")
    started = [engines.start(settings=n) for n in range(6)]
    chosen = [bound.wait(60) for bound in started]
    assert len({namespace.name for namespace in chosen}) == 6
    assert [found(fill(namespace)) for namespace in chosen] == [2] * 6


def test_the_longest_name_leaves_room_for_a_second_configuration(engines):
    engines.name += "ä" * 112
    assert engines.namespace().name != engines.namespace("yarn").name


def test_unknown_weights_share_nothing_and_name_the_option(engines, caplog):
    class Replaced:
        def digest(self):
            raise Unknown("the file has changed")

    bound = engines.start(weights=Replaced())
    assert bound.wait(60) is None and bound.has_given_up
    assert 'the file has changed. The option "weights_id"' in caplog.text


def test_weights_that_cannot_be_read_for_a_while_are_shared_afterwards(engines, caplog):
    class OnFaultyDisk:
        is_readable = False

        def digest(self):
            if not self.is_readable:
                raise Unknown("Input/output error") from OSError()
            return digest_of("weights")

    bound = engines.start(weights=(weights := OnFaultyDisk()))
    assert bound.wait(60) is None and "retrying (Input/output error)" in caplog.text
    weights.is_readable = True
    eventually(lambda: bound.usable is not None and bound.problem is None)
    assert found(fill(bound.usable)) == 2 and not bound.has_given_up


def test_a_private_server_that_fails_is_started_less_and_less_often_and_then_used(tmp_path, monkeypatch):
    class Impatient(Binding):
        def _lost(self, why):
            pauses.append(super()._lost(why))
            if len(pauses) == 7:
                (tmp_path / "mended").touch()
            return 0

    pauses = []
    program = tmp_path / "kvkeepd"
    program.write_text(f'#!/bin/sh\ntest -e {tmp_path}/mended && exec {os.environ["KVKEEP_KVKEEPD"]} "$@"\n')
    program.chmod(0o755)
    monkeypatch.setenv("KVKEEP_KVKEEPD", str(program))
    client = kvkeep.Client(f"local:{tmp_path}/data?dram=64MiB&nvme=off&idle=2")
    bound = Impatient(client, "private", layout(), Identity(digest_of(1), (Named("v1"),)), log, former_id=lambda: None)
    with contextlib.closing(bound):
        assert bound.wait(120) is not None, bound.problem
    assert pauses[:7] == [0.1, 0.2, 0.4, 0.8, 1.6, 3.2, 5.0]


def test_a_server_that_starts_later_is_named_and_then_used(own, caplog):
    caplog.set_level(logging.INFO)
    own.kill()
    engines = Engines(own)
    bound = engines.start()
    eventually(lambda: f"no KVKeep server at {own.endpoint}" in caplog.text and not bound.is_starting)
    assert bound.usable is None
    own.start()
    assert found(fill(bound.wait(60))) == 2
    assert f"kvkeep --endpoint {own.endpoint} status" in caplog.text
    engines.close()


def test_a_child_that_is_forked_before_the_choice_makes_it_itself(own):
    own.pause()
    engines = Engines(own)
    bound = engines.start()
    child = os.fork()
    if child == 0:
        try:
            os._exit(int(found(fill(bound.wait(60))) != 2))
        except (kvkeep.Error, AssertionError, AttributeError):
            os._exit(2)
    own.resume()
    assert os.waitpid(child, 0)[1] == 0
    engines.close()
