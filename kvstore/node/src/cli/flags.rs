//! The flags and environment variables of `kvkeepd`.

use std::ffi::{OsStr, OsString};
use std::net::SocketAddr;
use std::path::PathBuf;
use std::str::FromStr;

use clap::builder::TypedValueParser;
use clap::parser::ValueSource;
use clap::{Arg, Args, Command};
use kvkeep_core::PolicyKind;
use kvkeep_input::printable;

use crate::config::address::{self, BlockListen, TcpListen};
use crate::config::file::{self, Origins};
use crate::config::warnings::warnings;
use crate::config::{Config, PolicyClock, values};
use crate::size::ByteSize;

const STORAGE: &str = "Storage";
const CLIENTS: &str = "Clients";
const SECURITY: &str = "Security";
const CLUSTER: &str = "Cluster";
const MONITORING: &str = "Monitoring";

/// Settings that the command line or the environment can change. The file of `--config` has all settings.
#[derive(Debug, Args)]
pub(super) struct Flags {
    /// Folder for everything that must survive a restart of the machine [default: ./kvkeep-data].
    #[arg(long, env = "KVKEEP_DATA_DIR", global = true, value_name = "DIR")]
    data_dir: Option<PathBuf>,
    /// Memory for blocks, such as 16GiB [default: 25 % of the available memory, at most half of what is free in --dram-dir].
    #[arg(long, env = "KVKEEP_DRAM_BYTES", global = true)]
    #[arg(value_name = "SIZE", value_parser = FlagValue(ByteSize::from_str))]
    dram_bytes: Option<ByteSize>,
    /// Disk space for blocks, such as 500GiB or 7.68TB, or `off` on a host without disks [default: half of the free disk space
    /// beyond --keep-free-bytes, at most 64GiB].
    #[arg(long, env = "KVKEEP_NVME_BYTES", global = true)]
    #[arg(value_name = "SIZE", value_parser = FlagValue(disk_space))]
    nvme_bytes: Option<DiskSpace>,
    /// Address and port for gRPC over TCP [default: 127.0.0.1:7070]. Port 0 uses a free port, `off` serves no gRPC over
    /// TCP.
    #[arg(long, env = "KVKEEP_LISTEN", global = true)]
    #[arg(value_name = "ADDRESS", value_parser = FlagValue(any_case::<TcpListen>))]
    listen: Option<TcpListen>,
    /// Configuration file (TOML) [default: none].
    #[arg(long, env = "KVKEEP_CONFIG", global = true, value_name = "FILE")]
    config: Option<PathBuf>,
    /// Keep blocks in memory only. They survive a restart of the server, but not of the machine, and durable puts are
    /// refused.
    #[arg(long, env = "KVKEEP_NO_NVME", global = true)]
    #[arg(value_parser = FlagValue(values::boolean), help_heading = STORAGE)]
    no_nvme: bool,
    /// Folders for the blocks, one on each drive, separated by commas [default: the data folder].
    #[arg(long, env = "KVKEEP_NVME_DIRS", global = true, value_name = "FOLDERS", value_delimiter = ',', help_heading = STORAGE)]
    nvme_dirs: Option<Vec<PathBuf>>,
    /// Disk space to leave free on each file system [default: 4GiB].
    #[arg(long, env = "KVKEEP_KEEP_FREE_BYTES", global = true)]
    #[arg(value_name = "SIZE", value_parser = FlagValue(ByteSize::from_str), help_heading = STORAGE)]
    keep_free_bytes: Option<ByteSize>,
    /// Archive sessions in object storage: s3://BUCKET/PATH, gs://BUCKET/PATH, az://CONTAINER/PATH, or the absolute path of a folder
    /// [default: no archive].
    #[arg(long, env = "KVKEEP_ARCHIVE", global = true, value_name = "URL", help_heading = STORAGE)]
    archive: Option<String>,
    /// Folder on tmpfs or hugetlbfs for the memory of --dram-bytes [default: /dev/shm].
    #[arg(long, env = "KVKEEP_DRAM_DIR", global = true, value_name = "DIR", help_heading = STORAGE)]
    dram_dir: Option<PathBuf>,
    /// How much of --dram-bytes is allocated in advance [default: up to 4GiB].
    #[arg(long, env = "KVKEEP_DRAM_READY_BYTES", global = true, help_heading = STORAGE)]
    #[arg(value_name = "SIZE", value_parser = FlagValue(ByteSize::from_str))]
    dram_ready_bytes: Option<ByteSize>,
    /// Eviction policy: `sage` learns which blocks are used again, `lru` evicts the least recently used block [default:
    /// sage].
    #[arg(long, env = "KVKEEP_POLICY", global = true)]
    #[arg(value_name = "NAME", value_parser = FlagValue(any_case::<PolicyKind>), help_heading = STORAGE)]
    policy: Option<PolicyKind>,
    /// Clock of the eviction policy [default: monotonic].
    #[arg(long, env = "KVKEEP_POLICY_CLOCK", global = true, value_enum, ignore_case = true)]
    #[arg(value_name = "CLOCK", help_heading = STORAGE)]
    policy_clock: Option<PolicyClock>,
    /// Use pread and pwrite for disk I/O even if io_uring is available.
    #[arg(long, env = "KVKEEP_NO_IO_URING", global = true)]
    #[arg(value_parser = FlagValue(values::boolean), help_heading = STORAGE)]
    no_io_uring: bool,
    /// Start although blocks on NVMe cannot be read any more, and delete them from the index for good. Needed if segment
    /// files or namespaces are lost and cannot be restored. Use it for one start only.
    #[arg(long, global = true, help_heading = STORAGE)]
    forget_lost_blocks: bool,
    /// Path of the Unix socket for gRPC and the block protocol, `auto` (kvkeepd.sock in the data folder) or `off` [default:
    /// auto].
    #[arg(long, env = "KVKEEP_UNIX_SOCKET", global = true, value_name = "PATH", help_heading = CLIENTS)]
    unix_socket: Option<OsString>,
    /// Address and port for the block protocol over TCP, `auto` (the port after that of --listen) or `off` [default: auto].
    #[arg(long, env = "KVKEEP_BLOCK_LISTEN", global = true)]
    #[arg(value_name = "ADDRESS", value_parser = FlagValue(any_case::<BlockListen>), help_heading = CLIENTS)]
    block_listen: Option<BlockListen>,
    /// Stop the server after this time without an open connection, such as 30s. A plain number counts milliseconds [default: 0, never].
    #[arg(long, env = "KVKEEP_EXIT_WHEN_IDLE_MS", global = true)]
    #[arg(value_name = "DURATION", value_parser = FlagValue(idle_time), help_heading = CLIENTS)]
    exit_when_idle_ms: Option<u32>,
    /// File with access tokens, mode 0600. `kvkeep token create` adds one [default: none, clients on loopback need no token].
    #[arg(long, env = "KVKEEP_TOKENS_FILE", global = true, value_name = "FILE", help_heading = SECURITY)]
    tokens_file: Option<PathBuf>,
    /// Require a token in every gRPC call, and not only in the first one of a connection. Necessary behind a gRPC proxy.
    #[arg(long, env = "KVKEEP_REQUIRE_CALL_TOKENS", global = true)]
    #[arg(value_parser = FlagValue(values::boolean), help_heading = SECURITY)]
    require_call_tokens: bool,
    /// File with the TLS certificate chain (PEM) [default: none, no TLS].
    #[arg(long, env = "KVKEEP_TLS_CERT", global = true, value_name = "FILE", help_heading = SECURITY)]
    tls_cert: Option<PathBuf>,
    /// File with the private key of the TLS certificate (PEM, mode 0600).
    #[arg(long, env = "KVKEEP_TLS_KEY", global = true, value_name = "FILE", help_heading = SECURITY)]
    tls_key: Option<PathBuf>,
    /// Encrypt NVMe and the archive. The file has the master key, mode 0600. `openssl rand -hex 32` makes one [default: no encryption].
    #[arg(long, env = "KVKEEP_KEY_FILE", global = true, value_name = "FILE", help_heading = SECURITY)]
    key_file: Option<PathBuf>,
    /// Allow addresses other than loopback without TLS or tokens. Without tokens, everyone who reaches the port can read
    /// and delete all data.
    #[arg(long, env = "KVKEEP_INSECURE_OFF_LOOPBACK", global = true)]
    #[arg(value_parser = FlagValue(values::boolean), help_heading = SECURITY)]
    insecure_off_loopback: bool,
    /// Let KV cache bypass TLS after an authenticated start, with clients and nodes that also ask for it. Only for trusted networks.
    #[arg(long, env = "KVKEEP_PLAIN_BLOCKS", global = true)]
    #[arg(value_parser = FlagValue(values::boolean), help_heading = SECURITY)]
    plain_blocks: bool,
    /// Address and port for the other nodes of a cluster, such as 10.0.0.5:7073 [default: none, this node has no cluster]. Needs
    /// --node-secret.
    #[arg(long, env = "KVKEEP_NODES_LISTEN", global = true)]
    #[arg(value_name = "ADDRESS", value_parser = FlagValue(address::parse_nodes_listen), help_heading = CLUSTER)]
    nodes_listen: Option<SocketAddr>,
    /// File with the secret that all nodes of the cluster share. `openssl rand -hex 32` makes one.
    #[arg(long, env = "KVKEEP_NODE_SECRET", global = true, value_name = "FILE", help_heading = CLUSTER)]
    node_secret: Option<PathBuf>,
    /// File with a second secret that this node accepts while the cluster changes to a new one.
    #[arg(long, env = "KVKEEP_NODE_OTHER_SECRET", global = true, value_name = "FILE", help_heading = CLUSTER)]
    node_other_secret: Option<PathBuf>,
    /// Join the cluster of the node at this HOST:PORT, which is its --nodes-listen. Several are separated by commas. If this
    /// node is the first of them, it begins a cluster once a majority of them has answered that it has none. A member uses the list only
    /// to find nodes that have moved, so keep it on the command line.
    #[arg(long, env = "KVKEEP_JOIN", global = true, value_delimiter = ',')]
    #[arg(value_name = "HOST:PORT", value_parser = FlagValue(host_and_port), help_heading = CLUSTER)]
    join: Vec<String>,
    /// Let the first node of --join begin a cluster although the others do not answer. Remove the flag afterwards, or this node can
    /// begin a second cluster when it loses its data folder.
    #[arg(long, env = "KVKEEP_BEGIN_CLUSTER", global = true)]
    #[arg(value_parser = FlagValue(values::boolean), help_heading = CLUSTER)]
    begin_cluster: bool,
    /// Name of this node in replies, logs and metrics [default: node-0].
    #[arg(long, env = "KVKEEP_NODE_NAME", global = true, value_name = "NAME", help_heading = CLUSTER)]
    node_name: Option<String>,
    /// HOST:PORT at which the other nodes reach this one [default: the address of --nodes-listen].
    #[arg(long, env = "KVKEEP_NODE_ADDRESS", global = true, value_name = "HOST:PORT", help_heading = CLUSTER)]
    node_address: Option<String>,
    /// File with the certificate authority (PEM) that has signed the certificates of the nodes [default: none]. Needed with
    /// --tls-cert.
    #[arg(long, env = "KVKEEP_NODE_CA", global = true, value_name = "FILE", help_heading = CLUSTER)]
    node_ca: Option<PathBuf>,
    /// Name that the certificate of another node must contain if its address is an IP address [default: that address].
    #[arg(long, env = "KVKEEP_NODE_TLS_NAME", global = true, value_name = "NAME", help_heading = CLUSTER)]
    node_tls_name: Option<String>,
    /// RDMA cards through which the nodes read each other's blocks, unencrypted, such as mlx5_0,mlx5_1 [default: none, they use TCP].
    #[arg(long, env = "KVKEEP_RDMA_DEVICES", global = true, value_name = "CARDS", help_heading = CLUSTER)]
    rdma_devices: Option<Vec<String>>,
    /// Zone of this node, such as a rack. The copies of a session go to different zones [default: none].
    #[arg(long, env = "KVKEEP_NODE_ZONE", global = true, value_name = "NAME", help_heading = CLUSTER)]
    node_zone: Option<String>,
    /// Return to a cluster that was recovered (`kvkeep server recover`) while this node was away. HOST:PORT is a node of that cluster. This
    /// node keeps its blocks. Once it has returned, the flag has no effect.
    #[arg(long, env = "KVKEEP_REJOIN", global = true, conflicts_with = "join")]
    #[arg(value_name = "HOST:PORT", value_parser = FlagValue(host_and_port), help_heading = CLUSTER)]
    rejoin: Option<String>,
    /// Address and port for Prometheus metrics over HTTP, such as 127.0.0.1:7072. Addresses other than loopback need
    /// --tokens-file [default: none].
    #[arg(long, env = "KVKEEP_METRICS_LISTEN", global = true)]
    #[arg(value_name = "ADDRESS", value_parser = FlagValue(address::parse_metrics_listen), help_heading = MONITORING)]
    metrics_listen: Option<SocketAddr>,
    /// URL of an OpenTelemetry collector for traces (OTLP over gRPC), such as http://127.0.0.1:4317 [default: none, no traces].
    #[arg(long, env = "KVKEEP_OTLP_ENDPOINT", global = true, value_name = "URL", help_heading = MONITORING)]
    otlp_endpoint: Option<String>,
    /// Record times, lengths and keyed hashes of all prompts in this folder, for `kvkeep plan` [default: no recording].
    #[arg(long, env = "KVKEEP_RECORD_DIR", global = true, value_name = "DIR", help_heading = MONITORING)]
    record_dir: Option<PathBuf>,
    /// Compare each day with this file of `kvkeep plan --json` [default: no comparison].
    #[arg(long, env = "KVKEEP_PLAN", global = true, value_name = "FILE", help_heading = MONITORING)]
    plan: Option<PathBuf>,
    /// Leave the session of the program that started this server, and close the files that were inherited from it.
    #[arg(long, hide = true)]
    pub(super) detached: bool,
}

impl Flags {
    /// Returns the checked settings, with the defaults for this machine.
    pub(super) fn config(self) -> kvkeep_core::Result<Config> {
        let (config, origins) = self.settings()?;
        config.resolve().map_err(|e| origins.locate(e))
    }

    /// Returns the settings of the file and the flags, without the defaults for this machine. Warns of suspicious values.
    pub(super) fn settings(self) -> kvkeep_core::Result<(Config, Origins)> {
        let (of_file, mut origins) = self.config.as_deref().map(file::read).transpose()?.unwrap_or_default();
        let mut c = of_file.clone();
        macro_rules! set {
            ($($flag:ident => $($field:ident).+),+ $(,)?) => {
                $(if let Some(value) = self.$flag { c.$($field).+ = value; })+
            };
        }
        set!(
            data_dir => data_dir,
            listen => listen.grpc,
            block_listen => listen.block,
            exit_when_idle_ms => listen.exit_when_idle_ms,
            node_name => node_name,
            dram_bytes => dram.bytes,
            dram_dir => dram.dir,
            nvme_dirs => nvme.dirs,
            keep_free_bytes => nvme.keep_free_bytes,
            policy => policy,
            policy_clock => policy_clock,
        );
        c.dram.ready_bytes = self.dram_ready_bytes.or(c.dram.ready_bytes);
        c.listen.unix = self.unix_socket.map(PathBuf::from).unwrap_or(c.listen.unix);
        c.listen.metrics = self.metrics_listen.or(c.listen.metrics);
        c.traces.otlp_endpoint = self.otlp_endpoint.or(c.traces.otlp_endpoint);
        c.record.dir = self.record_dir.or(c.record.dir);
        c.archive.url = self.archive.or(c.archive.url);
        c.encryption.key_file = self.key_file.or(c.encryption.key_file);
        c.plan.file = self.plan.or(c.plan.file);
        c.listen.nodes = self.nodes_listen.or(c.listen.nodes);
        c.cluster.secret_file = self.node_secret.or(c.cluster.secret_file);
        c.cluster.other_secret_file = self.node_other_secret.or(c.cluster.other_secret_file);
        c.cluster.ca_file = self.node_ca.or(c.cluster.ca_file);
        c.cluster.tls_name = self.node_tls_name.or(c.cluster.tls_name);
        if let Some(lists) = self.rdma_devices {
            c.rdma.devices = lists.iter().flat_map(|list| values::words(list)).map(str::to_owned).collect();
        }
        c.cluster.address = self.node_address.or(c.cluster.address);
        c.cluster.zone = self.node_zone.or(c.cluster.zone);
        c.cluster.join = self.join;
        c.cluster.begin = self.begin_cluster;
        c.cluster.rejoin = self.rejoin;
        c.auth.tokens_file = self.tokens_file.or(c.auth.tokens_file);
        c.auth.require_call_tokens |= self.require_call_tokens;
        c.listen.tls_cert = self.tls_cert.or(c.listen.tls_cert);
        c.listen.tls_key = self.tls_key.or(c.listen.tls_key);
        match self.nvme_bytes {
            Some(DiskSpace::Off) => c.nvme.off = true,
            Some(DiskSpace::Bytes(bytes)) => c.nvme.bytes = bytes,
            None => {}
        }
        c.nvme.off |= self.no_nvme;
        c.nvme.no_io_uring |= self.no_io_uring;
        c.nvme.forget_lost_blocks = self.forget_lost_blocks;
        c.listen.insecure_off_loopback |= self.insecure_off_loopback;
        c.listen.plain_blocks |= self.plain_blocks;
        origins.forget_changed(&of_file, &c);
        if self.keep_free_bytes.is_none() && !origins.sets("nvme.keep_free_bytes") {
            c.fit_keep_free();
        }
        warnings(&c).into_iter().for_each(|warning| tracing::warn!("{}", origins.locate(warning)));
        Ok((c, origins))
    }
}

/// Parses a value without the quotes and line ends that files of variables leave in it. An error names the variable if the value
/// came from there.
#[derive(Clone)]
struct FlagValue<T>(fn(&str) -> Result<T, String>);

impl<T: Clone + Send + Sync + 'static> TypedValueParser for FlagValue<T> {
    type Value = T;

    fn parse_ref(&self, command: &Command, flag: Option<&Arg>, value: &OsStr) -> Result<T, clap::Error> {
        TypedValueParser::parse_ref_(self, command, flag, value, ValueSource::CommandLine)
    }

    fn parse_ref_(
        &self,
        command: &Command,
        flag: Option<&Arg>,
        value: &OsStr,
        source: ValueSource,
    ) -> Result<T, clap::Error> {
        (self.0)(value.to_string_lossy().trim().trim_matches(['"', '\''])).map_err(|cause| {
            let name = match flag.and_then(Arg::get_env).filter(|_| source == ValueSource::EnvVariable) {
                Some(variable) => variable.to_string_lossy().into_owned(),
                None => format!("--{}", flag.and_then(Arg::get_long).unwrap_or_default()),
            };
            let message = format!("invalid value for {name}: {}\n", printable(&cause));
            clap::Error::raw(clap::error::ErrorKind::ValueValidation, message).with_cmd(command)
        })
    }
}

/// The value of `--nvme-bytes`.
#[derive(Clone, Copy, Debug)]
enum DiskSpace {
    Off,
    Bytes(ByteSize),
}

fn disk_space(text: &str) -> Result<DiskSpace, String> {
    if values::is_off(text) {
        return Ok(DiskSpace::Off);
    }
    ByteSize::from_str(text).map(DiskSpace::Bytes)
}

fn any_case<T: FromStr<Err: ToString>>(text: &str) -> Result<T, String> {
    text.to_ascii_lowercase().parse().map_err(|e: T::Err| e.to_string())
}

/// The address is checked when the node connects, because it can have a host name.
fn host_and_port(text: &str) -> Result<String, String> {
    Ok(text.to_owned())
}

fn idle_time(text: &str) -> Result<u32, String> {
    u32::try_from(values::milliseconds(text)?).map_err(|_| format!("`{text}` is too long; the limit is 30 days"))
}
