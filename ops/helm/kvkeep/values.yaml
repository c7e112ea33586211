# node:    a server on each host that runs engines. They use its Unix socket through a folder of the host.
# storage: servers with volumes of their own, which form a cluster.
mode: node

# Size of the tiers of each server, as numbers of GiB without a unit. The memory limit of the pod follows from the first one, and in the
# mode storage the size of its volume from the second. To change that one later, see "Grow the volumes" in docs/getting-started/install.md.
dramGiB: 16
nvmeGiB: 200
cpu: 2

# Further settings, as text of a configuration file (TOML). `kvkeep server config sample` prints all of them.
config: ""

# Further variables and volumes of the server's container, as in the specification of a pod. For example, credentials for the archive
# or a file with the master key.
env: []                 # [{name: AWS_REGION, value: eu-west-1}]
envFrom: []             # [{secretRef: {name: s3-keys}}]
volumes: []             # [{name: key, secret: {secretName: kvkeep-key, defaultMode: 0400}}]
volumeMounts: []        # [{name: key, mountPath: /etc/kvkeep/key, readOnly: true}]

# For the mode node without cluster.join: accept one archive path for all hosts, although only one of them can write to it.
# The others read it and raise an alarm. Use this on a single host, or if the path already holds sessions, and export the idle
# sessions that the servers need before you give them paths of their own.
allowSharedArchive: false

# The account of the pods, through which a cloud can grant access to the archive. The server does not use the API of Kubernetes.
serviceAccount:
  create: false
  name: ""              # Default: the name of the release with `create`, otherwise the default account of the namespace
  annotations: {}       # Needs `create`

image:
  repository: kvkeep
  tag: ""               # Default: the version of the chart
  pullPolicy: IfNotPresent
imagePullSecrets: []

# Folders of the host, for the mode node. Pods of engines mount `socket`, and use the endpoint unix:/run/kvkeep/kvkeepd.sock.
host:
  data: /var/lib/kvkeep
  socket: /run/kvkeep

# For the mode storage. The cluster begins once two of the first three servers run, or the only one.
replicas: 3
storageClass: ""        # Default: that of the Kubernetes cluster
# Whether storage servers run on different hosts, and evenly in all zones: required, preferred or none. With `required`, a pod stays
# pending rather than break the rule: it needs a host to itself, and no zone gets two servers more than another, for which hosts need
# the label topology.kubernetes.io/zone. Both rules add to `affinity`.
spread:
  hosts: preferred
  zones: preferred

# The zone of all servers of this release. Default: the label topology.kubernetes.io/zone of each server's host, which Kubernetes
# passes to pods from version 1.35, or in 1.34 with the feature gate PodTopologyLabelsAdmission. `kvkeep node show` prints it.
zone: ""

cluster:
  # Name of a Secret with the key `secret`, which all servers of the cluster share. The mode storage needs it.
  secret: ""
  # Servers to join, for the mode node: HOST:7073 of some pods of the mode storage, or with hostNetwork the IP addresses of some hosts.
  # The first of these hosts begins the cluster once a majority of them runs a server.
  join: []
  # Servers of the mode node have changing IP addresses, so with `tls`, the others expect this name in their certificate instead. Set it
  # for the storage servers that they join, too.
  tlsName: ""

# Use the network of the host, so that blocks bypass that of the pods. Each host can then run only one server.
hostNetwork: false

# RDMA between the servers of a cluster, which exposes their KV cache to the network (docs/operation/rdma.md).
rdma:
  devices: []           # [mlx5_0, mlx5_1]
  resources: {}         # Those with which your device plugin hands out the cards: {rdma/hca: 1}
# For the mode storage: run as root, because Kubernetes gives IPC_LOCK to no other user. RDMA needs that capability, unless the container
# runtime does not limit locked memory. Before you turn it off again, `chown -R 7070` the volumes.
runAsRoot: false

# Name of a Secret with the keys tls.crt, tls.key and ca.crt. For the mode storage, its certificate must name
# *.<release>-nodes.<namespace>.svc.
tls: ""
# Name of a Secret with the key `tokens`: a tokens file. With it, clients on other hosts can use the ports 7070 and 7071,
# and the pods serve metrics on 7072, with annotations for Prometheus.
tokens: ""
# Refuse gRPC calls that carry no token of their own. Set it with `tokens` in every new installation, and always behind an ingress or
# in a service mesh. It is off by default, so that an upgrade does not lock out clients that send their token only in Hello.
requireCallTokens: false
# Allow connections between hosts without TLS, and clients and metrics without tokens. Only for networks that you trust.
insecure: false

# Let containers use io_uring, which the default profile of most clusters forbids. Without it, reads from disk need more CPU time.
ioUring: false

# For the mode node: also run on hosts with the taint nvidia.com/gpu, in addition to `tolerations`.
tolerateGpuHosts: true

# Of the pods.
labels: {}
annotations: {}
nodeSelector: {}
tolerations: []
affinity: {}

# Gateways for OpenAI clients, behind the Service <release>-gateway with the port 8100. They need the mode storage, and `tokens`.
gateway:
  engine: ""            # Address of the engine or its router. Without it, there is no gateway
  # Name of a Secret with the keys KVKEEP_DATABASE (a PostgreSQL address), KVKEEP_TOKEN (the engine's token), and optionally
  # KVKEEP_ENGINE_KEY and psql's variables, such as PGPASSWORD.
  secret: ""
  # Name of a Secret whose keys appear as files in /etc/kvkeep/gateway, for --key-file and the certificates of the database.
  files: ""
  # Name of a Secret with the keys tls.crt and tls.key, for the names under which clients reach the gateways. Without it, they speak
  # plain HTTP, as behind an ingress that ends TLS.
  tls: ""
  service: {type: ClusterIP, annotations: {}}
  # Who may read the metrics on the port 8101, which need no token and name the tenants: peers of a NetworkPolicy. Default: all pods.
  metricsFrom: []       # [{namespaceSelector: {matchLabels: {kubernetes.io/metadata.name: monitoring}}}]
  replicas: 2
  # Time that running requests get when a pod stops. The pod's grace period is 30 s longer. Default: 20
  shutdownTimeoutSeconds: null
  args: []              # [--cache-ttl=7d]
  resources: {requests: {cpu: 500m, memory: 1Gi}}
  # Of the pods.
  annotations: {}
  nodeSelector: {}
  tolerations: []
