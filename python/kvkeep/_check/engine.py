"""A program that starts vLLM, lets it answer prompts one at a time, and writes the answers to a file."""

import json
import random
import sys
from dataclasses import asdict, dataclass, field
from pathlib import Path
from typing import Any

from .job import wait_until

Answer = list[int]
"""The number of cached tokens, followed by the generated ones."""

_SAVED_PROMPTS = 8
_NEW_TOKENS = 12
_TOKEN_IDS = range(16, 8000)
_CONNECT_SECONDS = 600
"""A published model is read once to identify it."""


@dataclass
class Run:
    settings: dict[str, Any]
    """The arguments of `vllm.LLM`."""
    prompt_tokens: int
    prompts: int | None
    """None: as many as overfill the KV cache."""
    output: str


@dataclass
class Answers:
    cache_tokens: int
    first: list[Answer] = field(default_factory=list)
    """By prompt."""
    repeated: dict[str, Answer] = field(default_factory=dict)
    """From vLLM's own cache, for the prompts that KVKeep may save. The keys are their numbers."""


class _Engine:
    def __init__(self, run: Run) -> None:
        # The steps import this module too, and must not wait for vLLM.
        from vllm import LLM
        from vllm.config import KVTransferConfig

        transfer = run.settings.get("kv_transfer_config")
        self.llm = LLM(**run.settings | ({"kv_transfer_config": KVTransferConfig(**transfer)} if transfer else {}))
        self._prompt_tokens = run.prompt_tokens

    def answer(self, number: int, *, may_save: bool = True) -> Answer:
        from vllm import SamplingParams

        prompt = random.Random(number).choices(_TOKEN_IDS, k=self._prompt_tokens)
        extra = None if may_save else {"kv_transfer_params": {"max_offload_tokens": 0}}
        sampling = SamplingParams(temperature=0, max_tokens=_NEW_TOKENS, ignore_eos=True, extra_args=extra)
        (output,) = self.llm.generate([{"prompt_token_ids": prompt}], sampling, use_tqdm=False)
        return [output.num_cached_tokens or 0, *output.outputs[0].token_ids]

    def wait_until_stored(self, number: int, tokens: int, seconds: float) -> None:
        def is_loaded() -> bool:
            return bool(self.llm.reset_prefix_cache()) and self.answer(number)[0] >= tokens

        wait_until(is_loaded, "the engine loads a prompt that it has saved", seconds, every=0.5)


def _main(run: Run) -> None:
    engine = _Engine(run)
    has_kvkeep = "kv_transfer_config" in run.settings
    if has_kvkeep:
        # The engine starts without waiting for its server.
        engine.wait_until_stored(sys.maxsize, 1, _CONNECT_SECONDS)
    cache = engine.llm.llm_engine.vllm_config.cache_config
    answers = Answers(cache.num_gpu_blocks * cache.block_size)
    # vLLM reuses a cached block only when no other is free, so these prompts pass through all of its memory.
    count = run.prompts or answers.cache_tokens // (run.prompt_tokens - 1) + 2
    # The server could not hold them all. The last ones lie at the end of the memory, or have wrapped around.
    saved = {*range(0, count, -(-count // (_SAVED_PROMPTS // 2))), *range(count)[-_SAVED_PROMPTS // 2 :]}
    for number in range(count):
        answers.first.append(engine.answer(number, may_save=number in saved))
        if number in saved:
            answers.repeated[str(number)] = engine.answer(number)
    if has_kvkeep:
        for name, answer in answers.repeated.items():
            engine.wait_until_stored(int(name), answer[0], 60)
    Path(run.output).write_text(json.dumps(asdict(answers)))


if __name__ == "__main__":
    _main(Run(**json.loads(sys.argv[1])))
