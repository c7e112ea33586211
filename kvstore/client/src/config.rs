//! Configuration of a client.

use std::fmt;
use std::path::PathBuf;
use std::time::Duration;

use kvkeep_core::InstanceId;
use serde::Serialize;

use crate::budget::RetryBudget;
use crate::endpoint::{self, Target};
use crate::error::{Error, Result};

/// Endpoint of a server with default settings on this host.
pub const DEFAULT_ENDPOINT: &str = "http://127.0.0.1:7070";
/// Default of [`ClientConfig::liveness_timeout`].
pub const LIVENESS_TIMEOUT: Duration = Duration::from_millis(100);
/// Maximum number of connections of one client.
pub const MAX_CONNECTIONS: usize = 64;
/// Default of [`ClientConfig::block_connections`].
pub(crate) const DEFAULT_BLOCK_CONNECTIONS: usize = 16;

/// The transport of blocks.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum Transport {
    /// The block protocol over a Unix socket. Supports registered regions and mapped memory.
    Socket,
    /// The block protocol over TCP.
    Port,
}

impl Transport {
    /// Returns the name that logs, JSON and the CLI use.
    pub const fn word(self) -> &'static str {
        match self {
            Self::Socket => "socket",
            Self::Port => "port",
        }
    }
}

/// The transport that a client uses for blocks, and the reason.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct Route {
    /// The transport of blocks.
    pub transport: Transport,
    /// Whether the server can copy between its memory and registered regions.
    pub regions: bool,
    /// Whether this client can map the memory of the server and read blocks in place.
    pub mapped: bool,
    /// Path or address of the server.
    pub to: String,
    /// Reason why no faster transport is used. Empty if there is none.
    pub why: String,
}

/// The transport that a client prefers or requires for blocks.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum TransportPreference {
    /// The fastest one that works: the Unix socket if the server is on this host, or the TCP port.
    #[default]
    Fastest,
    /// Only this transport. Calls fail if it does not work.
    Only(Transport),
}

/// The result of calls on blocks while the server is unreachable.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum OnUnreachable {
    /// Misses. An engine continues as if it had no store. [`crate::Counters::lost_calls`] counts them.
    #[default]
    Misses,
    /// Errors, for tools that need the reason.
    Errors,
}

/// Configuration of a client. The default is a server with default settings on this host.
#[derive(Clone)]
pub struct ClientConfig {
    /// Address of the server. One of:
    ///
    /// - `http://host:port`, `https://host:port`, or `host:port` for http
    /// - `unix:/path`: the Unix socket of a server on this host
    /// - `local:folder`: a private server, which the client starts if none is running ([`crate::embedded`])
    /// - several nodes of one cluster, separated by commas: the client uses the first one that answers
    pub endpoint: String,
    /// Bearer token. `Debug` does not show it.
    pub token: Option<String>,
    /// Tenant for which an administrator acts. `None`: that of the token.
    pub tenant: Option<String>,
    /// PEM file with the certificate authorities for https.
    pub ca_file: Option<PathBuf>,
    /// Certificate authorities as PEM text. Overrides `ca_file`.
    pub ca_pem: Option<String>,
    /// Name and version of the program, for the logs of the server.
    pub name: String,
    /// Id of this engine instance. Leases belong to it. Processes with the same id share their leases. Random by
    /// default.
    pub instance: InstanceId,
    /// Number of gRPC connections, 1 to [`MAX_CONNECTIONS`]. Calls use them in turn.
    pub connections: usize,
    /// Deadline of calls that set none.
    pub deadline: Duration,
    /// Timeout for connecting over TCP (with TLS) or a Unix socket. The start of a private server has its own limit,
    /// [`crate::embedded::MAX_START`].
    pub connect_timeout: Duration,
    /// Limits of retries.
    pub retry: RetryBudget,
    /// Preferred transport for blocks.
    pub transport: TransportPreference,
    /// Result of calls on blocks while the server is unreachable.
    pub on_unreachable: OnUnreachable,
    /// Time without any data after which a server counts as unreachable. During a call, the server sends a heartbeat at
    /// least every 50 ms.
    pub liveness_timeout: Duration,
    /// Maximum number of block connections, 1 to [`MAX_CONNECTIONS`]. A call uses one exclusively. Further calls wait.
    /// An [`Engine`](crate::Engine) exceeds the default, and no other value, if its threads for TCP need more.
    /// [`Engine::open_with_fixed_connections`](crate::Engine::open_with_fixed_connections) prevents that.
    pub block_connections: usize,
}

impl Default for ClientConfig {
    fn default() -> Self {
        Self {
            endpoint: DEFAULT_ENDPOINT.to_owned(),
            token: None,
            tenant: None,
            ca_file: None,
            ca_pem: None,
            name: concat!("kvkeep-client/", env!("CARGO_PKG_VERSION")).to_owned(),
            instance: crate::process::fresh_instance(),
            connections: 1,
            deadline: Duration::from_secs(10),
            connect_timeout: Duration::from_secs(2),
            retry: RetryBudget::default(),
            transport: TransportPreference::default(),
            on_unreachable: OnUnreachable::default(),
            liveness_timeout: LIVENESS_TIMEOUT,
            block_connections: DEFAULT_BLOCK_CONNECTIONS,
        }
    }
}

impl ClientConfig {
    /// Returns the default, changed by the environment variables `KVKEEP_ENDPOINT`, `KVKEEP_TOKEN` and `KVKEEP_CA` (a
    /// PEM file). Empty variables are ignored.
    pub fn from_env() -> Self {
        let said = |name: &str| std::env::var(name).ok().filter(|v| !v.is_empty());
        let mut config = Self::default();
        if let Some(endpoint) = said("KVKEEP_ENDPOINT") {
            config.endpoint = endpoint;
        }
        config.token = said("KVKEEP_TOKEN");
        config.ca_file = said("KVKEEP_CA").map(PathBuf::from);
        config
    }

    /// Returns the default with this endpoint.
    pub fn to(endpoint: impl Into<String>) -> Self {
        Self { endpoint: endpoint.into(), ..Self::default() }
    }

    /// Returns the endpoint for messages and logs: without the user and password of `[SCHEME://]USER:PASSWORD@HOST`.
    pub fn public_endpoint(&self) -> String {
        endpoint::split(&self.endpoint).into_iter().map(endpoint::without_password).collect::<Vec<_>>().join(",")
    }

    /// Parses the endpoint.
    pub(crate) fn targets(&self) -> Result<Vec<Target>> {
        Target::parse_all(&self.endpoint)
    }

    /// Checks the configuration.
    ///
    /// # Errors
    /// `config` with the invalid setting.
    pub fn check(&self) -> Result<()> {
        if self.connections == 0 || self.connections > MAX_CONNECTIONS {
            return Err(Error::config("connections must be 1 to 64").with("connections", self.connections));
        }
        if self.block_connections == 0 || self.block_connections > MAX_CONNECTIONS || self.liveness_timeout.is_zero() {
            return Err(Error::config("block_connections must be 1 to 64, and liveness_timeout more than 0")
                .with("block_connections", self.block_connections));
        }
        if self.deadline.is_zero() || self.connect_timeout.is_zero() {
            return Err(Error::config("deadline and connect_timeout must be more than 0"));
        }
        let r = self.retry;
        if !(0.0..=1.0).contains(&r.ratio) || r.max_attempts == 0 {
            return Err(Error::config("retry.ratio must be 0 to 1, and retry.max_attempts at least 1")
                .with("ratio", r.ratio)
                .with("max_attempts", r.max_attempts));
        }
        self.targets().map(|_| ())
    }
}

impl fmt::Debug for ClientConfig {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ClientConfig")
            .field("endpoint", &self.public_endpoint())
            .field("token", &self.token.as_ref().map(|_| "secret"))
            .field("name", &self.name)
            .field("instance", &self.instance)
            .field("connections", &self.connections)
            .field("deadline", &self.deadline)
            .finish_non_exhaustive()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_endpoint_without_a_scheme_is_http() {
        for (endpoint, uri) in [("host:7070", "http://host:7070"), ("https://host:7070", "https://host:7070")] {
            let target = ClientConfig::to(endpoint).targets().unwrap().remove(0);
            assert!(matches!(&target, Target::Tcp(said) if said == uri), "{endpoint}: {target:?}");
        }
        assert!(matches!(ClientConfig::to("unix:///socket").targets().unwrap().remove(0), Target::Unix(_)));
        assert!(matches!(ClientConfig::to("local:/folder").targets().unwrap().remove(0), Target::Local(_)));
        assert!(ClientConfig::to("ftp://host").targets().is_err());
        assert!(ClientConfig::to("").targets().is_err());
    }

    #[test]
    fn the_password_of_an_endpoint_is_not_shown() {
        for (endpoint, shown) in [
            ("https://me:hunter2@host:7070", "https://host:7070"),
            ("unix:/kv.sock,https://me:hunter2@host", "unix:/kv.sock,https://host"),
            ("me:hunter2@@host:7070", "host:7070"),
            ("unix:/run/user@1/kv.sock", "unix:/run/user@1/kv.sock"),
        ] {
            let config = ClientConfig::to(endpoint);
            assert_eq!(config.public_endpoint(), shown);
            assert!(!format!("{config:?}").contains("hunter2"));
        }
    }

    #[test]
    fn a_token_is_not_shown() {
        let config = ClientConfig { token: Some("hunter2".into()), ..ClientConfig::default() };
        assert!(!format!("{config:?}").contains("hunter2"));
    }
}
