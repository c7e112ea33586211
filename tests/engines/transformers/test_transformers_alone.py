"""Sends random sequences to transformers with a `PrefixStore` and alone. transformers_alone/rules.py compares them.

KVKEEP_ROUNDS=2000 ops/dev/run tests/engines/transformers/test_transformers_alone.py -k random
"""

import functools
import os
import subprocess
import sys
from collections import Counter
from pathlib import Path

import pytest
import torch
import transformers
from harness import Server
from kvkeep.connectors import versions
from kvkeep.connectors.transformers import PrefixStore, Unsupported
from sources import source_of
from testbed import sequences
from testbed.seeds import seeds
from transformers_alone import engine, generator, models, options, rules

pytestmark = pytest.mark.filterwarnings("ignore")


@pytest.fixture(scope="module")
def server(folder):
    threads = torch.get_num_threads()
    verbosity = transformers.logging.get_verbosity()
    torch.set_num_threads(1)
    transformers.logging.set_verbosity_error()
    server = Server(folder / "kvkeep", dram="256MiB", nvme="off").start()
    yield server
    server.close()
    torch.set_num_threads(threads)
    transformers.logging.set_verbosity(verbosity)


def test_every_option_of_transformers_is_classified():
    listed = options.of_transformers(type(engine.pair(kind)[0].plain) for kind in models.SUPPORTED)
    classified = {*options.GENERATE, *options.FORWARD, *options.PIPELINE, *" ".join(options.NOT_DRAWN.values()).split()}
    assert not listed - classified


@pytest.mark.parametrize("kind", models.REFUSED)
def test_a_model_that_cannot_be_served_is_refused_before_its_first_request(server, kind):
    with pytest.raises(Unsupported):
        PrefixStore(models.build(kind), server.endpoint)


@pytest.mark.parametrize("kind", models.SUPPORTED)
@torch.no_grad()
def test_one_wrong_token_in_a_cache_changes_the_outcome(server, kind):
    alone = engine.pair(kind)[1]
    ids = list(models.TEXT[:30])
    call = engine.Call("generate", [ids], {"input_ids": torch.tensor([ids])}, {})
    outcomes = [alone.run(call, alone.cache_of(held, 0)) for held in (ids[:16], [*ids[:15], ids[0]])]
    assert [outcome.agrees_with(alone.run(call)) for outcome in outcomes] == [True, False]


def test_random_sequences_are_never_wrong_and_never_worse(server, monkeypatch, caplog):
    # Allocating this memory and searching the configuration for legacy options would take half of the time.
    monkeypatch.setattr("kvkeep.connectors.transformers.prefix_store.STAGING_BYTES", 16 << 10)
    monkeypatch.setattr(transformers.PreTrainedConfig, "_get_generation_parameters", lambda _: {})
    caplog.set_level("ERROR", "kvkeep")
    counts = Counter()
    drawn = seeds(80)
    for seed in drawn:
        if seed % 250 == 0:
            # The rules allow for no eviction.
            server.stop()
            server.lose_memory()
            server.start()
        sequences.check(seed, *generator.draw(seed), functools.partial(rules.run, server, counts))
    untried = [name for name in options.GENERATE | options.FORWARD | options.PIPELINE if not counts.pop(name, 0)]
    print(f"\ntransformers {transformers.__version__}, {len(drawn)} sequences: {dict(counts)}")
    print("options that were never compared after a hit:", *untried)
    if len(drawn) >= 30:
        assert counts["hits"] > len(drawn) and counts["cheaper"] > len(drawn) / 2
        assert counts["invalid"] + counts["takes no cache"] < counts["compared"] / 4


def test_the_answer_to_a_prompt_that_ends_with_an_image_is_not_saved_with_other_positions(server):
    request = generator.Request("generate", "again", seed=849, tenant=1, batch="", cache="restored", cancel=0)
    assert generator.rows_of(request, [], True)[0][-1] == models.IMAGE
    rules.run(server, Counter(), [("model", "m-rope")], [request])


def test_the_newest_release_passes_too():
    source = source_of("transformers", versions.TESTED["transformers"][-1]) / "src"
    path = os.pathsep.join([str(source), os.environ["PYTHONPATH"]])
    files = [__file__, Path(__file__).with_name("test_transformers_calls.py")]
    command = [sys.executable, "-m", "pytest", "-qs", "--tb=short", "--import-mode=prepend", "-k", "not newest", *files]
    environment = {"KVKEEP_ROUNDS": "40"} | os.environ | {"PYTHONPATH": path}
    subprocess.run([*command, "-o", "pythonpath=tests/skips"], env=environment, check=True)


def test_a_cache_is_saved_although_the_model_got_hooks_while_an_early_exit_had_changed_its_configuration(server):
    """transformers adds its hooks at the first request for hidden states, which here is a pass with fewer layers."""
    model = models.build("rope")
    ids = torch.tensor([models.TEXT[:19]])
    with PrefixStore(model, server.endpoint, salt="early exit", block_tokens=4, deadline=120) as store:
        assert store.namespace.ready(120)
        cache, _ = store.restore(ids)
        early_exit = {"assistant_early_exit": 1, "output_hidden_states": True, "return_dict_in_generate": True}
        out = model.generate(ids, past_key_values=cache, max_new_tokens=3, **early_exit)
        assert store.save(out.sequences, cache) >= 16
