"""The Rust program of docs/getting-started/embedding.md builds as a project of its own, and the SDK's examples run in it.

The slow suite `rust-guide` names this file. The project has no lock file, so it gets the dependencies that a new user would get.
"""

import os
import shutil
import subprocess

import pytest
from testbed import ROOT, Kvkeepd, sizes

from stock.guide import environment, printed

pytestmark = pytest.mark.timeout(1800)
PAGE = "getting-started/embedding.md"
TARGET = ROOT / "target/rust-guide"


@pytest.fixture(scope="module")
def server():
    with Kvkeepd("--listen", "127.0.0.1:0", *sizes("256MiB", "512MiB")) as running:
        yield running.start()


@pytest.fixture(scope="module")
def programs(server, tmp_path_factory):
    folder = tmp_path_factory.mktemp("projects")
    (folder / "kvkeep").symlink_to(ROOT)
    project = folder / "my-engine"
    shutil.copytree(ROOT / "kvstore/client/examples", project / "src/bin")
    (project / "Cargo.toml").write_text(printed(PAGE, "[dependencies]"))
    (project / "src/main.rs").write_text(printed(PAGE, "fn main").replace("/tmp/kvkeep-rust", str(server.data)))
    variables = {"CARGO_TARGET_DIR": str(TARGET), "CARGO_PROFILE_DEV_DEBUG": "0", "CARGO_INCREMENTAL": "0"}
    subprocess.run(["cargo", "build", "--quiet"], cwd=project, env=os.environ | variables, check=True)
    return TARGET / "debug"


def output(program, **variables):
    return subprocess.check_output([program], env=environment(**variables), text=True)


def test_the_printed_program_loads_what_its_first_run_stored(programs):
    page = (ROOT / "docs" / PAGE).read_text()
    for expected in ("0 blocks loaded, 4 stored", "4 blocks loaded, 0 stored"):
        assert output(programs / "my-engine").strip() == expected
        assert f"`{expected}`" in page


def test_the_example_with_queues_finds_its_blocks_again(programs, server):
    assert "0 of 8 blocks were here" in output(programs / "engine_queues", KVKEEP_ENDPOINT=server.endpoint)
    assert "8 of 8 blocks were here" in output(programs / "engine_queues", KVKEEP_ENDPOINT=server.endpoint)


def test_the_example_with_a_session_continues_it_even_with_new_weights(programs, server):
    assert "new, 0 token ids" in output(programs / "memory", KVKEEP_ENDPOINT=server.endpoint)
    assert "3 blocks came back" in output(programs / "memory", KVKEEP_ENDPOINT=server.endpoint)
    changed = output(programs / "memory", KVKEEP_ENDPOINT=server.endpoint, KVKEEP_WEIGHTS="weights-2")
    assert "2000 token ids are kept" in changed
    assert "0 blocks came back" in changed
