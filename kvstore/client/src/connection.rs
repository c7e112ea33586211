//! One gRPC connection and its hello. Each call says who makes it, so it also works on a new connection or through a proxy. The hello
//! is repeated when a reply shows that the server has restarted, or when a server up to 0.4 asks for it. It is sent once, even if many
//! calls wait for it.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use futures_util::future::BoxFuture;
use kvkeep_core::layout::MAX_PART_BYTES;
use kvkeep_input::secrets;
use kvkeep_proto::v1::admin_client::AdminClient;
use kvkeep_proto::v1::blocks_client::BlocksClient;
use kvkeep_proto::v1::sessions_client::SessionsClient;
use kvkeep_proto::{INSTANCE_KEY, PROTOCOL_MAJOR, PROTOCOL_MINOR, SERVER_EPOCH_KEY, TENANT_KEY, v1};
use kvkeep_tls::Authorities;
use percent_encoding::{NON_ALPHANUMERIC, utf8_percent_encode};
use tonic::metadata::{Ascii, MetadataMap, MetadataValue};
use tonic::service::Interceptor;
use tonic::service::interceptor::InterceptedService;
use tonic::transport::{Channel, ClientTlsConfig, Endpoint};

use crate::config::ClientConfig;
use crate::embedded;
use crate::endpoint::{self, Target};
use crate::error::{Error, ErrorKind, Result};

/// HTTP/2 flow-control window of one stream, in bytes. With the default of 64 KiB, a call waits for the network every
/// 64 KiB.
const STREAM_WINDOW_BYTES: u32 = 16 << 20;
/// HTTP/2 flow-control window of one connection, in bytes.
const CONNECTION_WINDOW_BYTES: u32 = 64 << 20;
/// Maximum size of an HTTP/2 frame, in bytes. The default of 16 KiB costs a wake-up per 16 KiB.
const MAX_FRAME_BYTES: u32 = 1 << 20;
/// Maximum size of a message, in bytes. The largest are chunks and pages of a list.
const MAX_MESSAGE_BYTES: usize = 32 << 20;
/// Upper bound for the context, the handle and the other single fields of a request, in bytes.
const REQUEST_HEAD_BYTES: usize = 4 << 10;
/// Interval of HTTP/2 pings on an idle TCP connection.
const KEEP_ALIVE: Duration = Duration::from_secs(10);
/// Time after which a connection without an answer to a ping is closed.
const KEEP_ALIVE_TIMEOUT: Duration = Duration::from_secs(5);

/// Maximum number of times that a private server is started for the first hello.
const MAX_INTRODUCTIONS: u32 = 3;

/// The channel of the generated clients.
pub(crate) type GrpcChannel = InterceptedService<Channel, CallerMetadata>;

/// Returns a client of the block service.
pub(crate) fn blocks(channel: GrpcChannel) -> BlocksClient<GrpcChannel> {
    BlocksClient::new(channel).max_decoding_message_size(MAX_MESSAGE_BYTES)
}

/// Returns a client of the admin service.
pub(crate) fn admin(channel: GrpcChannel) -> AdminClient<GrpcChannel> {
    AdminClient::new(channel).max_decoding_message_size(MAX_MESSAGE_BYTES)
}

/// Returns a client of the session service.
pub(crate) fn sessions(channel: GrpcChannel) -> SessionsClient<GrpcChannel> {
    SessionsClient::new(channel).max_decoding_message_size(MAX_MESSAGE_BYTES)
}

/// Adds the token, the instance and the tenant to every call.
#[derive(Clone)]
pub(crate) struct CallerMetadata(Vec<(&'static str, MetadataValue<Ascii>)>);

impl CallerMetadata {
    fn of(config: &ClientConfig) -> Result<Self> {
        let mut texts = vec![(INSTANCE_KEY, hex::encode(config.instance.0))];
        if let Some(tenant) = &config.tenant {
            texts.push((TENANT_KEY, utf8_percent_encode(tenant, NON_ALPHANUMERIC).to_string()));
        }
        if let Some(token) = token(config) {
            secrets::check_visible(token)
                .map_err(|_| Error::config("the token has an invisible character: copy it again"))?;
            texts.push(("authorization", format!("Bearer {token}")));
        }
        let entry = |(key, text): (&'static str, String)| {
            // Only the conversion from bytes accepts characters beyond ASCII.
            let mut value = MetadataValue::<Ascii>::try_from(text.as_bytes())
                .map_err(|_| Error::config("the token has characters that HTTP headers do not allow"))?;
            value.set_sensitive(true);
            Ok((key, value))
        };
        texts.into_iter().map(entry).collect::<Result<_>>().map(Self)
    }
}

impl Interceptor for CallerMetadata {
    fn call(&mut self, mut request: tonic::Request<()>) -> Result<tonic::Request<()>, tonic::Status> {
        for (key, value) in &self.0 {
            request.metadata_mut().insert(*key, value.clone());
        }
        Ok(request)
    }
}

/// Returns the epoch of the server that has sent a reply. Servers up to 0.4 name none.
pub(crate) fn server_epoch(metadata: &MetadataMap) -> Option<u64> {
    metadata.get(SERVER_EPOCH_KEY)?.to_str().ok()?.parse().ok()
}

/// Name, limits and other properties of a server, from its answer to the hello.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Hello {
    /// Name and version of the server.
    pub server: String,
    /// Changes with every start of the server. Leases and reservations end with a restart.
    pub server_epoch: u64,
    /// Tenant of the client's credentials.
    pub tenant: String,
    /// Name of the node.
    pub node: String,
    /// Limits of the server.
    pub limits: Limits,
    /// TCP port of the block protocol, or 0 if there is none.
    pub block_port: u16,
    /// Path of the Unix socket on the server's host. Empty if there is none.
    pub unix_socket: String,
    /// Whether this connection can map the arena.
    pub may_map: bool,
    /// Whether this connection can register regions.
    pub may_register: bool,
    /// Optional features of the server, such as `archive` and `encryption`.
    pub features: Vec<String>,
    /// Whether the server accepts a put in one frame.
    pub whole_put: bool,
}

/// Limits of a server. A larger request fails with `too_large`. The client splits gets, puts and lookups accordingly.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Limits {
    /// Keys per call.
    pub max_batch_keys: usize,
    /// Prefixes per lookup call.
    pub max_lookup_queries: usize,
    /// Size of one part, in bytes.
    pub max_part_bytes: u64,
    /// Data per chunk in both directions, in bytes.
    pub max_chunk_bytes: usize,
    /// Longest deadline of a call.
    pub max_deadline: Duration,
    /// Memory ranges per call.
    pub max_runs: u32,
}

/// The whole answer to a hello. New values belong here: programs can build and destructure [`Hello`] and [`Limits`], so a further
/// field would break them.
pub(crate) struct Greeting {
    pub(crate) public: Arc<Hello>,
    /// Keys per lookup or touch. The client looks up only the beginning of a longer prompt.
    max_prompt_keys: usize,
    /// Size of a request without its payload, in bytes.
    max_envelope_bytes: usize,
    /// 0: the server is not a node of a cluster, or does not say so.
    pub(crate) cluster_id: u64,
    /// Another node of the cluster should be used.
    pub(crate) is_out_of_service: bool,
    /// 0: the server does not take reports of abandoned calls.
    pub(crate) connection_id: u64,
    /// Memory that one reserve can get, in bytes.
    pub(crate) max_reserve_bytes: u64,
}

impl std::ops::Deref for Greeting {
    type Target = Hello;

    fn deref(&self) -> &Hello {
        &self.public
    }
}

impl Greeting {
    /// Returns how many bytes of a request can be used for its lists.
    pub(crate) fn list_bytes(&self) -> usize {
        self.max_envelope_bytes.saturating_sub(REQUEST_HEAD_BYTES)
    }

    /// Returns the first keys of a prompt that fit into one lookup or touch.
    pub(crate) fn fitting<'k>(&self, keys: &'k [bytes::Bytes]) -> &'k [bytes::Bytes] {
        let mut bytes = 0;
        let fit = keys.iter().take(self.max_prompt_keys).take_while(|key| {
            // With its tag and its length.
            bytes += key.len() + 3;
            bytes <= self.list_bytes()
        });
        &keys[..fit.count().max(1).min(keys.len())]
    }

    /// Whether the server has an optional feature.
    pub(crate) fn has(&self, feature: &str) -> bool {
        self.features.iter().any(|own| own == feature)
    }

    /// Reads the answer to a hello. Missing limits get small values that every server supports.
    pub(crate) fn from_proto(reply: v1::HelloReply) -> Result<Self> {
        if reply.major != PROTOCOL_MAJOR {
            return Err(Error::new(
                ErrorKind::Version,
                "the server uses another major version of the protocol: update the older program",
            )
            .with("ours", PROTOCOL_MAJOR)
            .with("theirs", reply.major)
            .with("server", reply.server));
        }
        // That release has the same major version, but other meanings for the same fields.
        if reply.server == "kvkeepd 0.1.0" {
            let message =
                "the server uses the protocol of KVKeep 0.1: upgrade the server (docs/operation/upgrading.md)";
            return Err(Error::new(ErrorKind::Version, message).with("server", reply.server));
        }
        let l = reply.limits.unwrap_or_default();
        let or = |n: u32, default: u32| if n == 0 { default } else { n };
        let public = Arc::new(Hello {
            server: reply.server,
            server_epoch: reply.server_epoch,
            tenant: reply.tenant,
            node: reply.node,
            limits: Limits {
                max_batch_keys: or(l.max_batch_keys, 256) as usize,
                max_lookup_queries: or(l.max_lookup_queries, 1) as usize,
                max_part_bytes: match l.max_part_bytes {
                    0 => MAX_PART_BYTES,
                    n => n.min(MAX_PART_BYTES),
                },
                // A chunk must also fit into the largest message that this client accepts.
                max_chunk_bytes: (or(l.max_chunk_bytes, 64 << 10) as usize).min(MAX_MESSAGE_BYTES / 2),
                max_deadline: Duration::from_millis(or(l.max_deadline_ms, 60_000).into()),
                max_runs: or(l.max_runs, 1024),
            },
            block_port: u16::try_from(reply.block_port).unwrap_or(0),
            unix_socket: reply.unix_socket,
            may_map: reply.may_map,
            may_register: reply.may_register,
            whole_put: reply.features.iter().any(|feature| feature == "whole_put"),
            features: reply.features,
        });
        Ok(Self {
            public,
            max_prompt_keys: or(l.max_prompt_keys, or(l.max_batch_keys, 256)) as usize,
            max_envelope_bytes: or(l.max_envelope_bytes, 64 << 10) as usize,
            cluster_id: reply.cluster_id,
            is_out_of_service: reply.out_of_service,
            connection_id: reply.connection_id,
            max_reserve_bytes: l.max_reserve_bytes,
        })
    }

    /// Returns the values for a server that has not answered yet: limits that every server supports.
    pub(crate) fn unknown() -> Self {
        Self::from_proto(v1::HelloReply { major: PROTOCOL_MAJOR, ..Default::default() })
            .expect("an empty answer of this version is valid")
    }
}

/// Returns the hello of this client.
pub(crate) fn hello_request(config: &ClientConfig) -> v1::HelloRequest {
    v1::HelloRequest {
        major: PROTOCOL_MAJOR,
        minor: PROTOCOL_MINOR,
        instance_id: bytes::Bytes::copy_from_slice(&config.instance.0),
        token: token(config).unwrap_or_default().to_owned(),
        features: Vec::new(),
        client: config.name.clone(),
        tenant: config.tenant.clone().unwrap_or_default(),
    }
}

/// Returns the token without the line end or byte order mark of the file that it came from. No valid token has them.
fn token(config: &ClientConfig) -> Option<&str> {
    config.token.as_deref().map(secrets::trim)
}

/// Returns the certificate authorities for https.
pub(crate) fn authorities(config: &ClientConfig) -> Result<Arc<Authorities>> {
    match (&config.ca_pem, &config.ca_file) {
        (Some(text), _) => Authorities::of_pem(text)
            .map_err(|e| Error::config("the certificate authority is not valid PEM").with("cause", e)),
        (None, Some(path)) => Authorities::of_file(path).map_err(|e| {
            Error::config("the file of certificate authorities cannot be read")
                .with("file", path.display())
                .with("cause", &e)
                .caused_by(e)
        }),
        (None, None) => {
            Err(Error::config("https needs the server's certificate authority: set KVKEEP_CA to its PEM file"))
        }
    }
}

/// One gRPC connection.
pub(crate) struct GrpcConnection {
    channel: GrpcChannel,
    /// Number of the valid hello on this connection, or 0 if there is none.
    greeted: AtomicU64,
    /// The epoch of the server that has answered it.
    greeted_epoch: AtomicU64,
    gate: tokio::sync::Mutex<u64>,
}

impl GrpcConnection {
    /// Creates a channel that connects with its first call.
    pub(crate) fn lazy(config: &ClientConfig, target: &Target) -> Result<Self> {
        let uri = match target {
            Target::Tcp(uri) => uri.as_str(),
            Target::Unix(_) | Target::Local(_) => endpoint::NO_HOST,
        };
        let bad = |e: tonic::transport::Error| {
            Error::config("the endpoint is not a valid address").with("endpoint", config.public_endpoint()).caused_by(e)
        };
        let mut endpoint = Endpoint::from_shared(uri.to_owned()).map_err(bad)?;
        if uri.starts_with("https://") {
            endpoint = endpoint.tls_config_with_verifier(ClientTlsConfig::new(), authorities(config)?).map_err(bad)?;
        }
        if matches!(target, Target::Tcp(_)) {
            // On a Unix socket, the kernel reports the end of the server.
            endpoint = endpoint
                .http2_keep_alive_interval(KEEP_ALIVE)
                .keep_alive_timeout(KEEP_ALIVE_TIMEOUT)
                .keep_alive_while_idle(true);
        }
        let endpoint = endpoint
            .user_agent(config.name.as_bytes())
            .map_err(|e| Error::config("the client's name has characters that HTTP headers do not allow").caused_by(e))?
            .initial_stream_window_size(STREAM_WINDOW_BYTES)
            .initial_connection_window_size(CONNECTION_WINDOW_BYTES)
            .max_frame_size(MAX_FRAME_BYTES);
        let channel = endpoint::channel(&endpoint, target.clone(), config.connect_timeout);
        Ok(Self {
            channel: InterceptedService::new(channel, CallerMetadata::of(config)?),
            greeted: AtomicU64::new(0),
            greeted_epoch: AtomicU64::new(0),
            gate: tokio::sync::Mutex::new(0),
        })
    }

    /// Sends the first hello. A private server is started before. It is started again if it ended in between because it
    /// was idle.
    pub(crate) fn introduce<'a>(
        &'a self,
        config: &'a ClientConfig,
        target: &'a Target,
        within: Duration,
    ) -> BoxFuture<'a, Result<(u64, Option<Arc<Greeting>>)>> {
        Box::pin(async move {
            let Target::Local(local) = target else { return self.greet(config, within).await };
            let mut tries = 0;
            loop {
                embedded::ensure(local).await?;
                tries += 1;
                match self.greet(config, within).await {
                    Err(e) if e.kind() == ErrorKind::Unreachable && tries < MAX_INTRODUCTIONS => {}
                    result => return result,
                }
            }
        })
    }

    pub(crate) fn channel(&self) -> GrpcChannel {
        self.channel.clone()
    }

    /// Sends a hello unless one is valid. Returns its number, and the answer of the server if a hello was sent.
    pub(crate) fn greet<'a>(
        &'a self,
        config: &'a ClientConfig,
        within: Duration,
    ) -> BoxFuture<'a, Result<(u64, Option<Arc<Greeting>>)>> {
        Box::pin(async move {
            let held = self.greeted.load(Ordering::Acquire);
            if held != 0 {
                return Ok((held, None));
            }
            let greeting = async {
                let mut last = self.gate.lock().await;
                let held = self.greeted.load(Ordering::Acquire);
                if held != 0 {
                    return Ok((held, None)); // another call sent it in the meantime
                }
                let hello = Arc::new(self.hello(config, within).await?);
                *last += 1;
                self.greeted_epoch.store(hello.server_epoch, Ordering::Release);
                self.greeted.store(*last, Ordering::Release);
                Ok((*last, Some(hello)))
            };
            // The call that needs this hello has not been sent yet, so it can always be repeated.
            tokio::time::timeout(within, greeting)
                .await
                .unwrap_or_else(|_| Err(Error::late("hello")))
                .map_err(Error::in_hello)
        })
    }

    /// Sends a hello, also if one is valid.
    pub(crate) async fn hello(&self, config: &ClientConfig, within: Duration) -> Result<Greeting> {
        let mut request = tonic::Request::new(hello_request(config));
        request.set_timeout(within);
        let reply = tokio::time::timeout(within, blocks(self.channel()).hello(request)).await;
        let reply = reply.map_or(Err(Error::late("hello")), |reply| reply.map_err(|s| Error::from_status("hello", s)));
        Greeting::from_proto(reply.map_err(Error::in_hello)?.into_inner())
    }

    /// Whether the last hello went to the server with this epoch.
    pub(crate) fn has_greeted(&self, epoch: u64) -> bool {
        self.greeted_epoch.load(Ordering::Acquire) == epoch
    }

    /// Makes the next call send a new hello, because another server may answer now.
    pub(crate) fn doubt(&self) {
        self.greeted.store(0, Ordering::Release);
    }

    /// Marks hello `held` as invalid, because the server restarted or the connection is a new one.
    pub(crate) fn forget(&self, held: u64) {
        // If this fails, another call has already reset it or sent a newer hello.
        let _ = self.greeted.compare_exchange(held, 0, Ordering::AcqRel, Ordering::Acquire);
    }
}
