"""A node on each host, with TLS and otherwise the default settings of a cluster."""

import shutil

from hosts import address, shell, wait_until
from testbed import Kvkeepd, sizes

MAX_VOTERS = 5


class Nodes:
    def __init__(self, hosts, programs, folder, memory, settings="", environment=None):
        """`settings`: the configuration file of all nodes."""
        self.hosts = hosts
        self.programs = programs
        self.folder = folder
        self.memory = memory
        (folder / "kvkeep.toml").write_text(settings)
        self.servers = {}
        self.environment = environment
        names = ",".join(f"IP:{address(host)}" for host in hosts.all)
        certificate = "openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes"
        script = f"""umask 077; openssl rand -hex 32 > secret
            {certificate} -subj /CN=authority -keyout ca-key.pem -out ca.pem
            {certificate} -subj /CN=node -keyout key.pem -out cert.pem -CA ca.pem -CAkey ca-key.pem \
              -addext subjectAltName={names} -addext basicConstraints=critical,CA:FALSE
            {programs}/kvkeepctl token create engines --file tokens"""
        self.token = shell(script, cwd=folder).stdout.strip()

    @property
    def processes(self):
        return {host: server.process for host, server in self.servers.items()}

    def endpoint(self, host):
        return f"unix:{self.folder}/{host}/kvkeepd.sock"

    def port(self, host):
        return f"https://{address(host)}:7070"

    def start(self, host, dram_mib=64, nvme_mib=128):
        folders = {"data": self.folder / str(host), "memory": self.memory / str(host), "programs": self.programs}
        folders["memory"].mkdir(mode=0o700, exist_ok=True)
        flags = f"""--node-name host-{host} --config kvkeep.toml
            --listen {address(host)}:7070 --nodes-listen {address(host)}:7073 --tokens-file tokens
            --node-secret secret --node-ca ca.pem --tls-cert cert.pem --tls-key key.pem"""
        flags += f" --join {address(0)}:7073" if host else ""
        flags = [*flags.split(), *sizes(f"{dram_mib}MiB", f"{nvme_mib}MiB")]
        server = Kvkeepd(
            *flags, wrapper=self.hosts.enter(host), cwd=self.folder, environment=self.environment, **folders
        )
        self.servers[host] = server.start(wait=False)

    def status(self, host, of="cluster"):
        return self.servers[host].ctl(of, "status", check=False) or {}

    def start_all(self, count=None, **tiers):
        """Starts the nodes of the first `count` hosts, or of all, and waits until the cluster is OK."""
        for host in self.hosts.all[:count]:
            self.start(host, **tiers)
        spare = (min(len(self.processes), MAX_VOTERS) - 1) // 2

        def is_healthy(host):
            status = self.status(host)
            return status.get("state") == "ok" and status["spare_voters"] == spare

        wait_until(lambda: all(map(is_healthy, self.processes)), "the cluster is OK")

    def cut_power(self, hosts):
        """Kills nodes, and deletes their DRAM."""
        for host in hosts:
            self.processes[host].kill()
        for host in hosts:
            self.servers[host].lose_memory()

    def lose_disk(self, host):
        shutil.rmtree(self.folder / str(host))
