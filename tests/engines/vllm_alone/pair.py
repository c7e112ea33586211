"""An engine with KVKeep and one without, which get the same steps."""

import uuid
from collections import Counter, defaultdict
from statistics import mean

from harness import connector

from . import generator, in_engine, kinds, rules


class _NoReference(Exception):
    """vLLM alone has failed."""


class Pair:
    def __init__(self, folder, server):
        self._folder, self._server = folder, server
        self._kept = self._alone = self._configuration = None
        self.totals = Counter()

    def run(self, seed, kind, settings, steps):
        # Different seeds share no tokens, so only a repetition needs another namespace.
        if (kind, settings) != self._configuration or seed in self._seeds:
            self._start(kind, settings)
        self._seeds.add(seed)
        self.totals["sequences"] += 1
        self._history, self._by_tenant = [], defaultdict(list)
        self._configuration = None
        for action, *arguments in [("control", "reset_prefix_cache", {}), *steps]:
            try:
                getattr(self, f"_{action}")(*arguments)
            except _NoReference as error:
                print(f"\nseed {seed} ends vLLM alone: {str(error).splitlines()[-3]}")
                self.totals["ended vLLM alone"] += 1
                return
            self.totals[action] += 1
        self._check_counters()
        self._configuration = (kind, settings)

    def close(self):
        for engine in filter(None, (self._kept, self._alone)):
            engine.kill()
        self._kept = self._alone = None

    def _start(self, kind, settings):
        self.close()
        usual = {"max_model_len": generator.MAX_LENGTH, "skip_tokenizer_init": False, "kv_cache_memory_bytes": 16 << 20}
        self._kind, self._seeds, drawn = kind, set(), dict(settings)
        while self._alone is None:
            self._arguments = usual | drawn | kinds.KINDS[kind][1]
            try:
                self._alone = kinds.start(kind, self._folder, **self._arguments)
            except AssertionError as refusal:
                # vLLM alone decides which arguments go together.
                if not drawn:
                    raise
                words = str(refusal).rpartition("Error")[2].lower()
                del drawn[max(drawn, key=lambda name: mean(word in words for word in name.split("_")))]
        print(f"\n{kind}: {drawn}")
        self._transfer = connector(self._server.endpoint, namespace=uuid.uuid4().hex, **in_engine.PATIENT)
        self._kept = kinds.start(kind, self._folder, self._transfer, **self._arguments)

    def _call_kept(self, *arguments):
        try:
            return self._kept.call(*arguments)
        except (AssertionError, EOFError) as error:
            rules.require(False, "no further failure", str(error)[-1500:])

    def _check_counters(self):
        counters = self._call_kept(in_engine.counters)
        rules.require(not counters["errors"] and not counters["load_failures"], "no error of the connector", counters)

    def _restart(self):
        self._check_counters()
        self._kept.kill()
        self._kept = kinds.start(self._kind, self._folder, self._transfer, **self._arguments)
        self._control("reset_prefix_cache", {})

    def _control(self, *call):
        alone, kept = self._alone.call(in_engine.control, *call), self._call_kept(in_engine.control, *call)
        rules.require(kept == alone, "no further failure", call, kept, alone)

    def _interrupt(self, drawn, how, steps):
        self._serve([drawn], how, steps)

    def _serve(self, drawn, how=None, steps=0):
        requests = [generator.resolve(each, self._history) for each in drawn]
        try:
            alone, theirs = self._alone.call(in_engine.serve, requests, how, steps)
        except AssertionError as error:
            raise _NoReference(error) from None
        # A load takes steps, so the interruption comes at the same token. An early one meets the load.
        kept, ours = self._call_kept(in_engine.serve, requests, *((how, 1, theirs[0]) if theirs else ()))
        if theirs and not ours and how != "abort":
            self._control(*how)
        rules.require(not ours or not isinstance(ours[1], str) or ours[1] == theirs[1], "no further failure", ours)
        if ours and ours[1] != theirs[1]:
            self._control(*how)
        self._compare(requests, kept, alone, theirs and how)

    def _compare(self, requests, kept, alone, interruption):
        is_cut = bool(interruption) and _aborts(interruption)
        rounding, pairs = rules.ROUNDING[self._arguments.get("dtype", "float32")], []
        for request, answers in zip(requests, kept, strict=True):
            self._by_tenant[request.get("cache_salt")] += answers
            self._history.append((request, answers[0].tokens))
        for request, answers, references in zip(requests, kept, alone, strict=True):
            rules.true_cached_tokens(answers)
            for ours, theirs in zip(answers, references, strict=True):
                others = (each for each in self._by_tenant[request.get("cache_salt")] if each is not ours)
                rules.own_hit(ours, [each.prompt + each.tokens for each in others])
                self.totals["same answers" if rules.same_output(ours, theirs, rounding, is_cut) else "parted"] += 1
                self.totals["longer hits"] += ours.cached > theirs.cached
                self.totals[theirs.end] += 1
                self.totals.update(steps=len(ours.spans), computed=ours.computed, computed_alone=theirs.computed)
                pairs.append((ours, theirs))
        rules.no_more_work(pairs, not interruption and all(ours.tokens == theirs.tokens for ours, theirs in pairs))


def _aborts(interruption):
    return interruption == "abort" or (interruption[0] == "sleep" and interruption[1].get("mode") != "keep")
