"""The scripts around cargo in ops/dev and ops/deps, with a real cargo and a tiny workspace."""

import os
import re
import shutil
import subprocess
import sys
from pathlib import Path

import pytest
from testbed import ROOT

MANIFEST = '[package]\nname = "sample"\nedition = "2024"\n[dependencies]\nitoa = "1"\n[workspace]\n'


def call(*command, cwd=ROOT, **variables):
    of_the_caller = ("CARGO_PROFILE", "CARGO_TARGET_DIR", "MAKE", "MFLAGS")
    inherited = {name: value for name, value in os.environ.items() if not name.startswith(of_the_caller)}
    environment = inherited | {"CARGO_NET_OFFLINE": "true"} | {name: str(value) for name, value in variables.items()}
    return subprocess.run(command, cwd=cwd, env=environment, capture_output=True, text=True, check=False)


def checkout(folder, main):
    shutil.copytree(ROOT / "ops/dev", folder / "ops/dev")
    files = {"Cargo.toml": MANIFEST, "src/main.rs": main, ".cargo/config.toml": "", "ops/deps/jemalloc.mk": ""}
    for name, text in files.items():
        (folder / name).parent.mkdir(exist_ok=True)
        (folder / name).write_text(text)
    assert call("cargo", "generate-lockfile", cwd=folder).returncode == 0
    return folder


def test_a_fresh_checkout_gets_the_cached_dependencies_and_runs_its_own_code(tmp_path):
    # Both exist before the first build, so cargo would take the program of one for that of the other.
    one, two, changed = (checkout(tmp_path / name, f'fn main() {{ print!("{name}") }}') for name in ("1", "2", "3"))
    (changed / "Cargo.toml").write_text(f"{MANIFEST}[profile.dev]\nopt-level = 1\n")

    def cache(folder, action):
        done = call("ops/dev/dependency-cache", action, cwd=folder, XDG_CACHE_HOME=tmp_path / "cache")
        assert done.returncode == 0, done.stderr

    cache(one, "restore")
    # The lints put their Python environment there before cargo runs, and cargo tags only a folder that it has made.
    (one / "target").mkdir()
    assert "Compiling itoa" in call("cargo", "run", cwd=one).stderr
    cache(one, "save")
    cache(two, "restore")
    second = call("cargo", "run", cwd=two)
    assert (second.stdout, re.findall(r"Compiling (\w+)", second.stderr)) == ("2", ["sample"])
    cache(changed, "restore")
    assert not (changed / "target").exists()

    for number in range(4):
        (one / "ops/deps/jemalloc.mk").write_text(f"# {number}")
        cache(one, "save")
    assert len(list((tmp_path / "cache/kvkeep/dependencies").glob("[!.]*"))) == 3


def test_progress_replaces_the_names_of_crates_and_keeps_errors_and_the_exit_code(tmp_path):
    folder = checkout(tmp_path, "fn main() { absent() }")
    # Cargo shows its bar only once a build has lasted for a moment.
    (folder / "build.rs").write_text("fn main() { std::thread::sleep(std::time::Duration::from_secs(2)) }")
    done = call("ops/dev/with-progress", "cargo", "build", cwd=folder, KVKEEP_PROGRESS_SECONDS=1)
    assert done.returncode == 101
    assert re.search(r"^kvkeep: \[\d+:\d\d\] \d of 4 steps compiled, working on \w+", done.stderr, re.MULTILINE)
    assert "cannot find function `absent`" in done.stderr
    assert "Compiling" not in done.stderr and "Building" not in done.stderr


@pytest.mark.parametrize(
    ("variables", "units"),
    [
        ({"CARGO_BUILD_JOBS": 2}, ""),
        ({"CARGO_BUILD_JOBS": 8}, "16"),
        ({"CARGO_BUILD_JOBS": 8, "CARGO_PROFILE_RELEASE_CODEGEN_UNITS": 1}, "1"),
    ],
)
def test_only_many_processors_get_more_codegen_units(variables, units):
    done = call("ops/dev/with-codegen-units", "printenv", "CARGO_PROFILE_RELEASE_CODEGEN_UNITS", **variables)
    assert done.stdout.strip() == units


@pytest.mark.parametrize(("target", "units"), [("build", "16"), ("run", "16"), ("plan", "16"), ("bench", "1")])
def test_benchmarks_keep_one_codegen_unit_on_a_large_machine(tmp_path, target, units):
    """This cargo reports its setting and fails, so nothing is built."""
    cargo = tmp_path / "cargo"
    real = shutil.which("cargo")
    report = 'echo "units: $CARGO_PROFILE_RELEASE_CODEGEN_UNITS"; exit 1'
    cargo.write_text(f'#!/bin/sh\n[ "$1" = --version ] && exec {real} --version\n{report}\n')
    cargo.chmod(0o755)
    path = f"{tmp_path}:{os.environ['PATH']}"
    done = call("make", target, PATH=path, CARGO_BUILD_JOBS=8, ROCKSDB_LIB_DIR=tmp_path)
    assert done.stdout.strip() == f"units: {units}", done.stderr


@pytest.mark.parametrize(
    ("target", "packages"), [("run", "g++ binutils"), ("test", "g++ binutils python3-venv openssl")]
)
def test_a_user_who_cannot_install_learns_everything_that_is_missing_at_once(tmp_path, target, packages):
    for tool in ("bash", "cut", "dirname", "id", "make", "sed", "sort", "cargo"):
        (tmp_path / tool).symlink_to(shutil.which(tool))
    done = call(tmp_path / "make", target, PATH=tmp_path, CXX="c++")
    assert done.returncode != 0
    assert f"sudo apt-get install -y {packages}\n" in done.stderr
    assert "will take" not in done.stderr

    (tmp_path / "cargo").unlink()
    without_rust = call(tmp_path / "make", target, PATH=tmp_path, CXX="c++").stderr
    assert "https://sh.rustup.rs | sh" in without_rust and f"install -y {packages}\n" in without_rust


@pytest.mark.parametrize(
    ("tool", "script", "advice"),
    [
        (
            "python3",
            'test "$1" = --version && echo Python 3.10.2',
            "3.11 or newer, but .*python3 reports 'Python 3.10.2'",
        ),
        ("cargo", "false", "rustup default stable"),
        ("cargo", "echo cargo 1.80.0", "Rust 1.80.0 is too old"),
    ],
)
def test_a_tool_that_is_old_or_broken_is_named_at_once(tmp_path, tool, script, advice):
    (tmp_path / tool).write_text(f"#!/bin/sh\n{script}\n")
    (tmp_path / tool).chmod(0o755)
    done = call("ops/deps/prerequisites", "--tests", PATH=f"{tmp_path}:{os.environ['PATH']}")
    assert done.returncode == 1 and re.search(advice, done.stderr), done.stderr


def test_a_path_with_a_space_is_refused_before_anything_is_compiled(tmp_path):
    folder = tmp_path / "my clone"
    shutil.copytree(ROOT / "ops/deps", folder / "ops/deps")
    shutil.copy(ROOT / "Cargo.toml", folder)
    done = call("ops/deps/prerequisites", cwd=folder)
    assert done.returncode == 1 and "my clone' contains a space" in done.stderr


@pytest.mark.parametrize("target", ["run", "plan"])
def test_a_trace_that_does_not_exist_is_refused_before_the_build(target):
    done = call("make", target, "TRACE=~/no such trace")
    assert done.returncode != 0
    assert done.stderr.startswith(f"kvkeep: the trace {Path.home()}/no such trace does not exist\n")


def test_the_estimate_depends_on_the_processors_and_on_what_is_built(tmp_path):
    shutil.copytree(ROOT / "ops/dev", tmp_path / "ops/dev")

    def minutes(jobs):
        variables = {"CARGO_BUILD_JOBS": jobs, "XDG_CACHE_HOME": tmp_path}
        said = call("ops/dev/estimate", "run", cwd=tmp_path, **variables).stderr
        return int(re.search(r"about (\d+) min", said)[1])

    fresh = minutes(2)
    on_many = minutes(16)
    program = Path(tmp_path, "target/release/kvkeep-bench")
    program.parent.mkdir(parents=True)
    program.touch(0o755)
    assert minutes(2) < on_many < fresh


def workspace_with_a_server(folder):
    """Returns a checkout with the real runner, whose server and native module are a few lines of Rust."""
    checkout(folder, 'fn main() { print!("first") }')
    shutil.copy(ROOT / "Makefile", folder)
    targets = '[[bin]]\nname = "kvkeepd"\npath = "src/main.rs"\n[lib]\nname = "_native"\ncrate-type = ["cdylib"]\n'
    files = {
        "Cargo.toml": MANIFEST + targets,
        "src/lib.rs": "",
        "tests/crate_dependencies.rs": "",
        "python/kvkeep/__init__.py": "",
        "start.py": "import os\nos.execv(os.environ['KVKEEP_KVKEEPD'], ['kvkeepd'])\n",
        "ops/deps/with-rocksdb": '#!/bin/sh\nexec "$@"\n',
        "ops/deps/venv": f'#!/bin/sh\nmkdir -p "$1/bin" && ln -sf {os.path.realpath(sys.executable)} "$1/bin/python"\n',
    }
    for name, text in files.items():
        (folder / name).parent.mkdir(parents=True, exist_ok=True)
        (folder / name).write_text(text)
        (folder / name).chmod(0o755)
    return folder


def test_python_tests_never_get_the_programs_from_before_a_change(tmp_path):
    folder = workspace_with_a_server(tmp_path / "checkout")

    def start(**variables):
        unset = dict.fromkeys(["KVKEEP_PROGRAMS", "KVKEEP_KVKEEPD", "KVKEEP_NATIVE", "KVKEEP_PACKAGE", "PROFILE"], "")
        return call("ops/dev/run", "--script", "start.py", cwd=folder, **unset | variables)

    assert start().stdout == "first"
    (folder / "src/main.rs").write_text('fn main() { print!("second") }')
    assert start(KVKEEP_PROGRAMS="target/debug", KVKEEP_NATIVE="target/debug/lib_native.so").stdout == "first"
    assert start(CARGO_TARGET_DIR=tmp_path / "elsewhere").stdout == "second"
    (folder / "src/main.rs").write_text("fn main() { absent() }")
    broken = start()
    assert (broken.returncode != 0, broken.stdout) == (True, "")
    assert "cannot find function `absent`" in broken.stderr
