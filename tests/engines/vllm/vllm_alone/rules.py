"""What must hold between the answers of the engine with KVKeep (`kept`) and those of the engine alone."""

import math
from os.path import commonprefix

from testbed.sequences import Violation

ROUNDING = {"float32": 0.003, "bfloat16": 0.25}
"""By how much logprobs can differ if vLLM divides the same tokens into other steps."""


def require(is_true, rule, *details):
    if not is_true:
        raise Violation(rule, ", ".join(map(str, details)))


def distance_of(ours, theirs):
    """Compares the logprobs of the likeliest tokens. One that is not among the first five is at most the fifth."""
    gaps = []
    for these, others in ((ours, theirs), (theirs, ours)):
        fifth = sorted(others.values())[-5]
        gaps += [value - others.get(token, fifth) for token, value in these.items()]
    return math.inf if any(map(math.isnan, gaps)) or ours.keys().isdisjoint(theirs) else max(gaps)


def same_output(kept, alone, rounding, is_cut):
    """Returns whether the tokens are the same to the end. `is_cut`: the request was aborted."""
    about = (kept.spans[:4], alone.spans[:4], kept.tokens, alone.tokens)
    require(kept.end != "error" or alone.end == "error", "no further failure", *about)
    for at, (ours, theirs) in enumerate(zip(kept.logprobs, alone.logprobs, strict=False)):
        distance = distance_of(ours, theirs)
        require(distance <= rounding, "same logprobs", f"off by {distance} at token {at}", *about)
        if kept.tokens[at] != alone.tokens[at]:
            # Rounding decides ties, and a preemption repeats random numbers.
            require(distance or kept.was_preempted or alone.was_preempted, "same tokens", *about)
            return False
    if not is_cut:
        require((kept.tokens, kept.end) == (alone.tokens, alone.end), "same tokens", kept.end, alone.end, *about)
        require(len(kept.logprobs) == len(alone.logprobs), "same logprobs", *about)
        require((kept.reported is None) == (alone.reported is None), "true cached tokens", kept.reported, *about)
        require(bool(kept.values) == bool(alone.values), "same values", *about)
        # Values for each token begin after the cached ones.
        has_same_start = kept.cached == alone.cached and kept.pooled_twice == alone.pooled_twice
        require(not has_same_start or len(kept.values) == len(alone.values), "same values", *about)
        pairs = list(zip(kept.values[::-1], alone.values[::-1], strict=False))
        error = math.hypot(*(a - b for a, b in pairs))
        size = math.hypot(*(b for _, b in pairs))
        require(error <= rounding * size, "same values", error, size, *about)
    return True


def true_cached_tokens(answers):
    """`answers`: those of one client, who is told one number."""
    reported = answers[0].reported
    cached = [answer.cached for answer in answers]
    require(reported is None or reported in cached, "true cached tokens", reported, cached)


def skipped_checkpoint(kept, alone, earlier):
    """Returns the tokens that a request computes in addition because its checkpoint lies within one of the `earlier` loads.

    vLLM gives a connector blocks only for the window or the state at the end of a load, so its own cache lacks the
    checkpoints that computing would have left. That matters only to a request which may not load them, or if the
    server lacks them too: vLLM alone also makes one where a prompt overtakes another one that is being computed.
    """
    hit = alone.cached
    is_skipped = any(
        each.cached - each.loaded < hit < each.cached and each.prompt[:hit] == kept.prompt[:hit] for each in earlier
    )
    return max(0, hit - kept.cached) if is_skipped else 0


def shifted_checkpoint(kept, alone, others, interval):
    """The same for a recurrent state at a multiple of the `interval`, which vLLM keeps only if a step happens to end
    there. Loads and branches move the ends of steps. `others`: all other requests of this tenant."""
    hit = alone.cached
    ends = {end for each in others if each.prompt[:hit] == kept.prompt[:hit] for _, end in each.spans}
    return max(0, hit - kept.cached) if interval and hit % interval == 0 and hit not in ends else 0


def displaced_blocks(kept, alone, batch, may_load):
    """The same for blocks that a small cache has evicted because loads have changed the order of requests. That matters
    only to a request which may not load them, or if another one of its `batch` has computed them after its lookup."""
    hit = alone.cached
    is_new = any(each is not kept and each.cached < hit and each.prompt[:hit] == kept.prompt[:hit] for each in batch)
    return max(0, hit - kept.cached) if is_new or not may_load else 0


def no_more_work(pairs, is_whole, skipped=0):
    """`pairs`: the answers to requests that ran together, of which any can compute what they share. `is_whole`: both
    engines were left to generate the same tokens. `skipped`: see `skipped_checkpoint`."""
    if skipped and len(pairs) > 1:
        # A request that falls behind has fewer blocks ready for the others.
        return
    spans = [(kept.spans[:6], alone.spans[:6]) for kept, alone in pairs]
    spared = sum(kept.cached - alone.cached for kept, alone in pairs if kept.spans and alone.spans)
    require(spared + skipped >= 0, "no shorter hits", spared, spans)
    spared = sum(alone.computed - kept.computed for kept, alone in pairs)
    require(spared + skipped >= 0 or not is_whole, "no more tokens computed", spared, spans)


def own_hit(answer, earlier):
    """`earlier`: the tokens of all other requests of this tenant."""
    known = max((len(commonprefix([answer.prompt, each])) for each in earlier), default=0)
    require(answer.cached <= known, "no hit on another tenant's prompt", answer.cached, known)


def within_limits(answer, limits, others):
    """`limits`: its `kv_transfer_params`. `others`: the answers to all other requests of this tenant."""
    allowed = 0 if "kv_load_tiers" in limits else limits.get("max_load_tokens", math.inf)
    require(max(answer.loads, default=0) <= allowed, "no load beyond a limit", answer.loads, limits)
    shared = (min(each.may_store, len(commonprefix([answer.prompt, each.prompt + each.tokens]))) for each in others)
    stored = max(shared, default=0)
    require(not answer.loaded or answer.cached <= stored, "no save beyond a limit", answer.cached, stored)
