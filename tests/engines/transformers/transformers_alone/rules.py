"""Runs a sequence with a store and alone, and raises a `Violation` for the first broken guarantee.

The reference for tokens is the call without a cache. The reference for work is a program that keeps the caches of
transformers itself, and passes as many tokens as are cached, whenever that gives the right answer.
"""

import copy
import dataclasses
import itertools
import os
from collections import defaultdict

import torch
from kvkeep.connectors.transformers import PrefixStore, Unsupported
from testbed.sequences import Violation

from . import engine, generator, models, options

_RUNS = itertools.count()
_DEFAULTS = {"model": "rope", "block_tokens": 8, "store_of": "model", "session": False}
_CONTINUING = ("forward the rest", "forward in parts")
_PATIENT = {"deadline": 120, "liveness_timeout": 120, "lease_seconds": 120}


@torch.no_grad()
def run(server, counts, settings, steps):
    sequence = _Sequence(server, counts, **_DEFAULTS | dict(settings))
    chosen = {}
    try:
        for step in steps:
            if isinstance(step, generator.Option):
                chosen[step.name] = step.value
            elif isinstance(step, generator.Request):
                sequence.request(step, chosen)
                chosen = {}
            else:
                sequence.event(step)
    finally:
        sequence.close()


def _common(a, b):
    return len(os.path.commonprefix([a, b]))


def _named(ids, image):
    return [-1 - image if token == models.IMAGE else token for token in ids]


def _right_tokens(cache, reference):
    """Returns the number of leading tokens that all layers and rows of a cache share with the reference."""
    count = min(layer.get_seq_length() for layer in cache.layers + reference.layers)
    for a, b in zip(cache.layers, reference.layers, strict=True):
        for x, y in ((a.keys, b.keys), (a.values, b.values)):
            if count:
                count = int(((x[:, :, :count] - y[:, :, :count]).abs().amax((0, 1, 3)) < 2e-3).cumprod(0).sum())
    return count


def _can_agree_by_chance(call, cold, cached):
    """transformers uses a cache even if an option would alter it. That goes unnoticed without logits, in a run of one
    token, or if the last cached tokens are the masked ones."""
    if options.MAY_ALTER_THE_CACHE.isdisjoint(call.options) and call.options.get("use_cache", True):
        return False
    return cold.logits is None or len(set(call.rows[0][:cached])) <= 2 or cold.masked[:, :cached].any()


class _Sequence:
    def __init__(self, server, counts, model, block_tokens, store_of, session):
        self._server = server
        self._counts = counts
        self._kind = model
        self._block = block_tokens
        self._kept, self._alone = engine.pair(model)
        # A store of a configuration refuses M-RoPE.
        self._sees_model = store_of == "model" or model == "m-rope"
        self._name = f"run-{next(_RUNS)}"
        self._has_session = session
        self._stores = {}
        self._last = {}
        self._conversations = []
        self._saved = defaultdict(list)

    def close(self):
        while self._stores:
            self._stores.popitem()[1].close()
        self._last.clear()

    def event(self, name):
        self._counts[name] += 1
        if name == "sleep":
            # As when the weights leave the GPU and return.
            self._kept.model.double().float()
            self._last.clear()
            return
        self.close()
        if name == "restart server":
            self._server.stop()
            self._server.start()

    def _store(self, tenant):
        if tenant not in self._stores:
            given = self._kept.model
            how = {"salt": f"{self._name}-{tenant}", "block_tokens": self._block} | _PATIENT
            if not self._sees_model:
                given = self._kept.plain.config
                how = how | {"weights_id": self._kind, "dtype": torch.float32}
            self._stores[tenant] = PrefixStore(given, self._server.endpoint, **how)
            assert self._stores[tenant].namespace.ready(120)
        return self._stores[tenant]

    def _call(self, request, chosen, image):
        is_pipeline = "pipeline" in request.call
        kind = request.call
        # A caller that leaves out the cached tokens must not pad before them.
        if kind in _CONTINUING and request.batch:
            request = request._replace(batch="same length")
        rows = generator.rows_of(request, self._conversations, models.reads_images(self._kind) and not is_pipeline)
        if is_pipeline:
            rows = models.tokenizer()(models.tokenizer().decode(rows)).input_ids
        ids = torch.tensor([[models.PAD] * (max(map(len, rows)) - len(row)) + row for row in rows])
        inputs = models.processed(self._kind, ids, image)
        if request.batch == "padded":
            inputs["attention_mask"] = (ids != models.PAD).long()
        table = generator.options_of(kind)
        given = {name: table[name][n % len(table[name])] for name, n in chosen.items() if name in table}
        if self._kind == "m-rope" and "pixel_values" in inputs:
            # Plain positions are not those of an image.
            given.pop("position_ids", None)
        return engine.Call(kind, rows, inputs, given)

    def request(self, request, chosen):
        tenant = request.tenant
        image = int(request.seed % 8 == 0)
        store = self._store(tenant)
        call = self._call(request, chosen, image)
        ids = call.rows[0]
        fed = call
        cached = 0
        is_forward = call.kind.startswith("forward")
        is_own = request.cache == "own" and self._sees_model and call.kind == "forward all"
        if is_own:
            cache = self._kept.empty_cache()
        elif request.cache == "of the last request" and tenant in self._last and not is_forward:
            cache, held = self._last[tenant]
            cached = self._resumable(ids, min(_common(held, _named(ids, image)), len(ids) - 1), with_media=True)
        else:
            shared = ids[: _common(ids, call.rows[-1]) + 1] if is_forward else ids
            cache, cached = self._restore(tenant, shared, image)
            cache = copy.deepcopy(cache) if request.cache == "copy" else cache
            if models.IMAGE in ids[:cached]:
                fed = dataclasses.replace(call, inputs=store.remaining_inputs(call.inputs, cached))
        got = self._kept.run(fed, cache, cached, request.cancel)
        if isinstance(got.error, Unsupported) and "without remaining_inputs" in str(got.error) and fed is not call:
            self._counts["asked for the images"] += 1
            got = self._kept.run(call, cache, cached, request.cancel)
        if isinstance(got.error, engine.Cancelled):
            self._counts["cancelled"] += 1
        else:
            self._compare(call, fed, got, cached, image)
        answer = []
        if call.kind == "generate" and not got.error and got.answer[0][: len(ids)] == ids:
            answer = list(itertools.takewhile(models.TEXT.__contains__, got.answer[0][len(ids) :]))
        self._conversations.append((ids, answer))
        if isinstance(got.error, Exception) or (is_own and (got.error or request.batch)):
            self._last.pop(tenant, None)
            return
        held = self._save(tenant, call, answer, cache, image, is_complete=not got.error)
        if not is_own:
            self._last[tenant] = cache, held

    def _resumable(self, ids, tokens, with_media=False):
        """transformers takes an image whole, and with M-RoPE only at the start of a sequence."""
        if models.IMAGE not in ids or (tokens >= ids.index(models.IMAGE) + models.IMAGE_TOKENS and not with_media):
            return tokens
        return 0 if self._kind == "m-rope" else min(tokens, ids.index(models.IMAGE))

    def _whole(self, tokens):
        return tokens // self._block * self._block

    def _inputs(self, ids, image):
        return models.processed(self._kind, torch.tensor([ids]), image)

    def _restore(self, tenant, ids, image):
        cache, tokens = self._stores[tenant].restore(ids, inputs=self._inputs(ids, image))
        candidates = [(_common(each, _named(ids[:-1], image)), reference) for each, reference in self._saved[tenant]]
        saved, reference = max(candidates, key=lambda candidate: candidate[0], default=(0, cache))
        if tokens != (due := self._whole(self._resumable(ids, self._whole(saved)))):
            raise Violation("hits", f"{tokens} tokens were restored, but this tenant has saved {due}")
        right = _right_tokens(cache, reference)
        if not tokens == cache.get_seq_length() == right:
            raise Violation("cached tokens", f"{right} of {tokens} restored tokens are right")
        self._counts.update({"restores": 1, "hits": tokens > 0})
        return cache, tokens

    def _compare(self, call, fed, got, cached, image):
        def with_own_cache(tokens):
            cache = self._alone.cache_of(call.rows[0][:tokens], image)
            if call.kind in _CONTINUING:
                cache.batch_repeat_interleave(len(call.rows))
            return self._alone.run(fed if tokens else call, cache, tokens)

        cold = self._alone.run(call)
        if cold.error:
            self._counts["invalid"] += 1
            return
        if got.error:
            # transformers rejects some calls whatever the cache, such as those with `cache_implementation`.
            if repr(with_own_cache(0).error) != repr(got.error):
                raise Violation("failure", repr(got.error)) from got.error
            self._counts["takes no cache"] += 1
            return
        if not got.agrees_with(cold):
            # 5.19 leaves images out of a chunked prefill.
            if models.IMAGE in call.rows[0] and "prefill_chunk_size" in call.options:
                cold = self._alone.run(dataclasses.replace(call, options=call.options | {"prefill_chunk_size": None}))
            # While Falcon returns attentions, the tokens of one pass attend to later ones.
            elif self._kind == "multi-query" and "output_attentions" in call.options and call.kind in _CONTINUING:
                cold = with_own_cache(cached)
        if not got.agrees_with(cold):
            raise Violation("tokens", f"with {cached} cached, {got.answer} instead of {cold.answer}, or other logits")
        least = cold.computed
        if cached and got.computed > least - cached and not _can_agree_by_chance(call, cold, cached):
            own = with_own_cache(cached)
            least = min(least, own.computed) if own.agrees_with(cold) else least
        if got.computed > least:
            raise Violation("work", f"with {cached} cached, {got.computed} tokens were computed instead of {least}")
        self._counts.update({"compared": 1, "cheaper": got.computed < cold.computed})
        self._counts.update(list(call.options) if cached else [])

    def _save(self, tenant, call, answer, cache, image, is_complete):
        """Returns the tokens that were saved."""
        ids = call.rows[0]
        # The server has no NVMe tier for its token ids, and that failure must cost no block.
        session = f"{self._name}-{tenant}" if self._has_session else ""
        named = ids + answer
        try:
            tokens = self._stores[tenant].save(named, cache, inputs=self._inputs(ids, image), session=session)
        except Exception as error:
            raise Violation("failure of save", repr(error)) from error
        right = _right_tokens(cache, reference := self._alone.cache_of(named, image))
        if tokens > right:
            raise Violation("cached tokens", f"{right} of {tokens} saved tokens are right")
        is_plain = options.MAY_ALTER_THE_CACHE.isdisjoint(call.options)
        if is_complete and is_plain and tokens < self._whole(min(right, len(ids))):
            raise Violation("saves", f"{tokens} tokens were saved, but {right} are right")
        self._saved[tenant].append((held := _named(named[:tokens], image), reference))
        return held
