"""Times, sizes and switches as people write them, in arguments and in the options of connectors."""

import subprocess
import sys
from collections.abc import Callable
from pathlib import Path

import kvkeep
import pytest
from conftest import Server, blocks, prefix
from kvkeep.connectors.options import StoreOptions


@pytest.mark.parametrize("time", [90, 90.0, "90", " 90s\n", "1.5min", "1m30s", "90000 MS"])
def test_a_time_is_a_number_of_seconds_or_has_a_unit(time: float | str) -> None:
    assert kvkeep.Call(deadline=time).deadline == 90
    names = ["lease_seconds", "max_lookup_seconds", "max_load_seconds", "max_save_seconds", "liveness_timeout_seconds"]
    assert StoreOptions.of(dict.fromkeys(names, time)) == StoreOptions(**dict.fromkeys(names, 90.0))


def test_times_with_a_unit_reach_the_server(server: Server) -> None:
    keys = prefix(1)
    with server.namespace(liveness_timeout="5s") as ns:
        assert ns.ready("30s") and ns.put_from(keys, blocks(1), ttl="1h").kept == 1
        assert 3 < ns.lookup(keys, lease="7s").lease.ttl <= 7
        assert ns.sessions.open("s", ttl="7d")[0].ttl == 7 * 86_400


@pytest.mark.parametrize("size", [65536, "65536", "64KiB", "64k", "0.0625 MiB"])
def test_a_size_is_a_number_of_bytes_or_has_a_unit(size: int | str) -> None:
    assert len(kvkeep.Region(size)) == 65536


@pytest.mark.parametrize("time", [250, 250.2, "250", "250us", "250 µs", "0.25ms"])
def test_the_time_per_token_is_a_number_of_microseconds_or_has_a_unit(time: float | str) -> None:
    read = StoreOptions.of({"prefill_us_per_token": time}).prefill_us_per_token
    assert (type(read), read) == (int, 250)


@pytest.mark.parametrize(("given", "meant"), [("false", False), ("No", False), (0, False), ("TRUE", True), (1, True)])
def test_a_switch_can_be_a_word(given: object, meant: bool) -> None:
    assert StoreOptions.of({"update_weights": given}).update_weights is meant


@pytest.mark.parametrize(
    ("call", "remedy"),
    [
        (lambda: kvkeep.Call(deadline="5M"), "min for minutes"),
        (lambda: kvkeep.Region("1,5G"), "with a point"),
        (lambda: StoreOptions.of({"lease_seconds": "soon\x1b"}), r"lease_seconds: `soon\\u\{1b\}` .* for example"),
        (lambda: StoreOptions.of({"max_load_seconds": -1}), "max_load_seconds: `-1`"),
        (lambda: StoreOptions.of({"max_load_seconds": float("inf")}), "max_load_seconds: `inf`"),
        (lambda: StoreOptions.of({"max_save_seconds": None}), "max_save_seconds: `None`"),
        (lambda: StoreOptions.of({"prefill_us_per_token": 0.00025}), "prefill_us_per_token: 0.00025 .* add a unit"),
        (lambda: StoreOptions.of({"prefill_us_per_token": "2h"}), "71 minutes"),
        (lambda: StoreOptions.of({"share_memory": "maybe"}), "share_memory: 'maybe' is neither"),
    ],
)
def test_a_refusal_names_the_value_and_the_remedy(call: Callable[[], object], remedy: str) -> None:
    with pytest.raises(ValueError, match=remedy):
        call()


@pytest.mark.parametrize(
    ("arguments", "code", "expected"),
    [
        (["unix:{}/\x1b[2J\n\u202e", "--timeout", "100ms"], 1, r"/\u{1b}[2J\n\u{202e}"),
        (["unix:{}/\udcff"], 2, "invalid UTF-8"),
        (["unix:{}/s", "--timeout", "\x1b[2J"], 2, r"`\u{1b}[2J` is not a duration"),
        (["unix:{}/s", "\x1b[2J"], 2, "unexpected argument"),
    ],
)
def test_doctor_prints_what_the_user_wrote_as_text(
    tmp_path: Path, arguments: list[str], code: int, expected: str
) -> None:
    command = [sys.executable, "-m", "kvkeep", "doctor", *(each.format(tmp_path) for each in arguments)]
    ended = subprocess.run(command, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True, check=False)
    assert ended.returncode == code and expected in ended.stdout, ended.stdout
    assert not {"\x1b", "\u202e"} & set(ended.stdout)
