"""Compiles the native module and the programs when hatchling builds the wheel.

KVKEEP_BUILD_PROGRAMS names a folder with the programs and the module, if they are built already. Under
ops/deps/for-arch, they can be for another architecture. KVKEEP_BUILD_LICENSES names a folder with the licences of
their static libraries.
"""

import json
import os
import platform
import re
import shutil
import subprocess
import tempfile
from pathlib import Path
from typing import Any

from hatchling.builders.hooks.plugin.interface import BuildHookInterface

PROGRAMS = ("kvkeepd", "kvkeepctl", "kvkeep-agent", "kvkeep-bench", "kvkeep-gateway")
MODULE = "_native.abi3.so"
CROSS_COMPILE = os.environ.get("CROSS_COMPILE", "")

GLIBC_WITH_GLIBCXX = {24: (2, 28), 29: (2, 34), 30: (2, 35), 33: (2, 39)}
"""By the rules of manylinux, every system with this glibc has a C++ library with symbols up to GLIBCXX_3.4.N."""


def compile_with_cargo(root: str, *arguments: str) -> dict[str, Path]:
    """Runs cargo, and returns the programs and libraries that it built by the names of their targets."""
    cargo = ["ops/deps/with-rocksdb", "ops/dev/with-codegen-units", "cargo"]
    command = [*cargo, *arguments, "--locked", "--message-format=json-render-diagnostics"]
    built = subprocess.run(command, cwd=root, stdout=subprocess.PIPE, text=True, check=False)
    if built.returncode:
        raise SystemExit("kvkeep: the programs were not built. The messages above say why")
    messages = (json.loads(line) for line in built.stdout.splitlines() if line.startswith("{"))
    return {m["target"]["name"]: Path(m["filenames"][0]) for m in messages if m["reason"] == "compiler-artifact"}


def platform_tag(binaries: list[Path]) -> str:
    """Returns the oldest manylinux that runs the binaries, or plain Linux if this host would not accept that tag."""
    # objdump fails on the static programs, which need no library, and still lists the others.
    command = [f"{CROSS_COMPILE}objdump", "-T", *map(str, binaries)]
    symbols = subprocess.run(command, capture_output=True, text=True, check=False).stdout
    glibc = max(((2, int(minor)) for minor in re.findall(r"\bGLIBC_2\.(\d+)", symbols)), default=None)
    glibcxx = max(map(int, re.findall(r"\bGLIBCXX_3\.4\.(\d+)", symbols)), default=0)
    for_cxx = next((needed for newest, needed in GLIBC_WITH_GLIBCXX.items() if glibcxx <= newest), None)
    host = tuple(map(int, re.findall(r"\d+", platform.libc_ver()[1])))
    machine = os.environ.get("CARGO_BUILD_TARGET", platform.machine()).partition("-")[0]
    if glibc is None or for_cxx is None or max(glibc, for_cxx) > host:
        return f"linux_{machine}"
    return f"manylinux_2_{max(glibc, for_cxx)[1]}_{machine}"


class CargoHook(BuildHookInterface):
    """Adds the binaries and their help to the package, and tags the wheel with the systems that can run them."""

    def initialize(self, version: str, build_data: dict[str, Any]) -> None:
        if folder := os.environ.get("KVKEEP_BUILD_PROGRAMS"):
            built = {name: Path(folder, name) for name in PROGRAMS} | {"_native": Path(folder, "lib_native.so")}
            if missing := [str(path) for path in built.values() if not path.is_file()]:
                raise SystemExit(f"kvkeep: these programs are missing: {', '.join(missing)}. `make build` builds them")
        else:
            built = compile_with_cargo(self.root, "release-build")

        # An editable install imports the package from the checkout.
        self._staging = tempfile.mkdtemp(prefix="kvkeep-wheel-")
        package = Path(self.root, "python/kvkeep") if version == "editable" else Path(self._staging)
        (package / "bin").mkdir(exist_ok=True)
        binaries = {MODULE: built["_native"]} | {f"bin/{name}": built[name] for name in PROGRAMS}
        for name, source in binaries.items():
            # Debug information would triple the size.
            subprocess.run([f"{CROSS_COMPILE}objcopy", "--strip-debug", source, package / name], check=True)
            build_data["force_include"][str(package / name)] = f"kvkeep/{name}"
        # pip installs the man pages and the completion into the `share` beside the `bin` of the environment.
        share = Path(self._staging, "share")
        (command := Path(self._staging, "kvkeep")).symlink_to(package / "bin/kvkeepctl")
        programs = [command, *(package / "bin" / name for name in PROGRAMS)]
        subprocess.run([Path(self.root, "ops/dist/share"), share, *programs], check=True)
        build_data["shared_data"][str(share)] = "share"
        if licenses := os.environ.get("KVKEEP_BUILD_LICENSES"):
            build_data["extra_metadata"][licenses] = "licenses"
        build_data["pure_python"] = False
        build_data["tag"] = f"cp311-abi3-{platform_tag([package / name for name in binaries])}"
        if version == "editable":
            build_data["force_include"].clear()

    def finalize(self, version: str, build_data: dict[str, Any], artifact_path: str) -> None:
        shutil.rmtree(self._staging)
