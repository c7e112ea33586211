"""Looks into the server that a command has started. It connects by the socket, which never starts one."""

import contextlib
import json
import os
import subprocess
from pathlib import Path

import kvkeep
from testbed import program

from .cases import MIB


class Cache:
    def __init__(self, folder: Path) -> None:
        self._endpoint = f"unix:{folder}/kvkeepd.sock"

    def _ask(self, *words: str) -> str:
        command = [program("kvkeepctl"), "--endpoint", self._endpoint, "--json", *words]
        return subprocess.run(command, capture_output=True, text=True, check=False).stdout

    def sizes(self) -> dict[str, int]:
        with contextlib.suppress(ValueError, KeyError):
            return {tier["tier"]: tier["capacity_bytes"] for tier in json.loads(self._ask("status"))["tiers"]}
        return {}

    def sessions(self) -> list[str]:
        """Returns the ids of those that contain a turn."""
        with contextlib.suppress(ValueError, KeyError):
            return [
                each["session_id"] for each in json.loads(self._ask("session", "list"))["sessions"] if each["tokens"]
            ]
        return []

    def fill(self, size: int) -> None:
        group = kvkeep.Group(16, MIB)
        layout = kvkeep.KvLayout(
            "other", [group], dtype="bf16", memory_layout="test", hash_algorithm="test", tokens_per_block=16
        )
        namespace = kvkeep.Client(self._endpoint, deadline=60, liveness_timeout=60).namespace("other", layout, "w")
        assert namespace.ready(60)
        block = os.urandom(MIB)
        for _ in range(0, size, 8 * MIB):
            namespace.put_from([os.urandom(16) for _ in range(8)], [block] * 8, keep=True)
        namespace.close()
