"""Draws the actions of one seed, and ends with the proof that nothing was lost and nothing is left."""

import resource
import time
import traceback
from collections import Counter
from dataclasses import dataclass, replace

import clients
import only_copy
import operations
from checks import await_archive, check_nothing_is_left
from guarantees import Broken, require
from world import World


@dataclass
class Result:
    seed: int
    actions: Counter
    seconds: Counter
    outcomes: Counter
    broken_guarantee: str | None = None
    report: str = ""


def run(seed, options):
    world = World(seed, options)
    result = Result(seed, Counter(), Counter(), world.outcomes)

    def perform(action):
        world.story.append(action.__name__)
        began = cpu_and_wall_seconds(world)
        if action(world) is False:
            world.story.pop()
            return
        result.actions[action.__name__] += 1
        result.seconds.update({(action.__name__, k): s - began[k] for k, s in cpu_and_wall_seconds(world).items()})

    def draw(weights):
        weights = {action: weight for action, weight in weights.items() if action.__name__ not in options.without}
        return world.random.choices(list(weights), list(weights.values()))[0]

    try:
        perform(begin)
        for _ in range(world.random.randint(6, 10)):
            for _ in range(world.random.randint(0, 2)):
                perform(draw(clients.WEIGHTS))
            perform(draw(operations.weights(world) | only_copy.weights(world)))
        if world.settings.programs != world.programs:
            perform(operations.upgrade)
        perform(recover_everything)
        perform(delete_everything)
    except Exception as error:  # noqa: BLE001 - whatever ends a sequence is reported with its seed
        is_guarantee = isinstance(error, Broken)
        action = next(line for line in reversed(world.story) if not line.startswith(" "))
        result.broken_guarantee = f"{error.guarantee if is_guarantee else type(error).__name__}, in {action}"
        world.story.append(f"BROKEN: {error if is_guarantee else traceback.format_exc()}")
    finally:
        world.engine.disconnect()
        world.chat.close()
        keep_folder = options.keep and result.broken_guarantee
        world.host.close(keep_folder)
    result.report = "\n".join(world.story + ([f"folders and log: {world.host.folder}"] if keep_folder else []))
    return result


def cpu_and_wall_seconds(world):
    """The time of the processor includes the children that have ended, and the running server."""
    cpu = sum(sum(resource.getrusage(who)[:2]) for who in (resource.RUSAGE_SELF, resource.RUSAGE_CHILDREN))
    return {"cpu": cpu + world.host.server.cpu_seconds(), "wall": time.monotonic()}


def begin(world):
    settings = world.first_settings
    world.tell(f"blocks of {world.block_bytes} bytes, {replace(settings, master_keys=len(settings.master_keys))}")
    world.host.settings = settings
    world.start()
    for _ in range(4 if world.is_large else 2):
        clients.open_session(world)
    if world.settings.has_archive:
        clients.open_conversation(world)


def recover_everything(world):
    """Reads every state that only the archive has."""
    model = world.model
    await_archive(world)
    if world.is_tight():
        operations.stop(world)
        world.start(nvme_mib=2048)
    if set(model.archived) - set(model.whole()):
        operations.restore_from_archive(world, everything=True)
    for name in list(model.archived):
        if wanted := model.unique_copies(name):
            copies = [copy for copy in await_archive(world) if copy["session_id"] == name]
            for copy in copies:
                flags = ["--copy", copy["copy_id"]] if len(copies) > 1 else []
                state = model.stored[operations.restore_under_new_id(world, name, *flags)].state
                wanted = [other for other in wanted if not state.contains(other)]
            require(not wanted, "an archived state stays reachable", f"{name} with {wanted}")
            world.count("a state that only the archive had was read under another id")


def delete_everything(world):
    model = world.model
    for name in list(model.stored):
        operations.delete(world, name)
    for name in list(model.stored):
        operations.prune(world, name)
        operations.delete(world, name)
    for name in model.only_archived():
        operations.delete(world, name)
    require(not model.stored, "every session can be deleted", model.stored)
    check_nothing_is_left(world)
