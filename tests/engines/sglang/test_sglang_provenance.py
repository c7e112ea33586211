"""SGLang's pages are not found if they depend on KV cache that neither the engine nor KVKeep has supplied."""

import os
import uuid
from array import array

import pytest
import quick_sglang
from changes.in_sglang import attach
from harness import Server, free_port, wait_until
from quick_sglang import QuickSGLang, ask, control, flush, wait_ready

PAGE = quick_sglang.SETTINGS["page_size"]


@pytest.fixture
def server(folder):
    server = Server(folder / uuid.uuid4().hex).start()
    yield server
    server.close()


def use_files(scheduler, folder):
    # The backend reads into buffers like the pool, and only a GPU can pin them.
    scheduler.tree_cache.cache_controller.storage_host_pool.pin_memory = False
    os.environ["SGLANG_HICACHE_FILE_BACKEND_STORAGE_DIR"] = str(folder)
    control(scheduler, "AttachHiCacheStorageReqInput", hicache_storage_backend="file")


def detach(scheduler):
    control(scheduler, "DetachHiCacheStorageReqInput")


@pytest.mark.parametrize("was_attached", [False, True], ids=["first", "again"])
def test_after_another_backend_nothing_is_saved_until_the_cache_is_flushed(folder, server, was_attached):
    with QuickSGLang(folder / f"{was_attached}.log") as engine:
        if was_attached:
            engine.call(attach, server.endpoint)
            engine.call(detach)
        engine.call(use_files, folder / f"files-{was_attached}")
        engine.call(ask, length=4 * PAGE + 1)
        engine.call(flush)
        assert engine.call(ask, length=4 * PAGE + 1)[0] == 4 * PAGE
        engine.call(detach)
        engine.call(attach, server.endpoint)
        assert engine.call(ask, length=6 * PAGE + 1)[0] == 4 * PAGE
        assert server.status()["blocks"] == 0
        wait_until(lambda: server.status()["benefit"]["unvouched_tokens"] == 2 * PAGE, 30, "the pages are counted")
        engine.call(flush)
        engine.call(ask, length=6 * PAGE + 1)
        engine.call(flush)
        assert engine.call(ask, length=6 * PAGE + 1)[0] == 6 * PAGE
    assert "no pages are saved until you flush" in engine.log.read_text()


def decode_without_prefill(scheduler, length):
    """Returns the prompt with its answer, once that is offloaded."""
    from sglang.srt.disaggregation import utils

    # SGLang marks such requests with a public address, which no test should name.
    utils.FAKE_BOOTSTRAP_HOST = "127.0.0.1"
    quick_sglang.send_prompt(
        scheduler, 1, length, bootstrap_host="127.0.0.1", bootstrap_port=free_port(), bootstrap_room=1
    )
    (request,) = scheduler.disagg_decode_prealloc_queue.queue
    manager = scheduler.decode_offload_manager

    def step():
        scheduler.process_decode_queue()
        plan = scheduler.get_next_disagg_decode_batch_to_run(running_batch=scheduler.running_batch)
        scheduler.running_batch = plan.running_batch
        if batch := plan.batch_to_run:
            scheduler.process_batch_result(batch, scheduler.run_batch(batch))
        scheduler.last_batch = batch
        return request.finished() and not manager.ongoing_offload and not manager.ongoing_backup

    assert manager.cache_controller.storage_backend.wait_ready(30)
    wait_until(step, 60, "the answer is offloaded", 0.002)
    return [*request.origin_input_ids, *request.output_ids]


def ask_about(scheduler, tokens):
    return quick_sglang.finish(scheduler, quick_sglang.submit(scheduler, input_ids=array("q", tokens)))


def test_the_answer_to_a_prompt_that_no_prefill_engine_has_computed_is_not_found(folder, server):
    decode = {
        "disaggregation_mode": "decode",
        "disaggregation_transfer_backend": "fake",
        "disaggregation_decode_enable_offload_kvcache": True,
        "enable_hierarchical_cache": False,
    }
    with QuickSGLang(folder / "next.log", server.endpoint) as engine:
        assert engine.call(wait_ready)
        engine.call(ask, length=5 * PAGE - 16)
        engine.call(flush)
        with QuickSGLang(folder / "decode.log", server.endpoint, **decode) as decoding:
            tokens = decoding.call(decode_without_prefill, 5 * PAGE - 4)
        assert server.status()["blocks"] == 5
        assert engine.call(ask_about, tokens)[0] == 4 * PAGE
