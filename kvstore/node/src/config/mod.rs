//! The configuration of a node. Later sources override earlier ones: defaults, TOML file, environment, flags. A number has its
//! unit in its name. The node checks all settings once, at its start.

pub(crate) mod address;
mod checks;
pub(crate) mod clock;
pub(crate) mod cluster_secret;
pub(crate) mod data_folder;
pub(crate) mod file;
pub mod limits;
pub(crate) mod machine;
mod rdma;
pub(crate) mod shutdown;
pub(crate) mod sizes;
pub(crate) mod telemetry;
pub(crate) mod values;
pub(crate) mod warnings;

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::time::Duration;

use kvkeep_archive::ArchiveSection;
use kvkeep_codec::Lossless;
use kvkeep_core::catalogue::DEFAULT_NODE_NAME;
use kvkeep_core::{DirectoryLimits, LeaseLimits, PolicyKind, Result};
use kvkeep_crypto::EncryptionSection;
use kvkeep_store::config::{DramSection, NvmeSection, StoreConfig, StoreLimits};
use kvkeep_tiers::nvme::PAGE_BYTES;
use kvkeep_tiers::nvme::place::MAX_SEGMENTS;
use serde::{Deserialize, Serialize};

use crate::size::ByteSize;
use address::{BlockListen, TcpListen};
use limits::LimitsSection;
pub use rdma::RdmaSection;
use shutdown::ShutdownSection;
use telemetry::{LogSection, PlanSection, RecordSection, TracesSection};

/// The clock of the eviction policy.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, clap::ValueEnum)]
#[serde(rename_all = "snake_case")]
pub enum PolicyClock {
    /// The monotonic clock of this host.
    #[default]
    Monotonic,
    /// The field `policy_clock_ms` of each request. Tests and benchmarks use it to replay a trace faster than it happened.
    Request,
}

/// All settings of a node.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Config {
    /// Name of this node in replies, logs and metrics, 1 to 64 bytes.
    pub node_name: String,
    /// Folder for everything that must survive a restart of the machine: blocks on NVMe, sessions, namespaces. A new folder
    /// gets mode 0700. An existing one keeps its mode, and other users cannot read the server's files in it.
    pub data_dir: PathBuf,
    /// Eviction policy: `sage` learns which blocks are used again, `lru` evicts the least recently used block.
    pub policy: PolicyKind,
    /// Clock of the eviction policy. `monotonic` is right for every real use, `request` is for tests and benchmarks.
    pub policy_clock: PolicyClock,
    /// Addresses, TLS and connections.
    pub listen: Listen,
    /// Tokens and users.
    pub auth: AuthSection,
    /// The DRAM tier.
    pub dram: DramSection,
    /// The NVMe tier.
    pub nvme: NvmeSection,
    /// Sessions.
    pub sessions: SessionsSection,
    /// The other nodes of the cluster.
    pub cluster: ClusterSection,
    /// RDMA between the nodes of a cluster. See docs/operation/rdma.md.
    pub rdma: RdmaSection,
    /// The archive in object storage. All nodes of a cluster need the same settings. See docs/operation/archive.md.
    pub archive: ArchiveSection,
    /// Encryption at rest. It is on if one of these settings is set. See docs/operation/encryption.md.
    pub encryption: EncryptionSection,
    /// How the server stops.
    pub shutdown: ShutdownSection,
    /// Limits of requests and clients.
    pub limits: LimitsSection,
    /// The log of the server. The environment variable `KVKEEP_LOG` sets its level.
    pub log: LogSection,
    /// Traces for an OpenTelemetry collector. See docs/operation/monitoring.md.
    pub traces: TracesSection,
    /// A trace of this node's prompts, for capacity planning. See docs/getting-started/planning.md.
    pub record: RecordSection,
    /// The capacity plan that this node compares with its traffic. See docs/getting-started/planning.md.
    pub plan: PlanSection,
}

/// Addresses, TLS and connections.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Listen {
    /// Address and port for gRPC over TCP. Port 0 uses a free port, `off` serves no gRPC over TCP. Addresses other than
    /// loopback need TLS and tokens.
    pub grpc: TcpListen,
    /// Address and port for the block protocol over TCP. `auto` uses the address of `grpc` and the next port: a free one if
    /// that port is 0, none if `grpc` is `off`. `off` serves no block protocol over TCP. It uses the same TLS certificate
    /// as `grpc`.
    pub block: BlockListen,
    /// Path of the Unix socket, for gRPC and the block protocol. `auto` is `kvkeepd.sock` in `data_dir`, which only the
    /// user of the server and root can open. `off` or an empty path: no socket. A path has at most 107 bytes.
    pub unix: PathBuf,
    /// Address and port for the other nodes of the cluster. It uses the same TLS certificate as `grpc`. Not set: this node has
    /// no cluster. All nodes of a cluster need it, and `cluster.secret_file`.
    #[serde(deserialize_with = "address::nodes_listen")]
    pub nodes: Option<SocketAddr>,
    /// Address and port for Prometheus metrics over HTTP. On addresses other than loopback, clients need a token with the role
    /// `metrics` or `admin`, and TLS if `tls_cert` is set. Not set: no metrics over HTTP.
    #[serde(deserialize_with = "address::metrics_listen")]
    pub metrics: Option<SocketAddr>,
    /// File with the TLS certificate chain (PEM). Needs `tls_key`. Not set: no TLS.
    pub tls_cert: Option<PathBuf>,
    /// File with the private key of the TLS certificate (PEM, mode 0600).
    pub tls_key: Option<PathBuf>,
    /// Allow addresses other than loopback without TLS or without tokens. Without tokens, everyone who reaches the port can
    /// read and delete all data. The node logs a warning at each start.
    pub insecure_off_loopback: bool,
    /// Let KV cache bypass TLS after an authenticated start, with clients and nodes that also ask for it. Only for trusted networks.
    /// Secrets, tokens and token ids stay on TLS.
    pub plain_blocks: bool,
    /// Maximum number of open connections of clients. The server closes further ones. TCP can use 15/16 of them, the rest is kept for
    /// the Unix socket. Other nodes do not count.
    pub max_connections: u32,
    /// Stop the server after this time without an open connection, in milliseconds, 100 ms to 30 days. 0: never.
    pub exit_when_idle_ms: u32,
}

/// Tokens and users.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct AuthSection {
    /// File with a line `tenant sha256:HEX [role]` for each token, mode 0600. `kvkeep token create` adds one. Not set: every
    /// client on loopback is an administrator of the tenant `default`.
    pub tokens_file: Option<PathBuf>,
    /// Requires a token in the metadata of every gRPC call, instead of letting calls without one inherit the rights of the `Hello` on
    /// their connection. It must be set behind a gRPC proxy, whose clients share connections.
    pub require_call_tokens: bool,
    /// Ids of further users that can open the Unix socket, as the tenant `default`. The user of the server and root always
    /// can.
    pub unix_uids: BTreeSet<u32>,
    /// Ids of the users in `unix_uids` that can also read blocks in the memory of the server. Such a user can read all
    /// blocks of its tenant. The user of the server and root always can.
    pub map_uids: BTreeSet<u32>,
}

/// Sessions.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct SessionsSection {
    /// Time between two garbage collections, in milliseconds, from 1 second to 1 day. A garbage collection looks for
    /// durable blocks that no session refers to, and releases them.
    pub gc_interval_ms: u64,
    /// Share of NVMe, of a quota and of the limits for sessions that implicit sessions may take, in percent, at most 75. A connector
    /// creates these only because a request has an id. Beyond the share, the longest unused are deleted, or leave for the archive.
    /// 0: all sessions are kept.
    pub implicit_percent: u32,
}

/// The other nodes of the cluster. See docs/operation/cluster.md.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct ClusterSection {
    /// File with the secret that all nodes of the cluster share, at least 16 bytes, mode 0600. `openssl rand -hex 32` makes
    /// one.
    pub secret_file: Option<PathBuf>,
    /// File with a second secret, which this node accepts but never sends. It lets the secret change node by node.
    pub other_secret_file: Option<PathBuf>,
    /// Host and port at which the other nodes reach this one. Not set: the address of `listen.nodes`.
    pub address: Option<String>,
    /// File with the certificate authority (PEM) that has signed the certificates of the nodes. Needed with `listen.tls_cert`.
    pub ca_file: Option<PathBuf>,
    /// Name that the certificate of another node must contain if its address is an IP address, for nodes whose addresses change. Not
    /// set: that IP address.
    pub tls_name: Option<String>,
    /// Time that a lookup waits for another node beyond two round trips, in milliseconds, for every 8192 blocks. It waits longer if
    /// the hit is worth it.
    pub lookup_timeout_ms: u32,
    /// Time without a sign of life during a call, beyond two round trips, after which gets and appends turn to other nodes, in
    /// milliseconds. Raise it if the network loses many packets.
    pub silence_timeout_ms: u32,
    /// Maximum number of blocks that this node advertises to the others. Each takes 12 bytes on every other node. A node with more
    /// blocks advertises a part of them.
    pub max_advertisements: u32,
    /// Number of nodes that store the durable blocks of a session, 1 to 3. Give all nodes the same value, one after the other.
    pub copies: u32,
    /// Acknowledge an append with a single copy if no further node stores one. Such a session is lost with one disk until the cluster
    /// has made the other copies.
    pub accept_fewer_copies: bool,
    /// The zone of this node, such as a rack or an availability zone. The copies of a session go to different zones.
    pub zone: Option<String>,
    /// The machine of this node. The copies of a session go to different machines. Not set: the boot id of the kernel, which all
    /// containers of a machine share. Set it if virtual machines share a physical one.
    pub host: Option<String>,
    /// Time in milliseconds without any sign of a node after which its durable blocks are copied to another node. In a full
    /// cluster, a new node can then take its place.
    pub replace_after_ms: u64,
    /// Maximum speed at which this node copies durable blocks that it has missed, in bytes per second. Not set, or 0: as fast as
    /// its drives write them.
    pub repair_bytes_per_s: Option<ByteSize>,
    /// Maximum speed at which this node copies blocks that other nodes spill or place on it, in bytes per second. 0: it copies
    /// none, and gives none to others. Not set: as fast as its drives write them.
    pub spill_bytes_per_s: Option<ByteSize>,
    /// Compression of the parts that this node sends to others, with the values of `nvme.codec`. It costs processor time on both nodes,
    /// and pays if the network is the limit.
    pub codec: Lossless,
    /// Nodes of the cluster to join. This is only a flag and not a setting of the file, because it has an effect only until the
    /// node has joined.
    #[serde(skip)]
    pub join: Vec<String>,
    /// Whether the first node of `join` begins a cluster without the answers of a majority. A flag, as `join`.
    #[serde(skip)]
    pub begin: bool,
    /// A node of the recovered cluster to which this one returns. A flag, as `join`.
    #[serde(skip)]
    pub rejoin: Option<String>,
}

impl Default for Config {
    fn default() -> Self {
        Self {
            node_name: DEFAULT_NODE_NAME.into(),
            data_dir: PathBuf::from("kvkeep-data"),
            policy: PolicyKind::Sage,
            policy_clock: PolicyClock::Monotonic,
            listen: Listen::default(),
            auth: AuthSection::default(),
            dram: DramSection::default(),
            nvme: NvmeSection::default(),
            sessions: SessionsSection::default(),
            cluster: ClusterSection::default(),
            rdma: RdmaSection::default(),
            archive: ArchiveSection::default(),
            encryption: EncryptionSection::default(),
            shutdown: ShutdownSection::default(),
            limits: LimitsSection::default(),
            log: LogSection::default(),
            traces: TracesSection::default(),
            record: RecordSection::default(),
            plan: PlanSection::default(),
        }
    }
}

impl Default for Listen {
    fn default() -> Self {
        Self {
            grpc: TcpListen::At(SocketAddr::from(([127, 0, 0, 1], 7070))),
            block: BlockListen::default(),
            unix: PathBuf::from(address::AUTO),
            nodes: None,
            metrics: None,
            tls_cert: None,
            tls_key: None,
            insecure_off_loopback: false,
            plain_blocks: false,
            max_connections: 1024,
            exit_when_idle_ms: 0,
        }
    }
}

impl Default for SessionsSection {
    fn default() -> Self {
        Self { gc_interval_ms: 600_000, implicit_percent: 10 }
    }
}

impl Default for ClusterSection {
    fn default() -> Self {
        Self {
            secret_file: None,
            other_secret_file: None,
            address: None,
            ca_file: None,
            tls_name: None,
            lookup_timeout_ms: 10,
            silence_timeout_ms: 250,
            max_advertisements: 1 << 20,
            copies: 2,
            accept_fewer_copies: false,
            zone: None,
            host: None,
            replace_after_ms: 600_000,
            repair_bytes_per_s: None,
            spill_bytes_per_s: None,
            codec: Lossless::Raw,
            join: Vec::new(),
            begin: false,
            rejoin: None,
        }
    }
}

/// Maximum number of connections on which other nodes make calls, in addition to `listen.max_connections`. A node can use more than its
/// share while others use less.
pub(crate) const MAX_NODE_CONNECTIONS: u32 = 256 * kvkeep_core::catalogue::MAX_MEMBERS as u32;
/// Smallest NVMe tier.
const MIN_NVME_BYTES: u64 = 64 << 20;
/// Default of `limits.max_transfers` for each processor. With more transfers at the same time, each only takes longer.
const TRANSFERS_PER_CORE: u32 = 4;
/// Default of `limits.get_read_ahead_bytes` for each drive, or for this many processors if that is more.
const READ_AHEAD_BYTES: u64 = 32 << 20;
const CORES_PER_READ_AHEAD: u64 = 8;
/// Largest default of `dram.ready_bytes`, which is the KV cache of 32,768 tokens for a model with 8 billion parameters.
const MAX_READY_BYTES_DEFAULT: u64 = 4 << 30;

impl Config {
    /// Parses TOML text.
    pub fn from_toml(text: &str) -> Result<Self> {
        file::parse(text).map(|(config, _)| config)
    }

    /// Returns the configuration as TOML, with all fields.
    pub fn to_toml(&self) -> String {
        toml::to_string_pretty(self).expect("TOML can represent all fields")
    }

    /// Replaces each 0 that means "default" by the value for this machine, and `auto` by a path. Then checks all settings.
    pub fn resolve(mut self) -> Result<Self> {
        self.listen.unix = address::unix_socket(&self.listen.unix, &self.data_dir);
        if self.dram.bytes.0 == 0 {
            self.use_default_dram(self.default_dram(machine::memory()?.available))?;
        }
        self.dram.ready_bytes.get_or_insert(ByteSize((self.dram.bytes.0 / 2).min(MAX_READY_BYTES_DEFAULT)));
        if self.dram.max_dirty_bytes.0 == 0 {
            self.dram.max_dirty_bytes = ByteSize(self.dram.bytes.0 / 4);
        }
        if self.dram.nvme_read_reserve_bytes.0 == 0 {
            self.dram.nvme_read_reserve_bytes = ByteSize(self.dram.bytes.0 / 64);
        }
        if self.limits.max_region_bytes.0 == 0 {
            // The memory belongs to the engines, so neither the free memory nor the cgroup of this process matters.
            self.limits.max_region_bytes = ByteSize(machine::memory()?.total / (1 << 20) * (1 << 20));
        }
        if self.limits.max_mapped_bytes.0 == 0 {
            self.limits.max_mapped_bytes = ByteSize(self.dram.bytes.0 / 4);
        }
        if self.limits.max_reserved_bytes.0 == 0 {
            self.limits.max_reserved_bytes = ByteSize(self.dram.bytes.0 / 4);
        }
        if self.limits.max_transfers == 0 {
            self.limits.max_transfers = machine::cores() as u32 * TRANSFERS_PER_CORE;
        }
        if !self.nvme.off && self.nvme.bytes.0 == 0 {
            self.nvme.bytes = self.default_nvme()?;
        }
        if self.limits.get_read_ahead_bytes.0 == 0 {
            let shares = u64::from(self.nvme.drives()).max(machine::cores() as u64 / CORES_PER_READ_AHEAD);
            self.limits.get_read_ahead_bytes = ByteSize(shares * READ_AHEAD_BYTES);
        }
        // All gets together can use 1/8 of the memory. So four instances that do not read their parts leave half of it.
        self.limits.get_read_ahead_bytes = ByteSize(self.limits.get_read_ahead_bytes.0.min(self.dram.bytes.0 / 32));
        // The largest part must fit into one arena file, and every tenant needs a file of its own.
        self.limits.max_part_bytes = ByteSize(self.limits.max_part_bytes.0.min((self.dram.bytes.0 / 8).max(1 << 20)));
        self.limits.max_reserve_bytes = ByteSize(self.limits.max_reserve_bytes.0.min(self.limits.max_reserved_bytes.0));
        // Space is freed by whole segments. A small tier has smaller ones, so that one segment is never most of it.
        let of_drive = self.nvme.bytes.0 / u64::from(self.nvme.drives());
        let segment = self.nvme.segment_bytes.0.min((of_drive / 4).next_multiple_of(1 << 20)).max(16 << 20);
        let segment = segment.max(self.nvme.bytes.0.div_ceil(MAX_SEGMENTS.into()));
        // A decimal size such as 100MB is no multiple of a page.
        self.nvme.segment_bytes = ByteSize(segment.next_multiple_of(PAGE_BYTES as u64));
        self.check()?;
        Ok(self)
    }

    /// Returns the settings of the block store. The configuration must be resolved.
    pub fn store(&self) -> StoreConfig {
        let l = &self.limits;
        let ms = |ms: u32| Duration::from_millis(u64::from(ms));
        StoreConfig {
            data_dir: self.data_dir.clone(),
            policy: self.policy,
            dram: self.dram.clone(),
            nvme: self.nvme.clone(),
            has_rdma: !self.rdma.devices.is_empty(),
            limits: StoreLimits {
                max_part_bytes: l.max_part_bytes,
                max_reserve_bytes: l.max_reserve_bytes,
                max_reserved_bytes: l.max_reserved_bytes,
                max_mapped_bytes: l.max_mapped_bytes,
                reservation_ms: l.reservation_ms,
                stall_ms: l.stall_ms,
                max_events: l.max_events,
                max_history: l.max_history,
                max_prefetch_queue: l.max_prefetch_queue,
                directory: DirectoryLimits {
                    max_blocks: l.max_blocks,
                    max_cold_blocks: match l.max_cold_blocks {
                        0 => (self.nvme.bytes.0 / 4096).min(1 << 30) as u32,
                        blocks => blocks,
                    },
                    max_ghosts: l.max_ghosts,
                    leases: LeaseLimits {
                        leases_per_instance: l.max_leases_per_instance,
                        blocks_per_instance: l.max_leased_blocks_per_instance,
                        instances: self.listen.max_connections + self.listen.nodes.map_or(0, |_| MAX_NODE_CONNECTIONS),
                        max_ttl: ms(l.max_lease_ttl_ms),
                        max_life: ms(l.max_lease_life_ms),
                    },
                },
            },
        }
    }

    /// Returns [`Listen::exit_when_idle_ms`] as a duration. `None`: never.
    pub fn exit_when_idle(&self) -> Option<Duration> {
        Some(self.listen.exit_when_idle_ms).filter(|ms| *ms != 0).map(|ms| Duration::from_millis(u64::from(ms)))
    }

    /// Returns [`LimitsSection::max_lease_ttl_ms`] as a duration.
    pub(crate) fn longest_lease(&self) -> Duration {
        Duration::from_millis(u64::from(self.limits.max_lease_ttl_ms))
    }

    /// Returns [`LimitsSection::instance_grace_ms`] as a duration.
    pub fn instance_grace(&self) -> Duration {
        Duration::from_millis(u64::from(self.limits.instance_grace_ms))
    }
}

#[cfg(test)]
mod tests {
    use kvkeep_core::ErrorKind;
    use proptest::prelude::*;

    use super::*;

    fn resolved() -> Config {
        let mut c = Config { data_dir: std::env::temp_dir(), ..Config::default() };
        c.dram.bytes = ByteSize::mib(256);
        c.nvme.bytes = ByteSize::gib(1);
        c.resolve().unwrap()
    }

    #[test]
    fn what_is_shown_can_be_read_back() {
        let c = resolved();
        assert!(c.listen.unix.is_absolute(), "{:?}", c.listen.unix);
        assert_eq!(Config::from_toml(&c.to_toml()).unwrap(), c);
        let mut c = resolved();
        c.listen.grpc = TcpListen::Off;
        c.listen.exit_when_idle_ms = 30_000;
        assert_eq!(Config::from_toml(&c.to_toml()).unwrap().resolve().unwrap(), c);
        c.listen.grpc = Listen::default().grpc;
        c.listen.unix = PathBuf::new();
        assert_eq!(Config::from_toml(&c.to_toml()).unwrap().resolve().unwrap(), c, "a socket that is off stays off");
    }

    #[test]
    fn the_memory_that_is_kept_ready_follows_the_dram_unless_it_is_set() {
        let ready = |dram: &str| {
            let config = Config::from_toml(&format!("[nvme]\noff = true\n[dram]\n{dram}")).unwrap();
            config.resolve().unwrap().dram.ready_bytes.unwrap().0 >> 20
        };
        let settings = ["bytes = '2GiB'", "bytes = '1TiB'", "bytes = '2GiB'\nready_bytes = 0"];
        assert_eq!(settings.map(ready), [1024, 4096, 0]);
        assert!(ready("") <= 1024);
    }

    #[test]
    fn a_misspelt_field_is_refused() {
        let e = Config::from_toml("[limits]\nmax_batch_key = 3\n").unwrap_err();
        assert!(e.to_string().contains("line=2") && e.to_string().contains("max_batch_key"), "{e}");
    }

    #[test]
    fn beyond_loopback_without_tls_or_tokens_is_refused_unless_told_so() {
        let mut c = resolved();
        c.listen.grpc = "0.0.0.0:7070".parse().unwrap();
        assert!(c.check().unwrap_err().to_string().contains("TLS"));
        c.listen.insecure_off_loopback = true;
        c.check().unwrap();
    }

    #[test]
    fn a_wrong_url_is_refused_without_its_password() {
        let (mut archived, mut traced) = (resolved(), resolved());
        archived.archive.url = Some("s3://key:hunter2@bucket/path".into());
        traced.traces.otlp_endpoint = Some("me:hunter2@collector:4317".into());
        for (config, setting) in [(archived, "archive.url"), (traced, "traces.otlp_endpoint")] {
            let error = config.check().unwrap_err().to_string();
            assert!(error.contains(setting) && !error.contains("hunter2"), "{error}");
        }
    }

    /// Sets one wrong value at a time. The error must name the setting.
    #[test]
    fn broken_relations_name_their_fields() {
        type Change = fn(&mut Config);
        let cases: [(&str, Change); 13] = [
            ("low_watermark_percent", |c| c.dram.low_watermark_percent = 40),
            ("max_lease_ttl_ms", |c| c.limits.max_lease_ttl_ms = 1),
            ("default_deadline_ms", |c| c.limits.default_deadline_ms = u32::MAX),
            ("max_batch_keys", |c| c.limits.max_batch_keys = 0),
            ("max_reserved_bytes", |c| c.limits.max_reserved_bytes = ByteSize::gib(9)),
            ("dram.bytes", |c| c.dram.bytes = ByteSize(1)),
            ("tls_key", |c| c.listen.tls_cert = Some("x".into())),
            ("listen.unix", |c| {
                c.listen.grpc = TcpListen::Off;
                c.listen.unix = PathBuf::new();
            }),
            ("listen.unix", |c| c.listen.unix = PathBuf::from(format!("/{}", "s".repeat(107)))),
            ("traces.otlp_endpoint", |c| c.traces.otlp_endpoint = Some("collector:4317".into())),
            ("traces.ca_file", |c| c.traces.otlp_endpoint = Some("https://collector:4317".into())),
            ("exit_when_idle_ms", |c| c.listen.exit_when_idle_ms = 99),
            ("exit_when_idle_ms", |c| c.listen.exit_when_idle_ms = u32::MAX),
        ];
        for (field, change) in cases {
            let mut c = resolved();
            change(&mut c);
            let e = c.check().unwrap_err();
            assert_eq!(e.kind(), ErrorKind::Config);
            assert!(e.to_string().contains(field), "{field}: {e}");
        }
    }

    #[test]
    fn a_setting_that_caps_another_one_is_named_when_it_is_too_small() {
        let mut config = resolved();
        config.limits.max_reserved_bytes = ByteSize::mib(16);
        let error = config.resolve().unwrap_err().to_string();
        assert!(error.contains("limits.max_reserved_bytes=16MiB"), "{error}");
    }

    proptest! {
        #[test]
        fn arbitrary_text_never_panics(text in "\\PC{0,200}") {
            let _ = Config::from_toml(&text);
        }
    }
}
