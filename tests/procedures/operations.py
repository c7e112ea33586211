"""The actions of an operator, as the documentation describes them. Each ends with a running server and a check."""

from dataclasses import replace

import kvkeep
from checks import (
    active_sessions,
    await_alarm,
    await_archive,
    check,
    check_first_calls,
    history,
    listed_session,
    namespace_of,
    without_lost_end,
)
from engine import SHARED
from guarantees import require
from host import MIB
from model import ANY_PIN, Backup, SessionFile, Stored, is_conversation


def weights(world):
    """How likely each action is. Those that continue a story, such as a restore after a backup, are more likely."""
    model = world.model
    settings = world.settings
    has_data = any(model.stored[name].state.keys for name in model.whole())
    needs_restore = any(model.unique_copies(name) for name in model.archived)
    is_outdated = bool(model.backups) and model.backups[-1].sessions != model.stored
    has_pending = settings.uploads_lag and any(s.state not in model.copies(n) for n, s in model.stored.items())
    any_release = {
        restart: 1,
        kill: 2,
        fill_cache: 0.7,
        back_up: 2 if model.backups else 6,
        export_session: bool(exportable(model)) * (2 if model.files else 5),
        rotate_key: bool(settings.master_keys) * 4,
        wait_for_archive: settings.has_archive * (3 if settings.uploads_lag else 0.5),
    }
    if settings.programs != world.programs:
        return any_release | {upgrade: 9}
    return any_release | {
        restore_backup: bool(model.backups) * (10 if is_outdated else 3),
        import_session: bool(model.files) * (8 if model.damaged() else 4),
        delete_session: bool(model.stored or model.archived) * (5 if model.damaged() or model.backups else 3),
        resize_nvme: 8 if world.is_large else 2,
        resize_dram: 4 if world.is_large else 1,
        start_with_wrong_settings: has_data * 1,
        lose_nvme: has_data * (9 if has_pending else 3),
        lose_data_folder: has_data * (2 if settings.has_archive or model.backups or model.files else 0.2),
        accept_lost_end: settings.has_archive * bool(model.damaged()) * 10,
        restore_from_archive: bool(model.archived) * (8 if needs_restore else 1),
        restore_under_new_id: bool(model.archived) * (3 if needs_restore else 1),
    }


def stop(world, may_kill=True):
    """Stops the server at a moment at which the model knows what the archive has."""
    await_archive(world)
    world.stop(kill=may_kill and world.chance(0.3))


def lag(world):
    """The setting for a start after `stop`: sometimes the archive falls behind from then on."""
    return {"uploads_lag": world.chance(0.3)} if world.settings.has_archive else {}


def restart(world):
    stop(world, may_kill=False)
    world.start(**lag(world))
    check(world)


def kill(world):
    """Unlike `stop`, this interrupts uploads and deletions."""
    world.stop(kill=True)
    world.start()
    check(world)


def upgrade(world):
    stop(world)
    world.start(programs=world.programs)
    check(world)


def fill_cache(world):
    """Other prompts push the sessions out of DRAM, and later durable blocks towards the end of the NVMe tier."""
    blocks = min(70 * MIB // world.block_bytes, 1100)
    world.engine.put(world.engine.namespace(), [world.random.randbytes(16) for _ in range(blocks)])
    check(world)


def wait_for_archive(world):
    if world.settings.uploads_lag:
        stop(world)
        world.start(uploads_lag=False)
        check(world)
    await_archive(world)


def back_up(world):
    model = world.model
    settings = world.settings
    # The server may stop before it has recorded the uploads for which `stop` waits.
    unarchived = model.unarchived()
    stop(world)
    folder = world.host.folder / f"backup-{len(model.backups)}"
    world.tell(f"copy the data folder to {folder.name}")
    world.host.copy(world.host.data, folder)
    model.backups.append(
        Backup(folder, dict(model.stored), settings.master_keys, settings.nvme_mib, unarchived, model.takeovers)
    )
    # Large sessions leave and return at any time, and older releases name fewer appends.
    if not world.is_large and settings.programs == world.programs:
        model.same_appends.append(model.backups[-1])
    world.start(**lag(world))
    check(world)


def restore_backup(world):
    model = world.model
    backup = world.random.choice(world.model.backups)
    stop(world)
    world.tell(f"replace the data folder with {backup.folder.name}")
    world.host.erase(world.host.data)
    world.host.copy(backup.folder, world.host.data)
    unprovable = model.unprovable(backup)
    behind = model.restore(backup, world.settings.has_archive)
    changes = lag(world) | ({"nvme_mib": backup.nvme_mib} if world.is_tight() else {})
    keys = world.settings.master_keys
    if refusal := world.try_start(**changes):
        missing = tuple(key for key in backup.master_keys if key not in keys)
        require(missing, "a backup starts", refusal)
        require("master key" in refusal, "a start without its master key says so", refusal)
        world.count("a backup was refused: its master key was removed")
        world.start(**changes, master_keys=keys + missing)
    for name in [name for name in model.stored if model.rivals(name)]:
        settle_rivalry(world, name)
    for name in [name for name in model.stored if name in unprovable]:
        if settle_alarm(world, name):
            world.count("nothing proved that a truncated copy continues a backup, and the operator has accepted it")
    check_first_calls(world, backup.sessions)
    await_repairs(world)
    for _ in behind:
        world.count("a session of a backup has caught up")
    for _ in set(backup.sessions) - set(model.stored):
        world.count("a session of a backup has stayed deleted")


def settle_rivalry(world, name):
    """A backup has changes that were never archived, and the session was continued without them."""
    model = world.model
    earlier, later = sorted([model.stored[name].state, model.rivals(name)[-1]], key=lambda state: state.serial)
    if settle_alarm(world, name):
        world.count("a session was continued in two ways, and the operator has accepted that")
    else:
        had_all = any(state.contains(earlier) for state in later.lineage())
        require(had_all, "a session that was continued in two ways is an error", name)
    model.change(name, state=later, pin=ANY_PIN)


def settle_alarm(world, name):
    """Returns whether the server reported the session as continued in two ways. Only the later way remains."""
    namespace = namespace_of(listed_session(world, name))
    if is_reported := history(world, name, namespace) == "corrupt":
        await_alarm(world)
        accept_loss(world, name)
    for branch in (other for other in active_sessions(world) if other.startswith(f"{name}~branch-")):
        world.host.must("session", "delete", branch, "--namespace", namespace, "--yes")
    return is_reported


def accept_loss(world, name):
    reply = world.ctl("archive", "accept-loss", name, "--yes")
    require(reply.code == 0, "a loss can be accepted", reply)
    return reply


def accept_lost_end(world):
    model = world.model
    name = world.pick(model.damaged())
    await_archive(world)
    accept_loss(world, name)
    rest = without_lost_end(world, name)
    if is_conversation(name) and rest and not rest[0].state.tokens:
        require(history(world, name) == "absent", "a conversation of which nothing is left is not found", name)
        world.host.must("session", "delete", name, "--namespace", namespace_of(listed_session(world, name)), "--yes")
        return model.delete(name)
    check(world, {name: model.allowed(name) + rest}, whole=[name])


def lose_nvme(world):
    stop(world)
    world.tell("replace the folder nvme with an empty one")
    world.host.erase(world.host.data / "nvme")
    (world.host.data / "nvme").mkdir()
    refusal = world.try_start()
    require("--forget-lost-blocks" in (refusal or ""), "a start without the disk is refused with advice", refusal)
    world.model.lose_nvme()
    world.start("--forget-lost-blocks", **lag(world))
    check_first_calls(world, world.model.stored)
    await_repairs(world)
    for _ in world.model.damaged():
        world.count("a session stays damaged after the loss of NVMe, and is reported")


def await_repairs(world):
    if (names := world.model.repairable()) and not world.is_tight():
        check(world, whole=names)


def lose_data_folder(world):
    stop(world)
    world.tell("remove the data folder")
    world.host.erase(world.host.data)
    for name in world.model.stored:
        world.count(f"a session is {'only in the archive' if name in world.model.archived else 'gone'} after a loss")
    world.model.stored = {}
    world.model.take_over()
    world.start(**lag(world))
    check_first_calls(world, [*world.model.deleted, *(name for name in world.model.archived if world.chance(0.3))])


def resize_nvme(world):
    before = world.settings.nvme_mib
    size = world.random.choice([size for size in (64, 128, 256, 512) if size != before])
    stop(world)
    if refusal := world.try_start(nvme_mib=size):
        require(size < before and world.is_tight(size), "a tier that holds the durable blocks is accepted", refusal)
        require("durable" in refusal, "a refused size of NVMe comes with the durable size", refusal)
        world.start()
    check(world)
    world.count(f"a {'smaller' if size < before else 'larger'} NVMe tier was {'refused' if refusal else 'accepted'}")


def resize_dram(world):
    before = world.settings.dram_mib
    size = world.random.choice([size for size in (64, 128, 256) if size != before])
    is_too_small = world.block_bytes > size * MIB // 8
    stop(world)
    if refusal := world.try_start(dram_mib=size):
        require(is_too_small, "a DRAM tier that holds the blocks is accepted", refusal)
        require("dram.bytes" in refusal, "a refused size of DRAM names the setting", refusal)
        world.start()
    elif is_too_small:
        check(world)
        stop(world)
        world.start(dram_mib=before)
    check(world)
    world.count(f"a {'smaller' if size < before else 'larger'} DRAM tier was {'refused' if refusal else 'accepted'}")


def start_with_wrong_settings(world):
    mistakes = [("nvme", {"no_nvme": True})]
    if world.settings.master_keys:
        mistakes += [("key", {"master_keys": ()}), ("key", {"master_keys": (world.new_master_key(),)})]
    word, changes = world.random.choice(mistakes)
    stop(world)
    refusal = world.try_start(**changes)
    require(word in (refusal or "").lower(), "a start that would hide durable data is refused", refusal or changes)
    world.count(f"a start without its {word} was refused")
    world.start()
    check(world)


def rotate_key(world):
    host = world.host
    keys = (world.new_master_key(), *world.settings.master_keys)
    host.write_keys("master-keys", keys)
    host.settings = replace(host.settings, master_keys=keys)
    host.must("encryption", "rotate")
    status = host.must("encryption", "status")
    old = [key for key in status["master_keys"] if key["state"] != "current"]
    require(not any(key["nvme_keys"] or key["archive_keys"] for key in old), "a rotation frees the old keys", status)
    if world.chance(0.7):
        host.write_keys("master-keys", keys[:1])
        host.settings = replace(host.settings, master_keys=keys[:1])
        world.count("an old master key was removed")
    check(world)


def exportable(model):
    return [name for name in model.whole() if not is_conversation(name)]


def export_session(world):
    model = world.model
    keys = world.settings.master_keys
    name = world.pick(exportable(model))
    path = world.host.folder / f"file-{len(model.files)}"
    namespace = namespace_of(listed_session(world, name))
    reply = world.ctl("session", "export", name, path, "--namespace", namespace, *world.host.key_flags(keys))
    require(reply.code == 0, "a whole session can be exported", reply)
    check(world)
    session = model.stored[name]
    if world.settings.programs != world.programs:
        session = replace(session, pin=ANY_PIN)
    model.files.append(SessionFile(path, name, session, keys[0] if keys else None))


def import_session(world):
    model = world.model
    keys = world.settings.master_keys
    file = world.random.choice([file for file in model.files if file.name in model.damaged()] or model.files)
    has_new_id = world.chance(0.5 if file.name in model.whole() else 0.15)
    name = world.new_name(file.name in model.private) if has_new_id else file.name
    command = ["session", "import", "--register", file.path, *(["--id", name] if has_new_id else [])]
    if file.master_key and file.master_key not in keys:
        reply = world.ctl(*command, *world.host.key_flags(keys))
        require(reply.code and "master key" in reply.errors, "an import without its master key says so", reply)
        world.count("an import was refused: its master key was removed")
        keys = (file.master_key,)

    before = model.stored.get(name)
    content = file.session.state
    is_new = not before and name not in model.archived
    is_same = before and before.state.equals(content)
    reply = world.ctl(*command, *world.host.key_flags(keys))
    if reply.code:
        require(world.is_full(reply) or not (is_new or is_same), "an import without a conflict succeeds", reply)
        world.count(f"an import was refused: {'the tier is full' if world.is_full(reply) else 'its id is in use'}")
        return check(world)

    # An import may add to a session or repair it, but never takes anything from a whole one.
    options = [] if before else [Stored(content.copy(), file.session.pin)]
    for former in model.allowed(name):
        if former.state.contains(content):
            options.append(replace(former, pin=ANY_PIN))
        elif content.contains(former.state):
            added = content.keys[len(former.state.keys) :], content.tokens[len(former.state.tokens) :]
            options.append(Stored(former.state.extended(*added), ANY_PIN, former.is_damaged))
    if before and before.is_damaged and not is_same:
        options.append(Stored(content.copy(), ANY_PIN))
    require(options, "an import does not replace another session", reply)
    # With equal content, the session of the archive is the more likely one.
    check(world, {name: options[::-1] if not before else options}, whole=[name] if is_same or not before else [])
    kind = "a new" if is_new else "an archived" if not before else "a damaged" if before.is_damaged else "a whole"
    world.count(f"an import into {kind} session has succeeded")


def delete_session(world):
    model = world.model
    imported = {file.name for file in model.files} & set(model.stored)
    delete(world, world.pick(model.damaged(), imported, [*model.stored, *model.only_archived()]))
    check(world)


def delete(world, name, may_prune=True):
    model = world.model
    if is_conversation(name):
        world.tell(f"a user deletes {name}")
        refusal = world.chat.delete(name)
        require(not refusal, "a conversation can be deleted", refusal)
        return model.delete(name)
    if name not in model.stored and (name in model.private or (may_prune and world.chance(0.3))):
        return prune(world, name)

    # The deletion of a private session is an erasure, which must reach every copy.
    namespace = namespace_of(listed_session(world, name)) if name in model.private else world.engine.namespace().name
    may_refuse = name not in model.private and name in model.damaged() and model.copies(name)
    if world.chance(0.5):
        reply = world.ctl("session", "delete", name, "--namespace", namespace, "--yes")
        refusal = reply.code and reply
    else:
        world.tell(f"a client deletes {name}")
        try:
            refusal = not world.engine.namespace(namespace).sessions.delete(name) and "it does not exist"
        except kvkeep.Error as error:
            refusal = error
    if namespace != SHARED:
        world.engine.disconnect()
    if refusal:
        require(may_refuse, "a session can be deleted", refusal)
        return world.count("a deletion was refused: the archive has a better copy")
    is_needed = may_refuse and any(copy.tokens for copy in model.copies(name))
    require(not is_needed, "a session that awaits its repair is not deleted", name)
    model.delete(name)


def prune(world, name):
    await_archive(world)
    reply = world.ctl("archive", "prune", name, "--idle", "--yes")
    require(reply.code == 0, "a copy that only the archive has can be deleted", reply)
    if name in world.model.stored:
        del world.model.archived[name]
    else:
        world.model.delete(name)


def restore_from_archive(world, everything=False):
    model = world.model
    name = None
    copies = await_archive(world)
    if not everything and world.chance(0.5):
        name = world.pick(set(model.damaged()) & set(model.archived), model.archived)
    names = [name] if name else list(model.archived)
    due = [name for name in names if name in model.only_archived() + model.repairable()]
    damaged = [name for name in names if name in model.damaged()]
    # A truncation that was not archived before a restart leaves a copy whose id is in use.
    has_conflict = any(
        (
            name not in due
            and not all(
                name in model.whole() and model.stored[name].state.contains(copy) for copy in model.copies(name)
            )
        )
        or sum(copy["session_id"] == name for copy in copies) > 1
        for name in names
    )
    reply = world.ctl("archive", "restore", name or "--all")
    if reply.code and world.is_full(reply):
        due = []
    elif reply.code:
        require(has_conflict or not model.is_all_well(), "a restore without a conflict succeeds", reply)
    allowed = {name: model.allowed(name) + model.restored(name) for name in damaged}
    for name in damaged:
        if reply.code and name in reply.output and name not in model.repairable():
            allowed[name] += without_lost_end(world, name)
    check(world, allowed, whole=due + ([] if reply.code else damaged))
    for name in names:
        if name in damaged:
            world.count(f"`archive restore` has {'repaired' if name in model.whole() else 'left'} a damaged session")
        elif name in due:
            world.count("`archive restore` has brought a session back")


def restore_under_new_id(world, name=None, *flags):
    """Returns the new id, or None if the tier is full."""
    model = world.model
    await_archive(world)
    name = name or world.pick([name for name in model.archived if model.unique_copies(name)], model.archived)
    if is_conversation(name):
        new = world.new_conversation(f"conv_{world.random.randbytes(16).hex()}")
    else:
        new = world.new_name(name in model.private)
    reply = world.ctl("archive", "restore", name, "--as", new, *flags)
    if reply.code:
        require(world.is_full(reply), "an archived session can be restored under another id", reply)
        return check(world)
    check(world, {new: [Stored(copy.copy(), ANY_PIN) for copy in model.copies(name)]}, whole=[new])
    return new
