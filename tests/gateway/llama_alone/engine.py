"""llama-server with the settings of a sequence, and the files that these name."""

import functools
import re
import subprocess
import time
from pathlib import Path

import tiny_models
from programs import LLAMA_BUILD, llama
from testbed import Process, eventually, own_host
from tiny_models import SMALLEST

from .client import call
from .flags import ADAPTERS, words

PORT = 8000
# As with reasoning models, the prompt ends with words that the history of the next turn lacks.
REASONING_TEMPLATE = (
    "{% if topic or tools %}{{ '<|im_start|>system\n' + (topic or tools | tojson) + '<|im_end|>\n' }}{% endif %}"
    + tiny_models.TEMPLATE.replace("assistant\n", "assistant\n(hm)\n")
)


def write_files(folder):
    for kind in tiny_models.ARCHITECTURES:
        for seed in range(3):
            tiny_models.write_model(folder / f"{kind}-{seed}.gguf", kind, seed, SMALLEST, for_any_request=True)
        tiny_models.write_adapter(folder / f"{kind}.lora", kind, SMALLEST)
    tiny_models.write_control_vector(folder / "vector.gguf", SMALLEST)
    tiny_models.write_projector(folder / "projector.gguf", SMALLEST)
    (folder / "reasoning.jinja").write_text(REASONING_TEMPLATE)
    subprocess.run(
        ["cc", "-shared", "-fPIC", "-o", folder / "clock.so", Path(__file__).with_name("clock.c")], check=True
    )
    return folder


@functools.cache
def listed_flags():
    """Returns the names of each flag in the engine's help."""
    text = subprocess.check_output([llama("server"), "--help"], text=True)
    return [set(names.replace(",", " ").split()) for names in re.findall(r"(?m)^(?:-[\w.-]+, +)*--\w[\w.-]*", text)]


def supported_flags():
    """The package of the newest build was compiled without the router."""
    return set().union(*listed_flags()) - ({"--models-max"} if LLAMA_BUILD == "newest" else set())


class Engine(Process):
    def __init__(self, files, settings):
        super().__init__(cwd=files)
        self.files = files
        self.settings = settings
        self.host = own_host()
        self.url = f"http://{self.host}:{PORT}"
        self.slot_dir = self.temporary_folder(in_memory=True)
        self.kind = settings.get("kind", "plain")
        self.scales = None
        """Those of the adapters, if a client has changed them."""
        self.hours = self.log_file.with_name("hours")
        self.environment = {"LD_PRELOAD": files / "clock.so", "SKIPPED_HOURS": self.hours}
        self.environment |= {"LLAMA_CACHE": self.temporary_folder(), "MKL_NUM_THREADS": 1, "OMP_NUM_THREADS": 1}

    @property
    def is_router(self):
        return "--models-max" in self.settings

    def model(self, index=0):
        if index and self.is_router:
            has_adapter = ADAPTERS & self.settings.keys()
            return f"{self.kind if has_adapter else self.settings.get('second kind', self.kind)}-2"
        return f"{self.kind}-{self.settings.get('weights', 0)}"

    def command(self):
        model = ["--models-dir", self.files] if self.is_router else ["--model", self.files / f"{self.model()}.gguf"]
        address = ["--host", self.host, "--port", PORT, "--offline", "--slot-save-path", self.slot_dir]
        cheap = ["--threads", 1, "--threads-http", 2, "--fit", "off", "--no-warmup", "--ctx-size", 4096]
        drawn = [word.replace("KIND", self.kind) for word in words(self.settings)]
        return [llama("server"), *model, *address, *cheap, *drawn]

    def is_ready(self):
        time.sleep(0.04)  # More frequent checks would cost as much as the start.
        return call(self, "/health")[0] == 200

    def restart_with(self, change):
        self.settings = {name: value for name, value in (self.settings | change).items() if value is not None}
        self.scales = None
        self.restart()

    def states(self):
        """Returns the state of each model, without waking it."""
        if self.is_router:
            return {each["id"]: each["status"]["value"] for each in call(self, "/models")[1][0]["data"]}
        return {self.model(): "sleeping" if call(self, "/props")[1][0]["is_sleeping"] else "loaded"}

    def sleep(self):
        def is_asleep_an_hour_later():
            with self.hours.open("a") as hours:
                hours.write("h")
            return "loaded" not in self.states().values()

        if "--sleep-idle-seconds" in self.settings:
            eventually(is_asleep_an_hour_later, what="the engine sleeps", every=0.2)

    def send(self, path, body):
        """Returns when the request has had its effect."""
        status, events = call(self, path, body)
        if path.startswith("/slots/0"):
            # The two sides can have a prompt in different slots.
            for slot in "123":
                call(self, path.replace("0", slot), body)
        if path == "/lora-adapters" and status == 200:
            self.scales = body
        if path == "/models/unload" and status == 200:
            eventually(lambda: self.states()[body["model"]] == "unloaded", every=0.1)
        return status, events
