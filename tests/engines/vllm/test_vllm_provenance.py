"""Beside another source of KV cache, KVKeep stores only what it can vouch for.

Each trial has its own conversation. The engine has the first `OWN` tokens in its cache, the second store loads more of
the first turn, and the second turn hits vLLM's own cache. A new engine then shows what KVKeep has of that turn.
"""

import functools
import uuid
from types import SimpleNamespace

import cpu_modes
import other_connectors
import pytest
from changes import with_lmcache
from changes.in_vllm import counters, empty_own_cache, params, settle
from changes.ways_of_vllm import tier
from harness import BLOCK, connector, prompt, wait_until
from kvkeep.connectors import versions
from kvkeep.connectors.vllm.options import Options
from other_connectors import SECOND_STORE, order, together
from quick_engine import QuickEngine
from vllm_alone.in_engine import PATIENT

OWN, ARRIVED, LOADED, FIRST_TURN, ALL = (blocks * BLOCK for blocks in (1, 2, 3, 4, 6))
NEW_TOKENS = 3
LMCACHE_CHUNK = 256
ORDERS = {
    "no load": {},
    "right": order("right", LOADED),
    "right, asynchronous": order("right", LOADED, True),
    "wrong": order("wrong", LOADED),
    "wrong, asynchronous": order("wrong", LOADED, True),
    "lost": order("lost", LOADED, arrived=ARRIVED),
    "lost, shared": order("lost", LOADED, arrived=ARRIVED),
    "lost, asynchronous": order("lost", LOADED, True, ARRIVED),
    "all lost, asynchronous": order("lost", LOADED, True),
    "aborted": order("stuck", LOADED, True),
    "wrong, preempted": order("wrong", LOADED),
    "wrong, evicted": order("wrong", LOADED),
}
CLEAN = dict.fromkeys(["no load", "all lost, asynchronous", "aborted"], ALL)
UNTRUSTED = dict.fromkeys(ORDERS, OWN) | CLEAN | {"wrong, preempted": ALL, "wrong, evicted": ALL}
TRUSTED = {name: ALL for name in ORDERS if "wrong" not in name} | {"lost": ARRIVED, "lost, shared": ARRIVED}
"""vLLM 0.32 computes the lost blocks again in place."""
TRUST = {"trusted_connectors": [other_connectors.NAME]}


def tokens_of(trial, length):
    return prompt(1 + list(ORDERS).index(trial), LMCACHE_CHUNK + 1)[: length + 1]


def add(llm, tokens, transfer=None, new_tokens=NEW_TOKENS, **more):
    sampling = params(new_tokens, extra_args={"kv_transfer_params": transfer or {}}, logprobs=0)
    name = uuid.uuid4().hex
    llm.llm_engine.add_request(name, {"prompt_token_ids": tokens} | more, sampling)
    return name


def finish(llm):
    """Returns the last answer."""
    last = None
    while llm.llm_engine.has_unfinished_requests():
        last = next((each for each in llm.llm_engine.step() if each.finished), last)
    return last


def ask(llm, *arguments, **more):
    add(llm, *arguments, **more)
    return finish(llm)


def scheduler_of(llm):
    return llm.llm_engine.engine_core.engine_core.scheduler


def step_until(llm, is_reached, what):
    wait_until(lambda: is_reached() or (llm.llm_engine.step() and False), 120, what, 0.001)


def converse(llm, trial):
    first_turn = tokens_of(trial, FIRST_TURN)
    if "right" in trial or "lost" in trial:
        ask(llm, first_turn, order("kept") | {"max_offload_tokens": 0}, 1, cache_salt="second store")
    ask(llm, tokens_of(trial, OWN), new_tokens=1)
    name = add(llm, first_turn, ORDERS[trial])
    requests = scheduler_of(llm).requests
    if trial == "lost, shared":
        add(llm, tokens_of(trial, ALL))
    elif trial in ("aborted", "wrong, preempted"):
        step_until(llm, lambda: any(each.num_computed_tokens for each in requests.values()), "the load begins")
        if trial == "aborted":
            llm.llm_engine.abort_request([name])
            step_until(llm, lambda: not requests, "the load ends")
        else:
            assert llm.reset_prefix_cache(reset_running_requests=True)
    finish(llm)
    if trial == "wrong, evicted":
        settle(llm)
        empty_own_cache(llm)
    ask(llm, tokens_of(trial, ALL))


def answer(llm, trial, length, **transfer):
    ask(llm, tokens_of(trial, length), ORDERS[trial] | transfer)


def restore(llm, trial, length=ALL):
    """Returns the number of tokens that KVKeep has, after checking that they give the right answer."""
    restored = ask(llm, tokens_of(trial, length))
    computed = ask(llm, tokens_of(trial, length), cache_salt=uuid.uuid4().hex)
    ours, theirs = restored.outputs[0], computed.outputs[0]
    assert ours.token_ids == theirs.token_ids, f"{trial}: wrong tokens after a hit of {restored.num_cached_tokens}"
    assert ours.cumulative_logprob == pytest.approx(theirs.cumulative_logprob, abs=0.003), trial
    return restored.num_cached_tokens


def warm_up(llm):
    """Lets the engine connect, and compare its probe."""
    settle(llm)
    ask(llm, prompt(99, 2 * BLOCK))
    settle(llm)


def stored_after(folder, server, ours, both, trials, **settings):
    """Returns the stored tokens of each trial, and the log and the counters of the engine that ran them."""
    settings |= {"kv_cache_memory_bytes": 16 << 20, "max_model_len": 512}
    with QuickEngine(folder / f"{uuid.uuid4().hex}.log", both, **settings) as engine:
        engine.call(warm_up)
        for trial in trials:
            engine.call(converse, trial)
        counted = engine.call(counters)
        server.wait_quiet()
    with QuickEngine(folder / "restarted.log", ours, **settings) as restarted:
        restarted.call(warm_up)
        return {trial: restarted.call(restore, trial) for trial in trials}, engine.log.read_text(), counted


def connector_of(server, **options):
    return connector(server.endpoint, namespace=uuid.uuid4().hex, **PATIENT | options)


def unvouched_in_status(server):
    return server.status()["benefit"]["unvouched_tokens"]


SEVERAL = {"distributed_executor_backend": "mp"}
OVERLAPPING = {"before": cpu_modes.schedule_asynchronously}
CASES = {
    "untrusted": ({}, "recompute", {}, UNTRUSTED),
    # vLLM drops the blocks of a failed request, so the second turn computes them.
    "untrusted, fail": ({}, "fail", {}, UNTRUSTED | {"lost, asynchronous": ALL}),
    "trusted": (TRUST, "recompute", {}, TRUSTED),
    "trusted, fail": (TRUST, "fail", {}, dict.fromkeys(TRUSTED, ALL)),
    "trusted, two ranks": (TRUST, "recompute", SEVERAL | {"tensor_parallel_size": 2}, TRUSTED),
    # With "recompute", a failed synchronous load would end vLLM 0.32, also without KVKeep.
    "trusted, steps overlap": (TRUST, "fail", OVERLAPPING, dict.fromkeys(TRUSTED, ALL)),
}


@pytest.mark.parametrize(
    ("case", "is_first"), [*((case, False) for case in CASES), ("untrusted", True), ("trusted", True)]
)
def test_the_connector_stores_only_confirmed_loads_of_trusted_connectors(folder, server, case, is_first):
    options, policy, settings, expected = CASES[case]
    ours = connector_of(server, **options)
    both = together(*[SECOND_STORE, ours][:: -1 if is_first else 1], policy=policy)
    stored, log, counted = stored_after(folder, server, ours, both, expected, **settings)
    assert stored == expected
    assert log.count("add it to the option trusted_connectors") == (0 if options else 1)
    assert not counted["errors"] and "lost track" not in log


def test_the_newest_release_stores_what_it_computes_after_a_failed_load(folder, server):
    """It preempts the request, and evicts the lost blocks."""
    ours = connector_of(server, **TRUST)
    expected = {"lost": ALL, "right": ALL}
    release = versions.TESTED["vllm"][-1]
    assert stored_after(folder, server, ours, together(SECOND_STORE, ours), expected, release=release)[0] == expected


IN_HOST_POOL = {"wrong, preempted": OWN, "wrong, evicted": OWN}
"""vLLM's host pool keeps the wrong blocks, and serves them again."""


@pytest.mark.parametrize(
    ("options", "expected"), [({}, UNTRUSTED | IN_HOST_POOL), (TRUST, TRUSTED)], ids=["untrusted", "trusted"]
)
def test_the_tier_stores_only_confirmed_loads_of_trusted_connectors(folder, server, options, expected):
    ours = tier(server.endpoint, namespace=uuid.uuid4().hex, **options)
    stored, log, _ = stored_after(folder, server, ours, together(SECOND_STORE, ours), expected)
    assert stored == expected
    assert "lost track" not in log


@pytest.mark.parametrize(("options", "expected"), [({}, FIRST_TURN), ({"trusted_connectors": "fs"}, ALL)])
def test_the_tier_stores_what_follows_the_chunks_of_another_tier_only_if_that_is_trusted(
    folder, server, options, expected
):
    ours = tier(server.endpoint, namespace=uuid.uuid4().hex, **options)
    pool = ours["kv_connector_extra_config"]
    files = {"type": "fs", "root_dir": str(folder / uuid.uuid4().hex)}
    both = ours | {"kv_connector_extra_config": pool | {"secondary_tiers": [files, *pool["secondary_tiers"]]}}
    for length in (FIRST_TURN, ALL):
        with QuickEngine(folder / "tiers.log", both) as engine:
            engine.call(warm_up)
            engine.call(answer, "no load", length)
            engine.call(settle)
            server.wait_quiet()
    with QuickEngine(folder / "tiers.log", ours) as engine:
        engine.call(warm_up)
        assert engine.call(restore, "no load") == expected


def test_the_connector_for_lmcache_stores_nothing_that_follows_another_connectors_load(folder, server):
    def start(*others):
        ports = [with_lmcache.free_port()]
        before = functools.partial(
            with_lmcache.start_servers, ports, with_lmcache.adapter({"endpoint": server.endpoint}), None
        )
        transfer = together(*others, with_lmcache.transfer(ports))
        return QuickEngine(folder / "lmcache.log", transfer, before=before, environment=with_lmcache.ENVIRONMENT)

    trials = {"no load": LMCACHE_CHUNK, "wrong": 0, "lost": 0}
    with start(SECOND_STORE) as engine:
        for trial in trials:
            engine.call(answer, trial, LMCACHE_CHUNK)
        with_lmcache.WAY.flush(SimpleNamespace(server=server), engine)
    with start() as engine:
        assert {trial: engine.call(restore, trial, LMCACHE_CHUNK) for trial in trials} == trials


@pytest.mark.parametrize("is_tier", [False, True], ids=["connector", "tier"])
def test_the_status_and_the_metrics_count_what_was_left_out(folder, server, is_tier):
    before = unvouched_in_status(server)
    ours = tier(server.endpoint, namespace="counted") if is_tier else connector_of(server)
    with QuickEngine(folder / "counted.log", together(SECOND_STORE, ours)) as engine:
        engine.call(warm_up)
        engine.call(answer, "wrong", ALL)
        assert engine.call(counters)["tier_" * is_tier + "unvouched_tokens"] == ALL
        wait_until(lambda: unvouched_in_status(server) - before == ALL, 30, "the server has the count")


def test_a_session_gets_all_token_ids_and_only_the_blocks_that_are_vouched_for(folder, server):
    ours = connector_of(server, durable_sessions=True)
    with QuickEngine(folder / "session.log", together(SECOND_STORE, ours)) as engine:
        engine.call(warm_up)
        engine.call(answer, "lost", OWN, second_store={})
        engine.call(answer, "lost", ALL, kvkeep={"session": "ada"})
        wait_until(lambda: engine.call(counters)["sessions_appended"], 30, "the session is saved")
    (session,) = server.ctl("session", "list")["sessions"]
    assert (session["blocks"], session["tokens"]) == (OWN // BLOCK, ALL + 1 + NEW_TOKENS)


@pytest.mark.parametrize("given", [["A", "B"], "A,B", " A, B,"])
def test_trusted_connectors_are_a_list_or_a_text_with_commas(given):
    assert Options.of({"trusted_connectors": given}).trusted_connectors == ("A", "B")


@pytest.mark.parametrize("given", [True, 3, [1], {"A": True}])
def test_other_values_of_trusted_connectors_are_refused(given):
    with pytest.raises(ValueError, match="trusted_connectors"):
        Options.of({"trusted_connectors": given})
