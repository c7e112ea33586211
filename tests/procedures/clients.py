"""The actions of clients. Each returns False if there is no session for it."""

import kvkeep
from checks import check, listed_session
from engine import SHARED
from guarantees import require
from model import TOKENS_PER_BLOCK, State, Stored, is_conversation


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


def open_conversation(world):
    if world.settings.programs != world.programs:
        return False
    name = world.new_conversation(world.chat.create())
    world.model.stored[name] = Stored(State(tokens=(None,) * listed_session(world, name)["tokens"]))
    say(world, name)
    return True


def say(world, name):
    [session] = world.model.allowed(name)
    text = world.random.randbytes(world.random.choice([10, 500])).hex()
    status, seen = world.chat.say(name, text)
    if status != 200:
        return refused(world, name, seen)
    require(seen == (*session.state.history(name), text), "the model sees the whole conversation", f"{name}: {seen}")
    state = session.state.extended((), (text,) * (listed_session(world, name)["tokens"] - len(session.state.tokens)))
    world.tell(f"{name} grows to {state}")
    world.model.stored[name] = Stored(state)
    world.model.idle.discard(name)
    world.count("a conversation has taken a turn")


def append(world):
    """A client continues a session, whatever has become of it."""
    model = world.model
    if not (names := [*model.stored, *model.only_archived()]):
        return False
    name = world.pick(model.only_archived(), model.damaged(), names)
    if is_conversation(name):
        say(world, name)
    elif namespace := resume(world, name):
        add_turn(world, namespace, name)
    return True


def fork(world):
    model = world.model
    if not (names := [name for name in intact(world) if name not in model.private]):
        return False
    source = world.pick(names)
    name = world.new_name()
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
    """The whole sessions with blocks."""
    model = world.model
    return [name for name in model.whole() if model.stored[name].state.keys]


def resume(world, name):
    """Opens a session. Returns its namespace, or None after a justified refusal."""
    model = world.model
    was_absent = name not in model.stored
    may_change = name not in intact(world)
    try:
        namespace = world.engine.open(name, name in model.private)
    except kvkeep.Error as error:
        return refused(world, name, error)
    if may_change:
        check(world, whole=[name] if was_absent else [])
    if was_absent:
        world.count("a client has fetched its session from the archive")
    return namespace


def add_turn(world, namespace, name):
    model = world.model
    state = world.next_turn(model.stored[name].state)
    world.tell(f"{name} grows to {state}")
    try:
        world.engine.append(namespace, name, state)
    except kvkeep.Error as error:
        return refused(world, name, error)
    if name in model.damaged():
        world.count("a damaged session has taken an append")
    model.change(name, state=state)


def refused(world, name, error):
    world.tell(error)
    if world.is_full(error):
        world.count("a client was refused: the tier is full")
    else:
        require(name in world.model.damaged(), "a client can continue a session", error)
        world.count("a client was refused: its session is damaged")
    check(world)


WEIGHTS = {open_session: 2, open_conversation: 1, append: 8, fork: 2, truncate: 1}
