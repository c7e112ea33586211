"""Runs each client, without its telemetry, with the lines that docs/getting-started/clients.md gives for it."""

import json
import os
import platform
import re
import shutil
import subprocess
from pathlib import Path

from cued_model import ANSWER
from playwright.sync_api import expect, sync_playwright
from testbed.build import ROOT

APPS = Path(__file__).with_name("apps")
SECONDS = 300
QUIET = {
    "DO_NOT_TRACK": "1",
    "LANGSMITH_TRACING": "false",
    "OPENAI_AGENTS_DISABLE_TRACING": "1",
    "OPENCODE_DISABLE_AUTOUPDATE": "1",
    "OPENCODE_DISABLE_DEFAULT_PLUGINS": "1",
    "OPENCODE_DISABLE_LSP_DOWNLOAD": "1",
    "OPENCODE_DISABLE_MODELS_FETCH": "1",
    "OPENCODE_PURE": "1",
    "OTEL_SDK_DISABLED": "true",
    "npm_config_offline": "true",
}
QUIET_CODEX = """analytics.enabled = false
check_for_update_on_startup = false
features.plugins = false
feedback.enabled = false
"""


def documented(heading: str) -> str:
    page = (ROOT / "docs/getting-started/clients.md").read_text()
    return re.search(rf"^### {heading}\n.*?```\w+\n(.*?)```", page, re.DOTALL | re.MULTILINE)[1]


class Home:
    """An empty home, with a project in it. Each client's method asks questions in one conversation, and returns what it shows."""

    def __init__(self, folder: Path, installed: Path) -> None:
        self.folder = folder
        self.installed = installed
        self.project = folder / "project"
        self.has_run = False
        shutil.rmtree(folder, ignore_errors=True)
        self.project.mkdir(parents=True)
        (self.project / "weather.txt").write_text("sunny")

    def run(self, *command: object) -> str:
        # opencode's launcher needs a script at installation, whereas the package of its program does not.
        opencode = f"opencode-linux-{'x64' if platform.machine() == 'x86_64' else 'arm64'}"
        folders = ("venv/bin", "node/bin", f"node_modules/{opencode}/bin", "node_modules/.bin")
        path = os.pathsep.join([*(str(self.installed / folder) for folder in folders), os.environ["PATH"]])
        environment = QUIET | {"PATH": path, "HOME": self.folder, "KVKEEP_API_KEY": "none"}
        options = {"stdin": subprocess.DEVNULL, "capture_output": True, "text": True, "timeout": SECONDS}
        done = subprocess.run(command, cwd=self.project, env=environment, check=False, **options)
        assert done.returncode == 0, done.stdout + done.stderr
        self.has_run = True
        return done.stdout

    def codex(self, questions: list[str], *flags: str) -> str:
        (self.folder / ".codex").mkdir(exist_ok=True)
        (self.folder / ".codex/config.toml").write_text(QUIET_CODEX + documented("Codex CLI"))
        command = ["codex", "exec", "--skip-git-repo-check", *flags]
        return "".join(self.run(*command, *["resume", "--last"] * self.has_run, question) for question in questions)

    def opencode(self, questions: list[str], package: str | None = None) -> str:
        settings = json.loads(documented("opencode")) | {"share": "disabled"}
        settings["provider"]["kvkeep"] |= {"npm": package} if package else {}
        (self.project / "opencode.json").write_text(json.dumps(settings))
        # A request for a title would race with the first turn for the engine's slot.
        return "".join(
            self.run("opencode", "run", "--continue" if self.has_run else "--title=test", question)
            for question in questions
        )

    def app(self, questions: list[str], heading: str, file: str, mode: str = "default") -> str:
        app = Path(shutil.copy(APPS / file, self.project))
        app.with_stem("connection").write_text(documented(heading))
        (self.project / "node_modules").symlink_to(self.installed / "node_modules")
        return self.run("python" if app.suffix == ".py" else "node", app, mode, *questions)

    def web_ui(self, questions: list[str]) -> str:
        flags = ["--disable-background-networking", "--disable-component-update", "--disable-sync"]
        with sync_playwright() as playwright:
            page = playwright.chromium.launch(executable_path=shutil.which("chromium"), args=flags).new_page()
            page.set_default_timeout(SECONDS * 1000)
            page.goto(documented("llama-server's web UI").strip())
            for count, question in enumerate(questions, 1):
                page.locator("textarea").fill(question)
                page.get_by_role("button", name="Send", exact=True).click()
                expect(page.get_by_text(ANSWER)).to_have_count(count, timeout=SECONDS * 1000)
            return page.inner_text("body")
