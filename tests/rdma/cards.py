"""The guest's network: the hosts `a` and `b` have two cards each, joined by one cable for IPv4 and one for IPv6."""

import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path

MTU = 4200
REMOVAL_SECONDS = 60


def run(command: str) -> None:
    subprocess.run(command.split(), check=True)


@dataclass(frozen=True)
class Card:
    name: str
    address: str
    table: int

    @property
    def interface(self) -> str:
        return f"net_{self.name}"

    @property
    def _ip(self) -> str:
        return "ip -6" if ":" in self.address else "ip -4"

    def create(self) -> None:
        run(f"{self._ip} address add {self.address} dev {self.interface}")
        # Soft-RoCE knows only one network namespace, in which packets would bypass the cable without this rule.
        run(f"{self._ip} rule add priority 1 from {self.address} iif lo table {self.table}")
        self.up()
        self.add()

    def add(self) -> None:
        run(f"rdma link add {self.name} type rxe netdev {self.interface}")

    def remove(self) -> None:
        """Like the unloading of a driver, this waits until the node has closed the card."""
        subprocess.run(["rdma", "link", "delete", self.name], check=True, timeout=REMOVAL_SECONDS)

    def up(self) -> None:
        run(f"ip link set {self.interface} up")
        run(f"{self._ip} route replace default dev {self.interface} table {self.table}")

    def down(self) -> None:
        run(f"ip link set {self.interface} down")

    def impair(self, fault: str) -> None:
        """Applies a fault of netem to the packets that it sends."""
        run(f"tc qdisc replace dev {self.interface} root netem {fault}")

    @contextmanager
    def losing_large_packets(self) -> Iterator[None]:
        """Acts like a switch with a smaller MTU than the ports. Behind netem, the sender does not learn of the loss."""
        run(f"tc qdisc replace dev {self.interface} root handle 1: netem")
        run(f"tc qdisc add dev {self.interface} parent 1:1 tbf rate 10mbit burst 1500 limit 100000")
        yield
        run(f"tc qdisc delete dev {self.interface} root")

    def mend(self) -> None:
        """Packets that were delayed still arrive."""
        self.impair("delay 0ms loss 0%")

    def count(self, counter: str) -> int:
        return int(Path(f"/sys/class/infiniband/{self.name}/ports/1/hw_counters/{counter}").read_text())


CARDS = {
    "a": [Card("a4", "192.0.2.1", 1), Card("a6", "2001:db8::1", 2)],
    "b": [Card("b4", "192.0.2.2", 3), Card("b6", "2001:db8::2", 4)],
}


def create() -> None:
    assert Path("/run/job/script").exists(), "this changes the host's routes, so it runs only under guest.py"
    settings = {
        "ipv4/conf/all/accept_local": 1,
        "ipv6/conf/all/keep_addr_on_down": 1,
        "ipv6/conf/default/accept_dad": 0,
    }
    for name, value in settings.items():
        Path("/proc/sys/net", name).write_text(str(value))
    run("ip link set lo up")
    for family in ("-4", "-6"):
        run(f"ip {family} rule add priority 2 table local")
        run(f"ip {family} rule delete priority 0")
    for one, other in zip(*CARDS.values(), strict=True):
        run(f"ip link add {one.interface} mtu {MTU} type veth peer {other.interface} mtu {MTU}")
        one.create()
        other.create()
