"""`PrefixStore` of transformers. An engine is a model with a store, and a restart loads the model again."""

import contextlib
import logging
import logging.handlers
import multiprocessing
import os
import subprocess
import sys
import warnings

import torch
from harness import HERE, prompt
from kvkeep.connectors.transformers import PrefixStore
from transformers import AutoConfig, AutoModelForCausalLM, AutoModelForImageTextToText

from . import MISMATCH, MISS, WARNED, outcome, released_package
from .variants import IMAGE_TOKEN, SMALL, YARN, change_rows, copy_of_small, vision_model, write_adapter, write_hub

IDS = torch.tensor([prompt(1, 400)])
GREEDY = {"max_new_tokens": 8, "min_new_tokens": 8, "do_sample": False, "return_dict_in_generate": True}
FORKED_RESTORES = 100


def load(path=SMALL, **settings):
    return AutoModelForCausalLM.from_pretrained(path, **{"dtype": torch.float32} | settings)


def answer(model, store, ids=IDS, **media):
    """Returns the restored tokens, and whether the model generates what it does without the store."""
    inputs = {"input_ids": ids, **media}
    further = {"inputs": inputs} if media else {}
    cache, tokens = store.restore(ids, **further)
    rest = store.remaining_inputs(inputs, tokens) if media else inputs
    out = model.generate(**rest, past_key_values=cache, **GREEDY)
    store.save(out.sequences, out.past_key_values, **further)
    return tokens, torch.equal(out.sequences, model.generate(**inputs, **GREEDY).sequences)


@contextlib.contextmanager
def started(endpoint, model):
    with PrefixStore(model, endpoint) as store:
        # A refusal is a miss, as it is for a program that does not wait.
        with contextlib.suppress(Exception):
            store.namespace.ready(30)
        yield store


def fill(model, store, ids=IDS, **media):
    answer(model, store, ids, **media)
    assert answer(model, store, ids, **media) == (ids.shape[1] // 64 * 64, True)


def restarted(bench, first, second):
    """The outcome for the model that `second` returns, after `first` has stored the prompt."""
    with started(bench.server.endpoint, first) as store:
        fill(first, store)
    return asked(bench, second())


def asked(bench, model):
    with started(bench.server.endpoint, model) as store:
        return outcome(*answer(model, store))


def fill_and_end(endpoint):
    model = load()
    with started(endpoint, model) as store:
        fill(model, store)


def after_another_process(bench, *packages):
    program = f"from changes.with_transformers import fill_and_end; fill_and_end({bench.server.endpoint!r})"
    path = os.pathsep.join([*map(str, packages), str(HERE), os.environ["PYTHONPATH"]])
    subprocess.run([sys.executable, "-c", program], env=os.environ | {"PYTHONPATH": path}, check=True, timeout=300)
    return asked(bench, load())


def harmless(bench):
    def other():
        model = load(attn_implementation="eager", use_cache=True, output_attentions=False)
        model.generation_config.max_new_tokens = 2048
        return model

    return restarted(bench, load(), other)


def quantization(bench):
    def quantized():
        with warnings.catch_warnings(action="ignore"):
            return torch.ao.quantization.quantize_dynamic(load(), {torch.nn.Linear}, inplace=True)

    return restarted(bench, load(), quantized)


def dummy(bench):
    config = AutoConfig.from_pretrained(SMALL)
    return restarted(bench, AutoModelForCausalLM.from_config(config, dtype=torch.float32).eval(), load)


def revision(bench):
    other = copy_of_small(bench.folder / "other")
    change_rows(other, IDS[0, 381:384].tolist())
    write_hub(bench.folder / "hub", "tests/small", {"main": SMALL, "v2": other})
    where = {"cache_dir": bench.folder / "hub", "local_files_only": True}
    return restarted(bench, load("tests/small", **where), lambda: load("tests/small", revision="v2", **where))


def rows(bench):
    folder = copy_of_small(bench.folder / "model")

    def changed():
        change_rows(folder, IDS[0, 381:384].tolist())
        return load(folder)

    return restarted(bench, load(folder), changed)


def untraceable(bench):
    def hooked():
        model = load()
        for layer in model.model.layers:
            layer.self_attn.v_proj.register_forward_hook(lambda module, args, output: -output)
        return model

    records = logging.handlers.BufferingHandler(1000)
    logging.getLogger("kvkeep").addHandler(records)
    try:
        found = restarted(bench, load(), hooked)
    finally:
        logging.getLogger("kvkeep").removeHandler(records)
    return WARNED if found == MISS and any(MISMATCH in each.getMessage() for each in records.buffer) else found


@torch.no_grad()
def update(model):
    for layer in model.model.layers:
        layer.self_attn.v_proj.weight.neg_()


def running(bench):
    model = load()
    with started(bench.server.endpoint, model) as store:
        fill(model, store)
        update(model)
        return outcome(*answer(model, store))


def reset(bench):
    """A request has its cache before the weights change, and computes and saves afterwards."""
    model = load()
    with started(bench.server.endpoint, model) as store:
        cache, _ = store.restore(IDS)
        update(model)
        out = model.generate(IDS, past_key_values=cache, **GREEDY)
        store.save(out.sequences, out.past_key_values)
    return asked(bench, load())


def with_adapter(bench, scale):
    """The versions of the adapter differ only in their scale."""
    folder = write_adapter(bench.folder / "adapter", 1)
    settings = folder / "adapter_config.json"
    settings.write_text(settings.read_text().replace('"lora_alpha": 8', f'"lora_alpha": {8 * scale}'))
    model = load()
    model.load_adapter(str(folder))
    return model.eval()


def reload(bench):
    from peft import PeftModel

    folder = bench.folder / "adapter"
    model = PeftModel.from_pretrained(load(), write_adapter(folder, 1))
    with started(bench.server.endpoint, model) as store:
        fill(model, store)
        model.load_adapter(write_adapter(folder, 2), "default")
        return outcome(*answer(model, store))


def image(bench):
    model = AutoModelForImageTextToText.from_pretrained(vision_model(bench.shared), dtype=torch.float32)
    ids = torch.tensor([prompt(2, 4) + [IMAGE_TOKEN] * 64 + prompt(3, 70)])
    first, second = torch.randn(2, 1, 3, 64, 64, generator=torch.Generator().manual_seed(1))
    with started(bench.server.endpoint, model) as store:
        fill(model, store, ids, pixel_values=first)
        return outcome(*answer(model, store, ids, pixel_values=second))


@torch.no_grad()
def fork(bench):
    model = load()
    context = multiprocessing.get_context("fork")
    prompts = [torch.tensor([prompt(seed, 1025)]) for seed in (1, 2)]
    results = context.Queue()
    together = context.Barrier(len(prompts))

    def work(ids, right):
        # The parent's threads of OpenMP do not exist here.
        torch.set_num_threads(1)
        store.namespace.ready(30)
        together.wait(60)
        for _ in range(FORKED_RESTORES):
            cache, tokens = store.restore(ids)
            results.put((tokens, int(model(ids[:, tokens:], past_key_values=cache).logits[0, -1].argmax()) == right))

    with started(bench.server.endpoint, model) as store:
        workers = []
        for ids in prompts:
            out = model(ids, logits_to_keep=1)
            assert store.save(ids, out.past_key_values) == 1024
            workers.append(context.Process(target=work, args=(ids, int(out.logits.argmax())), daemon=True))
        for worker in workers:
            worker.start()
        cached, are_right = zip(*(results.get(timeout=120) for _ in range(FORKED_RESTORES * len(workers))))
        for worker in workers:
            worker.join(30)
    return outcome(min(cached), all(are_right))


TRIALS = {
    "restart": after_another_process,
    "harmless": harmless,
    "upgrade": lambda bench: after_another_process(bench, released_package(bench.shared)),
    "yarn": lambda bench: restarted(bench, load(), lambda: load(rope_parameters=dict(YARN))),
    "dtype": lambda bench: restarted(bench, load(dtype=torch.bfloat16), load),
    "quantization": quantization,
    "dummy": dummy,
    "revision": revision,
    "rows": rows,
    "untraceable": untraceable,
    "running": running,
    "reset": reset,
    "adapter": lambda bench: restarted(bench, with_adapter(bench, 1), lambda: with_adapter(bench, 2)),
    "reload": reload,
    "image": image,
    "fork": fork,
}
"""There is no row for the attention backend, because KVKeep defines the order of the bytes: "harmless" changes it."""
