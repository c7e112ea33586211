"""What runs inside of an engine. Functions with the argument `llm` are for `QuickEngine.call`."""

import contextlib
import copy
import dataclasses
import inspect
import itertools
import math
import time
from pathlib import Path
from unittest import mock

from harness import BLOCK, VOCABULARY, prompt

_SECONDS = 120
PATIENT = {f"max_{call}_seconds": 60 for call in ("lookup", "load", "save")} | {"always_load": True}
_names = map(str, itertools.count())


@dataclasses.dataclass
class Answer:
    """What happened to one of the scheduler's requests."""

    prompt: list = dataclasses.field(default_factory=list)
    spans: list = dataclasses.field(default_factory=list)
    """The tokens that each step has computed."""
    reported: int | None = None
    """The cached tokens that the client was told."""
    tokens: list = dataclasses.field(default_factory=list)
    logprobs: list = dataclasses.field(default_factory=list)
    """Those of the likeliest tokens at each position."""
    values: list = dataclasses.field(default_factory=list)
    """The pooled output, or the logprobs of the prompt."""
    end: str | None = None
    was_preempted: bool = False
    loads: list = dataclasses.field(default_factory=list)
    """The tokens that vLLM took from its connector each time that it admitted the request."""
    may_store: float = math.inf
    """The tokens that its role and its limits allow it to save."""
    branch: int = 0
    """Where vLLM saw its prompt leave the cached ones, and made a checkpoint."""
    branch_alone: int = 0
    """The same in the engine without KVKeep."""

    @property
    def loaded(self):
        return self.loads[0] if self.loads else 0

    @property
    def cached(self):
        return self.spans[0][0] if self.spans else 0

    @property
    def computed(self):
        return sum(end - start for start, end in self.spans)

    @property
    def pooled_twice(self):
        """The tokens whose values vLLM returns twice: a pooling model keeps those from before a preemption."""
        return self.computed - (self.position - self.cached) if self.was_preempted and not self.tokens else 0

    @property
    def position(self):
        return self.spans[-1][1] if self.spans else 0


def wait_for_the_server():
    """Makes each call end in the step that began it, so that a seed repeats. test_pace.py has the races."""
    import kvkeep
    from kvkeep.connectors.vllm import lookups, scheduler
    from kvkeep.connectors.vllm.lookups import Lookups
    from kvkeep.connectors.vllm.sharing import Sharing
    from kvkeep.connectors.vllm.worker import LOADS, SAVES, WorkerSide

    admit = Sharing.admit
    ask = Lookups.ask
    results = WorkerSide.results
    client = kvkeep.Client

    def admit_and_wait(sharing, request):
        """A digest that arrived between two requests would let the second one be looked up, and computed, first."""
        share = admit(sharing, request)
        while share.media.is_pending or (share.adapter and sharing._adapters.is_worth_waiting(share.adapter)):
            time.sleep(0.001)
        return share

    def ask_and_wait(lookups, request_id, *arguments):
        is_asked = ask(lookups, request_id, *arguments)
        while lookups._asked:
            lookups.poll(idle=True)
        return is_asked

    def wait_for_results(worker, *arguments):
        while worker._gets:
            worker._collect_gets(worker._wait(LOADS, True))
        while worker._puts:
            worker._collect_puts(worker._wait(SAVES, True))
        return results(worker, *arguments)

    Sharing.admit = admit_and_wait
    Lookups.ask = ask_and_wait
    WorkerSide.results = wait_for_results
    # Clocks would decide in which step a lookup begins, and for how many steps a request waits for an idle session.
    scheduler._ASKING_SECONDS = math.inf
    lookups.REFRESH = math.inf
    lookups.ANSWER_KEPT = 60
    lookups.Recalls.begin = lambda *_: None
    kvkeep.Client = lambda *arguments, **more: client(*arguments, **more | {"liveness_timeout": 60})


def _scheduler(llm):
    return llm.llm_engine.engine_core.engine_core.scheduler


def _ours(connector):
    """Returns KVKeep's connector, which can be one of several, or None."""
    return next((each for each in getattr(connector, "_connectors", [connector]) if hasattr(each, "_side")), None)


def warm_up(llm):
    """Lets the connector compare its probe. Returns the answers."""
    from vllm.distributed.kv_transfer import get_kv_transfer_group

    if (connector := _ours(_scheduler(llm).connector)) and connector._side:
        assert all(each._side._binding.wait(_SECONDS) for each in (connector, _ours(get_kv_transfer_group())))
        return serve(llm, [{"tokens": prompt(0, _scheduler(llm).block_size + BLOCK)}])[0][0]
    return []


def block_tokens(llm):
    return _scheduler(llm).block_size


def has_one_group(llm):
    return len(_scheduler(llm).kv_cache_config.kv_cache_groups) == 1


def counters(llm):
    serve(llm, [{"tokens": prompt(0, 2)}])
    ours = (each for each in llm.get_metrics() if each.name.startswith("vllm:kvkeep_") and hasattr(each, "value"))
    return {each.name.removeprefix("vllm:kvkeep_"): each.value for each in ours}


def load_too_little(llm):
    """Leaves out a window or a state."""
    from kvkeep.connectors.vllm.layout import Shape

    right = Shape.ids_to_load

    def wrong(shape, *arguments):
        ids = list(right(shape, *arguments))
        lane = next(lane for lane, (index, _) in enumerate(shape.lanes) if shape.groups[index].rule != "all")
        ids[lane] = [-1] * len(ids[lane])
        return tuple(ids)

    Shape.ids_to_load = wrong


def spoil_once(llm, place, row):
    """Puts NaN into one row of the next forward pass, at the "input" or the "output" of the first layer."""

    def spoil(module, inputs, output):
        rows = output[0] if isinstance(output, tuple) else output
        rows[row % len(rows)] = math.nan
        handle.remove()

    (model,) = llm.apply_model(lambda model: getattr(model, "language_model", model))
    layer = model.model.layers[0]
    norm = getattr(layer, "input_layernorm", None) or layer.operator_norm
    handle = (norm if place == "input" else layer).register_forward_hook(spoil)


def wipe(llm):
    """Clears the KV cache and its memory, as a restart does."""
    import torch

    assert llm.reset_prefix_cache()
    for layer in llm.llm_engine.vllm_config.compilation_config.static_forward_context.values():
        cache = getattr(layer, "kv_cache", ())
        for tensor in [cache] if isinstance(cache, torch.Tensor) else cache:
            tensor.untyped_storage().fill_(0)


def logprobs_of_transformers(llm, tokens):
    import torch
    from transformers import AutoModelForCausalLM

    model = AutoModelForCausalLM.from_pretrained(llm.model_config.model, dtype=torch.float32)
    # vLLM ignores the head of LFM2.
    model.lm_head.weight = model.get_input_embeddings().weight
    return dict(enumerate(model(torch.tensor([tokens])).logits[0, -1].log_softmax(-1).tolist()))


def lists(llm):
    """Returns the names in vLLM's own lists."""
    from vllm import EngineArgs, PoolingParams, SamplingParams, tasks
    from vllm.v1.engine import EngineCoreRequest

    found = {each.__name__: each.__struct_fields__ for each in (SamplingParams, PoolingParams, EngineCoreRequest)}
    found["EngineArgs"] = [field.name for field in dataclasses.fields(EngineArgs)]
    found["tasks"] = tasks.GENERATION_TASKS + tasks.POOLING_TASKS
    found["LLM"] = [name for name, _ in inspect.getmembers(type(llm), callable)]
    return {name: {each for each in names if not each.startswith("_")} for name, names in found.items()}


def control(llm, method, arguments):
    """Returns the result or the error."""
    try:
        result = getattr(llm, method)(**arguments)
    except RuntimeError as error:
        result = repr(error)
    if method == "sleep":
        llm.wake_up()
    return result


def serve(llm, requests, interruption=None, steps=0, position=0):
    """Adds the requests at once, and returns the answers of each. `interruption` is "abort" or the arguments of
    `control`, and comes after so many `steps` and tokens. Its position and its result are returned too."""
    engine = llm.llm_engine
    scheduler = _scheduler(llm)
    by_client = {}
    by_id = {}
    interrupted = None
    for request, name in zip(requests, _names, strict=False):
        known = set(scheduler.requests)
        try:
            _add(llm, name, **copy.deepcopy(request))
        except Exception as error:  # noqa: BLE001 (both engines must refuse alike)
            by_client[name] = [Answer(end=f"refused: {error!r}")]
            continue
        new = {key: each for key, each in scheduler.requests.items() if key not in known and "probe" not in key}
        by_id |= {key: Answer(list(each.prompt_token_ids or request["tokens"])) for key, each in new.items()}
        by_client[name] = [by_id[key] for key in new]
    until = time.monotonic() + _SECONDS
    with _recording(scheduler, by_id), _recording_loads(_ours(scheduler.connector), by_id):
        while scheduler.has_requests() or engine.engine_core.engine_core.batch_queue:
            assert time.monotonic() < until, f"the engine is stuck with {list(scheduler.requests)}"
            reached = max((answer.position for answer in by_id.values()), default=0)
            is_due = steps <= 0 and reached >= position and scheduler.has_unfinished_requests()
            if interruption == "abort" and is_due and not interrupted:
                interrupted = reached, engine.abort_request(list(by_client))
            elif interruption and is_due and not interrupted:
                interrupted = reached, control(llm, *interruption)
            for output in engine.step():
                for answer in by_client.get(output.request_id, ()):
                    answer.reported = output.num_cached_tokens
            steps -= 1
    return list(by_client.values()), interrupted


def _recording_loads(connector, answers):
    if connector is None:
        return contextlib.nullcontext()
    allocated = connector.update_state_after_alloc

    def record(request, blocks, tokens):
        if request.request_id in answers:
            answers[request.request_id].loads.append(tokens)
        return allocated(request, blocks, tokens)

    return mock.patch.object(connector, "update_state_after_alloc", record)


def _recording(scheduler, answers):
    schedule = scheduler.schedule
    update = scheduler.update_from_output

    def record_spans(*arguments, **more):
        step = schedule(*arguments, **more)
        for key in step.num_scheduled_tokens.keys() & answers.keys():
            end = scheduler.requests[key].num_computed_tokens
            answers[key].was_preempted = scheduler.requests[key].num_preemptions > 0
            answers[key].branch = scheduler.requests[key].shared_prefix_boundary
            answers[key].spans.append((end - step.num_scheduled_tokens[key], end))
        return step

    def record_outputs(*arguments):
        batches = update(*arguments)
        for output in (each for batch in batches.values() for each in batch.outputs if each.request_id in answers):
            answer = answers[output.request_id]
            likely = output.new_logprobs
            answer.tokens += output.new_token_ids
            answer.end = None if output.finish_reason is None else str(output.finish_reason)
            for ids, values in zip(likely[0].tolist(), likely[1].tolist(), strict=True) if likely else ():
                answer.logprobs.append(dict(zip(ids, values, strict=True)))
            if output.pooling_output is not None:
                answer.values = output.pooling_output.flatten().tolist()
            elif output.new_prompt_logprobs_tensors is not None:
                answer.values = output.new_prompt_logprobs_tensors.logprobs[:, 0].tolist()
        return batches

    return mock.patch.multiple(scheduler, schedule=record_spans, update_from_output=record_outputs)


def _add(llm, name, tokens, params=None, resumable=0, lora_request=0, priority=0, session_id=None, **inputs):
    """The keywords are fields of `EngineCoreRequest`, with the values of `options.REQUEST`."""
    from vllm.lora.request import LoRARequest

    engine = llm.llm_engine
    params = _params(llm, params or {})
    more = {"priority": priority, "session_id": session_id}
    if lora_request:
        path = Path(llm.model_config.model).with_name(f"adapter-{lora_request}")
        more["lora_request"] = LoRARequest(path.name, lora_request, str(path))
    if not resumable:
        engine.add_request(name, _prompt(llm, tokens, **inputs), params, **more)
        return
    # Only the asynchronous front end streams inputs. It sends these requests.
    pieces = [(tokens, None, True), (tokens[-resumable:], inputs.get("later_image"), True), ([0], None, False)]
    for piece, image, is_open in pieces:
        given = (name, _prompt(llm, piece, inputs.get("cache_salt"), image), params, engine.get_supported_tasks())
        engine.engine_core.add_request(engine.input_processor.process_inputs(*given, resumable=is_open, **more))


def _params(llm, given):
    from vllm import PoolingParams, sampling_params

    if llm.model_config.runner_type == "pooling":
        return PoolingParams(**{"task": llm.model_config.pooler_config.task or "embed"} | given)
    if detection := given.get("repetition_detection"):
        given["repetition_detection"] = sampling_params.RepetitionDetectionParams(**detection)
    return sampling_params.SamplingParams(**{"temperature": 0.0, "max_tokens": 1, "seed": 1, "logprobs": 5} | given)


def _prompt(llm, tokens, cache_salt=None, mm_features=None, prompt_embeds=0, prompt_is_token_ids=0):
    import torch
    from changes.in_vllm import IMAGE_AT
    from changes.variants import IMAGE_TOKEN
    from PIL import Image

    given = {"prompt_token_ids": tokens} | ({"cache_salt": cache_salt} if cache_salt else {})
    if mm_features:
        colour, image_id, given["mm_processor_kwargs"] = mm_features
        tokens.insert(IMAGE_AT, IMAGE_TOKEN)
        given["multi_modal_data"] = {"image": Image.new("RGB", (64, 64), colour)}
        given["multi_modal_uuids"] = {"image": [image_id]}
    elif prompt_embeds:
        model = llm.model_config
        numbers = torch.Generator().manual_seed(prompt_embeds)
        given["prompt_embeds"] = torch.randn(VOCABULARY, model.get_hidden_size(), generator=numbers)[tokens].to(
            model.dtype
        )
        if prompt_is_token_ids:
            given["prompt_is_token_ids"] = [at < prompt_is_token_ids for at in range(len(tokens))]
        else:
            del given["prompt_token_ids"]
    return given
