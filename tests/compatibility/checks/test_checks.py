"""Each check notices a break. A changed baseline stands for a release that had something which today's build lacks."""

import shutil

import pytest
from build import RELEASES, ROOT, Build
from record import CHECKS

TODAY = Build(ROOT)
SDK = "kvkeep_client"

# For each check: (file, text, its replacement, words of the message). A text of None adds a line.
BREAKS = {
    "protocol": [
        ("proto/kvkeep/v1/blocks.proto", "message Limits {", "message Limits { bool gone = 999;", 'name "gone"'),
        ("proto/kvkeep/v1/sessions.proto", "rpc Close(", "rpc Shut(", 'RPC "Shut"'),
        ("proto/kvkeep/v1/wire.proto", "uint64 run_bytes", "string run_bytes", '"run_bytes" on message "RegionRuns"'),
        ("proto/kvkeep/v1/types.proto", None, 'option go_package = "gone/v1";', '"go_package" changed from "gone/v1"'),
    ],
    "rust_sdk": [
        ("sdk.rs", "Client>::server_epoch(", "Client>::gone(", "Client::server_epoch: no associated function"),
        (
            "sdk.rs",
            f"-> {SDK}::ErrorKind {{ <{SDK}::Error>",
            f"-> u8 {{ <{SDK}::Error>",
            "Error::kind: mismatched types",
        ),
        ("sdk.rs", "max_runs: a5 ", "", "Limits: missing field `max_runs`"),
        ("sdk.rs", "E::Fastest | ", "", "TransportPreference: non-exhaustive patterns"),
        ("sdk.rs", "fn byte_count(self: &Self) -> u64 { loop {} }", "", "PutData: not all trait items"),
        ("sdk.rs", None, f"fn copied(a0: {SDK}::Client) -> impl Copy {{ a0 }} // Client", "Copy` is not satisfied"),
    ],
    "python_api": [
        ("python.txt", None, "class Gone: ...", "kvkeep.Gone: Public object was removed"),
        ("python.txt", "def unpin(self, id, ", "def unpin(self, id, gone=1, ", "unpin(gone): Parameter was removed"),
        ("python.txt", "def fork(self, id, to,", "def fork(self, id, to=1,", "fork(to): Parameter is now required"),
        ("python.txt", "min_load_tokens = ", "gone = ", "connectors.vllm.options.gone"),
        ("python.txt", "class KVKeepLMCacheConnector", "class Gone", "lmcache_vllm.Gone"),
    ],
    "command_lines": [
        ("command-lines.txt", None, "kvkeepd: global --gone=", "kvkeepd: global --gone="),
        ("command-lines.txt", None, "kvkeepctl gone: requires", "kvkeepctl gone: requires"),
        ("command-lines.txt", None, "kvkeepctl session pin: --tier=gone", "--tier=gone"),
        ("command-lines.txt", None, "kvkeepctl session show: requires", "session show: requires"),
        ("command-lines.txt", None, "kvkeep-agent serve: --gpu-bytes", "serve: --gpu-bytes"),
        ("command-lines.txt", None, "kvkeep-bench replay: $KVKEEP_GONE", "$KVKEEP_GONE"),
        ("command-lines.txt", "--slot-dir=", "--gone-dir=", "kvkeep-gateway: --gone-dir="),
        ("command-lines.txt", "kvkeep serve: --durable", "kvkeep serve: --gone", "kvkeep serve: --gone"),
    ],
    "settings": [
        ("settings.txt", None, "dram.gone = 1", "`dram.gone = 1` is refused"),
        ("settings.txt", None, 'policy = "gone"', '`policy = "gone"` is refused'),
    ],
    "outputs": [
        ("outputs.txt", None, "kvkeepctl status\n  .gone any", "kvkeepctl status: `.gone any`"),
        ("outputs.txt", None, "kvkeepctl status\n  .blocks string", "kvkeepctl status: `.blocks string`"),
        ("outputs.txt", None, "served metrics\n  kvkeep_gone", "`kvkeep_gone`"),
        ("outputs.txt", None, "documented metrics\n  kvkeep_blocks label gone", "`kvkeep_blocks label gone`"),
        ("outputs.txt", "vllm:kvkeep_loads ", "vllm:kvkeep_gone ", "vllm:kvkeep_gone"),
        ("outputs.txt", "GET /v1/models: 200", "GET /v1/gone: 200", "GET /v1/gone: 200"),
        ("outputs.txt", "event response.created", "event response.gone", "event response.gone"),
    ],
    "old_clients": [
        ("frames.txt", '"prefixBlocks": 3', '"prefixBlocks": 2', "prefixBlocks was 2, and is 3"),
        ("proto/kvkeep/v1/blocks.proto", "service Blocks {", "service Gone {", "the gRPC client has failed"),
    ],
}


@pytest.fixture
def release(tmp_path):
    return shutil.copytree(RELEASES / "0.3.0", tmp_path / "release")


@pytest.mark.parametrize("check", CHECKS)
def test_each_break_is_named(release, check):
    for name, old, new, _ in BREAKS[check]:
        text = (release / name).read_text()
        assert old is None or old in text
        (release / name).write_text(f"{text}{new}\n" if old is None else text.replace(old, new, 1))
    found = CHECKS[check].breaks(TODAY, release)
    assert [words for *_, words in BREAKS[check] if not any(words in text for text in found)] == [], found


@pytest.mark.parametrize("check", CHECKS)
def test_an_empty_baseline_is_an_error(release, check):
    for file in release.rglob("*.*"):
        file.write_text("")
    with pytest.raises(RuntimeError, match="is empty"):
        CHECKS[check].breaks(TODAY, release)
