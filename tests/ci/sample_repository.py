"""A small git repository with the real Makefile and runners, and suites that only note that they have run."""

import os
import shutil
import subprocess

from testbed import ROOT

PAGE = "# Guide\n\nSome prose.\n\n<!-- docs: other numbers -->\n```sh\nkvkeep status\n```\n\n| a | b |\n"
FILES = {"server/a.rs": "", "connector/a.py": "", "docs/guide.md": PAGE, ".gitignore": "/target\n"}
START = 1_800_000_000
DAY = 86_400


def suite(name, minutes=1, paths=(), then="true", more=""):
    """The suite fails while the file NAME-fails lies beside the repository."""
    command = f"echo {name} >>../ran; test ! -e ../{name}-fails; {then}"
    return f"[{name}]\nrun = '''{command}'''\nminutes = {minutes}\npaths = {list(paths)}\n{more}\n"


class Repository:
    def __init__(self, folder):
        self.folder = folder
        self.root = folder / "checkout"
        self.time = START

    @classmethod
    def with_suites(cls, folder, *suites):
        self = cls(folder)
        shutil.copytree(ROOT / "ops/dev/ci", self.root / "ops/dev/ci", ignore=shutil.ignore_patterns("__pycache__"))
        for name in ("Makefile", ".gitattributes"):
            shutil.copy(ROOT / name, self.root)
        self.write("ops/dev/ci/suites.toml", "[shared]\n" + "".join(suites))
        self.write("ops/dev/ci/record.jsonl", "")
        for name, text in FILES.items():
            self.write(name, text)
        # Nothing is installed or compiled.
        for name in ("ops/deps/test-tools", "ops/deps/with-rocksdb"):
            self.write(name, "#!/bin/sh\ntest ! -e ../build-fails\n").chmod(0o755)
        self.git("init", "--initial-branch=main")
        self.commit()
        return self

    def clone(self, name):
        """Returns a checkout on another machine, which has its own cache."""
        other = Repository(self.folder / name)
        self.git("clone", self.root, other.root)
        other.time = self.time
        return other

    def write(self, name, text):
        path = self.root / name
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_text(text)
        return path

    def replace(self, name, old, new):
        text = (self.root / name).read_text()
        assert old in text
        self.write(name, text.replace(old, new))

    def environment(self, **variables):
        kept = {name: os.environ[name] for name in ("PATH", "HOME") if name in os.environ}
        git = {"GIT_CONFIG_GLOBAL": os.devnull, "GIT_COMMITTER_DATE": f"{self.time} +0000"}
        return kept | git | {"XDG_CACHE_HOME": str(self.folder / "cache")} | variables

    def git(self, *words):
        command = ["git", "-c", "user.name=test", "-c", "user.email=test@localhost", *words]
        return subprocess.run(command, cwd=self.root, env=self.environment(), capture_output=True, check=True).stdout

    def commit(self, seconds_later=DAY):
        self.time += seconds_later
        self.git("add", "--all")
        self.git("commit", "--allow-empty", "--message=Change")

    def start(self, *words, **variables):
        (self.folder / "ran").write_text("")
        pipes = {"stdout": subprocess.PIPE, "stderr": subprocess.STDOUT, "text": True}
        environment = self.environment(**variables)
        # Tests that run in the background of a shell inherit ignored signals.
        command = ["env", "--default-signal", "make", *words]
        return subprocess.Popen(command, cwd=self.root, env=environment, start_new_session=True, **pipes)

    def make(self, *words, **variables):
        """Returns whether the command succeeds. `printed` and `ran` then have its output and the suites that it has started."""
        with self.start(*words, **variables) as process:
            self.printed = process.communicate()[0]
        assert "Traceback" not in self.printed, self.printed
        return process.returncode == 0

    @property
    def ran(self):
        return (self.folder / "ran").read_text().split()
