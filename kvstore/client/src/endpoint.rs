//! Parsing of endpoints, and connections to them.

use std::fmt;
use std::io::ErrorKind as IoErrorKind;
use std::path::{Path, PathBuf};
use std::time::Duration;

use hyper_util::rt::TokioIo;
use tokio::net::TcpStream;
use tonic::transport::{Channel, Endpoint, Uri};

use crate::embedded::{self, LocalEndpoint};
use crate::error::{Error, ErrorKind, Result};
use crate::process::close_in_children;
use crate::unix_socket;

/// The `:authority` of a connection that has no host name.
pub(crate) const NO_HOST: &str = "http://localhost";

/// Maximum number of servers in an endpoint: the nodes of the largest cluster.
const MAX_SERVERS: usize = 64;

/// One server of an endpoint.
#[derive(Clone, Debug)]
pub(crate) enum Target {
    /// A server over TCP: a URI with its scheme.
    Tcp(String),
    /// A server on this host: the path of its Unix socket.
    Unix(PathBuf),
    /// A private server on this host, which is started if none is running.
    Local(LocalEndpoint),
}

fn has_port(server: &str) -> bool {
    server.rsplit_once(':').is_some_and(|(_, port)| port.parse::<u16>().is_ok())
}

/// Whether the comma between `server` and `rest` ends the server. A path or a password can contain commas too.
fn ends_server(server: &str, rest: &str) -> bool {
    let next = rest.split(',').next().unwrap_or_default().trim();
    if ["unix:", "http://", "https://", embedded::SCHEME].iter().any(|scheme| next.starts_with(scheme)) {
        return true;
    }
    match server.starts_with("unix:") || server.starts_with(embedded::SCHEME) {
        true => server.ends_with(".sock") || has_port(next) && !next.contains('/'),
        false => !rest.split("://").next().unwrap_or_default().contains('@'),
    }
}

/// Splits an endpoint into its servers.
pub(crate) fn split(endpoint: &str) -> Vec<&str> {
    let (mut servers, mut start) = (Vec::new(), 0);
    for (comma, _) in endpoint.match_indices(',') {
        let server = endpoint[start..comma].trim();
        if ends_server(server, &endpoint[comma + 1..]) {
            servers.push(server);
            start = comma + 1;
        }
    }
    servers.push(if start == 0 { endpoint } else { endpoint[start..].trim() });
    servers
}

/// Returns a server without the user and password of `[SCHEME://]USER:PASSWORD@HOST`.
pub(crate) fn without_password(server: &str) -> String {
    // The path of a socket or a folder can contain `@`.
    let is_path = ["unix:", "local:", "/"].iter().any(|start| server.starts_with(start));
    let Some((before, host)) = server.rsplit_once('@').filter(|_| !is_path) else { return server.to_owned() };
    let scheme = ["http://", "https://"].into_iter().find(|scheme| before.starts_with(scheme));
    format!("{}{host}", scheme.unwrap_or_default())
}

impl fmt::Display for Target {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Tcp(uri) => f.write_str(&without_password(uri)),
            Self::Unix(path) => write!(f, "unix:{}", path.display()),
            Self::Local(local) => write!(f, "unix:{}", local.socket().display()),
        }
    }
}

impl Target {
    /// Parses all servers of an endpoint.
    pub(crate) fn parse_all(endpoint: &str) -> Result<Vec<Self>> {
        let servers = split(endpoint);
        let is_incomplete = |server: &&&str| !has_port(server) && !server.contains('/');
        if let Some(server) = servers.iter().find(is_incomplete).filter(|_| servers.len() > 1) {
            let message =
                "each server in a list must be host:port, a URL or unix:/path, with one comma between two of them";
            return Err(Error::config(message).with("server", without_password(server)));
        }
        let targets = servers.into_iter().map(Self::parse).collect::<Result<Vec<_>>>()?;
        if targets.len() > MAX_SERVERS {
            return Err(Error::config("an endpoint can list at most 64 servers").with("servers", targets.len()));
        }
        if targets.len() > 1 && targets.iter().any(|target| matches!(target, Self::Local(_))) {
            return Err(Error::config(
                "a list of servers must name the nodes of one cluster, and a local: server has none",
            ));
        }
        Ok(targets)
    }

    fn parse(endpoint: &str) -> Result<Self> {
        if let Some(path) = endpoint.strip_prefix("unix:") {
            let path = absolute_path(path).ok_or_else(|| {
                Error::config("the endpoint needs the absolute path of the socket: unix:/run/kvkeep/kvkeepd.sock")
                    .with("endpoint", endpoint)
            })?;
            unix_socket::fits(path)?;
            return Ok(Self::Unix(path.to_path_buf()));
        }
        if endpoint.starts_with(embedded::SCHEME) {
            return endpoint.parse().map(Self::Local);
        }
        match endpoint.split_once("://") {
            None if endpoint.is_empty() => Err(Error::config("the endpoint is empty")),
            None => Ok(Self::Tcp(format!("http://{endpoint}"))),
            Some(("http" | "https", _)) => Ok(Self::Tcp(endpoint.to_owned())),
            Some((scheme, _)) => Err(Error::config(
                "the endpoint must be http://host:port, https://host:port, host:port, unix:/path/of/socket or local:folder",
            )
            .with("scheme", scheme)),
        }
    }
}

/// Returns the path of `/path` or `///path`.
fn absolute_path(text: &str) -> Option<&Path> {
    let path = text.strip_prefix("//").unwrap_or(text);
    (path.starts_with('/') && path.len() > 1).then(|| Path::new(path))
}

/// Connects over TCP. The caller sets the timeout.
pub(crate) async fn dial_tcp(host: &str, port: u16) -> Result<TcpStream> {
    let failed = |e: std::io::Error| {
        let message = match e.kind() {
            IoErrorKind::ConnectionRefused => "no server answers at the endpoint: is kvkeepd running?",
            _ => "the connection to the endpoint failed",
        };
        Error::new(ErrorKind::Unreachable, message).with("endpoint", format!("{host}:{port}")).caused_by(e)
    };
    let host = host.trim_start_matches('[').trim_end_matches(']');
    let stream = TcpStream::connect((host, port)).await.map_err(failed)?;
    close_in_children(&stream);
    kvkeep_wire::stream::configure_tcp(&stream).map_err(failed)?;
    Ok(stream)
}

/// Creates a channel that connects with its first call, and again after its connection breaks. TCP connections are made
/// here too, so that forked children close every socket. For a Unix socket, `within` limits the whole dial.
pub(crate) fn channel(endpoint: &Endpoint, target: Target, within: Duration) -> Channel {
    match target {
        Target::Tcp(_) => {
            endpoint.clone().connect_timeout(within).connect_with_connector_lazy(tower::service_fn(async |uri: Uri| {
                let port = uri.port_u16().unwrap_or(if uri.scheme_str() == Some("https") { 443 } else { 80 });
                dial_tcp(uri.host().unwrap_or_default(), port).await.map(TokioIo::new)
            }))
        }
        Target::Unix(path) => endpoint.connect_with_connector_lazy(tower::service_fn(move |_: Uri| {
            let path = path.clone();
            async move { unix_socket::dial(&path, within).await.map(TokioIo::new) }
        })),
        Target::Local(local) => endpoint.connect_with_connector_lazy(tower::service_fn(move |_: Uri| {
            let local = local.clone();
            async move { embedded::dial(&local, within).await.map(TokioIo::new) }
        })),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn commas_separate_servers_but_not_the_words_of_a_path_or_a_password() {
        assert_eq!(
            split("unix:/a,b/kv.sock, b:7070,https://c,[::1]:1"),
            ["unix:/a,b/kv.sock", "b:7070", "https://c", "[::1]:1"]
        );
        for one in ["local:/a,b?dram=1GiB", "https://me:pass,w:1,rd@host:7070", "unix:/a,b:1/kv.sock"] {
            assert_eq!(split(one), [one]);
        }
        assert!(Target::parse_all("local:/a,b:7070").unwrap_err().to_string().contains("one cluster"));
        for wrong in [",b:7070", "a:7070,", "a:7070,b", "unix:/kv.sock,b", "unix:/kv.sock,,unix:/other.sock"] {
            assert!(Target::parse_all(wrong).unwrap_err().to_string().contains("each server in a list"), "{wrong}");
        }
        assert!(Target::parse_all(&["a:1"; 65].join(",")).unwrap_err().to_string().contains("at most 64"));
    }

    #[test]
    fn a_unix_endpoint_is_an_absolute_path() {
        for text in ["unix:/run/kv.sock", "unix:///run/kv.sock"] {
            match Target::parse(text).unwrap() {
                Target::Unix(path) => assert_eq!(path, Path::new("/run/kv.sock"), "{text}"),
                other => panic!("{text}: {other:?}"),
            }
        }
        for text in ["unix:", "unix:/", "unix:run/kv.sock", "unix://run/kv.sock", "unix://"] {
            let error = Target::parse(text).unwrap_err();
            assert!(error.to_string().contains("absolute path"), "{text}: {error}");
        }
        let long = format!("unix:/{}", "s".repeat(unix_socket::MAX_SOCKET_PATH_BYTES));
        assert!(Target::parse(&long).unwrap_err().to_string().contains("at most 107 bytes"));
    }
}
