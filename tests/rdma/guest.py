"""Runs a Python script in a qemu guest whose kernel has soft-RoCE:   guest.py SCRIPT [ARGS]

The guest has no network card. It reads this host's files, and keeps what it writes in its own memory.
"""

import os
import select
import shlex
import shutil
import subprocess
import sys
import tempfile
from pathlib import Path

from testbed import ROOT, install

MACHINE = "-nodefaults -nic none -display none -serial stdio -no-reboot -accel tcg -cpu Westmere -m 2G -icount shift=0"
"""The guest's clock counts its instructions, so that no heartbeat is missed however slow or busy this host is."""
KERNEL_FLAGS = "console=ttyS0 quiet panic=-1 oops=panic mitigations=off init_on_alloc=0 norandmaps"
"""Without random addresses, qemu can reuse its translation of a program that starts again."""
VARIABLES = ("PYTHONPATH", "KVKEEP_PROGRAMS", "KVKEEP_KVKEEPD", "KVKEEP_SEED", "KVKEEP_ROUNDS")
SILENCE_SECONDS = 900


def script(arguments: list[str]) -> str:
    variables = [f"{name}={os.environ[name]}" for name in VARIABLES if name in os.environ]
    variables += ["PATH=/usr/sbin:/usr/bin:/sbin:/bin", "HOME=/run", "TMPDIR=/run"]
    return shlex.join(["env", "-C", str(ROOT), *variables, sys.executable, "-uB", *arguments])


def boot(machine: Path, job: Path) -> None:
    command = [machine / "qemu", *MACHINE.split(), "-kernel", machine / "vmlinuz", "-initrd", machine / "initrd"]
    command += ["-append", KERNEL_FLAGS]
    command += ["-virtfs", "local,mount_tag=host,path=/,readonly=on,security_model=none,multidevs=remap"]
    command += ["-virtfs", f"local,mount_tag=job,path={job},security_model=none"]
    with subprocess.Popen(command, stdin=subprocess.DEVNULL, stdout=subprocess.PIPE) as guest:
        try:
            while select.select([guest.stdout], [], [], SILENCE_SECONDS)[0]:
                if not (output := guest.stdout.read1()):
                    return
                os.write(sys.stdout.fileno(), output.replace(b"\r", b""))
            print(f"The guest has printed nothing for {SILENCE_SECONDS} s")
        finally:
            guest.kill()


def main() -> None:
    install(kmod="kmod", rdma="iproute2", ib_read_bw="perftest", iperf3="iperf3")
    machine = Path(subprocess.check_output([ROOT / "tests/rdma/machine"], text=True).strip())
    job = Path(tempfile.mkdtemp(prefix="kvk-rdma-"))
    (job / "script").write_text(script(sys.argv[1:]))
    boot(machine, job)
    if not (job / "passed").exists():
        sys.exit(f"FAILED: the guest's files are in {job}")
    shutil.rmtree(job)


if __name__ == "__main__":
    main()
