"""Compares the server with the model. Where the guarantees allow several outcomes, the model takes the one it sees."""

from dataclasses import replace

import kvkeep
from engine import SHARED
from guarantees import eventually, expect, require
from host import MIB
from model import ANY_PIN, State, Stored, is_conversation


def active_sessions(world):
    sessions = world.host.must("session", "list", *["--active"] * (world.settings.programs == world.programs))[
        "sessions"
    ]
    by_name = {session["session_id"]: session for session in sessions}
    require(len(by_name) == len(sessions), "a session exists once", sessions)
    return by_name


def listed_sessions(world, wanted):
    """The active sessions, and those of `wanted` that have left because large blocks needed their space."""
    listed = active_sessions(world)
    if world.is_large and (missing := set(wanted) - set(listed)):
        listed |= {
            s["session_id"]: s for s in world.host.must("session", "list")["sessions"] if s["session_id"] in missing
        }
    return listed


def listed_session(world, name):
    listed = listed_sessions(world, [name]).get(name)
    require(listed, "a session is not lost", f"{name} is not in `session list`")
    return listed


def namespace_of(listed):
    return listed["namespace"].removeprefix("default/")


def archived_sessions(world):
    """Lists the archive. Raises `NotYet` while it is being read, or has deletions to do."""
    status = world.host.ctl("archive", "status")
    expect(status["is_read_completely"] and not status["pending_deletions"], "the archive catches up", status)
    is_owner = world.settings.programs != world.programs or status["ownership"] == "owner"
    expect(is_owner, "the only cluster owns the archive", status)
    expect(status.code == 0 or not world.model.is_all_well(), "`archive status` succeeds when all is well", status)
    return world.host.must("archive", "list")["archived_sessions"]


def history(world, name, namespace=SHARED):
    """Reads a session as its client does. Returns what `State.history` describes, "absent" or "corrupt"."""
    if is_conversation(name):
        status, found = world.chat.read(name)
        is_lost = status == 500 and found["error"]["code"] == "conversation_unreadable"
        require(status in (200, 404) or is_lost, "a conversation can be read", found)
        return {200: found, 404: "absent", 500: "corrupt"}[status]
    try:
        tokens = world.engine.namespace(namespace).sessions.tokens(name)
    except kvkeep.Error as error:
        require(error.kind in ("unknown_session", "corrupt"), "a session can be read", error)
        return "corrupt" if error.kind == "corrupt" else "absent"
    if not tokens.damaged:
        return tuple(tokens.ids)
    rest = State(tokens=tuple(tokens.ids))
    require(any(each.state.contains(rest) for each in world.model.allowed(name)), "token ids are never wrong", name)
    return "corrupt"


def check_first_calls(world, names):
    """Unlike `check`, this leaves the server no time for background work."""
    model = world.model
    for name in (name for name in names if name not in model.private):
        found = history(world, name)
        options = model.allowed(name)
        evidence = f"{name} is {found if isinstance(found, str) else f'{len(found)} long'}, allowed: {options}"
        require(options or found == "absent", "a deleted session stays deleted", evidence)
        for session in options:
            is_right = found == session.state.history(name) or (session.is_damaged and found == "corrupt")
            require(is_right, "a call gets the newest state", evidence)
    check(world)


def await_alarm(world):
    def attempt():
        expect(world.host.must("status")["warnings"], "`status` warns of a loss", "no warning")
        fsck = world.host.ctl("fsck")
        expect(fsck.code == 4, "`fsck` exits with 4 after a loss", fsck)

    eventually(attempt, world.wait_s)


def check(world, allowed=None, whole=()):
    """Reads every active session, and checks what `status` and `fsck` say about them.

    `allowed`: for the names that an action has changed, what the server may have now. `whole`: the names that must
    exist and be whole.
    """
    model = world.model

    def attempt():
        warnings = world.host.must("status")["warnings"]
        fsck = world.host.ctl("fsck")
        listed = listed_sessions(world, [*model.stored, *whole])
        for name in [*model.stored, *whole]:
            require(name in listed, "a session is not lost", f"{name} is not in `session list`")
        for name, session in listed.items():
            options = (allowed or {}).get(name) or model.allowed(name)
            # Those of a backup are listed until the server has compared them.
            (expect if name in model.deleted else require)(
                options, "a deleted or refused session does not appear", name
            )
            model.idle.discard(name)
            model.stored[name] = check_session(world, session, options, is_reported=name in fsck.output)
        for name in whole:
            expect(name in model.whole(), "a repaired session is whole", f"{name}; {fsck}")
        if damaged := model.damaged():
            expect(warnings, "`status` warns while a session is damaged", damaged)
            expect(fsck.code == 4, "`fsck` exits with 4 while a session is damaged", fsck)
        if model.is_all_well():
            is_full = world.was_full and fsck.code == 1 and len(fsck["problems"]) == 1 and "tier is full" in fsck.errors
            expect(fsck.code == 0 or is_full, "`fsck` succeeds when all is well", fsck)
            expect(not warnings or world.was_full, "`status` has no warning when all is well", warnings)
        used = world.host.nvme_file_bytes() // MIB
        limit = world.settings.nvme_mib
        expect(used <= limit, "the files of the NVMe tier respect nvme.bytes", f"{used} MiB instead of {limit}")

    eventually(attempt, world.wait_s)


def check_session(world, listed, options, is_reported):
    """Returns the option that the server has."""
    name = listed["session_id"]
    namespace = namespace_of(listed)
    require(namespace.startswith("private/") == (name in world.model.private), "a session keeps its privacy", listed)
    require(listed["durability"] == "durable", "a session stays durable", listed)
    read = history(world, name, namespace)
    size = (listed["blocks"], listed["tokens"])
    evidence = f"{name} is listed with {size[0]} blocks and {size[1]} tokens"
    found = [each for each in options if read == each.state.history(name) or (each.is_damaged and read == "corrupt")]
    require(found, "a session has its newest token ids", f"{evidence}, and has {read!s:.80}, allowed: {options}")
    # The list can be older than the call, for which the session has caught up.
    found = [each for each in found if each.state.size == size]
    expect(found, "a session has its length", f"{evidence}, allowed: {options}")
    session = found[0]
    verify = expect if len(options) > 1 or session.is_damaged else require
    loss = session.state.keys and world.engine.read(world.engine.namespace(namespace), session.state.keys)
    if read == "corrupt":
        loss = "its token ids are damaged"
    # A get does not wait long for memory, which a busy machine provides slowly after a start.
    expect("(late)" not in (loss or ""), "a block arrives in time", f"{evidence}, but {loss}")
    verify(session.is_damaged or not loss, "a session loses no data", f"{evidence}, but {loss}")
    verify(session.pin in (ANY_PIN, listed["pinned"]), "a session keeps its pin", f"{name}: {listed['pinned']}")
    return replace(session, pin=listed["pinned"], is_damaged=session.is_damaged and bool(loss or is_reported))


def without_lost_end(world, name):
    """An operator may drop the end of a session, but nothing that the archive has of it."""
    state = world.model.stored[name].state
    listed = listed_session(world, name)
    rest = state.cut(listed["blocks"], listed["tokens"])
    is_enough = all(rest.contains(copy) for copy in world.model.copies(name) if state.contains(copy))
    return [Stored(rest, ANY_PIN)] if is_enough else []


def await_archive(world):
    """Waits until the archive has done all that is due, checks that it has kept its copies and no others, and returns them."""
    model = world.model

    def attempt():
        copies = archived_sessions(world)
        names = {copy["session_id"] for copy in copies}
        expect(names <= {*model.stored, *model.archived}, "a deleted session leaves the archive", copies)
        expect(names >= set(model.archived), "the archive keeps a session", set(model.archived) - names)
        for name in [] if world.settings.uploads_lag else model.whole():
            state = model.stored[name].state
            own = {c["state"]: (c["blocks"], c["tokens"]) for c in copies if c["session_id"] == name}
            may_have_left = world.settings.sessions_leave or world.is_large
            size = own.get("current") or (may_have_left and own.get("only_archived"))
            expect(size == state.size, "the archive gets the last change", f"{name} has {state}, the archive {own}")
            replaced = [c for c in copies if c["session_id"] == name and c["state"] == "replaced"]
            model.upload(name, {(c["blocks"], c["tokens"]) for c in replaced})
        return copies

    return eventually(attempt, world.wait_s) if world.settings.has_archive else []


def check_nothing_is_left(world):
    def attempt():
        fsck = world.host.must("fsck", "--collect-garbage")
        expect(fsck["durable_parts"] == 0, "no durable part outlives the sessions", fsck)

    await_archive(world)
    world.host.ctl("fsck", "--collect-garbage")
    eventually(attempt, world.wait_s)
    names = [namespace["name"] for namespace in world.host.must("namespace", "list")["namespaces"]]
    require(not any(name.startswith("private/") for name in names), "no private namespace outlives its session", names)
    check_first_calls(world, world.model.deleted)
