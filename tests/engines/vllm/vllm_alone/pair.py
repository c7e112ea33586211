"""An engine with KVKeep and one without, which get the same steps."""

import math
import uuid
from collections import Counter, defaultdict
from statistics import mean

import other_connectors
from harness import connector
from testbed.sequences import Violation

from . import generator, in_engine, kinds, options, rules
from .hit_rate import HitRate

_AMPLE_CACHE = 16 << 20


class _NoReference(Exception):
    """vLLM alone has failed."""


class Pair:
    def __init__(self, folder, server):
        self._folder = folder
        self._server = server
        self._kept = self._alone = self._configuration = None
        self.totals = Counter()

    def run(self, seed, kind, settings, steps):
        # Different seeds share no tokens, so only a repetition needs another namespace.
        if (kind, settings) != self._configuration or seed in self._seeds:
            self._start(kind, settings)
        elif self._role == "kv_consumer":
            self._restart()
        self._seeds.add(seed)
        self.totals["sequences"] += 1
        self._history = []
        self._by_tenant = defaultdict(list)
        self._note_reset()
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
        usual = {
            "max_model_len": generator.MAX_LENGTH,
            "skip_tokenizer_init": False,
            "kv_cache_memory_bytes": _AMPLE_CACHE,
        }
        self._kind = kind
        self._seeds = set()
        drawn = dict(settings)
        self._second = drawn.pop(generator.SECOND_STORE, None)
        while self._alone is None:
            self._arguments = usual | drawn | kinds.KINDS[kind][1]
            try:
                self._start_alone()
            except AssertionError as refusal:
                # vLLM alone decides which arguments go together.
                if not drawn:
                    raise
                words = str(refusal).rpartition("Error")[2].lower()
                del drawn[max(drawn, key=lambda name: mean(word in words for word in name.split("_")))]
        print(f"\n{kind}: {drawn}, second store: {self._second}")
        trusted = {"trusted_connectors": [other_connectors.NAME]} if self._second and self._second[1] else {}
        self._transfer = connector(self._server.endpoint, namespace=uuid.uuid4().hex, **in_engine.PATIENT | trusted)
        self._restarts = 0
        self._start_kept("kv_both")

    def _start_alone(self):
        """A connector changes how vLLM frees blocks, so both engines have the second store."""
        self._alone = kinds.start(self._kind, self._folder, self._second and self._with_second(), **self._arguments)

    def _with_second(self, *ours):
        is_first, _, policy = self._second
        connectors = [other_connectors.SECOND_STORE, *ours]
        return other_connectors.together(*(connectors if is_first else reversed(connectors)), policy=policy)

    def _start_kept(self, role):
        self._role = role
        self._voided_loads = 0
        self._hit_rate = HitRate(self._server)
        ours = self._transfer | {"kv_role": role}
        transfer = self._with_second(ours) if self._second else ours
        self._kept = kinds.start(self._kind, self._folder, transfer, **self._arguments)
        self._hit_rate.add(self._kept.first_answers)

    def _call_alone(self, *arguments):
        try:
            return self._alone.call(*arguments)
        except AssertionError as error:
            raise _NoReference(error) from None

    def _call_kept(self, *arguments):
        try:
            return self._kept.call(*arguments)
        except (AssertionError, EOFError) as error:
            rules.require(False, "no further failure", str(error)[-1500:])

    def _check_counters(self):
        counters = self._call_kept(in_engine.counters)
        failures = counters["errors"] + counters["load_failures"] - self._voided_loads
        rules.require(not failures, "no error of the connector", counters)
        self._hit_rate.check()

    def _restart(self, role="kv_both"):
        self._check_counters()
        self._kept.kill()
        self._start_kept(role)
        self._restarts += 1
        if "limit_mm_per_prompt" in self._arguments:
            # It must forget the ids of its images, too.
            self._alone.kill()
            self._start_alone()
        self._control("reset_prefix_cache", {})

    def _fault(self, drawn, place, row):
        """The request meets a faulty kernel, and returns after vLLM has lost its own cache."""
        request = generator.resolve(drawn, self._history)
        self._call_kept(in_engine.spoil_once, place, row)
        (answers,), _ = self._call_kept(in_engine.serve, [self._with_image_id(request)])
        self._record(request, answers)
        self._wipe()
        self._serve([drawn])

    def _second_load(self, drawn, order, interruption, text, is_together):
        """The second store fails a request, and a longer one shares its blocks. The latter returns after vLLM has lost
        its own cache. Their first answers can be wrong without KVKeep too, so they are not compared."""
        if not self._second:
            return
        if order["second_store"]["outcome"] == "lost" and not self._call_kept(in_engine.has_one_group):
            # With several groups, vLLM accepts only the failure of a whole asynchronous load.
            order = {"second_store": order["second_store"] | {"is_async": True}}
        request = generator.resolve(drawn, self._history)
        self._history.append((request, []))
        longer = {"follows": (-1, generator.MAX_PROMPT), "text": text, "params": drawn["params"]}
        failing = request | {"params": request["params"] | {"extra_args": {"kv_transfer_params": order}}}
        requests = [failing, generator.resolve(longer, self._history)]
        failures = self._call_kept(in_engine.counters)["load_failures"]
        for batch in [requests] if is_together else [requests[:1], requests[1:]]:
            how = interruption if batch[0] is failing else None
            call = (in_engine.serve, list(map(self._with_image_id, batch)), how, 2)
            try:
                served, _ = self._call_kept(*call)
            except Violation:
                # A load that the second store loses can end vLLM alone too.
                self._call_alone(*call)
                raise
            for each, answers in zip(batch, served, strict=True):
                self._record(each, answers, is_interrupted=True)
        if is_together:
            # vLLM discards a load that continues the blocks which the second store has lost.
            self._voided_loads += self._call_kept(in_engine.counters)["load_failures"] - failures
        self._wipe()
        self._serve([longer])

    def _wipe(self):
        self._call_kept(in_engine.wipe)
        self._alone.call(in_engine.wipe)
        self._note_reset()

    def _note_reset(self):
        self._since_reset = defaultdict(list)
        self._is_reordered = False

    def _with_image_id(self, request):
        """A counted id means the other image after each restart."""
        if "mm_features" not in request:
            return request
        colour, naming, for_processor = request["mm_features"]
        number = (options.REQUEST["mm_features"].index(colour) + self._restarts) % 2
        ids = {"unique": str(uuid.uuid5(uuid.NAMESPACE_OID, colour)), "counted": f"image-{number}"}
        return request | {"mm_features": (colour, ids.get(naming), for_processor)}

    def _record(self, request, answers, is_interrupted=False):
        limit = generator.transfer_params(request).get("max_offload_tokens", math.inf)
        for answer in answers:
            answer.may_store = 0 if self._role == "kv_consumer" else limit
        self._by_tenant[request.get("cache_salt")] += answers
        self._since_reset[request.get("cache_salt")] += answers
        self._hit_rate.add(answers, is_interrupted)

    def _control(self, *call):
        alone = self._alone.call(in_engine.control, *call)
        kept = self._call_kept(in_engine.control, *call)
        rules.require(kept == alone, "no further failure", call, kept, alone)
        if call[0] == "reset_prefix_cache" and kept is True:
            self._note_reset()

    def _interrupt(self, drawn, how, steps):
        self._serve([drawn], how, steps)

    def _serve(self, drawn, how=None, steps=0):
        requests = [generator.resolve(each, self._history) for each in drawn]
        sent = list(map(self._with_image_id, requests))
        alone, theirs = self._call_alone(in_engine.serve, sent, how, max(1, steps))
        # A load takes steps, so the interruption comes at the same token. An early one follows the first step in both
        # engines, and meets the load.
        interruption = (how, 1, theirs[0] if steps else 0) if theirs else ()
        kept, ours = self._call_kept(in_engine.serve, sent, *interruption)
        if theirs and not ours and how != "abort":
            self._control(*how)
        rules.require(not ours or not isinstance(ours[1], str) or ours[1] == theirs[1], "no further failure", ours)
        if ours and ours[1] != theirs[1]:
            self._control(*how)
        self._compare(requests, kept, alone, theirs and how)

    def _compare(self, requests, kept, alone, interruption):
        is_cut = bool(interruption) and _aborts(interruption)
        rounding = rules.ROUNDING[self._arguments.get("dtype", "float32")]
        pairs = []
        skipped = 0
        displaced = 0
        batch = [answer for answers in kept for answer in answers]
        self._is_reordered |= len(batch) > 1 and any(answer.loaded for answer in batch)
        for request, answers in zip(requests, kept, strict=True):
            self._record(request, answers, bool(interruption))
            self._history.append((request, answers[0].tokens))
        for request, answers, references in zip(requests, kept, alone, strict=True):
            rules.true_cached_tokens(answers)
            for ours, theirs in zip(answers, references, strict=True):
                others = [each for each in self._by_tenant[request.get("cache_salt")] if each is not ours]
                rules.within_limits(ours, generator.transfer_params(request), others)
                rules.own_hit(ours, [each.prompt + each.tokens for each in others])
                self.totals["same answers" if rules.same_output(ours, theirs, rounding, is_cut) else "parted"] += 1
                self.totals["longer hits"] += ours.cached > theirs.cached
                self.totals[theirs.end] += 1
                self.totals["loaded"] += ours.loaded
                self.totals.update(steps=len(ours.spans), computed=ours.computed, computed_alone=theirs.computed)
                pairs.append((ours, theirs))
                ours.branch_alone = theirs.branch
                earlier = self._since_reset[request.get("cache_salt")]
                shifted = rules.shifted_checkpoint(ours, theirs, others, self._interval_of_states())
                if not self._limits_loads_of_checkpoints(request):
                    earlier = [each for each in earlier if each.branch_alone == theirs.cached]
                skipped += shifted or rules.skipped_checkpoint(ours, theirs, earlier)
                if self._is_reordered and self._arguments["kv_cache_memory_bytes"] < _AMPLE_CACHE:
                    displaced += rules.displaced_blocks(ours, theirs, batch, _may_load(request))
        self.totals["behind skipped checkpoints"] += skipped
        self.totals["displaced"] += displaced
        is_whole = not interruption and all(ours.tokens == theirs.tokens for ours, theirs in pairs)
        rules.no_more_work(pairs, is_whole and not any(map(self._drafts_by_chance, requests)), skipped + displaced)

    def _interval_of_states(self):
        has_states = "mamba_cache_mode" in self._arguments
        return self._arguments.get("prefix_cache_retention_interval") if has_states else None

    def _drafts_by_chance(self, request):
        """For a prompt of embeddings, vLLM seeks n-grams in the token ids that an earlier request has left in its row."""
        return "speculative_config" in self._arguments and "prompt_embeds" in request

    def _limits_loads_of_checkpoints(self, request):
        return _limits_loads(request) and kinds.KINDS[self._kind][0] not in ("llama", "vision")


def _limits_loads(request):
    return bool(generator.transfer_params(request).keys() & {"kv_load_tiers", "max_load_tokens"})


def _may_load(request):
    """The connector does not share a request whose image has an id that is not unique."""
    return not _limits_loads(request) and "counted" not in request.get("mm_features", ())


def _aborts(interruption):
    return interruption == "abort" or (interruption[0] == "sleep" and interruption[1].get("mode") != "keep")
