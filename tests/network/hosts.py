"""Hosts on a bridge, each in a network namespace. The caller must have a network namespace of its own."""

import os
import subprocess

from testbed import eventually

TIMEOUT_S = 90


def shell(script, **options):
    return subprocess.run(["sh", "-ec", script], check=True, capture_output=True, text=True, timeout=60, **options)


def wait_until(condition, what, pause=0.1):
    return eventually(condition, TIMEOUT_S, what, pause)


def address(host):
    return f"10.77.0.{host + 1}"


class Hosts:
    def __init__(self, folder, delays_ms):
        """`delays_ms`: the delay on the link of each host, in each direction."""
        if shell("ip -o link show up").stdout:
            raise RuntimeError("this needs a new network namespace")
        # The caller is on the bridge too, as an engine on a further host.
        shell("ip link add network type bridge; ip addr add 10.77.0.200/24 dev network; ip link set network up")
        self.all = range(len(delays_ms))
        self.holders = [subprocess.Popen(["unshare", "--net", "sleep", "infinity"]) for _ in self.all]
        self.relays = []
        for host, holder in enumerate(self.holders):
            namespace = f"/proc/{holder.pid}/ns/net"
            wait_until(lambda path=namespace: os.readlink(path) != os.readlink("/proc/self/ns/net"), "a namespace")
            shell(f"ip link add host{host} type veth peer name eth0 netns {holder.pid}")
            self.run(host, f"ip addr add {address(host)}/24 dev eth0; ip link set eth0 up; ip link set lo up")
            bridge = self._slow_bridge(folder, host, delays_ms[host]) if delays_ms[host] else "network"
            shell(f"ip link set host{host} master {bridge} up")

    def _slow_bridge(self, folder, host, delay_ms):
        """Returns a bridge that reaches the network through `wirefilter`, because not every kernel has netem."""
        bridge = f"slow{host}"
        near = f"near{host}"
        far = f"far{host}"
        socket = folder / f"switch{host}"
        shell(f"""ip link add {bridge} type bridge; ip link set {bridge} up
            ip tuntap add {near} mode tap; ip link set {near} master {bridge} up
            ip tuntap add {far} mode tap; ip link set {far} master network up""")
        # Both programs end when their input is closed.
        streams = {"stdin": subprocess.PIPE, "stdout": subprocess.DEVNULL, "stderr": subprocess.DEVNULL}
        self.relays.append(subprocess.Popen(["vde_switch", "--hub", "--tap", near, "--sock", socket], **streams))
        wait_until((socket / "ctl").exists, "the switch starts")
        self.relays.append(None)

        def is_connected():
            # The filter ends if the switch does not listen yet.
            if not self.relays[-1] or self.relays[-1].poll() is not None:
                command = ["wirefilter", "-v", f"{socket}:tap://{far}", "-d", str(delay_ms)]
                self.relays[-1] = subprocess.Popen(command, **streams)
            return "LOWER_UP" in shell(f"ip link show {far}").stdout and self.relays[-1].poll() is None

        wait_until(is_connected, "the filter starts")
        return bridge

    def enter(self, host):
        """The beginning of a command that runs on a host."""
        return ["nsenter", f"--net=/proc/{self.holders[host].pid}/ns/net"]

    def run(self, host, script, **options):
        subprocess.run([*self.enter(host), "sh", "-ec", script], check=True, text=True, timeout=60, **options)

    def drop(self, host, arriving=None, leaving=None):
        """A host drops the packets on its link that match these conditions of nftables. None: no packets."""
        rules = "flush ruleset\nadd table ip faults\n"
        for hook, link, condition in (("input", "iif", arriving), ("output", "oif", leaving)):
            if condition is not None:
                rules += f"add chain ip faults {hook} {{ type filter hook {hook} priority 0; }}\n"
                rules += f"add rule ip faults {hook} {link} eth0 {condition} drop\n"
        self.run(host, "nft -f -", input=rules)

    def set_loss(self, percent):
        """Each host drops this share of the packets that arrive."""
        for host in self.all:
            self.drop(host, f"numgen random mod 100 < {percent}" if percent else None)
