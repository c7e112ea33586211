"""The steps of `kvkeep check` that need PyTorch or vLLM. Memory of the CPU counts as memory of a GPU (fake_gpu.py).

KVKEEP_TEST_GPU=1 ops/dev/run tests/engines/common/test_check_steps.py
"""

import pytest
from harness import ON_DEVICE
from kvkeep._check.job import CheckError
from kvkeep._check.steps import STEPS
from testbed.check import Check

pytestmark = pytest.mark.skipif(not ON_DEVICE, reason="KVKEEP_TEST_GPU is not set")
WITH_TORCH = [step.name for step in STEPS if step.needs == ("torch",)]
VLLM_ON_CPU = {"VLLM_CPU_KVCACHE_SPACE": "1", "VLLM_CPU_OMP_THREADS_BIND": "nobind", "OMP_NUM_THREADS": "1"}
# A busy machine is slow.
PATIENT = "--minutes=120"


def test_all_steps_without_an_engine_pass_on_two_gpus(folder):
    check = Check(folder, PATIENT, *WITH_TORCH, FAKE_CUDA_DEVICES="2").finish(0)
    assert list(check.steps()) == WITH_TORCH and all(step["tables"] for step in check.steps().values())
    assert [row["what"] for row in check.rows("Page-locking")] == [
        "nothing",
        "lock, idle",
        "unlock after a kill, idle",
        "lock, beside the model",
        "unlock after a kill, beside the model",
        "another process locks for GPU 1, without pauses",
    ]
    assert [row["GPU"] for row in check.rows("Each GPU")][:4] == [0, 1, 0, 1]
    on_one_node = check.steps()["numa"]["tables"]["All GPUs"][0]
    assert on_one_node["pages"] == on_one_node["trial"].replace("arena", "100%")
    paths = [(row["tier"], row["copies"]) for row in check.rows("Blocks")]
    assert paths == [("dram", "direct"), ("dram", "staged"), ("nvme", "direct saves, staged loads")]
    assert "unknown environment variable" not in check.files["logs/blocks-server.log"]


@pytest.mark.parametrize(("function", "layout"), [("cuMemcpy2DAsync_v2", "strided"), ("cuLaunchKernel", "kernel")])
def test_a_fast_call_that_is_refused_after_its_trial_has_no_timing(folder, function, layout):
    check = Check(folder, PATIENT, "layouts", FAKE_CUDA_FAIL=f"{function}:3:1").finish(1)
    ((name, reason),) = check.trials("failed").items()
    assert name.startswith(layout) and f"function={function}," in reason
    timed = [row["layout"] for row in check.rows("Layouts")]
    assert len(timed) == 2 and name not in timed


def test_nothing_is_timed_as_direct_while_a_part_of_the_arena_is_not_locked(folder):
    check = Check(folder, PATIENT, "calls", FAKE_CUDA_FAIL="cuMemHostRegister_v2:20:2").finish(1)
    assert "cuMemHostRegister_v2" in check.trials("failed")["calls"] and not check.rows("Calls")


def test_a_timing_with_staged_copies_is_refused(server):
    from kvkeep._check.device import Pool, Store, random_blocks, random_keys

    with Store(server.endpoint) as store, pytest.raises(CheckError, match="staged, so the time is not reported"):
        pool = Pool(store, [random_blocks(2)])
        with store.unmixed():
            pool.save(random_keys(2))


def test_vllm_generates_the_same_tokens_with_a_full_cache_and_on_two_ranks(folder):
    check = Check(folder, PATIENT, "tokens", FAKE_CUDA_DEVICES="2", **VLLM_ON_CPU).finish(0)
    full, ranks = check.rows("Tokens")
    assert (full["KV cache"], full["prompts"]) == ("5120 tokens", "12 x 513 tokens")
    assert full["loaded after the restart"] == f"{7 * 512} tokens"
    assert (ranks["deployment"], ranks["loaded after the restart"]) == ("2 ranks", "1024 tokens")


def test_a_deployment_that_cannot_run_here_is_skipped(folder):
    names = ["tensor parallelism", "Inkling", "sparse MLA", "full attention"]
    check = Check(folder, PATIENT, "deployments", *(f"--deployment={name}" for name in names), **VLLM_ON_CPU).finish(3)
    assert list(check.trials("ok")) == ["full attention"] and list(check.trials("skipped")) == names[:-1]
    assert "even without KVKeep" in check.trials("skipped")["sparse MLA"]


def test_one_other_token_or_a_shorter_hit_fails_the_comparison():
    from kvkeep._check.engines import require_same

    for other in ([512, 7, 9], [480, 7, 8]):
        with pytest.raises(CheckError, match="1 of 2 answers differ. The first has 512 cached tokens"):
            require_same("here", [[0, 1], [512, 7, 8]], "there", [[0, 1], other])
