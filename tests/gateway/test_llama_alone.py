"""Behind the gateway, llama-server is never wrong and never worse than alone. llama_alone/rules.py says what that means."""

import functools
import re
from collections import Counter
from pathlib import Path

import pytest
from llama_alone import api, flags, rules
from llama_alone.cases import CASES
from llama_alone.client import Reply, call
from llama_alone.comparison import compare
from llama_alone.engine import Engine, listed_flags, supported_flags, write_files
from llama_alone.generator import KINDS, Generator
from llama_alone.turns import Turn
from programs import LLAMA_BUILD, llama
from testbed.seeds import seeds
from testbed.sequences import check

pytestmark = pytest.mark.llama

OPENING = {"do": "open", "id": 0, "text": (2, 60)}


@pytest.fixture(scope="module")
def files(tmp_path_factory):
    return write_files(tmp_path_factory.mktemp("models"))


@pytest.mark.parametrize("seed", seeds(24))
def test_a_random_sequence_is_served_as_well_as_by_the_engine_alone(files, seed):
    check(seed, *Generator(seed, supported_flags()).sequence(), functools.partial(compare, files, Counter()))


@pytest.mark.parametrize("name", CASES[LLAMA_BUILD])
def test_a_rare_sequence_is_served_as_well_as_by_the_engine_alone(files, name):
    compare(files, Counter(), *CASES[LLAMA_BUILD][name])


@pytest.mark.parametrize("kind", KINDS)
def test_the_comparison_sees_restores_and_hits(files, kind):
    first, second = ({"do": "continue", "id": number, "text": (number, 20)} for number in (1, 2))
    compare(
        files, counts := Counter(), {"kind": kind}, [OPENING, first, {"do": "restart engine", "change": {}}, second]
    )
    assert counts["restores"] and counts["hits beyond those of the engine alone"]
    assert counts["hits of the engine alone that count"] == 1
    assert counts[f"checked: {rules.STORED_MISS}"] == 2


@pytest.mark.parametrize("kind", KINDS)
def test_the_comparison_sees_one_wrong_block(files, kind):
    with Engine(files, {"kind": kind}) as engine:
        turn = Turn(OPENING | {"route": api.COMPLETIONS}, None, engine.start())
        turn.uncached = Reply(*call(engine, *turn.for_engine()))
        assert rules.is_right(Reply(*call(engine, *turn.for_engine())), turn)
        turn.text = turn.text[:200] + turn.text[100 : 100 + rules.BLOCK] + turn.text[200 + rules.BLOCK :]
        assert not rules.is_right(Reply(*call(engine, *turn.for_engine())), turn)


def test_every_flag_of_the_engine_is_classified():
    known = flags.classified()
    assert len(listed_flags()) > len(flags.DRAWN)
    assert [names for names in listed_flags() if not names & known] == []


def test_every_generation_option_of_the_engine_is_classified(files):
    with Engine(files, {}) as engine:
        _, [reply] = call(engine.start(), "/completion", {"prompt": "a", "n_predict": 1})
    assert reply["generation_settings"].keys() - api.classified_options() == set()


def test_every_route_of_the_engine_is_classified(files):
    """The engine does not list its routes, so the candidates are the paths in its code."""
    server = Path(llama("server"))
    code = next(server.parents[1].glob("lib/*/site-packages/xllamacpp/*.so"), server).read_bytes()
    paths = {path.decode() for path in re.findall(rb"\0(/[a-z][\w:/-]{3,})(?=\0)", code)}
    assert api.CHAT in paths
    with Engine(files, {}) as engine:
        engine.start()
        unknown = paths - api.classified_routes()
        assert {path for path in unknown for body in (None, {}) if call(engine, path, body)[0] != 404} == set()
