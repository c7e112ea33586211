"""The actions of clients. Each returns False if there is no session for it."""

import kvkeep
from checks import check, without_lost_end
from engine import SHARED
from model import TOKENS_PER_BLOCK, State, Stored
from promises import require


def open_session(world):
    name = world.new_name(is_private=bool(world.settings.master_keys) and world.chance(0.35))
    pin = world.random.choice([None, None, "nvme", "nvme" if world.is_large else "dram"])
    world.tell(f"{name}, private: {name in world.model.private}, pin: {pin}")
    namespace = world.engine.open(name, name in world.model.private)
    if pin:
        namespace.sessions.pin(name, pin)
    world.model.stored[name] = Stored(State(), pin)
    add_turn(world, namespace, name)
    return True


def append(world):
    """An engine continues a conversation, whatever has become of it."""
    model = world.model
    if not (names := [*model.stored, *model.only_archived()]):
        return False
    name = world.pick(model.behind(), model.only_archived(), names)
    if namespace := resume(world, name):
        add_turn(world, namespace, name)
    return True


def fork(world):
    model = world.model
    if not (names := [name for name in intact(world) if name not in model.private]):
        return False
    source, name = world.pick(names), world.new_name()
    state = model.stored[source].state
    blocks = world.random.randint(1, len(state.keys))
    world.tell(f"{source} at block {blocks} to {name}")
    namespace = world.engine.namespace(SHARED)
    namespace.sessions.fork(source, name, blocks)
    model.stored[name] = Stored(state.cut(blocks).copy())
    add_turn(world, namespace, name)
    return True


def truncate(world):
    if not (names := intact(world)):
        return False
    name = world.pick(names)
    state = world.model.stored[name].state
    state = state.cut(world.random.randrange(len(state.tokens) // TOKENS_PER_BLOCK))
    world.tell(f"{name} to {state}")
    resume(world, name).sessions.truncate(name, len(state.keys))
    world.model.change(name, state=state)
    return True


def intact(world):
    """The whole sessions with blocks whose state cannot change by itself."""
    model = world.model
    return [name for name in model.whole() if model.stored[name].state.keys and not model.newer_copies(name)]


def resume(world, name):
    """Opens a session. Returns its namespace, or None after a justified refusal."""
    model = world.model
    was_absent, may_change = name not in model.stored, name not in intact(world)
    logged = world.host.log.stat().st_size
    try:
        namespace = world.engine.open(name, name in model.private)
    except kvkeep.Error as error:
        return refused(world, name, error)
    allowed = model.allowed(name)
    if name in set(model.damaged()) - set(model.repairable()) and has_logged_loss(world, name, logged):
        allowed += model.restored(name) + without_lost_end(world, name)
        world.count("an open has given up the lost end of a session, and logged that")
    if may_change:
        check(world, {name: allowed}, whole=[name] if was_absent else [])
    if was_absent:
        world.count("a client has fetched its session from the archive")
    return namespace


def has_logged_loss(world, name, since_bytes):
    lines = world.host.log.read_bytes()[since_bytes:].decode(errors="replace").splitlines()
    return any("continues without its end" in line and name in line for line in lines)


def add_turn(world, namespace, name):
    model = world.model
    state = world.next_turn(model.stored[name].state)
    world.tell(f"{name} grows to {state}")
    try:
        world.engine.append(namespace, name, state)
    except kvkeep.Error as error:
        return refused(world, name, error)
    if name in model.behind():
        world.count("an append has left the newer archived state behind")
    if name in model.damaged():
        world.count("a damaged session has taken an append")
    model.change(name, state=state)


def refused(world, name, error):
    world.tell(error)
    if world.is_full(error):
        world.count("a client was refused: the tier is full")
    else:
        require(name in world.model.damaged() + world.model.behind(), "a client can continue a session", error)
        world.count("a client was refused: its session is damaged or behind")
    check(world)


WEIGHTS = {open_session: 2, append: 8, fork: 2, truncate: 1}
