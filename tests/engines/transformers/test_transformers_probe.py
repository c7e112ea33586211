"""`PrefixStore`'s probe notices a model that computes another KV cache, and a process may fork at any time."""

from __future__ import annotations

import ctypes
import os
import signal
import subprocess
import sys
import threading

import pytest
import tiny_llama
import torch
from changes import HIT, RELEASE_0_3, Bench, released_package, with_transformers
from harness import HERE, Server, wait_until
from kvkeep.connectors.transformers import probe as transformers_probe
from tiny_llama import IDS, MISMATCH, ask, change_one_row, computed, llama, said, text, values

one_thread = tiny_llama.one_thread
server = tiny_llama.server
made = tiny_llama.made


# The probe.


def negate_values(model):
    return values(model).register_forward_hook(lambda module, args, output: -output)


def test_after_a_mismatch_nothing_is_loaded_or_saved(made, caplog):
    model = llama()
    hooked = llama()
    other = torch.tensor([text(140, seed=2)])
    store = made(model)
    ask(model, store)
    negate_values(hooked)
    suspect = made(hooked)
    assert [ask(hooked, suspect, ids) for ids in (other, IDS, IDS)] == [0, 0, 0]
    assert suspect.mismatches == said(caplog, MISMATCH) == 1
    assert (ask(model, store, other), ask(model, store), store.mismatches) == (0, 128, 0)
    assert made(hooked, tolerance=10).restore(IDS)[1] == 128


def test_an_unchanged_model_keeps_the_namespace_and_the_hits_of_0_3(server, tmp_path):
    released = released_package(tmp_path, RELEASE_0_3)
    assert with_transformers.after_another_process(Bench(server, tmp_path, tmp_path), released) == HIT


def slow_down_rotations(model):
    model.model.rotary_emb.inv_freq[-2:] *= 0.8


def limit_positions(model):
    rotate = model.model.rotary_emb.forward
    model.model.rotary_emb.forward = lambda states, position_ids: rotate(states, position_ids.clamp(max=100))


@pytest.mark.parametrize("change", [slow_down_rotations, limit_positions])
def test_the_probe_notices_a_change_that_only_affects_late_positions(made, caplog, change):
    model = llama()
    changed = llama()
    change(changed)
    ask(model, made(model, weights_id="v1"))
    suspect = made(changed, weights_id="v1")
    assert (ask(changed, suspect), suspect.mismatches, said(caplog, "near position 2048")) == (0, 1, 1)
    assert ask(model, made(model, weights_id="v1")) == 128


def test_a_new_hook_is_probed(made):
    model = llama()
    store = made(model)
    ask(model, store)
    model(IDS, output_hidden_states=True)
    values(model).register_forward_hook(lambda *args: None)
    assert ask(model, store) == 128
    negate_values(model)
    assert (ask(model, store), store.mismatches) == (0, 1)


def test_the_probe_vouches_for_a_model_that_changes_before_its_first_request(made):
    model = llama()
    hooked = llama()
    ask(model, made(model))
    negate_values(hooked)
    store = made(hooked)
    assert store.namespace.ready(30)
    change_one_row(hooked)
    assert (store.save(IDS, computed(hooked)), store.mismatches) == (0, 1)


def test_the_probe_leaves_the_model_and_the_random_generator_alone(made):
    model = llama().train()
    values(model).register_forward_hook(lambda *args: torch.rand(1) is None or None)
    before = torch.get_rng_state()
    assert made(model).namespace.ready(30)
    assert torch.equal(torch.get_rng_state(), before) and all(module.training for module in model.modules())


@pytest.mark.parametrize("tolerance", [0, -1, "0.1", float("nan")])
def test_a_wrong_tolerance_is_refused(made, tolerance):
    with pytest.raises(ValueError, match="tolerance"):
        made(llama(), tolerance=tolerance)


def test_without_a_model_blocks_are_compared_at_a_bounded_rate(made, caplog, monkeypatch):
    model = llama()
    hooked = llama()
    negate_values(hooked)
    how = {"weights_id": "v1", "dtype": torch.float32}
    store = made(model.config, **how)
    assert [store.save(IDS, computed(each)) for each in (model, model, hooked)] == [128, 128, 128]
    monkeypatch.setattr(transformers_probe, "BLOCK_EVERY", 0)
    store = made(model.config, **how)
    assert [store.save(IDS, computed(each)) for each in (model, hooked, model)] == [128, 0, 0]
    assert store.restore(IDS)[1] == 0
    assert store.mismatches == said(caplog, MISMATCH) == 1


def test_the_probe_is_compared_when_the_server_is_back(made, tmp_path):
    server = Server(tmp_path / "data", dram="128MiB", nvme="512MiB").start()
    try:
        model = llama()
        hooked = llama()
        assert made(model, server, durability="durable").save(IDS, computed(model)) == 128
        server.kill()
        negate_values(hooked)
        store = made(model, server)
        suspect = made(hooked, server)
        namespace = store.namespace
        assert not namespace.ready(0.2)
        assert namespace.lookup([b"k" * 32]).prefix_blocks == ask(model, store) == ask(hooked, suspect) == 0
        server.start()
        assert namespace.ready(30) and namespace.name == store.namespace.name
        wait_until(lambda: ask(model, store) == 128, 30, "hits again")
        wait_until(lambda: ask(hooked, suspect) == 0 and suspect.mismatches, 30, "the mismatch")
    finally:
        server.close()


# Forks.


def in_child(work):
    """Returns whether `work` returns a true value in a forked child."""
    if (child := os.fork()) == 0:
        try:
            signal.signal(signal.SIGALRM, signal.SIG_DFL)
            signal.alarm(60)
            os._exit(0 if work() else 1)
        finally:
            os._exit(2)
    return os.waitpid(child, 0)[1] == 0


def test_a_child_does_not_write_to_the_memory_of_its_parent(made):
    model = llama()
    store = made(model)
    ask(model, store)
    memory = store._staging_memory(torch.device("cpu"), 1)._bytes[: 1 << 20]
    before = memory.clone()
    other = torch.tensor([text(140, seed=2)])
    assert in_child(lambda: [ask(model, store, ids) for ids in (IDS, other, other)] == [128, 0, 128])
    assert torch.equal(memory, before)
    assert ask(model, store, other) == 128


def test_a_fork_while_another_thread_runs_the_probe(made):
    model = llama()
    parent = os.getpid()
    inside = threading.Event()
    leave = threading.Event()
    ask(model, made(model))

    def pause(*args):
        if os.getpid() == parent:
            inside.set()
            leave.wait(120)

    values(model).register_forward_hook(pause)
    store = made(model)
    thread = threading.Thread(target=store.restore, args=(IDS,))
    thread.start()
    try:
        assert inside.wait(60)
        assert in_child(lambda: ask(model, store) == 128)
    finally:
        leave.set()
        thread.join()


def test_a_fork_waits_until_the_thread_of_the_probe_has_freed_its_native_memory(made):
    libc = ctypes.CDLL(None)
    key = ctypes.c_uint()
    # The destructor of this value sleeps for as many microseconds as the value says.
    assert libc.pthread_key_create(ctypes.byref(key), libc.usleep) == 0
    tasks = set()

    def delay_the_exit(*_):
        tasks.add(f"/proc/self/task/{threading.get_native_id()}")
        libc.pthread_setspecific(key, ctypes.c_void_p(1_000_000))

    model = llama()
    values(model).register_forward_hook(delay_the_exit)
    assert made(model).namespace is not None
    assert in_child(lambda: True)
    assert tasks and not any(map(os.path.exists, tasks))


PRELOAD = """
import sys, torch
from kvkeep.connectors.transformers import PrefixStore
from test_transformers_probe import *
torch.set_num_threads(1)
model = llama(hidden_size=512, intermediate_size=2048, num_hidden_layers=12)
torch.set_num_threads(2)
store = PrefixStore(model, sys.argv[1], namespace="preload", liveness_timeout=2.0)
assert in_child(lambda: store.save(IDS, computed(model)) == 128)
assert store.namespace.ready(30)
assert in_child(lambda: ask(model, store) == 128)
"""


def test_a_child_can_use_openmp_after_the_constructor_and_after_waiting_for_the_server(server):
    environment = os.environ | {"OMP_NUM_THREADS": "2"}
    subprocess.run([sys.executable, "-c", PRELOAD, server.endpoint], check=True, env=environment, cwd=HERE, timeout=300)
