"""Draws the actions of one seed, and ends with the proof that the disks hold every acknowledged byte.

The seed fixes the draws, but not the timing of the nodes, so a failure may need several runs to repeat.
"""

import argparse
from collections.abc import Callable, Iterator

from engine import Engine
from guarantees import eventually, expect
from sequence import Result

from clusters import backups, members, rotations
from clusters.health import BLOCK_BYTES, await_health, check_session
from clusters.runner import perform_all
from clusters.site import Site

Action = Callable[[Site], object]
MAX_NODES = 6
FIRST_TURNS = 20
SHORT_STEPS = 3


def weights(site: Site) -> dict[Action, float]:
    cluster = site.cluster
    return {
        members.join: 2 * (len(cluster.nodes) < MAX_NODES),
        members.join_and_vanish: 1.5 * (site.copies > 1),
        members.kill: 3,
        members.lose_disks: 3 * (site.copies > 1),
        members.drain: 2,
        members.remove: 3,
        members.restore: 6 if site.nodes_of(site.removed()) else 0.7,
        Site.start_stopped: 5 * (len(cluster.running()) < len(cluster.nodes)),
        rotations.change_copies: 1,
        rotations.rotate_secret: 0.5,
        rotations.rotate_authority: 1 * ("cluster.ca_file" in cluster.settings),
    }


def run(seed: int, options: argparse.Namespace) -> Result:
    site = Site(seed, options)
    return perform_all(seed, site, draw(site, options), options, site.cluster.close)


def draw(site: Site, options: argparse.Namespace) -> Iterator[Action]:
    yield begin
    steps = site.random.randint(5, 8)
    backup_after = site.random.randrange(steps)
    if options.short:
        steps = SHORT_STEPS
    for step in range(steps):
        drawn = weights(site)
        yield site.random.choices(list(drawn), list(drawn.values()))[0]
        if step == backup_after % steps:
            yield backups.back_up_and_restore
    yield read_everything


def begin(site: Site) -> None:
    cluster = site.cluster
    size = site.random.choice([3, 3, 3, 4, 5])
    cluster.settings["cluster.copies"] = site.random.choice([2, 2, 3])
    cluster.settings["cluster.replace_after_ms"] = site.random.choice([None, None, 3000])
    if site.chance(0.4):
        cluster.settings.update(cluster.new_authority())
    if site.chance(0.4):
        cluster.settings["encryption.key_file"] = cluster.new_secret()
    site.tell(f"{size} nodes with {cluster.settings}")
    cluster.form(size)
    site.heal()
    for _ in range(FIRST_TURNS):
        eventually(lambda: expect(site.load.turn(), "a new cluster takes appends", site.load.outcomes), site.wait_s)


def read_everything(site: Site) -> None:
    site.heal()
    site.load.close()
    for node in site.cluster.nodes:
        node.lose_memory()
    site.start_stopped()
    node = site.random.choice(site.cluster.nodes)
    with Engine(node.endpoint, BLOCK_BYTES) as engine:
        for name, state in site.load.acknowledged.items():
            check_session(engine, name, site.load.states_since(name, state), site.wait_s)
            site.count("a session had every byte in the end")
    await_health(site.cluster, node, site.wait_s)
