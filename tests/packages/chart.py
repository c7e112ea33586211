"""Renders the Helm chart with helm:   chart.py CHART"""

import json
import shutil
import subprocess
import sys
import tempfile
import unittest
from pathlib import Path

import yaml

CHART = sys.argv.pop(1)
STORAGE = {"mode": "storage", "cluster": {"secret": "cluster"}}
GPU = {"key": "nvidia.com/gpu", "operator": "Exists", "effect": "NoSchedule"}
RDMA = {"devices": ["mlx5_0", "mlx5_1:2"], "resources": {"rdma/hca": 1}}
CLAIM = {"persistentVolumeClaim": {"claimName": "shared"}}
REQUIRED = "requiredDuringSchedulingIgnoredDuringExecution"
PREFERRED = "preferredDuringSchedulingIgnoredDuringExecution"
FIRST_VALUES = [
    *("mode", "dramGiB", "nvmeGiB", "cpu", "config", "image", "imagePullSecrets", "host", "replicas", "storageClass"),
    *("tls", "tokens", "insecure", "ioUring", "annotations", "nodeSelector", "tolerations", "affinity"),
]


def helm(values, chart=CHART):
    command = ["helm", "template", "cache", chart, "--values", "-"]
    return subprocess.run(command, input=json.dumps(values), capture_output=True, text=True, timeout=60, check=False)


def render(values):
    result = helm(values)
    assert result.returncode == 0, result.stderr
    return {each["kind"]: each for each in yaml.safe_load_all(result.stdout) if each}


def template(values):
    objects = render(values)
    return (objects.get("StatefulSet") or objects["DaemonSet"])["spec"]["template"]


def pod(values):
    return template(values)["spec"]


def variables(values):
    return {each["name"]: each.get("value") for each in pod(values)["containers"][0]["env"]}


def zones(values):
    return [each for each in pod(STORAGE | values)["containers"][0]["env"] if each["name"] == "KVKEEP_NODE_ZONE"]


def archive(url, *before):
    return {"env": [*before, {"name": "KVKEEP_ARCHIVE", "value": url}]}


def folder_archive(source, path="/archive", **mount):
    mounts = [{"name": "archive", "mountPath": path} | mount]
    return archive(f"file://{path}/kv") | {"volumes": [{"name": "archive"} | source], "volumeMounts": mounts}


class Chart(unittest.TestCase):
    def test_only_one_cluster_gets_an_archive_path(self):
        for values in [
            archive("s3://bucket/path"),
            archive("s3://bucket/path") | {"cluster": {"secret": "cluster"}},
            archive("s3://bucket/path") | {"cluster": {"join": ["ignored-without-a-secret:7073"]}},
            archive("s3://$(BUCKET)/path", {"name": "BUCKET", "value": "bucket"}),
            {"env": [{"name": "KVKEEP_ARCHIVE", "valueFrom": {"secretKeyRef": {"name": "s3", "key": "url"}}}]},
            {"config": "[archive]\r\n  url='gs://bucket/$(KVKEEP_NODE_NAME)'"},
            {"config": 'archive = {"url" = "az://container"}'},
            folder_archive(CLAIM),
            folder_archive(CLAIM, "/var/lib/kvkeep/archive"),
        ]:
            with self.subTest(values=values):
                result = helm(values)
                self.assertNotEqual(result.returncode, 0)
                self.assertIn("s3://BUCKET/PATH/$(KVKEEP_NODE_NAME)", result.stderr)
                render(values | STORAGE)
                render(values | {"cluster": {"secret": "cluster", "join": ["storage-0:7073"]}})
                render(values | {"allowSharedArchive": True})

    def test_tokens_in_every_call_are_required_only_on_request(self):
        setting = {"name": "KVKEEP_REQUIRE_CALL_TOKENS", "value": "true"}
        self.assertIn(setting, pod({"tokens": "tokens", "requireCallTokens": True})["containers"][0]["env"])
        self.assertNotIn(setting, pod({"tokens": "tokens"})["containers"][0]["env"])

    def test_one_cluster_gets_only_one_archive_path(self):
        self.assertIn("need the same archive", helm(STORAGE | archive("s3://bucket/$(KVKEEP_NODE_NAME)")).stderr)

    def test_an_archive_that_no_other_cluster_gets_keeps_its_path(self):
        host = {"name": "HOST", "valueFrom": {"fieldRef": {"fieldPath": "spec.nodeName"}}}
        for values in [
            archive("s3://bucket/$(KVKEEP_NODE_NAME)") | {"config": "archive.url = 's3://overridden'"},
            archive("s3://bucket/$(HOST)", host),
            archive("s3://bucket/path", {"name": "KVKEEP_JOIN", "value": "a:7073"})
            | {"cluster": {"secret": "cluster"}},
            archive("/var/lib/kvkeep/archive"),
            folder_archive({"hostPath": {"path": "/mnt/disk"}}),
            folder_archive(CLAIM, subPathExpr="$(KVKEEP_NODE_NAME)"),
        ]:
            with self.subTest(values=values):
                self.assertEqual(pod(values)["containers"][0]["env"][-1], values["env"][-1])
        render({"config": "[archive]\n# url = 's3://bucket/path'"})

    def test_variables_volumes_and_labels_reach_the_pod(self):
        values = {
            "env": [{"name": "AWS_REGION", "value": "eu-west-1"}],
            "envFrom": [{"secretRef": {"name": "keys"}}],
            "volumes": [{"name": "key", "secret": {"secretName": "key"}}],
            "volumeMounts": [{"name": "key", "mountPath": "/etc/kvkeep/key"}],
            "labels": {"azure.workload.identity/use": "true"},
        }
        for mode in ({}, STORAGE):
            found = template(mode | values)
            for name in ("env", "envFrom", "volumeMounts"):
                self.assertEqual(found["spec"]["containers"][0][name][-1:], values[name])
            self.assertEqual(found["spec"]["volumes"][-1:], values["volumes"])
            self.assertEqual(found["metadata"]["labels"]["azure.workload.identity/use"], "true")

    def test_an_account_is_created_only_on_request(self):
        self.assertNotIn("serviceAccountName", pod({}))
        existing = {"serviceAccount": {"name": "ours"}}
        self.assertEqual(pod(existing)["serviceAccountName"], "ours")
        self.assertNotIn("ServiceAccount", render(existing))
        created = {"serviceAccount": {"create": True, "annotations": {"role": "archive"}}}
        account = render(created)["ServiceAccount"]["metadata"]
        self.assertEqual((account["name"], account["annotations"]), ("cache", {"role": "archive"}))
        self.assertEqual(pod(created)["serviceAccountName"], "cache")

    def test_only_servers_beside_engines_tolerate_gpu_hosts(self):
        own = {"key": "dedicated", "operator": "Exists"}
        self.assertEqual(pod({"tolerations": [own]})["tolerations"], [own, GPU])
        self.assertEqual(pod({"tolerations": [GPU]})["tolerations"], [GPU])
        self.assertNotIn("tolerations", pod({"tolerateGpuHosts": False}))
        self.assertEqual(pod(STORAGE | {"tolerations": [own]})["tolerations"], [own])

    def test_the_default_spread_leaves_no_pod_pending(self):
        found = pod(STORAGE)
        self.assertEqual(list(found["affinity"]["podAntiAffinity"]), [PREFERRED])
        self.assertEqual(found["topologySpreadConstraints"][0]["whenUnsatisfiable"], "ScheduleAnyway")

    def test_the_spread_adds_to_the_affinity_of_the_user(self):
        own = {"topologyKey": "rack", "labelSelector": {}}
        hosts = {PREFERRED: [{"weight": 1, "preference": {}}]}
        affinity = {"nodeAffinity": hosts, "podAntiAffinity": {REQUIRED: [own]}}
        found = pod(STORAGE | {"affinity": affinity, "spread": {"hosts": "required"}})["affinity"]
        self.assertEqual(found["nodeAffinity"], hosts)
        keys = [term["topologyKey"] for term in found["podAntiAffinity"][REQUIRED]]
        self.assertEqual(keys, ["rack", "kubernetes.io/hostname"])

    def test_the_spread_can_be_turned_off(self):
        found = pod(STORAGE | {"spread": {"hosts": "none", "zones": "none"}})
        self.assertFalse({"affinity", "topologySpreadConstraints"} & set(found))

    def test_the_label_never_overrides_the_zone_of_the_user(self):
        own = [{"name": "KVKEEP_NODE_ZONE", "value": "a"}]
        self.assertEqual(zones({"zone": "a"}), own)
        self.assertEqual(zones({"env": own}), own)
        for config in ("cluster.zone = 'a'", "[cluster]\r\n  zone='a'", "cluster = {'zone' = 'a'}"):
            self.assertEqual(zones({"config": config}), [])
        self.assertIn("valueFrom", zones({"config": "[cluster]\n# zone = 'a'"})[0])

    def test_the_network_of_the_host_gets_no_port_for_clients_without_tokens(self):
        for mode in ({}, STORAGE):
            self.assertNotIn("hostNetwork", pod(mode))
            values = mode | {"hostNetwork": True}
            found = pod(values)
            self.assertEqual((found["hostNetwork"], found["dnsPolicy"]), (True, "ClusterFirstWithHostNet"))
            self.assertEqual(variables(values)["KVKEEP_LISTEN"], "off")
            self.assertEqual(variables(values | {"tokens": "tokens"})["KVKEEP_LISTEN"], "0.0.0.0:7070")
            self.assertNotIn("KVKEEP_LISTEN", variables(values | {"config": "listen.grpc = '127.0.0.1:7170'"}))

    def test_servers_get_their_cards_and_may_lock_memory(self):
        for mode in ({"cluster": {"secret": "cluster"}}, STORAGE | {"runAsRoot": True}):
            self.assertEqual(variables(mode | {"rdma": RDMA})["KVKEEP_RDMA_DEVICES"], "mlx5_0,mlx5_1:2")
            found = pod(mode | {"rdma": RDMA})
            [server] = found["containers"]
            self.assertEqual(server["resources"]["limits"], {"memory": "20Gi", "rdma/hca": 1})
            self.assertIn("IPC_LOCK", server["securityContext"]["capabilities"]["add"])
            self.assertEqual(found["securityContext"]["runAsUser"], 0)
            self.assertFalse(found["securityContext"].get("runAsNonRoot"))

    def test_rdma_alone_does_not_change_the_owner_of_the_volumes(self):
        found = pod(STORAGE | {"rdma": RDMA})["securityContext"]
        self.assertEqual((found["runAsUser"], found["runAsNonRoot"]), (7070, True))

    def test_servers_on_each_host_verify_one_name(self):
        self.assertIn("Set cluster.tlsName", helm({"tls": "tls", "cluster": {"secret": "cluster"}}).stderr)
        for mode in ({}, STORAGE):
            found = variables(mode | {"tls": "tls", "cluster": {"secret": "cluster", "tlsName": "kvkeep.internal"}})
            self.assertEqual(found["KVKEEP_NODE_TLS_NAME"], "kvkeep.internal")
            self.assertEqual(found["KVKEEP_NODE_CA"], "/etc/kvkeep/tls/ca.crt")
            self.assertNotIn("KVKEEP_INSECURE_OFF_LOOPBACK", found)

    def test_an_upgrade_that_reuses_values_gets_the_defaults(self):
        # A null removes the chart's default, which is what --reuse-values does to a value that the installed chart lacks.
        names = [
            "env",
            "envFrom",
            "volumes",
            "volumeMounts",
            "serviceAccount",
            "spread",
            "zone",
            "tolerateGpuHosts",
            "allowSharedArchive",
            "labels",
            "hostNetwork",
            "rdma",
            "runAsRoot",
        ]
        for mode in ({}, STORAGE):
            self.assertEqual(render(mode | dict.fromkeys(names)), render(mode))

    def test_bad_values_are_named(self):
        for values, message in [
            ({"env": {"AWS_REGION": "a"}}, "env must be a list such as"),
            ({"env": ["AWS_REGION=a"]}, "env must be a list such as"),
            ({"env": [{"value": "a"}]}, "env[0] has no name"),
            ({"env": [{"name": "AWS_ALLOW_HTTP", "value": True}]}, "AWS_ALLOW_HTTP in env must be text"),
            ({"env": [{"name": "KVKEEP_DRAM_BYTES", "value": "1GiB"}]}, "KVKEEP_DRAM_BYTES is set twice"),
            ({"envFrom": "keys"}, "envFrom must be a list such as"),
            ({"volumes": [{"name": "data", "emptyDir": {}}]}, "already has a volume data"),
            ({"volumeMounts": [{"name": "key", "mountPath": "/key"}]}, "there is no volume key"),
            ({"volumeMounts": [{"name": "data"}]}, "data has no mountPath"),
            ({"volumeMounts": [{"name": "data", "mountPath": "/dev/shm/"}]}, "mounted at /dev/shm"),
            ({"tolerations": {"key": "a"}}, "tolerations must be a list"),
            ({"tolerateGpuHosts": "no"}, "must be true or false"),
            ({"allowSharedArchive": "no"}, "must be true or false"),
            ({"serviceAccount": "ours"}, "serviceAccount must be a map"),
            ({"serviceAccount": {"nmae": "ours"}}, "serviceAccount.nmae is unknown"),
            ({"serviceAccount": {"annotations": {"a": "b"}}}, "needs serviceAccount.create"),
            ({"spread": "required"}, "spread must be a map"),
            ({"spread": {"host": "required"}}, "spread.host is unknown"),
            ({"spread": {"hosts": True}}, "must be required, preferred or none, and it is true"),
            ({"hostNetwork": "no"}, "hostNetwork must be true or false"),
            ({"runAsRoot": "no"}, "runAsRoot must be true or false"),
            ({"rdma": True}, "rdma must be a map"),
            ({"rdma": {"device": "mlx5_0"}}, "rdma.device is unknown"),
            ({"rdma": RDMA | {"devices": "mlx5_0"}}, "rdma.devices must be a list"),
            ({"rdma": RDMA | {"resources": {"memory": 1}}}, "rdma.resources must be a map"),
            ({"rdma": {"devices": ["mlx5_0"]}}, "needs rdma.resources"),
            ({"rdma": RDMA, "cluster": {"secret": ""}}, "needs cluster.secret"),
            ({"cluster": {"secret": "cluster", "tlsName": "kvkeep"}}, "cluster.tlsName needs tls"),
            ({"tls": "tls", "cluster": {"secret": "cluster", "tlsName": "*.kvkeep"}}, "must be a DNS name"),
            ({"zone": 1}, "zone must be text"),
            ({"zone": "a", "config": "cluster.zone = 'b'"}, "zone is also set"),
            ({"labels": {"use": True}}, "the label use must be text"),
            ({"labels": {"app.kubernetes.io/name": "a"}}, "the chart sets app.kubernetes.io/name"),
        ]:
            for mode in ({}, STORAGE):
                with self.subTest(values=mode | values):
                    result = helm(mode | values)
                    self.assertNotEqual(result.returncode, 0)
                    self.assertIn(message, result.stderr)

    def test_a_majority_of_the_list_to_join_can_start_before_any_server_is_ready(self):
        for replicas, listed in [(1, 1), (2, 2), (3, 3), ("5", 3)]:
            names = [f"cache-{n}.cache-nodes.default.svc:7073" for n in range(listed)]
            self.assertEqual(variables(STORAGE | {"replicas": replicas})["KVKEEP_JOIN"], ",".join(names))
        objects = render(STORAGE)
        self.assertEqual(objects["StatefulSet"]["spec"]["podManagementPolicy"], "Parallel")
        self.assertTrue(objects["Service"]["spec"]["publishNotReadyAddresses"])

    def test_a_fraction_from_the_command_line_gets_its_memory_and_volume(self):
        as_text = render(STORAGE | {"dramGiB": "64.5", "nvmeGiB": "400.5"})
        self.assertEqual(as_text, render(STORAGE | {"dramGiB": 64.5, "nvmeGiB": 400.5}))
        [claim] = as_text["StatefulSet"]["spec"]["volumeClaimTemplates"]
        self.assertEqual(claim["spec"]["resources"]["requests"], {"storage": "428Gi"})

    def test_the_schema_refuses_unknown_names_and_wrong_forms(self):
        for values, name in [
            ({"requireCallToken": True}, "requireCallToken"),
            ({"terminationGracePeriodSeconds": 300}, "terminationGracePeriodSeconds"),
            ({"image": {"tags": "1"}}, "tags"),
            ({"host": {"date": "/data"}}, "date"),
            ({"cluster": {"secret": "cluster", "joins": ["a:7073"]}}, "joins"),
            ({"gateway": {"egnine": "http://vllm:8000"}}, "egnine"),
            ({"gateway": {"service": {"typ": "NodePort"}}}, "typ"),
            ({"gateway": {"resources": {"request": {}}}}, "request"),
            ({"gateway": {"replicas": "two"}}, "replicas"),
            *(({"dramGiB": size}, "dramGiB") for size in ("64Gi", "64 GiB", "1,5", "064", -1, 64 << 30, True, None)),
            ({"nvmeGiB": "1Ti"}, "nvmeGiB"),
            ({"cpu": "2 cores"}, "cpu"),
            ({"replicas": 2.5}, "replicas"),
            ({"insecure": "false"}, "insecure"),
            ({"requireCallTokens": "no"}, "requireCallTokens"),
            ({"tls": True}, "tls"),
            ({"tokens": "/etc/kvkeep/tokens"}, "tokens"),
            ({"config": {"policy": "lru"}}, "config"),
            ({"image": {"repository": "registry/kvkeep:1"}}, "repository"),
            ({"image": {"pullPolicy": "always"}}, "pullPolicy"),
            ({"imagePullSecrets": ["registry"]}, "imagePullSecrets"),
            ({"host": {"data": "data"}}, "data"),
            ({"nodeSelector": {"gpu": True}}, "gpu"),
        ]:
            with self.subTest(values=values):
                result = helm(STORAGE | values)
                self.assertNotEqual(result.returncode, 0)
                self.assertIn(name, result.stderr)

    def test_values_that_worked_without_the_schema_give_the_same_objects(self):
        with tempfile.TemporaryDirectory() as folder:
            shutil.unpack_archive(CHART, folder)
            Path(folder, "kvkeep/values.schema.json").unlink()
            for values in [
                {"dramGiB": "64", "nvmeGiB": "1000", "cpu": "500m", "replicas": "5"},
                {"dramGiB": 0.5, "nvmeGiB": 0, "cpu": 0.5, "replicas": 0},
                {"cpu": None, "storageClass": None, "tokens": False, "gateway": None},
                {"insecure": "true", "requireCallTokens": 1},
                {"image": {"repository": "registry:5000/team/kvkeep", "tag": 1.5, "pullPolicy": ""}},
                {"image": {"repository": "kvkeep@sha256", "tag": "0a" * 32}},
                {"image": {"tag": f"v1_a-b@sha256:{'0a' * 32}"}, "imagePullSecrets": [{"name": "registry"}]},
                {"cluster": {"secret": "cluster.a-1", "join": "a:7073,b:7073"}},
                {"imagePullSecrets": {}, "annotations": [], "nodeSelector": "", "tolerations": {}},
                {"x-anchor": {"a": 1}, "global": {"a": 1}},
            ]:
                for mode in ({}, STORAGE):
                    with self.subTest(values=mode | values):
                        result = helm(mode | values)
                        self.assertEqual(result.returncode, 0, result.stderr)
                        self.assertEqual(result.stdout, helm(mode | values, f"{folder}/kvkeep").stdout)

    def test_the_values_of_the_first_chart_are_enough(self):
        # With --reuse-values, they replace the defaults.
        with tempfile.TemporaryDirectory() as folder:
            shutil.unpack_archive(CHART, folder)
            file = Path(folder, "kvkeep/values.yaml")
            defaults = yaml.safe_load(file.read_text())
            first = {name: defaults[name] for name in FIRST_VALUES} | {"cluster": {"secret": "", "join": []}}
            file.write_text(json.dumps(first))
            for mode in ({}, STORAGE):
                result = helm(mode, file.parent)
                self.assertEqual(result.stdout, helm(mode).stdout, result.stderr)

    def test_another_chart_can_depend_on_it(self):
        dependency = {"name": "kvkeep", "version": "*", "alias": "cache", "condition": "cache.enabled"}
        with tempfile.TemporaryDirectory() as folder:
            shutil.unpack_archive(CHART, f"{folder}/charts")
            parent = {"apiVersion": "v2", "name": "stack", "version": "1.0.0", "dependencies": [dependency]}
            Path(folder, "Chart.yaml").write_text(json.dumps(parent))
            result = helm({"global": {"team": "a"}, "own": 1, "cache": STORAGE | {"enabled": True}}, folder)
            self.assertIn("kind: StatefulSet", result.stdout, result.stderr)
            self.assertIn("dramGiB", helm({"cache": {"dramGiB": "64Gi"}}, folder).stderr)

    def test_the_gateway_is_optional_and_has_its_database_from_a_secret(self):
        gateway = {"gateway": {"engine": "http://vllm:8000", "secret": "chats"}}
        self.assertNotIn("Deployment", render(STORAGE))
        self.assertIn("gateway.engine needs", helm(STORAGE | gateway).stderr)
        objects = render(STORAGE | gateway | {"tokens": "tokens", "tls": "tls", "replicas": 1})
        own, servers = (objects[kind]["spec"] for kind in ("Deployment", "StatefulSet"))
        self.assertNotEqual(own["selector"], servers["selector"])
        [container] = own["template"]["spec"]["containers"]
        self.assertIn("--endpoint=https://cache-0.cache-nodes.default.svc:7070", container["command"])
        self.assertEqual(container["env"][0]["valueFrom"]["secretKeyRef"], {"name": "chats", "key": "KVKEEP_DATABASE"})
        self.assertEqual([mount["name"] for mount in container["volumeMounts"]], ["tls", "tokens"])

    def test_the_gateway_has_tls_only_with_its_own_secret_and_names_bad_values(self):
        def values(**more):
            return STORAGE | {"tokens": "tokens", "gateway": {"engine": "http://vllm:8000", "secret": "chats"} | more}

        new = ["tls", "service", "metricsFrom", "annotations", "nodeSelector", "tolerations"]
        self.assertEqual(render(values(**dict.fromkeys(new))), render(values()))
        self.assertNotRegex(helm(values()).stdout, "--tls-cert|NetworkPolicy")
        own = values(tls="public", service={"type": "LoadBalancer"}, annotations={"prometheus.io/scrape": "false"})
        self.assertIn('type: "LoadBalancer"', helm(own).stdout)
        found = render(own)["Deployment"]["spec"]["template"]
        self.assertEqual(found["spec"]["volumes"][0]["secret"]["secretName"], "public")
        self.assertEqual(
            found["metadata"]["annotations"], {"prometheus.io/scrape": "false", "prometheus.io/port": "8101"}
        )
        for wrong, message in [
            ({"tsl": "public"}, "gateway.tsl is unknown"),
            ({"tls": True}, "gateway.tls must be a string"),
            ({"args": "--cache-ttl=7d"}, "gateway.args must be a list"),
        ]:
            self.assertIn(message, helm(values(**wrong)).stderr)

    def test_the_gateways_grace_period_follows_its_shutdown_timeout(self):
        def values(**more):
            return STORAGE | {"tokens": "tokens", "gateway": {"engine": "http://vllm:8000", "secret": "chats"} | more}

        for seconds, grace in [(None, 50), ("", 50), (0, 30), (600, 630), ("600", 630), (1_000_000, 1_000_030)]:
            spec = render(values(shutdownTimeoutSeconds=seconds))["Deployment"]["spec"]["template"]["spec"]
            flags = [flag for flag in spec["containers"][0]["command"] if "shutdown" in flag]
            self.assertEqual(flags, [] if seconds in (None, "") else [f"--shutdown-timeout={seconds}"])
            self.assertEqual(spec["terminationGracePeriodSeconds"], grace)
        for wrong in (-1, 1.5, "5min", "010", True):
            self.assertIn("shutdownTimeoutSeconds", helm(values(shutdownTimeoutSeconds=wrong)).stderr)
        self.assertIn("set gateway.shutdownTimeoutSeconds", helm(values(args=["--shutdown-timeout=60"])).stderr)

    def test_the_servers_grace_period_follows_its_shutdown_timeout(self):
        for config, grace in [
            ("", 30),
            ("[shutdown]\n#timeout_ms = 90000\n[archive]\ntimeout_ms = 1000", 30),
            ("[dram]\n[shutdown] # [slow disks]\ntimeout_ms = 120_500 # 2 min\n[nvme]", 126),
            ('[shutdown]\ntimeout_ms = "1min 30s"', 95),
            ("shutdown.timeout_ms = '1.5m'", 95),
            ('shutdown = {timeout_ms = "1h"}', 3605),
            ('[shutdown]\ntimeout_ms = "40000ms"', 45),
        ]:
            self.assertEqual(pod({"config": config})["terminationGracePeriodSeconds"], grace, config)


unittest.main()
