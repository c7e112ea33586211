"""What must hold for each reply of the gateway. Every exemption gives its reason in the engine."""

import itertools
import math
from os.path import commonprefix

from programs import LLAMA_BUILD
from testbed.sequences import Violation

from . import flags

MORE_WORK = "computes more than the engine alone"
STORED_MISS = "misses what is stored"
BLOCK = 32
CHECKPOINT_SPACING = 68
STATE_SPACING = 260
CUT_WINDOW_DISTANCE = 0.005
"""A window that lacks a few tokens changes an answer by less than the tolerance."""
IS_OLDEST = LLAMA_BUILD == "oldest"


def shared(*prompts):
    return len(commonprefix(prompts))


def tolerance(turn):
    """Returns how far other batches move a log probability by rounding, which flash attention does in 16 bits."""
    if is_recurrent(turn):
        return 0.02
    is_exact = turn.settings.get("--flash-attn") == "off" and not {"q8_0", "bf16"} & set(flags.words(turn.settings))
    return 0.04 if is_exact else 0.12


def distance(choice, right):
    """Returns the largest change of a log probability, up to the first token that differs."""
    changes = [0]
    length = shared(choice.tokens, right.tokens) + 1
    for ours, theirs in zip(choice.logprobs[:length], right.logprobs, strict=False):
        if ours and theirs:
            # A token that one list lacks is at most as likely as the last one in that list.
            changes += [
                abs(a[token] - b.get(token, min(a[token], *b.values())))
                for a, b in ((ours, theirs), (theirs, ours))
                for token in a
            ]
    return max(changes)


def is_right(reply, turn):
    """Tokens may differ from those without a cache only if rounding has tipped the choice."""
    limit = tolerance(turn)
    is_greedy = "temperature" not in turn.options and not flags.SAMPLING.keys() & turn.settings

    def agrees(choice, right):
        if distance(choice, right) > limit or (
            choice.tokens and choice.logprobs == right.logprobs and choice.text != right.text
        ):
            return False
        has_tokens = choice.tokens and right.tokens
        position = shared(choice.tokens, right.tokens) if has_tokens else shared(choice.text, right.text)
        likeliest = sorted(next(iter(right.logprobs[position:]), {}).values())
        is_clear = is_greedy and likeliest and likeliest[-1] - likeliest[-2] > 2 * limit
        return choice.text == right.text or not is_clear

    expected = turn.uncached.choices
    return reply.choices.keys() == expected.keys() and all(agrees(reply.choices[i], expected[i]) for i in expected)


def is_storable(turn):
    # A slot file lacks the cache of a draft model and the scales of adapters. The oldest build has none with a projector.
    unfit = {"--spec-draft-model", *flags.ADAPTERS, *(["--mmproj"] if IS_OLDEST or turn.has_image else [])}
    return (
        turn.generates
        and turn.behind.status == 200
        and not unfit & turn.settings.keys()
        and turn.options.get("cache_prompt", "--no-cache-prompt" not in turn.settings)
        # The engine does not say which slots hold such a request.
        and not turn.is_multiple
        # In a unified KV cache, it empties a slot as soon as another request begins.
        and not turn.was_displaced
        # A shifted context is not the KV cache of its tokens.
        and not turn.is_shifted
    )


def identity(turn):
    return turn.model, turn.tenant, {name: value for name, value in turn.settings.items() if name not in flags.NEUTRAL}


def held(turn):
    """Returns the tokens that a turn can have left in slots behind the gateway."""
    answers = [
        "".join(map(chr, each.tokens)) or each.text[-turn.behind.generated :] for each in turn.behind.choices.values()
    ]
    return [turn.prompt + answer for answer in answers or [turn.alone.text[-turn.alone.generated :]]]


def longest(turn, earlier):
    prefixes = (shared(turn.prompt, tokens) for each in earlier if each.model == turn.model for tokens in held(each))
    return max(prefixes, default=0)


def is_recurrent(turn):
    return turn.model.startswith(("hybrid", "recurrent"))


def has_state(turn):
    return not turn.model.startswith(("plain", "mrope"))


def may_swap_unseen(turn, is_private):
    """Tells whether the engine could load another tenant's prompt, or a window that it has cut, from its RAM.

    Only a slot file reveals that, and there is none between the prompts of a list, or with images.
    """
    if IS_OLDEST:
        return is_private and "--mmproj" in turn.settings
    return (is_private or cuts_windows(turn)) and (turn.has_image or turn.step.get("form") == "list")


def cuts_windows(turn):
    """The newest build saves only the last window, and continues before it as if it had all tokens."""
    return not IS_OLDEST and "--swa-full" in turn.settings and turn.model.startswith("window")


class Judge:
    def __init__(self, counts):
        self.counts = counts
        self.earlier = []
        self.incomparable = set()
        self.in_engine, self.saved = [], 0
        """The turns since the engine has started, and the tokens that KVKeep has saved them."""
        self.lost_hits = []
        """These violations are raised only after the last step, so that they hide no graver one."""

    def observe(self, step, turns):
        is_unused = not any(each.generates for each in self.in_engine)
        precedes_probe = is_unused and any(turn.may_precede_probe for turn in turns)
        if step["do"] == "restart engine":
            self.in_engine = []
            self.saved = 0
        elif step["do"] in ("ask together", "restart gateway") or precedes_probe:
            # The order of concurrent requests decides what the slots keep. A probe has to displace a prompt,
            # because the engine reveals its settings only by computing in a slot.
            self.incomparable.update(self.in_engine, turns)
        for turn in turns:
            self.check_answer(turn)
        if len(turns) == 1 and turn.generates and turn.behind.status == 200:
            self.check_work(turn)
            self.check_hit(turn)
        self.earlier += turns
        self.in_engine += turns

    def require(self, holds, rule, turn, details):
        self.counts[f"checked: {rule}"] += 1
        if holds:
            return
        violation = Violation(rule, f"request {turn.step['id']} of {len(turn.prompt)} tokens: {details}")
        if rule not in (MORE_WORK, STORED_MISS):
            raise violation
        self.lost_hits.append(violation)

    def check_answer(self, turn):
        ours = turn.behind
        alone = turn.alone
        self.counts[f"{turn.route} {'served' if alone.status == 200 else 'refused'}"] += 1
        is_as_good = ours.status in (200, alone.status) or alone.status >= 500
        self.require(is_as_good, "fails", turn, f"{ours.status} instead of {alone.status}: {ours.error}")
        if turn.is_direct or {ours.status, turn.uncached.status} != {200}:
            return
        details = f"with {ours.cached} cached, {ours.choices} instead of {turn.uncached.choices}"
        self.require(is_right(ours, turn), "wrong tokens", turn, details)
        self.counts["answers tipped by rounding"] += ours.text != turn.uncached.text
        if alone.embedding:
            change = math.dist(ours.embedding, alone.embedding) / math.hypot(*alone.embedding)
            self.require(change <= tolerance(turn), "wrong embedding", turn, f"differs by {change}")

    def check_hit(self, turn):
        ours = turn.behind
        is_true = turn.is_cancelled or set(ours.claims.values()) == {ours.cached}
        self.require(is_true, "untrue cached_tokens", turn, f"{ours.claims}, but {ours.computed} were computed")
        if "tenants" in turn.settings:
            known = longest(turn, [each for each in self.earlier if each.tenant in (turn.tenant, "direct")])
            self.require(ours.cached <= known, "hit of another tenant", turn, f"{ours.cached} cached, {known} its own")
        if is_storable(turn) and (stored := self.stored(turn)) > 0:
            self.require(ours.cached >= stored, STORED_MISS, turn, f"{ours.cached} cached instead of {stored}")

    def is_fair(self, turn):
        """The engine's hit counts if it is right, on a prefix that both sides have had, and not from another tenant."""
        hit = turn.alone.cached
        own = [each for each in self.in_engine if each.tenant == turn.tenant and each not in self.incomparable]
        # The engine also reuses what it has computed with other scales of its adapters.
        own = [each for each in own if each.scales == turn.scales]
        # A slot with an image does not reveal its tokens.
        own = [each for each in own if turn.has_image or not each.has_image]
        is_private = "tenants" in turn.settings or any(each.scales for each in (turn, *self.in_engine))
        if is_private or cuts_windows(turn) or (IS_OLDEST and is_recurrent(turn)):
            # Embeddings and lists take any slots, whose owners, windows and checkpoints are then unknown.
            own = [each for each in own if each.generates and each.step.get("form") != "list"]
        if hit and cuts_windows(turn) and self.has_cut_window(turn):
            return False
        others = [each for each in self.in_engine if each not in own]
        is_own = longest(turn, others) < hit <= longest(turn, own)
        return is_own and is_right(turn.alone, turn) and not may_swap_unseen(turn, is_private)

    def has_cut_window(self, turn):
        """Tells whether the engine alone has gone back within a prompt from its RAM, or the answer shows that."""
        hit = turn.alone.cached
        served = [each for each in self.in_engine if each.alone.generated]
        keeps_one = turn.settings.get("--parallel", "1") == "1" and "--no-cache-idle-slots" not in turn.settings
        is_from_ram = keeps_one and turn.settings.get("--cache-ram") != "0" and longest(turn, served[-1:]) < hit
        is_cut = is_from_ram and all(len(each.prompt) + each.alone.generated - 1 != hit for each in served)
        return is_cut or distance(turn.alone.choices[0], turn.uncached.choices[0]) > CUT_WINDOW_DISTANCE

    def allowed_excess(self, turn):
        # The engine cuts a slot only for a request, which computes at least one token.
        allowed = int(1 in turn.stops.values())
        if has_state(turn):
            # It makes checkpoints only while it computes, so it has none among the tokens that a restore has saved.
            allowed += self.saved
            # The oldest build makes one before each stop, and then none for a while.
            stops = [at for each in self.in_engine for at in each.stops if at <= shared(each.prompt, turn.prompt)]
            distances = [turn.alone.cached - stop for stop in stops]
            allowed += CHECKPOINT_SPACING * (IS_OLDEST and any(0 < each <= CHECKPOINT_SPACING for each in distances))
        return allowed

    def check_work(self, turn):
        ours = turn.behind
        alone = turn.alone
        is_fair = self.is_fair(turn)
        allowed = self.allowed_excess(turn)
        excess = ours.computed - (alone.computed if is_fair else ours.prompt_tokens)
        self.require(excess <= allowed, MORE_WORK, turn, f"{excess} more, {allowed} allowed")
        self.saved = max(0, self.saved + max(0, alone.computed - ours.computed) - max(0, excess))
        self.counts["hits of the engine alone that count"] += is_fair
        self.counts["hits beyond those of the engine alone"] += ours.cached > alone.cached
        self.counts["requests with an allowed excess"] += excess > 0
        self.counts.update({"tokens computed alone": alone.computed, "tokens computed behind": ours.computed})

    def stored(self, turn):
        """Returns the least hit that KVKeep owes. A state cannot be cut, so it serves where turns have ended or branched."""
        earlier = [each for each in self.earlier if is_storable(each) and identity(each) == identity(turn)]
        prompts = {each.prompt for each in earlier}
        ends = [held(each)[0][:-1] for each in earlier]
        if not has_state(turn):
            return max((shared(turn.prompt, end) for end in ends), default=0) - BLOCK
        branches = set(map(commonprefix, itertools.combinations(prompts, 2))) - prompts
        if IS_OLDEST and is_recurrent(turn):
            # It aborts if a stop falls on a checkpoint, and does not reveal those that other requests have made.
            unwatched = [each.prompt for each in self.earlier if not is_storable(each)]
            branches = {branch for branch in branches if not any(each.startswith(branch) for each in unwatched)}
        # A reply leaves out stop words and what the parser of the chat drops, but the state lies behind them.
        ends = [held(each)[0].ljust(len(each.prompt) + each.behind.generated, "\0")[:-1] for each in earlier]
        hits = [len(each) - BLOCK for each in (*ends, *branches) if turn.prompt[:-1].startswith(each)]
        # The state before an answer may exist only while the prompt is computed, and the client waits for its file.
        repeated = [each for each in earlier if turn.prompt.startswith(each.prompt)]
        hits += [len(each.prompt) - BLOCK for each in repeated if each.behind.computed > STATE_SPACING]
        return max(hits, default=0)
