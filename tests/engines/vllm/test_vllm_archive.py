"""vLLM continues a conversation on a new, empty server. The old one is lost with its disk, and has left an encrypted archive."""

import secrets
import shutil

from conftest import NEW_TOKENS
from harness import BLOCK, Engine, Server, connector, prompt, wait_until

TURN = {"kvkeep": {"session": "conversation"}}


def test_a_conversation_continues_from_the_archive_with_the_tokens_that_computing_gives(folder):
    config = folder / "kvkeep.toml"
    config.write_text(f'[archive]\nurl = "{folder}/archive"\ndelay_ms = 500\n[encryption]\nkey_env = "MASTER_KEY"\n')
    server = Server(folder / "kvkeep", KVKEEP_CONFIG=str(config), MASTER_KEY=secrets.token_hex(32)).start()
    engine = Engine("small", connector(server.endpoint, durability="durable"), log=folder / "engine.log")
    question, stored = prompt(71, 600), (600 + 20 - 1) // BLOCK

    def archived() -> list[int]:
        return [session["blocks"] for session in server.ctl("archive", "list")["archived_sessions"]]

    try:
        engine.start().warm_up()
        answer = engine.generate(question, 20, kv_transfer_params=TURN)["tokens"]
        wait_until(lambda: archived() == [stored], 60, "the conversation is archived")
        server.lose_power()
        shutil.rmtree(server.folder)
        server.start()
        engine.warm_up()
        wait_until(lambda: server.metrics()["kvkeep_archive_blocks"] == stored, 60, "lookups find its blocks")

        engine.reset()
        next_question = question + answer + prompt(72, 100)
        continued = engine.generate(next_question, NEW_TOKENS, kv_transfer_params=TURN)
        assert continued["cached"] == stored * BLOCK
        wait_until(lambda: server.metrics()["kvkeep_loaded_archive_tokens_total"] == stored * BLOCK, 30, "the load is counted")
        wait_until(lambda: len(blocks := archived()) == 1 and blocks[0] > stored, 60, "the same session has the new turn")
        server.kill()
        engine.reset()
        computed = engine.generate(next_question, NEW_TOKENS)
        assert (computed["cached"], computed["tokens"]) == (0, continued["tokens"])
    finally:
        engine.close()
        server.close()
