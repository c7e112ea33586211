"""A node on each host, with TLS and otherwise the default settings of a cluster."""

import json
import shutil
import subprocess

from hosts import address, shell, wait_until

MAX_VOTERS = 5


class Nodes:
    def __init__(self, hosts, programs, folder, memory, settings=""):
        """`settings`: the configuration file of all nodes."""
        self.hosts, self.programs, self.folder, self.memory = hosts, programs, folder, memory
        (folder / "kvkeep.toml").write_text(settings)
        self.processes = {}
        names = ",".join(f"IP:{address(host)}" for host in hosts.all)
        certificate = "openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes"
        script = f"""umask 077; openssl rand -hex 32 > secret
            {certificate} -subj /CN=authority -keyout ca-key.pem -out ca.pem
            {certificate} -subj /CN=node -keyout key.pem -out cert.pem -CA ca.pem -CAkey ca-key.pem \
              -addext subjectAltName={names} -addext basicConstraints=critical,CA:FALSE
            {programs}/kvkeepctl token create engines --file tokens"""
        self.token = shell(script, cwd=folder).stdout.strip()

    def endpoint(self, host):
        return f"unix:{self.folder}/{host}/kvkeepd.sock"

    def port(self, host):
        return f"https://{address(host)}:7070"

    def start(self, host, dram_mib=64, nvme_mib=128):
        (self.memory / str(host)).mkdir(mode=0o700, exist_ok=True)
        flags = f"""--node-name host-{host} --data-dir {self.folder}/{host} --dram-dir {self.memory}/{host}
            --dram-bytes {dram_mib}MiB --nvme-bytes {nvme_mib}MiB --keep-free-bytes 0 --config kvkeep.toml
            --listen {address(host)}:7070 --nodes-listen {address(host)}:7073 --tokens-file tokens
            --node-secret secret --node-ca ca.pem --tls-cert cert.pem --tls-key key.pem"""
        flags += f" --join {address(0)}:7073" if host else ""
        with (self.folder / f"{host}.log").open("a") as log:
            command = [*self.hosts.enter(host), self.programs / "kvkeepd", *flags.split()]
            self.processes[host] = subprocess.Popen(command, cwd=self.folder, stdout=log, stderr=log)

    def status(self, host):
        command = [self.programs / "kvkeepctl", "--endpoint", self.endpoint(host), "--json", "cluster", "status"]
        output = subprocess.run(command, capture_output=True, text=True, timeout=60, check=False).stdout
        return json.loads(output) if output else {}

    def start_all(self, count=None, **sizes):
        """Starts the nodes of the first `count` hosts, or of all, and waits until the cluster is OK."""
        for host in self.hosts.all[:count]:
            self.start(host, **sizes)
        spare = (min(len(self.processes), MAX_VOTERS) - 1) // 2

        def is_healthy(host):
            status = self.status(host)
            return status.get("state") == "ok" and status["nodes_that_can_fail"] == spare

        wait_until(lambda: all(map(is_healthy, self.processes)), "the cluster is OK")

    def cut_power(self, hosts):
        """Kills nodes, and deletes their DRAM."""
        for host in hosts:
            self.processes[host].kill()
        for host in hosts:
            self.processes[host].wait()
            shutil.rmtree(self.memory / str(host))

    def lose_disk(self, host):
        shutil.rmtree(self.folder / str(host))
