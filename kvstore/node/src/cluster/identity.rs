//! The identity of this node, and the hello with which nodes authenticate themselves to each other.

use std::path::Path;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;
use std::{fs, io};

use kvkeep_core::catalogue::CatalogueCommand;
use kvkeep_core::{Error, ErrorKind, MemberId, Result};
use kvkeep_proto::v1::envelope::Message;
use kvkeep_proto::v1::node_hello::Purpose;
use kvkeep_proto::{PROTOCOL_MAJOR, v1};
use kvkeep_tls::Authorities;
use kvkeep_wire::calls::{CallConnection, CallError};
use kvkeep_wire::reader::FrameReader;
use kvkeep_wire::stream;
use tokio::net::TcpStream;
use tokio_rustls::rustls::pki_types::ServerName;
use tokio_rustls::{TlsConnector, rustls};

use super::witness::Witness;
use crate::catalogue::consensus::Consensus;
use crate::config::Config;
use crate::config::cluster_secret::ClusterSecret;

/// Longest time for a connection and its hello.
pub(super) const DIAL_TIMEOUT: Duration = Duration::from_secs(2);
/// If the other side confirms no bytes for this long, the connection is closed. Otherwise it could hang for minutes after a
/// network failure, because TCP waits longer and longer.
const SILENT_CONNECTION: Duration = Duration::from_secs(3);

/// File with the number with which this node joins, in the data folder.
const JOIN_FILE: &str = "joining";
/// File with the number of the recovered cluster to which this node has returned, in the data folder.
const RECOVERED_FILE: &str = "recovered-cluster";

/// The identity of this node.
pub(super) struct Identity {
    secret: ClusterSecret,
    /// A second secret that is accepted while the cluster changes to a new one.
    other_secret: Option<ClusterSecret>,
    pub(super) name: String,
    /// Host and port at which other nodes reach this one.
    pub(super) address: String,
    /// Empty: it has none.
    pub(super) zone: String,
    pub(super) host: String,
    tls: Option<TlsConnector>,
    /// What the certificates of other nodes contain instead of their IP addresses.
    tls_name: Option<ServerName<'static>>,
    /// A random number of this start.
    pub(super) start: u32,
    pub(super) witness: Witness,
    /// 0 until it is known.
    pub(super) member: AtomicU64,
    /// 0 until it is known.
    pub(super) cluster: AtomicU64,
    /// A recent change of the catalogue that this node has applied.
    pub(super) catalogue_index: AtomicU64,
    /// This node had a raft log at its start.
    pub(super) has_restarted: bool,
}

impl Identity {
    /// `None` if the configuration has no port for other nodes.
    pub(super) fn new(config: &Config) -> Result<Option<Self>> {
        let (Some(listen), Some(secret)) = (config.listen.nodes, &config.cluster.secret_file) else { return Ok(None) };
        let tls = match &config.cluster.ca_file {
            None => None,
            Some(path) => {
                let bad = |e: io::Error| {
                    Error::new(ErrorKind::Config, "cannot use the certificate authority of the nodes (cluster.ca_file)")
                        .with("path", path.display())
                        .with("cause", e)
                };
                Some(Authorities::of_file(path).map_err(bad)?.connector())
            }
        };
        let tls = if config.listen.plain_blocks { tls.as_ref().map(kvkeep_wire::plain_blocks::request) } else { tls };
        let secret = ClusterSecret::read(secret)?;
        let start = rand::random();
        Ok(Some(Self {
            other_secret: secret.read_other(config.cluster.other_secret_file.as_deref())?,
            secret,
            name: config.node_name.clone(),
            address: config.cluster.address.clone().unwrap_or_else(|| listen.to_string()),
            zone: config.cluster.zone.clone().unwrap_or_default(),
            host: config.cluster.host.clone().unwrap_or_else(boot_id),
            tls,
            tls_name: config.cluster.tls_name.as_deref().map(tls_name).transpose()?,
            start,
            witness: Witness::new(start, &config.data_dir),
            member: AtomicU64::new(0),
            cluster: AtomicU64::new(0),
            catalogue_index: AtomicU64::new(0),
            has_restarted: Consensus::folder(&config.data_dir).exists(),
        }))
    }

    pub(super) fn member(&self) -> MemberId {
        MemberId(self.member.load(Ordering::Acquire))
    }

    pub(super) fn cluster_id(&self) -> u64 {
        self.cluster.load(Ordering::Acquire)
    }

    /// Checks the hello of another node.
    ///
    /// # Errors
    /// `Denied` if the sender is not a node of this cluster; `InvalidArgument` for another version of the protocol.
    pub(super) fn check(&self, hello: &v1::NodeHello) -> Result<()> {
        let denied = |message| Err(Error::new(ErrorKind::Denied, message));
        if !self.has_secret(hello) {
            return denied("the secret is wrong: all nodes of a cluster need the same cluster.secret_file");
        }
        if hello.major != PROTOCOL_MAJOR {
            return Err(Error::new(
                ErrorKind::InvalidArgument,
                "this node speaks another major version of the protocol",
            )
            .with("sender", hello.major)
            .with("receiver", PROTOCOL_MAJOR));
        }
        let differ = |theirs: u64, ours: u64| theirs != 0 && ours != 0 && theirs != ours;
        if differ(hello.cluster_id, self.cluster_id()) {
            return denied(
                "the two nodes belong to different clusters. If one of them has lost its data folder, start it with an empty one and \
                 with --join. If one was recovered with `kvkeep server recover`, start the other one with --rejoin",
            );
        }
        if differ(hello.to, self.member().0) {
            return denied("this address belongs to another node now");
        }
        Ok(())
    }

    fn has_secret(&self, hello: &v1::NodeHello) -> bool {
        self.other_secret.iter().chain([&self.secret]).any(|secret| secret.matches(&hello.secret))
    }

    /// Whether the sender has the secret, and has connected to a member of its cluster, which is another one.
    pub(super) fn is_mistaken_by(&self, hello: &v1::NodeHello) -> bool {
        self.has_secret(hello) && hello.to != 0 && ![0, self.cluster_id()].contains(&hello.cluster_id)
    }

    /// Connects to another node. `to` is 0 if its number is unknown.
    ///
    /// # Errors
    /// `Unavailable` if it does not answer, `Denied` if its certificate is not valid, and the error with which it refuses this node.
    pub(super) async fn dial(
        &self,
        address: &str,
        to: MemberId,
        purpose: Purpose,
        timeout: Duration,
    ) -> Result<(CallConnection, v1::NodeHelloReply)> {
        self.witness.check_own()?;
        let dialing = async {
            let mut connection = self.connect(address, timeout).await.map_err(|e| no_connection(address, &e))?;
            let hello = v1::NodeHello {
                major: PROTOCOL_MAJOR,
                secret: self.secret.written.clone(),
                node: self.member().0,
                to: to.0,
                cluster_id: self.cluster_id(),
                address: self.address.clone(),
                start: self.start,
                catalogue_version: CatalogueCommand::VERSION,
                catalogue_index: self.catalogue_index.load(Ordering::Relaxed),
                mark: self.witness.mark(),
                receiver_mark: self.witness.newest(to),
                purpose: Some(purpose),
            };
            match connection.call(Message::NodeHello(hello)).await.map_err(|e| failed(address, e))? {
                Message::NodeHelloReply(reply) => self.witness.check_reply(&reply).map(|()| (connection, reply)),
                _ => Err(Error::new(ErrorKind::Unavailable, "the answer to the hello has the wrong type")),
            }
        };
        let late = |_| no_connection(address, &io::ErrorKind::TimedOut.into());
        tokio::time::timeout(timeout, dialing).await.map_err(late)?
    }

    async fn connect(&self, address: &str, timeout: Duration) -> io::Result<CallConnection> {
        let tcp = TcpStream::connect(address).await?;
        kvkeep_wire::stream::configure_tcp(&tcp)?;
        close_when_silent(&tcp)?;
        let (read, write) = match &self.tls {
            None => stream::tcp(tcp),
            Some(tls) => {
                let host = address.rsplit_once(':').map_or(address, |(host, _)| host).trim_matches(['[', ']']);
                let name = match (ServerName::try_from(host.to_owned()).map_err(io::Error::other)?, &self.tls_name) {
                    (ServerName::IpAddress(_), Some(shared)) => shared.clone(),
                    (name, _) => name,
                };
                stream::connect_tls(tls, name, tcp).await?
            }
        };
        Ok(CallConnection::new(FrameReader::new(read), write, timeout))
    }
}

fn tls_name(name: &str) -> Result<ServerName<'static>> {
    let message = "cluster.tls_name must be a DNS name without * or port, such as kvkeep.internal";
    ServerName::try_from(name.to_owned()).map_err(|_| Error::new(ErrorKind::Config, message).with("name", name))
}

/// Names the running kernel, which all containers of a machine share. Empty: it cannot be read.
fn boot_id() -> String {
    fs::read_to_string("/proc/sys/kernel/random/boot_id").unwrap_or_default().trim().to_owned()
}

/// Sets the time after which a connection without confirmed bytes is closed.
pub(crate) fn close_when_silent(tcp: &TcpStream) -> io::Result<()> {
    let ms = SILENT_CONNECTION.as_millis() as u32;
    Ok(rustix::net::sockopt::set_tcp_user_timeout(tcp, ms)?)
}

const WRONG_PORT: &str =
    "the answer is not that of a node: use the port of listen.nodes (--nodes-listen), not the one for clients";

fn no_connection(address: &str, cause: &io::Error) -> Error {
    let tls = cause.get_ref().and_then(|error| error.downcast_ref());
    if let Some(rustls::Error::InvalidCertificate(problem)) = tls {
        // Only an operator can solve this, so it must not look like a node that is down.
        return Error::new(ErrorKind::Denied, "the certificate of another node is not valid")
            .with("address", address)
            .with("cause", format!("its certificate is not valid: {problem}"));
    }
    // The port for gRPC refuses a handshake that asks for plain blocks.
    let is_grpc = matches!(tls, Some(rustls::Error::AlertReceived(rustls::AlertDescription::NoApplicationProtocol)));
    if is_grpc || (cause.kind() == io::ErrorKind::InvalidData && tls.is_none()) {
        return Error::new(ErrorKind::Unavailable, WRONG_PORT).with("address", address).with("cause", cause);
    }
    Error::new(ErrorKind::Unavailable, "another node does not answer").with("address", address).with("cause", cause)
}

/// Converts the error of a call to another node.
pub(super) fn failed(address: &str, error: CallError) -> Error {
    match error {
        CallError::Lost(error) => no_connection(address, &error),
        CallError::Refused(detail) => {
            let kind = kvkeep_wire::convert::error_kind_from_word(&detail.kind).unwrap_or(ErrorKind::Unavailable);
            if detail.message == kvkeep_wire::convert::hello_required().message {
                return Error::new(kind, WRONG_PORT).with("address", address);
            }
            Error::new(kind, "another node has refused the request")
                .with("address", address)
                .with("cause", detail.message)
        }
    }
}

/// The number with which this node joins. It is stored first, so that a node that crashes does not join twice.
pub(super) fn join_number(data_dir: &Path) -> Result<u64> {
    if let Some(number) = read_number(data_dir, JOIN_FILE) {
        return Ok(number);
    }
    let number = rand::random::<u64>().max(1);
    write_number(data_dir, JOIN_FILE, number)?;
    Ok(number)
}

/// The recovered cluster to which this node has returned. `None`: it has never returned to one.
pub(crate) fn recovered_cluster(data_dir: &Path) -> Option<u64> {
    read_number(data_dir, RECOVERED_FILE)
}

/// Stores the recovered cluster to which this node returns.
pub(crate) fn store_recovered_cluster(data_dir: &Path, cluster_id: u64) -> Result<()> {
    write_number(data_dir, RECOVERED_FILE, cluster_id)
}

fn read_number(data_dir: &Path, file: &str) -> Option<u64> {
    let text = fs::read_to_string(data_dir.join(file)).ok()?;
    u64::from_str_radix(text.trim(), 16).ok()
}

fn write_number(data_dir: &Path, file: &str, number: u64) -> Result<()> {
    let path = data_dir.join(file);
    let failed = |e| {
        Error::new(ErrorKind::Io, "cannot store a number of this node").with("path", path.display()).with("cause", e)
    };
    kvkeep_store::files::replace(&path, format!("{number:016x}\n").as_bytes()).map_err(failed)
}

/// Removes the join number when the raft log has the number of this node.
pub(crate) fn joined(data_dir: &Path) {
    // If the file stays, it has no effect.
    let _ = fs::remove_file(data_dir.join(JOIN_FILE));
}
