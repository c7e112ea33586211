"""The command that records a release, and the choice of the releases from which the suites upgrade.

The scripts run in a small repository with the real files that name the version. Stand-ins replace the build and the runner.
"""

import os
import re
import shutil
import subprocess
import tomllib
from pathlib import Path

import pytest
from build import ROOT
from compatibility.release_list import COMMITS, choose, numbers, since

VERSION = tomllib.loads((ROOT / "Cargo.toml").read_text())["workspace"]["package"]["version"]
NEXT = f"{numbers(VERSION)[0]}.{numbers(VERSION)[1] + 1}.0"
HERE = "tests/compatibility"
PACKAGING = ("ops/helm/kvkeep/Chart.yaml", "ops/dist/compose.yaml", "docs/getting-started/install.md")
VERSIONED = ("Cargo.toml", "Cargo.lock", *PACKAGING)
SCRIPTS = ("record-release", "release_list.py", "releases.txt", "old-server", "old-gateway")
STAND_INS = {
    "Makefile": "debug:\n\t@true\n",
    "python/kvkeep/__init__.py": "",
    # It writes into its last argument if that is a folder of the recording.
    "ops/dev/run": """#!/usr/bin/env bash
echo "run ${KVKEEP_OLD_GATEWAY:-}" "$@"
[[ ${!#} != */kvkeep-release-* ]] || echo "$KVKEEP_PROGRAMS" >"${!#}/${2##*/}.txt"
[[ $2 != */write_gateway.py ]] || eval "${IN_LAST_SCRIPT:-}"
""",
    f"{HERE}/old-build": '#!/usr/bin/env bash\necho "built-$1"\n',
}


def git(folder: Path, *words: object) -> str:
    settings = ["-c", "user.name=Test", "-c", "user.email=test@example.com", "-c", "commit.gpgsign=false"]
    return subprocess.check_output(["git", "-C", folder, *settings, *words], text=True).strip()


def commit(folder: Path) -> str:
    git(folder, "add", "--all")
    git(folder, "commit", "--quiet", "--allow-empty", "--message=Change")
    return git(folder, "rev-parse", "HEAD")


def script(folder: Path, name: str, *words: object, **variables: str) -> subprocess.CompletedProcess[str]:
    command = [folder / HERE / name, *words]
    return subprocess.run(command, env=os.environ | variables, capture_output=True, text=True, check=False)


def contents(folder: Path) -> dict[Path, bytes | None]:
    paths = (path for path in folder.rglob("*") if not {".git", "__pycache__"} & set(path.parts))
    return {path: path.read_bytes() if path.is_file() else None for path in paths}


def assert_refused(folder: Path, reason: str, *words: object, **variables: str) -> None:
    before = contents(folder)
    done = script(folder, "record-release", *words, **variables)
    assert (done.returncode, "nothing was recorded" in done.stderr, reason in done.stderr) == (1, True, True), done
    assert contents(folder) == before


def replace(file: Path, old: str, new: str) -> None:
    assert old in file.read_text()
    file.write_text(file.read_text().replace(old, new))


@pytest.fixture
def main(tmp_path: Path) -> Path:
    folder = tmp_path / "main"
    for name in (".gitignore", *VERSIONED, *(f"{HERE}/{each}" for each in SCRIPTS), *STAND_INS):
        (folder / name).parent.mkdir(parents=True, exist_ok=True)
        if name in STAND_INS:
            (folder / name).write_text(STAND_INS[name])
            (folder / name).chmod(0o755)
        else:
            shutil.copy(ROOT / name, folder / name)
    for name in ("releases", "data"):
        (folder / HERE / name).mkdir()
    (folder / "CHANGELOG.md").write_text(f"# Changelog\n\n## {VERSION} (unreleased)\n\n- A change.\n")
    (folder / "kvstore").mkdir()
    (folder / "kvstore/lib.rs").write_text("")
    git(folder, "init", "--quiet")
    commit(folder)
    return folder


@pytest.fixture
def clone(main: Path, tmp_path: Path) -> Path:
    git(tmp_path, "clone", "--quiet", main, "clone")
    return tmp_path / "clone"


def test_the_list_names_exactly_the_recorded_releases_in_their_order() -> None:
    assert list(COMMITS) == sorted(COMMITS, key=numbers)
    assert {folder.name for folder in (ROOT / HERE / "data").glob("[0-9]*")} == set(COMMITS)
    assert {folder.name for folder in (ROOT / HERE / "releases").iterdir()} == set(since("0.2.0"))


def test_every_package_has_a_version_that_no_release_has() -> None:
    assert numbers(VERSION) > max(map(numbers, COMMITS))
    for name in PACKAGING:
        found = re.findall(r"(?:kvkeep[-:_]|[vV]ersion: )(\d+\.\d+\.\d+)", (ROOT / name).read_text())
        assert set(found) == {VERSION}, name


def test_a_recording_adds_the_release_and_raises_the_version_everywhere(main: Path) -> None:
    foreign = f'\n[[package]]\nname = "foreign"\nversion = "{VERSION}"\nsource = "registry"\n'
    with (main / "Cargo.lock").open("a") as lock:
        lock.write(foreign)
    released = commit(main)
    before = tomllib.loads((main / "Cargo.lock").read_text())["package"]
    done = script(main, "record-release")
    assert done.returncode == 0, done
    assert (main / HERE / "releases.txt").read_text().endswith(f"\n{VERSION} {released}\n")
    assert os.listdir(main / HERE / "releases" / VERSION) == ["record.py.txt"]
    assert sorted(os.listdir(main / HERE / "data" / VERSION)) == ["write.py.txt", "write_gateway.py.txt"]
    assert tomllib.loads((main / "Cargo.toml").read_text())["workspace"]["package"]["version"] == NEXT
    after = tomllib.loads((main / "Cargo.lock").read_text())["package"]
    assert after == [package if "source" in package else package | {"version": NEXT} for package in before]
    for name in PACKAGING:
        assert (main / name).read_text() == (ROOT / name).read_text().replace(VERSION, NEXT), name
    assert f"\n## {NEXT} (unreleased)\n\n## {VERSION}\n" in (main / "CHANGELOG.md").read_text()


def test_the_heading_of_a_release_may_be_final_before_it_is_recorded(main: Path) -> None:
    replace(main / "CHANGELOG.md", " (unreleased)", "")
    commit(main)
    assert script(main, "record-release").returncode == 0
    assert f"\n## {NEXT} (unreleased)\n\n## {VERSION}\n\n- A change." in (main / "CHANGELOG.md").read_text()


def test_another_checkout_supplies_the_programs_and_files_that_are_ahead_stay_untouched(
    main: Path, clone: Path
) -> None:
    replace(main / "Cargo.toml", f'\nversion = "{VERSION}"', f'\nversion = "{NEXT}"')
    replace(main / "CHANGELOG.md", f"## {VERSION} (unreleased)", f"## {NEXT} (unreleased)\n\n## {VERSION}")
    ahead = [main / "Cargo.toml", main / "CHANGELOG.md"]
    for file in ahead:
        os.utime(file, (1, 1))
    done = script(main, "record-release", clone)
    assert done.returncode == 0, done
    assert (main / HERE / "data" / VERSION / "write.py.txt").read_text() == f"{clone}/target/debug\n"
    assert [file.stat().st_mtime for file in ahead] == [1, 1]
    assert git(clone, "status", "--porcelain") == ""
    assert_refused(main, f"release {VERSION} is already recorded", clone)


@pytest.mark.parametrize("name", ["Makefile", "untracked"])
def test_a_checkout_with_changes_is_refused(main: Path, name: str) -> None:
    (main / name).write_text("debug:\n")
    assert_refused(main, "has uncommitted changes")


def test_a_commit_that_the_suites_could_not_find_is_refused(main: Path, clone: Path) -> None:
    commit(clone)
    assert_refused(main, "is not in the history", clone)


@pytest.mark.parametrize(
    ("name", "new", "reason"),
    [
        ("Cargo.toml", "0.1.1", "is older than release"),
        ("Cargo.toml", f"{VERSION}-rc1", "must be three numbers"),
        ("ops/dist/compose.yaml", "latest", "compose.yaml names neither"),
        ("CHANGELOG.md", "Next", "lacks the heading"),
    ],
)
def test_a_wrong_version_is_refused_before_the_build(main: Path, name: str, new: str, reason: str) -> None:
    replace(main / name, VERSION, new)
    replace(main / "Makefile", "true", "false")
    commit(main)
    assert_refused(main, reason)


@pytest.mark.parametrize(
    ("event", "reason"),
    [
        ("exit 1", "write_gateway.py"),
        ("kill $PPID", "was interrupted"),
        ("touch {clone}/new", "has uncommitted changes"),
        ("git -C {clone} checkout --quiet HEAD~", "has left commit"),
        # The baseline is already in its place when the data turns out to be missing.
        ('rm -r "${{!#}}"', "No such file"),
    ],
)
def test_a_failure_half_way_leaves_nothing(main: Path, clone: Path, event: str, reason: str) -> None:
    commit(main)
    git(clone, "pull", "--quiet")
    assert_refused(main, reason, clone, IN_LAST_SCRIPT=event.format(clone=clone))


def test_the_releases_between_the_oldest_and_the_newest_take_turns() -> None:
    versions = ["0.2.0", "0.3.0", "0.9.0", "0.10.0"]
    assert [choose(versions, "other", turn) for turn in (6, 7, 8)] == [["0.3.0"], ["0.9.0"], ["0.3.0"]]
    assert [choose(versions, each, 7) for each in ("oldest", "newest", "0.3.0")] == [["0.2.0"], ["0.10.0"], ["0.3.0"]]
    assert choose(versions, None, 7) == ["0.2.0", "0.9.0", "0.10.0"]
    assert [choose(versions[:count], None, 7) for count in (1, 2)] == [versions[:1], versions[:2]]
    with pytest.raises(LookupError, match="'other' names none"):
        choose(versions[:2], "other", 7)


def test_only_a_change_of_the_server_moves_the_turn_on_and_the_suite_prints_it(main: Path) -> None:
    between = since("0.2.0")[1:-1]
    for turn, file in ((1, "README.md"), (1, "kvstore/lib.rs"), (2, "README.md")):
        done = script(main, "old-server", "other")
        version = between[turn % len(between)]
        assert f"release {version} (turn {turn})" in done.stderr
        assert f"--old-programs built-{COMMITS[version]}/target/quick" in done.stdout
        (main / file).write_text(f"changed in turn {turn}")
        commit(main)


def test_a_suite_takes_a_commit_and_refuses_what_it_cannot_run(main: Path) -> None:
    head = git(main, "rev-parse", "HEAD")
    assert f"built-{head}/" in script(main, "old-server", head[:8]).stdout
    for name, choice in (("old-server", "0.1.0"), ("old-server", "latest"), ("old-gateway", "0.3.0")):
        done = script(main, name, choice)
        assert (done.returncode, done.stdout, f"'{choice}' names none" in done.stderr) == (1, "", True), done


def test_the_gateway_is_upgraded_from_at_most_three_releases(main: Path) -> None:
    (main / HERE / "releases.txt").write_text("".join(f"0.{minor}.0 c{minor}\n" for minor in range(1, 12)))
    assert re.findall(r"run built-(\w+)/", script(main, "old-gateway").stdout) == ["c4", "c6", "c11"]
