"""`python -m kvkeep doctor` compares the CUDA versions of the driver and of PyTorch."""

import os
import subprocess
import sys
from pathlib import Path

import pytest
from conftest import Server


@pytest.mark.parametrize(
    ("driver", "torch", "expected"),
    [
        ("12080", "'13.0'", ["CUDA 12.8, and PyTorch is built for 13.0: the engine cannot", "driver 580 or later"]),
        ("12040", "'12.8'", ["CUDA 12.4, and PyTorch is built for 12.8"]),
        ("13000", "None", []),
    ],
)
def test_a_driver_that_is_too_old_for_pytorch_is_named_without_importing_it(
    server: Server, tmp_path: Path, driver: str, torch: str, expected: list[str]
) -> None:
    (tmp_path / "torch").mkdir()
    (tmp_path / "torch/__init__.py").write_text("raise SystemExit('torch was imported')")
    (tmp_path / "torch/version.py").write_text(f"debug = False\ncuda: Optional[str] = {torch}\n")
    environment = os.environ | {
        "LD_PRELOAD": str(Path(os.environ["KVKEEP_KVKEEPD"]).with_name("libfake_cuda.so")),
        "FAKE_CUDA_VERSION": driver,
        "PYTHONPATH": f"{tmp_path}:{os.environ['PYTHONPATH']}",
    }
    command = [sys.executable, "-m", "kvkeep", "doctor", server.endpoint]
    printed = subprocess.run(command, env=environment, capture_output=True, text=True, check=True).stdout
    lines = [line for line in printed.splitlines() if " CUDA " in line]
    assert all(text in line for text, line in zip(expected, lines, strict=True)), printed
