"""Rolling restarts that change a setting of all nodes."""

from collections.abc import Mapping
from pathlib import Path

from guarantees import eventually, expect

from clusters.health import restart
from clusters.site import Site


def roll(site: Site, *rounds: Mapping[str, object]) -> None:
    site.heal()
    for changes in rounds:
        site.cluster.settings.update(changes)
        for node in site.random.sample(site.cluster.nodes, len(site.cluster.nodes)):
            site.tell(f"restart {node.data.name} with {changes}")
            restart(site.cluster, node, site.wait_s)
            eventually(lambda: expect(site.load.turn(), "sessions work between two restarts", "none"), site.wait_s)


def change_copies(site: Site) -> None:
    copies = site.random.choice([copies for copies in (1, 2, 3) if copies != site.copies])
    roll(site, {"cluster.copies": copies})

    def attempt() -> None:
        status = site.heal()
        expect(status["copies_of_each"] == copies, "the new number of copies applies", status)

    eventually(attempt, site.wait_s)


def rotate_secret(site: Site) -> None:
    old = site.cluster.settings["cluster.secret_file"]
    new = site.cluster.new_secret()
    other = "cluster.other_secret_file"
    roll(site, {other: new}, {"cluster.secret_file": new, other: old}, {other: None})


def rotate_authority(site: Site) -> None:
    new = site.cluster.new_authority()
    authorities = [Path(settings["cluster.ca_file"]).read_text() for settings in (site.cluster.settings, new)]
    both = {"cluster.ca_file": site.cluster.new_file("".join(authorities))}
    roll(site, both, new | both, new)
