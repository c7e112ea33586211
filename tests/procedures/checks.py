"""Compares the server with the model. Where the promises allow several outcomes, the model takes the one it sees."""

from dataclasses import replace

from engine import SHARED
from host import MIB
from model import ANY_PIN, Stored
from promises import eventually, expect, require


def listed_sessions(world):
    sessions = world.host.must("session", "list")["sessions"]
    by_name = {session["session_id"]: session for session in sessions}
    require(len(by_name) == len(sessions), "a session exists once", sessions)
    return by_name


def listed_session(world, name):
    listed = listed_sessions(world).get(name)
    require(listed, "a session is not lost", f"{name} is not in `session list`")
    return listed


def namespace_of(listed):
    return listed["namespace"].removeprefix("default/")


def archived_sessions(world):
    """Lists the archive. Raises `NotYet` while it is being read, or has deletions to do."""
    status = world.host.ctl("archive", "status")
    expect(status["is_read_completely"] and not status["pending_deletions"], "the archive catches up", status)
    expect(status.code == 0 or not world.model.is_all_well(), "`archive status` succeeds when all is well", status)
    return world.host.must("archive", "list")["archived_sessions"]


def check(world, allowed=None, whole=()):
    """Reads every session, and checks what `status` and `fsck` say about them.

    `allowed`: for the names that an action has changed, what the server may have now. `whole`: the names that must
    exist and be whole.
    """
    model = world.model

    def attempt():
        warnings = world.host.must("status")["warnings"]
        fsck = world.host.ctl("fsck")
        listed = listed_sessions(world)
        for name in [*model.stored, *whole]:
            require(name in listed, "a session is not lost", f"{name} is not in `session list`")
        for name, session in listed.items():
            options = (allowed or {}).get(name) or model.allowed(name)
            require(options, "a deleted or refused session does not appear", name)
            model.stored[name] = check_session(world, session, options, is_reported=name in fsck.output)
        for name in whole:
            expect(name in model.whole(), "a repaired session is whole", f"{name}; {fsck}")
        for problem, names in ("damaged", model.damaged()), ("behind its archived copy", model.behind()):
            expect(warnings or not names, f"`status` warns while a session is {problem}", names)
            expect(fsck.code or not names, f"`fsck` fails while a session is {problem}", names)
        if model.is_all_well():
            is_full = world.was_full and fsck.code == 1 and len(fsck["problems"]) == 1 and "tier is full" in fsck.errors
            expect(fsck.code == 0 or is_full, "`fsck` succeeds when all is well", fsck)
            expect(not warnings or world.was_full, "`status` has no warning when all is well", warnings)
        used, limit = world.host.nvme_file_bytes() // MIB, world.settings.nvme_mib
        expect(used <= limit, "the files of the NVMe tier respect nvme.bytes", f"{used} MiB instead of {limit}")

    eventually(attempt, world.wait_s)


def check_session(world, listed, options, is_reported):
    """Returns the option that the server has."""
    name = listed["session_id"]
    namespace = world.engine.namespace(namespace_of(listed))
    require((namespace.name != SHARED) == (name in world.model.private), "a session keeps its privacy", listed)
    require(listed["durability"] == "durable", "a session stays durable", listed)
    ids = tuple(namespace.sessions.tokens(name).ids)
    # The server may be repairing the session, or fetching a newer state.
    verify = expect if len(options) > 1 or options[0].is_damaged else require
    found = [
        option
        for option in options
        if (len(option.state.keys), len(option.state.tokens)) == (listed["blocks"], listed["tokens"])
        and option.state.tokens[: len(ids)] == ids
    ]
    evidence = f"{name} has {listed['blocks']} blocks and {listed['tokens']} tokens"
    verify(found, "a session has its state and its token ids", f"{evidence}, allowed: {[o.state for o in options]}")
    session = found[0]
    loss = world.engine.read(namespace, session.state.keys)
    if ids != session.state.tokens:
        loss = f"{len(ids)} token ids are left"
    # A get does not wait long for memory, which a busy machine provides slowly after a start.
    expect("(late)" not in (loss or ""), "a block arrives in time", f"{evidence}, but {loss}")
    verify(session.is_damaged or not loss, "a session loses no data", f"{evidence}, but {loss}")
    verify(session.pin in (ANY_PIN, listed["pinned"]), "a session keeps its pin", f"{name}: {listed['pinned']}")
    return replace(session, pin=listed["pinned"], is_damaged=session.is_damaged and bool(loss or is_reported))


def without_lost_end(world, name):
    """A repair that reports it may drop the end of a session, but nothing that the archive has of it."""
    state, listed = world.model.stored[name].state, listed_session(world, name)
    rest = state.cut(listed["blocks"], listed["tokens"])
    is_enough = all(rest.contains(copy) for copy in world.model.copies(name) if state.contains(copy))
    return [Stored(rest, ANY_PIN)] if is_enough else []


def await_archive(world):
    """Waits until the archive has done all that is due, and checks that it has kept its copies and no others."""
    model = world.model

    def attempt():
        copies = archived_sessions(world)
        names = {copy["session_id"] for copy in copies}
        expect(names <= {*model.stored, *model.archived}, "a deleted session leaves the archive", copies)
        expect(names >= set(model.archived), "the archive keeps a session", set(model.archived) - names)
        for name in [] if world.settings.uploads_lag else model.whole():
            state = model.stored[name].state
            own = {c["state"]: (c["blocks"], c["tokens"]) for c in copies if c["session_id"] == name}
            if own.get("current") == (len(state.keys), len(state.tokens)):
                replaced = [c for c in copies if c["session_id"] == name and c["state"] == "replaced"]
                model.upload(name, {(c["blocks"], c["tokens"]) for c in replaced})
            else:
                is_older = any(copy.serial > state.serial for copy in model.copies(name))
                expect(is_older, "the archive gets the last change", f"{name} has {state}, the archive {own}")

    if world.settings.has_archive:
        eventually(attempt, world.wait_s)


def check_nothing_is_left(world):
    def attempt():
        fsck = world.host.must("fsck", "--collect-garbage")
        expect(fsck["durable_parts"] == 0, "no durable part outlives the sessions", fsck)

    await_archive(world)
    world.host.ctl("fsck", "--collect-garbage")
    eventually(attempt, world.wait_s)
    names = [namespace["name"] for namespace in world.host.must("namespace", "list")["namespaces"]]
    require(not any(name.startswith("private/") for name in names), "no private namespace outlives its session", names)
    check(world)
