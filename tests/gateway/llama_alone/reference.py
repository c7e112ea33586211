"""Runs a sequence on the engine alone, whose answers become the history of later requests."""

from testbed.process import StartError

from .client import NO_REPLY, Reply, call
from .engine import Engine
from .turns import Turn


def run_alone(files, settings, steps):
    """Returns each step with its turns. Where the engine refuses its flags or crashes, the sequence ends."""
    done = []
    turns = {}
    unverified = []

    def verify():
        """Repeats requests without the cache, once it no longer matters that this changes the slots."""
        for turn in sorted(unverified, key=lambda turn: turn.model):
            path, body = turn.for_engine()
            # In a unified KV cache, prompts that run together can come out differently. In one slot, they take turns.
            in_turns = {"id_slot": 0} if turn.step.get("form") == "list" else {}
            turn.uncached = Reply(*call(engine, path, body | in_turns | {"cache_prompt": False}))
        unverified.clear()

    def ask(step):
        parent = turns.get(step.get("parent")) or next(reversed(turns.values()), None)
        turn = turns[step["id"]] = Turn(step, parent, engine)
        if turn.route == "/lora-adapters":
            verify()
        # A cancelled request runs to its end here, so that the reference does not depend on timing.
        turn.alone = turn.uncached = Reply(*engine.send(*turn.for_engine()))
        if turn.alone.generated and "--context-shift" in engine.settings:
            context = call(engine, f"/props?model={turn.model}")[1][0]["default_generation_settings"]["n_ctx"]
            turn.is_shifted = len(turn.prompt) + turn.alone.generated >= context
        if turn.generates and (turn.alone.cached or turn.is_multiple):
            unverified.append(turn)
        return turn

    with Engine(files, settings) as engine:
        try:
            engine.start()
            for step in steps:
                asked = [ask(each) for each in step.get("asks", [step]) if "id" in each]
                if any(turn.alone.status == NO_REPLY for turn in asked):
                    print("the engine alone has crashed:", engine.log()[-1000:])
                    # It may crash at any generation, and then also at the gateway's trial.
                    while done and not any(turn.alone.generated for turn in done[-1][1]):
                        done.pop()
                    engine.restart()
                    break
                if step["do"] == "sleep":
                    engine.sleep()
                elif step["do"] == "restart engine":
                    verify()
                    engine.restart_with(step["change"])
                done.append((step, asked))
        except StartError as refusal:
            print(refusal)
            return done
        verify()
    return done
