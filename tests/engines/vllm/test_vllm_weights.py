"""The weights in a folder are replaced while an engine continues with the old ones. No engine may load blocks of the other weights. Both keep a cache until
the new weights are made the current ones."""

import shutil
import subprocess
import sys

from conftest import NEW_TOKENS
from harness import HERE, MODELS, Engine, connector, prompt, wait_until

LENGTH = 512
RESTORED = (LENGTH - 1) // 32 * 32


def said(engine, seed):
    engine.reset()
    return engine.generate(prompt(seed, LENGTH), NEW_TOKENS)


def test_weights_are_swapped_in_place_with_two_engines(server, folder):
    model = folder / "model"
    shutil.copytree(MODELS / "small", model)
    old = Engine(model, connector(server.endpoint), log=folder / "old.log").start()
    try:
        old.warm_up()
        expected_old = said(old, 1)["tokens"]
        server.wait_quiet()
        assert said(old, 1)["cached"] == RESTORED
        # As if a fine-tuned model is copied over the old one: same names, shapes and sizes.
        subprocess.run([sys.executable, HERE / "models.py", model, "--weights", "small", "77"], check=True)
        canary = Engine(model, connector(server.endpoint), log=folder / "canary.log").start()
        try:
            expected_new = said(canary, 1)["tokens"]
            assert expected_new != expected_old, "the weights are the same: the test shows nothing"
            server.wait_quiet()
            again = said(canary, 1)
            assert (again["cached"], again["tokens"]) == (RESTORED, expected_new), "it has no cache of its own"
            kept = said(old, 1)
            assert (kept["cached"], kept["tokens"]) == (RESTORED, expected_old), "the other engine lost its cache"
            assert '"update_weights"' in canary.log.read_text(), "the log names the setting"
        finally:
            canary.close()
        new = Engine(model, connector(server.endpoint, update_weights=True), log=folder / "new.log").start()
        try:
            first = said(new, 1)
            assert (first["cached"], first["tokens"]) == (0, expected_new), "KV of the old weights was served to the new ones"

            def saves_arrive():
                found = said(new, 1)
                assert found["tokens"] == first["tokens"]
                server.wait_quiet()
                return found["cached"] == RESTORED

            wait_until(saves_arrive, 30, "the new engine's own KV is restored")
            again = said(old, 1)
            assert (again["cached"], again["tokens"]) == (0, expected_old), (
                "the old engine was served KV of the new weights"
            )
            server.wait_quiet()
            assert said(new, 1)["tokens"] == first["tokens"]
            assert said(old, 1)["tokens"] == expected_old
        finally:
            new.close()
    finally:
        old.close()
