"""The probe of llama-server notices changes that only affect late positions, and ignores those that only round."""

import pytest
from llama_stack import Stack, ask, continued, opening, text
from probe_changes import FLAGS, TEMPERATURE, WINDOW, YARN, write_model

pytestmark = pytest.mark.llama

QUESTION = opening(text(1, 1200), "Who is there?")
CONNECTED = "the KV cache is in namespace"


def restart(stack, flags):
    stack.stop_gateway()
    stack.engine.flags = f"{FLAGS} {flags}".split()
    stack.engine.restart()
    stack.gateway = stack.add_gateway()
    stack.wait_for_log(CONNECTED)


@pytest.mark.parametrize(
    ("kind", "before", "after"),
    [
        ("plain", f"{YARN} 40960", f"{YARN} 32768"),
        # With a factor of 4, their short probes already differ by about the tolerance.
        *((kind, f"{YARN} 40960 --rope-scale 1.5", f"{YARN} 32768 --rope-scale 1.5") for kind in ("mrope", "hybrid")),
        ("plain", f"--flash-attn off {YARN} 40960", f"--flash-attn off {YARN} 32768 --ctx-size 3072"),
        ("window", f"{WINDOW}1024", f"{WINDOW}768"),
        ("temperature", f"{TEMPERATURE}2048", f"{TEMPERATURE}1024"),
    ],
    ids=["yarn", "yarn-mrope", "yarn-hybrid", "yarn-and-context", "window", "temperature"],
)
def test_a_late_change_misses_and_other_batches_threads_and_contexts_hit(tmp_path, kind, before, after):
    with Stack(write_model(tmp_path, kind), f"{FLAGS} {before}".split()) as stack:
        stack.wait_for_log(CONNECTED)
        first = ask(stack.gateway, QUESTION)
        restart(stack, after)
        assert ask(stack.gateway, continued(QUESTION, first)).cached_tokens == 0
        assert "near position" in stack.gateway.log()
        restart(stack, f"{before} --threads 2 --ubatch-size 16 --ctx-size 2048")
        assert ask(stack.gateway, continued(QUESTION, first)).cached_tokens >= first.slot_tokens - 1
        assert len(stack.namespaces()) == 2


def test_a_trained_model_gets_another_namespace_for_slower_rotations_only():
    with Stack(None, f"{FLAGS} {YARN} 40960".split()) as stack:
        stack.wait_for_log(CONNECTED)
        restart(stack, f"{YARN} 40960 --ubatch-size 64 --ctx-size 2048")
        assert len(stack.namespaces()) == 1
        restart(stack, f"{YARN} 32768")
        assert len(stack.namespaces()) == 2


def test_a_window_without_checkpoints_is_probed_beyond_its_size(tmp_path):
    with Stack(write_model(tmp_path, "window"), f"{FLAGS} --ctx-checkpoints 0 {WINDOW}1024".split()) as stack:
        stack.wait_for_log(CONNECTED)
        restart(stack, f"--ctx-checkpoints 0 {WINDOW}512")
        assert len(stack.namespaces()) == 2


def test_each_change_of_the_probe_gets_one_warning(tmp_path):
    with Stack(write_model(tmp_path, "plain"), FLAGS.split()) as stack:
        stack.wait_for_log(CONNECTED)
        for changes, base in enumerate((500, 50), 1):
            stack.engine.flags = f"{FLAGS} --rope-freq-base {base}".split()
            stack.engine.restart()
            ask(stack.gateway, QUESTION)
            stack.wait_for_log(CONNECTED, 1 + changes)
            assert stack.gateway.log().count("gets a namespace of its own") == changes
