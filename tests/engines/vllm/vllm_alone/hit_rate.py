"""The hit rate of `kvkeep status`, compared with what vLLM has taken from its connector."""

import time

from .rules import require

_SECONDS = 30


class HitRate:
    """Covers the life of one engine, which must be the server's only one."""

    def __init__(self, server):
        self._server = server
        self._before = self._reported()
        self._least_found = self._most_found = self._most_asked = 0

    def add(self, answers, is_interrupted=False):
        """An interrupted load may or may not count."""
        for answer in answers:
            self._most_found += answer.loaded
            self._most_asked += len(answer.prompt)
            if not is_interrupted:
                self._least_found += answer.loaded
                self._most_asked -= answer.cached - answer.loaded

    def check(self):
        # The connector reports in the background.
        until = time.monotonic() + _SECONDS
        while True:
            found, asked = (now - before for now, before in zip(self._reported(), self._before, strict=True))
            if self._least_found <= found <= asked or time.monotonic() > until:
                break
            time.sleep(0.05)
        require(
            self._least_found <= found <= self._most_found, "true hit rate", found, self._least_found, self._most_found
        )
        require(found <= asked <= self._most_asked, "true hit rate", found, asked, self._most_asked)

    def _reported(self):
        benefit = self._server.status()["benefit"]
        return benefit["found_tokens"], benefit["lookup_tokens"]
