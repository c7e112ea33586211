"""Nodes that come and go, and the commands with which an admin reacts, rightly or not."""

import shutil
import time
from concurrent.futures import ThreadPoolExecutor

from testbed.cluster import Node

from clusters.health import await_health
from clusters.site import Site

COMMAND_TIMEOUT_MS = 4000
DRAIN_S = 2.5
"""A drain waits for as long as sessions remain on its node, so the admin interrupts the command, and the drain goes on."""


def join(site: Site) -> None:
    """A replacement often has the name of another node."""
    through = site.start_stopped()
    site.join(through, site.random.choice(site.listed)["name"] if site.chance(0.3) else None)
    site.await_majority()


def join_and_vanish(site: Site) -> None:
    """Like a pod in a crash loop with an empty volume. Each of its lives can take a copy with it."""
    site.heal()
    site.is_weakened = True
    for _ in range(site.random.choice([1, 2, 4, 14])):
        node = site.cluster.new_node(site.random.choice(site.cluster.nodes), "pod").start_or_close()
        time.sleep(site.random.random())
        node.close()
        shutil.rmtree(node.data)
        site.tell(f"{node.data.name} has joined and vanished")
    site.await_majority()


def kill(site: Site) -> None:
    running = site.running_members()
    for node in site.random.sample(running, min(len(running), site.random.choice([1, 1, 1, 2]))):
        site.tell(f"kill {node.data.name}")
        site.random.choice([node.kill, node.lose_memory])()
    react(site)


def lose_disks(site: Site) -> None:
    if site.is_weakened or site.chance(0.5):
        site.heal()
    victims = site.random.sample(site.cluster.nodes, 2)
    if site.copies == 3 and len(site.cluster.running()) == len(site.cluster.nodes) >= 5:
        # An append can return before its third copy exists.
        with site.load.paused:
            await_health(site.cluster, victims[0], site.wait_s)
            destroy(site, victims)
    else:
        destroy(site, victims[:1])
    react(site)


def destroy(site: Site, nodes: list[Node]) -> None:
    site.is_weakened = True
    site.count(f"{len(nodes)} disks were lost with {site.copies} copies")
    for node in nodes:
        site.tell(f"{node.data.name} loses its disk")
        site.cluster.destroy(node)


def react(site: Site) -> None:
    """The admin often wants to remove the failed node, before or after the others have noticed, and names any node."""
    time.sleep(site.random.choice([0, 0, 0.5, 2]))
    if site.chance(0.6):
        remove(site)


def drain(site: Site) -> None:
    issue(site, "drain")


def remove(site: Site) -> None:
    issue(site, "remove")


def restore(site: Site) -> None:
    issue(site, "restore")


def issue(site: Site, verb: str) -> None:
    """Runs a command once, twice, or together with those of other admins."""
    if not site.running_members():
        site.start_stopped()
    site.is_weakened = True
    first = draw_command(site, verb)
    others = [draw_command(site, other) for other in (verb, site.random.choice(["drain", "remove", "restore"]))]
    ways = {"once": [first], "twice": [first] * 2, "twice at once": [first] * 2, "with others": [first, *others]}
    [way] = site.random.choices(list(ways), [4, 1, 1, 3])
    site.tell(f"{way}:")
    site.count(f"a command was given {way}")
    with ThreadPoolExecutor(1 if way == "twice" else len(ways[way])) as pool:
        accepted = list(pool.map(lambda command: execute(site, *command), ways[way]))
    if any(accepted):
        site.await_majority()


def draw_command(site: Site, verb: str) -> tuple[Node, list[object]]:
    fitting = site.removed() if verb == "restore" else site.members()
    entry = site.random.choice(fitting if fitting and site.chance(0.85) else site.listed)
    flags = {"remove": ["--yes"], "drain": ["--cancel"] * site.chance(0.2), "restore": []}[verb]
    node = site.random.choice(site.running_members() if site.chance(0.9) else site.cluster.running())
    return node, [verb, entry[site.random.choice(["name", "node"])], *flags]


def execute(site: Site, node: Node, words: list[object]) -> bool:
    """Returns whether the members may have changed."""
    verb = words[0]
    seconds = DRAIN_S if verb == "drain" else site.wait_s
    reply = site.ctl(node, "node", *words, "--timeout-ms", COMMAND_TIMEOUT_MS, seconds=seconds)
    if not reply:
        outcome = "interrupted"
    elif reply.code:
        outcome = "refused as unsafe" if "force" in reply.errors else "refused"
    else:
        outcome = "accepted"
    site.count(f"`node {verb}` was {outcome}")
    return outcome == "accepted" and verb != "drain"
