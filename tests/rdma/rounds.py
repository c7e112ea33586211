"""In each round, a fault strikes while reads are on the wire. Every hit must be right, and RDMA must resume."""

import random
import time
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from typing import Any

from servers import BLOCK_BYTES, WAIT_SECONDS, Server
from testbed import eventually, seeds

DELAY = "delay 200ms"
"""Holds the answers back until the fault has struck, and delivers some of them afterwards."""


class Round:
    def __init__(self, seed: int, servers: list[Server]) -> None:
        self.draw = random.Random(seed)
        self.reader, self.holder = self.draw.sample(servers, 2)
        self.cards = self.reader.cards + self.holder.cards
        self.fault = FAULTS[seed % len(FAULTS)]
        self.killed: Server | None = None
        self.repairs = [card.mend for card in self.holder.cards]
        self.counts: Counter[str] = Counter()

    def holder_is_killed(self) -> None:
        self._kill(self.holder)

    def reader_is_killed(self) -> None:
        self._kill(self.reader)

    def one_link_goes_down(self) -> None:
        card = self.draw.choice(self.cards)
        card.down()
        self.repairs.append(card.up)

    def all_links_go_down(self) -> None:
        for card in self.draw.choice([self.reader, self.holder]).cards:
            card.down()
            self.repairs.append(card.up)

    def link_flaps(self) -> None:
        card = self.draw.choice(self.cards)
        card.down()
        time.sleep(self.draw.random())
        card.up()

    def holders_card_is_reset(self) -> None:
        self._reset(self.holder)

    def readers_card_is_reset(self) -> None:
        self._reset(self.reader)

    def _reset(self, server: Server) -> None:
        card = self.draw.choice(server.cards)
        card.remove()
        self.repairs.append(card.add)

    def _kill(self, server: Server) -> None:
        self.draw.choice([server.node.kill, server.node.lose_memory])()
        self.killed = server
        self.repairs.append(server.restart)

    def _new_blocks(self) -> list[bytes]:
        keys = [self.draw.randbytes(32) for _ in range(self.draw.randint(4, 8))]
        self.holder.offer(keys, self.reader)
        return keys

    def _requests(self) -> list[int]:
        return [card.count("sent_pkts") for card in self.reader.cards]

    def _read_over_rdma(self) -> dict[str, Any] | None:
        """Returns the reader's transports if RDMA has carried every byte of a new get, and all cards still work."""
        keys = self._new_blocks()
        before = self.reader.await_pairs()
        hits = self.reader.hits(keys)
        self.counts["right hits"] += hits
        after = self.reader.transports()
        has_all_bytes = after["rdma_bytes"] - before["rdma_bytes"] == len(keys) * BLOCK_BYTES
        return after if hits == len(keys) and has_all_bytes and self.reader.uses_all_cards(after) else None

    def _read_during_fault(self, keys: list[bytes]) -> int:
        for card in self.holder.cards:
            card.impair(DELAY)
        requests = self._requests()
        with ThreadPoolExecutor() as threads:
            get = threads.submit(self.reader.hits, keys)
            eventually(lambda: self._requests() != requests or get.done(), WAIT_SECONDS, "a read begins")
            self.counts["faults during a get"] += not get.done()
            self.fault(self)
            return get.result()

    def play(self) -> Counter[str]:
        before = self.reader.await_pairs()
        keys = self._new_blocks()
        hits = self._read_during_fault(keys)
        assert self.killed or hits == len(keys), f"TCP still works, but only {hits} of {len(keys)} blocks are hits"
        for repair in self.repairs:
            repair()
        after = eventually(self._read_over_rdma, WAIT_SECONDS, "RDMA resumes", every=0.5)
        if not self.killed:
            self.counts["parts repeated over TCP"] += after["repeated_parts"] - before["repeated_parts"]
        # A late read would have damaged the reader's copies by now.
        self.counts["right hits"] += hits + self.reader.hits(keys)
        self.counts["misses during kills"] += len(keys) - hits
        return self.counts


FAULTS = [
    Round.link_flaps,
    Round.one_link_goes_down,
    Round.holder_is_killed,
    Round.all_links_go_down,
    Round.reader_is_killed,
    Round.holders_card_is_reset,
    Round.readers_card_is_reset,
]


def play(servers: list[Server], count: int) -> None:
    totals: Counter[str] = Counter()
    for seed in seeds(count):
        began = time.monotonic()
        turn = Round(seed, servers)
        print(f"KVKEEP_SEED={seed}: {turn.fault.__name__.replace('_', ' ')}", end="")
        counts = turn.play()
        print(f", {time.monotonic() - began:.1f} s, {dict(+counts)}")
        totals.update(counts, rounds=1)
    print(f"RDMA has resumed after each round: {dict(totals)}")
