"""The connector in vLLM's engine core at a GPU's pace, on the rig of bench/pace, whose steps write and check blocks.

The tests count tokens, bytes and steps. `KVKEEP_SEED=N KVKEEP_ROUNDS=1` with `-k random` repeats a seed, and
`VLLM_LOGGING_LEVEL=INFO` shows the connector's log.
"""

import atexit
import ctypes
import functools
import math
import os
import signal
import subprocess
import time
from dataclasses import replace
from random import Random

import pace_rig
import psutil
import pytest
from figures.results import BenchError
from pace import measurements, published
from pace.cases import CaseFailed
from pace.host import Host
from pace.host_traffic import Documents
from pace.journal import Journal
from pace.machine import Way
from pace.rig import Rig
from pace.router import Router
from pace.specs import ANSWER, LLAMA_8B, LLAMA_70B, Capacity, Hardware
from pace.stores import PEERS, Store, wait_for_saves
from pace.workloads import Trace, text
from testbed import eventually, seeds

new_text = functools.partial(text, Random(0))


@functools.cache
def cases():
    started = pace_rig.cases()
    atexit.register(started.close)
    return started


def forked(test):
    @functools.wraps(test)
    def in_own_process(**arguments):
        cases().start(run_body, test.__name__, arguments).result()

    return in_own_process


def run_body(name, arguments):
    globals()[name].__wrapped__(**arguments)


def start(model=LLAMA_8B, disk_bytes=0, **settings):
    rig = Rig(model, **{"tick": 0.01, "piece_blocks": 64} | settings)
    rig.start_server(disk_bytes=disk_bytes)
    return rig


def cached(engine, jobs):
    return [engine.core.model_executor.starts[job.name].cached_tokens for job in jobs]


def expect(engine, what, found, expected):
    assert found == expected, f"{what}: {found} instead of {expected}; {dict(engine.counters)}"


def check_end(engine, jobs):
    engine.drain()
    expect(engine, "failed requests", [job for job in jobs if job.finish_reason not in ("length", "stop", "abort")], [])
    expect(engine, "wrong bytes", engine.core.model_executor.contents.wrong, [])
    expect(engine, "blocks in use", engine.used_blocks, 0)
    expect(engine, "errors", engine.counters["errors"], 0)


def check_stored(rig, prompts, is_complete=True):
    """Another engine loads what the server has of each prompt."""
    rig.clock.is_paced = False
    rig.hardware = Hardware(*[math.inf] * 4)
    reader = rig.engine(max(map(len, prompts)) + 10_000, always_load=True)
    jobs = [job for prompt in prompts for job in reader.answer(prompt)]
    check_end(reader, jobs)
    if is_complete:
        size = rig.model.block_tokens
        expect(reader, "stored tokens", cached(reader, jobs), [(len(each) - 1) // size * size for each in prompts])


def store(engine, prompts):
    for prompt in prompts:
        engine.answer(prompt)
    engine.forget()
    engine.counters.clear()


def time_a_prompt(rig, engine):
    """Lets the engine measure its speed. The write of that prompt must not count when the server measures its disk."""
    engine.answer(new_text(4097))
    rig.machine.set_speed(None)
    rig.wait_for_writes()
    rig.machine.set_speed(rig.hardware)


def slow_down_loads(rig, tokens_per_second):
    rig.machine.set_speed(Hardware(to_gpu=tokens_per_second * rig.model.token_bytes))


def surplus_bytes(rig, engine):
    """Real bytes that have left the GPUs, beyond the distinct ones."""
    return round(rig.machine.moved(Way.SAVE) / rig.machine.scale) - engine.core.model_executor.contents.distinct_bytes


@forked
def test_the_rig_refuses_a_prompt_that_is_too_long_for_the_engine():
    engine = start().engine_with(None, 8192)
    with pytest.raises(ValueError, match="8192 tokens is too long"):
        engine.add(new_text(8192))
    check_end(engine, engine.answer(new_text(8191)))


@forked
def test_a_prompt_that_fills_most_of_the_cache_is_answered_after_its_load_has_failed():
    rig = start(piece_blocks=8)
    prompt = new_text(8001)
    engine = rig.engine(12_000, always_load=True, max_load_seconds=0.5)
    store(engine, [prompt])
    slow_down_loads(rig, 2000)
    rig.clock.is_paced = True
    jobs = engine.answer(prompt, new_text(50))
    check_end(engine, jobs)
    expect(engine, "failed loads", engine.counters["load_failures"], 1)
    eventually(lambda: "late" in rig.server.ctl("status")["benefit"]["missed"])
    assert "io" not in rig.server.ctl("status")["benefit"]["missed"]


@forked
def test_a_prompt_is_saved_although_its_steps_outlast_the_time_limit_of_a_save():
    rig = start(piece_blocks=None, tick=0.005)
    prompt = new_text(200_001)
    engine = rig.engine()
    rig.clock.is_paced = True
    check_end(engine, engine.answer(prompt))
    check_stored(rig, [prompt])


@forked
def test_prompts_are_saved_although_each_takes_the_blocks_of_the_one_before():
    rig = start(piece_blocks=None, tick=0.001)
    prompts = [new_text(16_001) for _ in range(3)]
    engine = rig.engine(20_000)
    check_end(engine, engine.answer(*prompts))
    check_stored(rig, prompts)


@forked
def test_four_ranks_load_from_a_disk_that_is_faster_than_computing():
    model = replace(LLAMA_70B, token_seconds=405e-6)
    rig = start(model, disk_bytes=512 << 20, hardware=Hardware(disk_read=2.8e9), piece_blocks=32)
    prompts = [new_text(4097) for _ in range(3)]
    store(rig.engine(20_000, durability="durable"), prompts)
    rig.server.lose_memory()
    rig.restart_server()
    engine = rig.engine(20_000)
    time_a_prompt(rig, engine)
    rig.clock.is_paced = True
    jobs = [job for prompt in prompts for job in engine.answer(prompt)]
    check_end(engine, jobs)
    assert rig.machine.moved(Way.READ) > 0
    expect(engine, "loaded tokens", cached(engine, jobs), [4096] * 3)


def start_with_disk(count, gpu_tokens, model=LLAMA_8B, **options):
    """Returns a rig whose server has measured its disk, an engine that has timed a prompt, and prompts that are only on
    the disk. It reads a prompt in half the time that the engine needs to compute it."""
    rig = start(model, disk_bytes=512 << 20, hardware=Hardware(disk_read=10e9), piece_blocks=32, tick=0.002)
    prompts = [new_text(4097) for _ in range(count + 2)]
    store(rig.engine(20_000, durability="durable"), prompts)
    rig.server.lose_memory()
    rig.restart_server()
    engine = rig.engine(gpu_tokens, **options)
    time_a_prompt(rig, engine)
    for prompt in prompts[:2]:
        engine.answer(prompt)
    engine.forget()
    return rig, engine, prompts[2:]


@forked
def test_an_engine_computes_what_a_busy_disk_would_deliver_too_late_and_status_says_so():
    rig, engine, prompts = start_with_disk(12, 80_000)
    jobs = engine.answer(*prompts)
    check_end(engine, jobs)
    loaded = cached(engine, jobs)
    assert set(loaded) == {0, 4096} and loaded.count(4096) >= 6, loaded
    computed = 4096 * loaded.count(0)
    eventually(lambda: rig.server.ctl("status")["benefit"]["missed"].get("disk_busy") == computed)
    explained = rig.server.ctl("explain", "--request", f"text:{jobs[loaded.index(0)].name}")
    assert explained["summary"].endswith("of them because the disk was busy")


@forked
def test_an_engine_that_cannot_prefetch_computes_once_its_own_loads_from_the_disk_are_too_slow():
    """The server sees only the beginning of such loads, so its reports do not show what delays them."""
    rig, engine, prompts = start_with_disk(6, 80_000, replace(LLAMA_8B, kinds=("full", "window")))
    slow_down_loads(rig, 5000)
    jobs = [job for prompt in prompts for job in engine.answer(prompt)]
    check_end(engine, jobs)
    loaded = cached(engine, jobs)
    expect(engine, "loaded tokens", [loaded[0], loaded[-1]], [4096, 0])
    eventually(lambda: rig.server.ctl("status")["benefit"]["missed"].get("disk_busy"))


@forked
def test_a_read_from_the_disk_holds_no_blocks_of_a_full_engine():
    rig, engine, prompts = start_with_disk(4, 10_000, always_load=True)
    read = rig.machine.moved(Way.READ)
    one = rig.bytes_of(4096) * rig.machine.scale
    jobs = [engine.add(prompt) for prompt in prompts]
    engine.run_until(lambda: engine.used_blocks)
    assert rig.machine.moved(Way.READ) - read >= 0.95 * one
    check_end(engine, jobs)
    expect(engine, "loaded tokens", cached(engine, jobs), [4096] * 4)
    assert rig.machine.moved(Way.READ) - read == pytest.approx(4 * one, rel=0.05), "each block is read once"


@forked
def test_many_questions_about_documents_on_the_disk_read_each_once_and_in_their_order():
    rig, engine, prompts = start_with_disk(6, 6000, always_load=True)
    read = rig.machine.moved(Way.READ)
    jobs = engine.answer(*(prompt + new_text(3) for prompt in prompts for _ in range(4)))
    check_end(engine, jobs)
    expect(engine, "loaded tokens", cached(engine, jobs), [4096] * 24)
    assert rig.machine.moved(Way.READ) - read == pytest.approx(6 * rig.bytes_of(4096) * rig.machine.scale, rel=0.05)
    expect(engine, "order", sorted(jobs[::4], key=lambda job: job.ended), jobs[::4])


@pytest.mark.parametrize("fault", ["kill", "pause"])
@forked
def test_requests_that_wait_for_the_disk_are_answered_without_the_server(fault):
    rig, engine, prompts = start_with_disk(4, 10_000, always_load=True, max_load_seconds=0.5)
    read = rig.machine.moved(Way.READ)
    jobs = [engine.add(prompt) for prompt in prompts]
    engine.run_until(lambda: rig.machine.moved(Way.READ) > read)
    getattr(rig.server, fault)()
    rig.clock.is_paced = True
    engine.abort(jobs[0])
    engine.run_until(lambda: not engine.jobs)
    if fault == "pause":
        rig.server.resume()
    check_end(engine, jobs)


@pytest.mark.parametrize("seed", seeds(2))
@forked
def test_the_engines_of_a_host_answer_from_right_bytes_while_they_share_a_busy_disk(seed):
    rig = Rig(LLAMA_8B, Hardware(disk_read=8e9), tick=0.01, piece_blocks=128, engines=4)
    engines = rig.engines_with(Store.KVKEEP, Capacity(12_000, 1 << 17, 1 << 22), {})
    host = Host(rig, engines, Router("least-loaded"))
    turns = Documents(1 << 18, answer_tokens=4, chunks=(4, 8)).draw(seed, 120)
    host.warm_up(turns.warm_up, 8)
    host.saturate(turns.timed, 60, 120)
    host.drain()
    for engine in engines:
        expect(engine, "wrong bytes", engine.core.model_executor.contents.wrong, [])
        expect(engine, "blocks in use", engine.used_blocks, 0)
        assert engine.counters["loads"] and not engine.counters["errors"], engine.counters
    assert rig.machine.moved(Way.READ) > 0
    eventually(lambda: rig.server.ctl("status")["benefit"]["missed"].get("disk_busy"))


def test_a_router_prefers_the_engine_with_a_prompt_but_not_one_with_only_its_system_prompt():
    router = Router("cache-aware")
    first = router.choose([0, 1, 2, 3, 4], [0, 0])
    loads = [10, 10]
    loads[first] += 1
    assert router.choose([0, 1, 2, 3, 4, 5], loads) == first
    assert router.choose([0, 6, 7, 8, 9], loads) != first


def leave_a_busy_child():
    child = psutil.Popen(["yes"], stdout=subprocess.DEVNULL)
    eventually(lambda: sum(child.cpu_times()) > 1)


def test_the_cpu_time_of_a_server_that_outlives_its_case_belongs_to_the_run():
    def used():
        return sum(sum(child.cpu_times()[2:4]) for child in psutil.Process().children())

    before = used()
    cases().start(leave_a_busy_child).result()
    assert used() - before > 1


def test_a_case_on_a_busy_machine_is_refused_and_not_kept(tmp_path):
    # A child of this process would count as part of the run.
    started = subprocess.check_output("timeout 60 yes >/dev/null 2>&1 & echo $!", shell=True)
    try:
        with pytest.raises(BenchError, match="other programs have used"):
            Journal(cases(), tmp_path, 1, needs_idle_machine=True).start("a", time.sleep, 2).result()
    finally:
        os.kill(int(started), signal.SIGTERM)
    assert not [file for file in tmp_path.iterdir() if not file.suffix]


@forked
def test_loads_that_together_outlast_the_time_limit_all_end_in_their_order():
    rig = start(piece_blocks=None, tick=0.05)
    prompts = [new_text(8001) for _ in range(4)]
    engine = rig.engine(80_000, always_load=True)
    store(engine, prompts)
    slow_down_loads(rig, 2700)
    rig.clock.is_paced = True
    jobs = engine.answer(*prompts)
    check_end(engine, jobs)
    expect(engine, "failed loads", engine.counters["load_failures"], 0)
    expect(engine, "loaded tokens", cached(engine, jobs), [8000] * 4)
    expect(engine, "order", sorted(jobs, key=lambda job: job.ended), jobs)


@forked
def test_a_document_leaves_the_gpu_once_for_all_questions_about_it():
    rig = start()
    document = new_text(8000)
    engine = rig.engine(40_000)
    prompts = [document + new_text(100) for _ in range(32)]
    before = surplus_bytes(rig, engine)
    check_end(engine, engine.answer(*prompts))
    expect(engine, "bytes saved again", surplus_bytes(rig, engine) - before, 0)
    check_stored(rig, prompts)


@pytest.mark.parametrize("gpu_tokens", [40_000, 12_000], ids=["roomy", "full"])
@forked
def test_the_answers_of_a_large_batch_are_saved_once_however_they_end(gpu_tokens):
    """Further prompts keep the batch large. In a full cache, they take the blocks of those that end."""
    rig = start()
    engine = rig.engine(gpu_tokens)
    before = surplus_bytes(rig, engine)
    jobs = [engine.add(new_text(20), 180 + n) for n in range(16)]
    jobs += [engine.add(new_text(20), 500) for _ in range(32)]
    engine.run_until(lambda: len(jobs[-1].answer) >= 175)
    later = [engine.add(new_text(200), 30) for _ in range(40)]
    for stopped, aborted in zip(jobs[16:32], jobs[32:], strict=True):
        engine.core.scheduler.requests[stopped.name].sampling_params._eos_token_id = ANSWER
        engine.step()
        engine.abort(aborted)
    check_end(engine, jobs + later)
    expect(engine, "ends", [job.finish_reason for job in jobs[::16]], ["length", "stop", "abort"])
    expect(engine, "bytes saved again", max(0, surplus_bytes(rig, engine) - before), 0)
    check_stored(rig, [job.prompt + job.answer for job in jobs + later])


@forked
def test_a_load_that_ends_within_a_step_delays_its_request_by_at_most_one():
    rig = start()
    prompt = new_text(8001)
    engine = rig.engine(80_000, always_load=True)
    store(engine, [prompt])
    workers = engine.core.model_executor
    for step in range(10):
        if step == 3:
            hit = engine.add(prompt)
            step_of_a_miss = workers.steps + 1
        engine.add(new_text(4000))
        engine.step()
    check_end(engine, [hit])
    expect(engine, "loaded tokens", cached(engine, [hit]), [8000])
    assert (delay := workers.starts[hit.name].step - step_of_a_miss) <= 1, f"{delay} steps later than a miss"


@forked
def test_a_burst_that_fits_into_one_step_starts_within_a_few():
    """In each step, vLLM searches its own cache again for every request that the connector has deferred."""
    rig = start(piece_blocks=256)
    engine = rig.engine(60_000)
    (shared,) = engine.answer(new_text(32_000))
    jobs = [engine.add(shared.prompt + new_text(20), hashes=shared.block_hashes) for _ in range(64)]
    workers = engine.core.model_executor
    workers.contents = None
    before = workers.steps
    engine.drain()
    assert (steps := max(workers.starts[job.name].step for job in jobs) - before) <= 4, f"{steps} steps"


@forked
def test_requests_that_wait_longer_than_their_leases_are_looked_up_and_counted_once():
    rig = start(replace(LLAMA_8B, step_seconds=0.1))
    prompts = [new_text(801) for _ in range(20)]
    engine = rig.engine(4000, always_load=True, lease_seconds=3)
    store(engine, prompts)
    blocker = engine.add(new_text(3500), 400)
    engine.run_until(lambda: blocker.answer)
    engine.counters.clear()
    jobs = [engine.add(prompt) for prompt in prompts]
    rig.clock.is_paced = True
    engine.run_for(4)
    assert not any(job.answer for job in jobs)
    engine.abort(blocker)
    rig.clock.is_paced = False
    check_end(engine, jobs)
    expect(engine, "lookups", engine.counters["lookups"], 20)
    expect(engine, "counted tokens", engine.counters["lookup_hit_tokens"], 20 * 800)
    expect(engine, "loaded tokens", cached(engine, jobs), [800] * 20)


@pytest.mark.parametrize("model", [LLAMA_8B, LLAMA_70B], ids=["one rank", "four ranks"])
@forked
def test_what_has_arrived_before_the_server_dies_is_used(model):
    rig = start(model, piece_blocks=8)
    prompt = new_text(8001)
    engine = rig.engine(20_000, always_load=True)
    store(engine, [prompt])
    slow_down_loads(rig, 8000)
    job = engine.add(prompt)
    engine.run_for(0.5)
    rig.server.kill()
    rig.clock.is_paced = True
    check_end(engine, [job])
    assert 2000 <= cached(engine, [job])[0] < 8000, f"{cached(engine, [job])} tokens were used"


@forked
def test_a_hole_is_filled_while_the_engine_still_has_its_blocks():
    rig = start(replace(LLAMA_8B, step_seconds=0.1))
    prompt = new_text(30_001)
    engine = rig.engine(60_000)
    engine.counters.clear()
    job = engine.add(prompt, 20_000)
    engine.run_until(lambda: engine.counters["save_blocks"])
    rig.server.kill()
    rig.clock.is_paced = True
    engine.run_until(lambda: len(job.answer) > 3)
    rig.restart_server()
    saved = engine.counters["save_blocks"]
    assert saved < 30_000 // 16
    engine.run_until(lambda: engine.counters["save_blocks"] > saved or len(job.answer) > 600)
    rig.clock.is_paced = False
    engine.run_for(10)
    engine.abort(job)
    check_end(engine, [job])
    check_stored(rig, [prompt])


@forked
def test_vllms_cache_can_be_emptied_right_after_an_answer_that_fills_its_last_block():
    engine = start().engine(4000)
    job = engine.add(new_text(150), 11)
    engine.run_until(lambda: job.finish_reason)
    assert engine.core.reset_prefix_cache()
    check_end(engine, [job])


@pytest.mark.parametrize("is_aborted", [False, True])
@forked
def test_vllms_cache_can_be_emptied_while_requests_load_and_run(is_aborted):
    engine = start().engine(8000, always_load=True)
    prompt = new_text(2001)
    store(engine, [prompt])
    running = engine.add(new_text(100), 1000)
    engine.run_until(lambda: running.answer)
    loading = engine.add(prompt)
    engine.run_until(lambda: engine.core.scheduler.requests[loading.name].num_computed_tokens)
    if is_aborted:
        engine.abort(loading)
    assert engine.core.reset_prefix_cache(reset_running_requests=True)
    engine.run_until(lambda: loading.finish_reason)
    engine.abort(running)
    check_end(engine, [running, loading])
    assert is_aborted or cached(engine, [loading]) == [2000]


@forked
def test_the_simulated_gpu_reproduces_vllms_measurements_on_an_h100():
    """No real time counts here, so a load lacks the CPU time that the published one includes."""
    for what, real, simulated in published.repeat(charges_cpu=False):
        assert simulated == pytest.approx(real, rel=0.2 if "offloading" in what else 0.1), what


@forked
def test_a_scaled_page_is_charged_as_a_small_copy_for_each_layer_that_it_stands_for():
    machine = Rig(LLAMA_70B).machine
    machine.set_speed(Hardware())
    driver = ctypes.CDLL("libcuda.so.1")
    page, source, event = (ctypes.create_string_buffer(4096) for _ in range(3))
    machine.adopt(ctypes.addressof(page), 4096, layers=40)
    driver.cuMemcpyAsync(page, source, ctypes.c_size_t(4096), None)
    driver.cuEventRecord(event, None)
    assert machine.host.copies == 40
    assert machine.compute(0) - machine.host.now == pytest.approx(3.5e-6 + 40 * 16384 / 6.3e9, rel=1e-3)


@forked
def test_page_locking_delays_the_next_step():
    machine = Rig().machine
    machine.set_speed(Hardware())
    ctypes.CDLL("libcuda.so.1").cuMemHostRegister_v2(None, ctypes.c_size_t(10**9), 0)
    assert machine.compute(machine.host.now, 0.005) - machine.host.now == pytest.approx(0.105)


@pytest.mark.parametrize("model", [replace(LLAMA_8B, is_fp8=True), LLAMA_70B], ids=["8B in fp8", "70B"])
@forked
def test_a_prompt_is_loaded_into_scattered_blocks_with_about_one_copy_for_each(model):
    assert 35 <= (count := measurements.copies(model, 800)) <= 100, f"{count} copies"


@pytest.mark.parametrize("peer", PEERS)
@forked
def test_a_tuned_peer_serves_documents_from_its_disk(peer):
    trace = Trace("short", context=2048, question=10, answer=2)
    work = measurements.Workload(LLAMA_8B, Capacity(4000, 16_384, 1 << 20), trace, working_set=2, requests=2)
    served = measurements.traffic(work, Hardware(), peer, peer.candidates(trace, 2)[0], seed=1)
    assert served.cached > 0.7 and served.moved[Way.READ] > 0, served


def test_a_continued_run_repeats_only_the_cases_that_have_not_succeeded(tmp_path):
    first, second = (Journal(cases(), tmp_path, jobs=1) for _ in range(2))
    drawn = first.start("a", os.urandom, 16).result()
    with pytest.raises(CaseFailed):
        first.start("b", os.listdir, tmp_path / "later").result()
    (tmp_path / "later").mkdir()
    assert second.start("a", os.urandom, 16).result() == drawn
    assert second.start("c", os.urandom, 16).result() != drawn
    assert second.start("b", os.listdir, tmp_path / "later").result() == []


class Scenario:
    """Random traffic. Consecutive seeds take the states of the server and the lengths in turn."""

    def __init__(self, seed):
        self.random = random = Random(seed)
        self.state = ("dies", "healthy", "slow", "healthy", "stalls")[seed % 5]
        self.longest = (2000, 1_000_000, 6000, 20_000, 100_000, 6000, 2000)[seed % 7]
        block_tokens = 256 if self.longest >= 100_000 else random.choice([16, 64])
        kinds = random.choice([("full",), ("full",), ("full", "window"), ("latent",)])
        ranks = random.choice([1, 2, 4] if self.longest <= 100_000 else [1, 2])
        model = replace(random.choice([LLAMA_8B, LLAMA_70B]), ranks=ranks, kinds=kinds, block_tokens=block_tokens)
        gpu_tokens = int(self.longest * random.choice([1.05, 1.5, 3])) + 200
        options = random.choice([{}, {"always_load": True}]) | ({} if seed % 3 else {"direct_copies": False})
        print(f"\nseed {seed}: server {self.state}, {self.longest} of {gpu_tokens} tokens, {options}, {model}")
        piece_blocks = max(1, self.longest // block_tokens // random.choice([16, 48]))
        hardware = Hardware(to_gpu=random.choice([50e9, 5e9]) if self.longest < 100_000 else 50e9)
        self.rig = start(model, hardware=hardware, piece_blocks=piece_blocks, tick=0.005)
        self.engine = self.rig.engine(gpu_tokens, **options)
        self.jobs = []

    def run(self):
        random = self.random
        engine = self.engine
        self.jobs += engine.answer(*(text(random, tokens) for tokens in (self.longest, self.length(), self.length())))
        for _ in range(3):
            engine.forget()
            self.interrupt_load()
            for action in random.choices([self.burst, self.abort, self.preempt, self.trouble], [3, 2, 1, 1], k=5):
                action()
                for _ in range(random.choice([0, 1, 2, 3, 10])):
                    engine.step()
            self.recover()
            check_end(engine, self.jobs)

    def interrupt_load(self):
        """By chance alone, hardly any fault or abort would meet a running load."""
        machine = self.rig.machine
        engine = self.engine
        part = machine.moved(Way.LOAD) + self.random.uniform(0, 0.4) * self.rig.bytes_of(self.longest) * machine.scale
        self.jobs.append(job := engine.add(self.jobs[0].prompt, 3))
        self.burst()
        engine.run_until(lambda: machine.moved(Way.LOAD) > part or job.answer)
        if self.random.random() < 0.7:
            self.trouble()
        if self.random.random() < 0.3:
            engine.abort(job)

    def burst(self):
        random = self.random
        earlier = self.random.choice([self.jobs[0], self.random.choice(self.jobs)])
        whole = earlier.prompt + earlier.answer
        shared = random.choice([whole, whole, whole[: random.randrange(len(whole))], text(random, self.length())])
        for _ in range(random.choice([1, 2, 8]) if len(shared) < 100_000 else 1):
            prompt = (shared + text(random, self.length()))[: self.longest]
            self.jobs.append(self.engine.add(prompt, random.choice([1, 3, 40])))

    def length(self):
        return int(min(self.longest, 50_000) ** self.random.uniform(0.4, 1))

    def abort(self):
        self.engine.abort(self.random.choice(self.jobs[-4:]))

    def preempt(self):
        """As vLLM does between two steps. A small cache causes further preemptions."""
        scheduler = self.engine.core.scheduler
        if scheduler.running:
            scheduler._preempt_request(scheduler.running.pop(), self.rig.clock.now(), drop_stale_output=True)

    def trouble(self):
        if self.state == "slow":
            self.rig.machine.set_speed(Hardware(cpu_per_byte=(self.random.uniform(1, 5) / 1e9,) * 4))
        elif self.state == "stalls":
            self.rig.server.pause()
        elif self.state == "dies":
            self.random.choice([self.rig.server.kill, self.rig.server.lose_memory, self.rig.restart_server])()

    def recover(self):
        if self.state in ("stalls", "dies") and self.random.random() < 0.5:
            # The requests must not need the server to come back.
            self.engine.run_until(lambda: not self.engine.jobs)
        if self.rig.server.process.poll() is not None:
            self.rig.restart_server()
        self.rig.server.resume()
        if self.state in ("stalls", "dies"):
            wait_for_saves(self.engine, self.rig.model.block_tokens)


@pytest.mark.parametrize("seed", seeds(10))
@forked
def test_random_traffic_is_answered_from_right_bytes_and_saved_once(seed):
    scenario = Scenario(seed)
    rig = scenario.rig
    engine = scenario.engine
    is_healthy = scenario.state == "healthy"
    before = surplus_bytes(rig, engine)
    scenario.run()
    print(dict(engine.counters))
    if is_healthy:
        expect(engine, "bytes saved again", max(0, surplus_bytes(rig, engine) - before), 0)
    check_stored(rig, [job.prompt for job in scenario.jobs if job.answer], is_complete=is_healthy)
