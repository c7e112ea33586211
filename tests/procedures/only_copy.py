"""The actions that make the archive hold the only copy of a session, and those that endanger it there."""

import contextlib
from dataclasses import replace

import kvkeep
from checks import active_sessions, await_alarm, await_archive, check, check_first_calls, history
from engine import Engine
from guarantees import eventually, expect, require
from host import Host
from model import ANY_PIN, Stored, is_conversation
from operations import accept_loss, delete, lag, stop, wait_for_archive

# A second cluster waits for three of its own heartbeats, so a busy machine causes no takeover.
PATIENT_HEARTBEAT_MS = 4000


def weights(world):
    model = world.model
    settings = world.settings
    if not settings.has_archive or settings.programs != world.programs:
        return {}
    return {
        let_sessions_leave: bool(can_leave(model)) * (1 if model.idle else 5),
        lose_objects: bool(with_one_copy(model, model.idle)) * 8,
        start_second_cluster: bool(readable_elsewhere(model)) * (not world.is_large) * 1.5,
    }


def can_leave(model):
    return [name for name in model.whole() if name not in model.private and not model.stored[name].pin]


def with_one_copy(model, names):
    return [name for name in names if len(model.copies(name)) == 1]


def readable_elsewhere(model):
    return [
        name for name in with_one_copy(model, model.archived) if name not in model.private and not is_conversation(name)
    ]


def let_sessions_leave(world):
    model = world.model
    names = can_leave(world.model)

    def attempt():
        staying = set(names) & set(active_sessions(world))
        expect(not staying, "an unused session leaves", staying)

    stop(world)
    world.start(uploads_lag=False, sessions_leave=True)
    eventually(attempt, world.wait_s)
    stop(world)
    model.same_appends.clear()
    for name in names:
        del model.stored[name]
        model.idle.add(name)
        world.count("a session has left")
    world.start(sessions_leave=False, **lag(world))
    check(world)


def lose_objects(world):
    """The storage loses the newest object of an idle session, or all of them."""
    model = world.model
    storage = world.host.storage
    name = world.pick(with_one_copy(model, model.idle))
    objects = storage.objects(name)
    lost = objects[world.random.choice([0, -1, -1]) :]
    require(lost, "an idle session has objects", name)
    world.tell(f"{name} loses {len(lost)} of {len(objects)} objects")
    storage.hide(lost)
    if world.chance(0.5):
        await_alarm(world)
    require_corrupt(world, name)
    if world.chance(0.3):
        world.stop(kill=True)
        world.start()
        require_corrupt(world, name)

    remedy = world.random.choice(["put back", "accepted", "accepted", "deleted with their session"])
    if remedy == "put back":
        storage.put_back(lost)
    elif remedy == "accepted":
        accept_lost_objects(world, name)
    else:
        delete(world, name, may_prune=False)
    world.count(f"lost objects were {remedy}")
    check(world)
    check_first_calls(world, [name])


def require_corrupt(world, name):
    for _ in range(2):
        found = history(world, name)
        require(found == "corrupt", "a session without its newest object is an error", found)
    await_alarm(world)


def accept_lost_objects(world, name):
    model = world.model
    if accept_loss(world, name)["deleted_sessions"]:
        return model.delete(name)
    newest = model.copies(name)[0]
    found = history(world, name)
    former = [state for state in newest.lineage() if state.history(name) == found]
    require(former, "an accepted loss leaves a former state", found)
    # Token ids can have an upload of their own, so blocks can be missing.
    state = former[0].cut(active_sessions(world)[name]["blocks"], len(former[0].tokens))
    model.archived[name] = [state := state.after(newest)]
    model.stored[name] = Stored(state, ANY_PIN)
    # The acceptance is a change like any other: until its upload, a new cluster would report the loss again.
    wait_for_archive(world)


def start_second_cluster(world):
    """A staging server gets the settings of production. It either tries to destroy sessions, or takes over for a while."""
    await_archive(world)
    name = world.pick(readable_elsewhere(world.model))
    state = world.model.copies(name)[0]
    with contextlib.ExitStack() as cleanup:
        second = Host(world.host.folder / f"second-{next(world.numbers)}", world.host.storage)
        cleanup.callback(second.server.close)
        refusal = second.start(replace(world.settings, uploads_lag=False, heartbeat_ms=PATIENT_HEARTBEAT_MS))
        require(not refusal, "a second cluster starts", refusal)
        engine = Engine(second.endpoint, world.block_bytes)
        cleanup.callback(engine.disconnect)
        namespace = engine.namespace()
        require(
            tuple(namespace.sessions.tokens(name).ids) == state.tokens, "a second cluster reads the newest copy", name
        )
        await_role(world, second, "reader")
        if world.settings.uploads_lag or world.model.damaged() or world.chance(0.6):
            try_to_destroy(world, second, engine, name)
        else:
            take_over_and_back(world, second, engine, name)
    check_first_calls(world, [name])
    await_archive(world)


def await_role(world, host, role):
    def attempt():
        status = host.ctl("archive", "status")
        expect(status["ownership"] == role, f"a cluster becomes the {role}", status)
        expect(role != "reader" or host.must("status")["warnings"], "a reader warns", status)

    eventually(attempt, world.wait_s)


def require_no_append(world, engine, name):
    with contextlib.suppress(kvkeep.Error):
        engine.append(engine.namespace(), name, world.next_turn(world.model.copies(name)[0]))
        require(False, "a reader refuses to change an archived session", name)


def try_to_destroy(world, second, engine, name):
    require_no_append(world, engine, name)
    engine.disconnect()
    for command in (
        f"session delete {name} --namespace chat",
        "namespace remove chat --force",
        "archive prune --older-than 0s --idle",
    ):
        world.tell(f"second cluster: {second.ctl(*command.split(), '--yes')}")
    second.stop()
    world.count("a second cluster could only read")


def take_over_and_back(world, second, engine, name):
    model = world.model
    model.take_over()

    def attempt():
        copies = second.must("archive", "list", name)["archived_sessions"]
        sizes = [(copy["blocks"], copy["tokens"]) for copy in copies if copy["state"] == "current"]
        expect(sizes == [state.size], "the new owner uploads", copies)

    second.must("archive", "take-over", "--yes")
    await_role(world, world.host, "reader")
    require_no_append(world, world.engine, name)
    state = world.next_turn(model.copies(name)[0])
    world.tell(f"a second cluster has taken over, where {name} grows to {state}")
    engine.append(engine.open(name, False), name, state)
    eventually(attempt, world.wait_s)
    second.stop()
    world.host.must("archive", "take-over", "--yes")
    model.archived[name] = [state]
    model.stored[name] = Stored(state, ANY_PIN)
    world.count("a second cluster has taken over, and given the archive back")
