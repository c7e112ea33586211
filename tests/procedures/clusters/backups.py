"""A backup of a busy cluster, which may lack nodes, and its restore into an empty one of another size."""

from pathlib import Path

from engine import Engine
from guarantees import eventually, expect, require
from model import State
from testbed.cluster import Cluster, Node

from clusters.health import BLOCK_BYTES, await_health, check_session
from clusters.load import PAUSE_S
from clusters.site import Site

BUSY_PAUSE_S = 0.02


def back_up_and_restore(site: Site) -> None:
    folder = site.cluster.folder / "backup"
    key_file = site.cluster.settings.get("encryption.key_file")
    flags = ["--key-file", key_file] if key_file else []
    quota = site.random.randint(20, 60) << 20
    site.must(site.start_stopped(), "tenant", "set-quota", "acme", "--nvme", quota)
    allowed = create(site, folder, flags)
    size = site.random.choice([size for size in (1, 2, 2, 3, 4) if size != len(site.members())])
    site.count(f"a backup {'with' if key_file else 'without'} encryption was restored into {size} nodes")
    with Cluster({"cluster.copies": min(size, 2), "encryption.key_file": key_file}, site.programs) as target:
        target.form(size)
        await_health(target, target.nodes[-1], site.wait_s)
        maybe_interrupt(site, site.random.choice(target.nodes), "restore", folder, *flags)
        site.must(site.random.choice(target.nodes), "backup", "restore", folder, *flags)
        for node in target.nodes:
            node.lose_memory()
            node.start()
        node = site.random.choice(target.nodes)
        await_health(target, node, site.wait_s)
        tenant = site.must(node, "tenant", "show", "acme")
        require(tenant["nvme_quota_bytes"] == quota, "a backup keeps the quotas", tenant)
        check_restored(site, node, allowed)


def maybe_interrupt(site: Site, node: Node, verb: str, *words: object) -> None:
    if site.chance(0.4) and not site.ctl(node, "backup", verb, *words, seconds=site.random.uniform(0.03, 0.3)):
        site.count(f"`backup {verb}` was interrupted")


def create(site: Site, folder: Path, flags: list[object]) -> dict[str, list[State]]:
    """Returns the states that each session has had during the backup."""
    load = site.load
    before = dict(load.acknowledged)

    def attempt() -> None:
        node = site.random.choice(site.running_members())
        load.pause_s = BUSY_PAUSE_S
        maybe_interrupt(site, node, "create", folder, *flags)
        is_finished = (folder / "index.tar").exists()
        reply = None if is_finished else site.ctl(node, "backup", "create", folder, *flags)
        load.pause_s = PAUSE_S
        has_succeeded = is_finished or (reply and reply.code == 0)
        site.count(f"`backup create` has {'succeeded' if has_succeeded else 'failed, and was repeated'}")
        expect(has_succeeded, "a backup succeeds", reply)

    eventually(attempt, site.wait_s)
    if load.acknowledged != before:
        site.count("sessions have changed during a backup")
    return {name: load.states_since(name, before.get(name)) for name in list(load.attempted)}


def check_restored(site: Site, node: Node, allowed: dict[str, list[State]]) -> None:
    with Engine(node.endpoint, BLOCK_BYTES) as engine:
        listed = {session.id: session for session in engine.namespace().sessions.list(limit=len(allowed) + 1)}
        needed = {name for name, states in allowed.items() if all(state.keys for state in states)}
        require(needed <= set(listed), "a backup has every acknowledged session", needed - set(listed))
        require(set(listed) <= set(allowed), "a restore adds no session", set(listed) - set(allowed))
        for name, session in listed.items():
            require(session.durability == "durable", "a session stays durable", name)
            check_session(engine, name, allowed[name], site.wait_s)
            site.count("a session had every byte after a restore")
