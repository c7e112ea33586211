//! Finds the reason why a connection failed, from the first bytes that the other side sends.

use std::io::{self, ErrorKind};
use std::time::Duration;

use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpStream, UnixStream};

/// Time to connect, and again to receive a reply.
const WAIT: Duration = Duration::from_secs(1);
/// A request that a web server answers. All other servers close the connection or send an error.
const REQUEST: &[u8] = b"GET /metrics HTTP/1.1\r\nhost: kvkeep\r\nconnection: close\r\n\r\n";
/// Port of `kvkeepd` by default.
const DEFAULT_PORT: &str = "7070";

/// Next step if the endpoint has another port of `kvkeepd`, or one of another program.
pub const GRPC_PORT: &str = "use the port of --listen of kvkeepd, 7070 by default";

/// The protocol of a server.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Protocol {
    /// gRPC without TLS, as `kvkeepd` serves it.
    Grpc,
    Tls,
    /// HTTP with the metrics of `kvkeepd`.
    Metrics,
    /// Another HTTP server.
    Http,
    /// The block protocol of `kvkeepd`.
    Blocks,
    Unknown,
}

/// Returns the reason why the connection to an endpoint failed, and the next step. `None`: it is unknown.
pub async fn explain(endpoint: &str) -> Option<(String, String)> {
    // The client has tried all servers of a list.
    if endpoint.contains(',') {
        return None;
    }
    if let Some(path) = endpoint.strip_prefix("unix:") {
        return explain_socket(path).await;
    }
    if endpoint.starts_with(['/', '.', '~']) {
        let advice = "write unix:/PATH for a socket, or local:FOLDER for the data folder of a server";
        return Some((format!("the endpoint {endpoint} is only a path"), advice.to_owned()));
    }
    let (scheme, host) = endpoint.split_once("://").unwrap_or(("http", endpoint));
    if !["http", "https"].contains(&scheme) || endpoint.starts_with("local:") {
        return None;
    }
    let host = host.trim_end_matches('/');
    let has_port = host.rsplit_once(':').is_some_and(|(_, port)| port.parse::<u16>().is_ok());
    if !has_port {
        let message = format!("the endpoint {endpoint} has no port");
        return Some((message, format!("use {scheme}://{host}:{DEFAULT_PORT}, or the port of --listen of kvkeepd")));
    }
    let protocol = match ask(host).await {
        // A server that is stopped or overloaded sends nothing.
        Ok(None) => return None,
        Ok(Some(reply)) if reply.is_empty() => {
            let message = format!("{host} closes connections without an answer, as the port for other nodes does");
            let advice = format!(
                "{GRPC_PORT}. If this is that port, check that the server runs and is below listen.max_connections"
            );
            return Some((message, advice));
        }
        Ok(Some(reply)) => protocol(&reply),
        Err(e) => return Some(unreachable(host, &e)),
    };
    let wrong = |what: &str| format!("the port of {host} belongs to {what}");
    let grpc_port = GRPC_PORT.to_owned();
    match (scheme, protocol) {
        ("http", Protocol::Grpc) | ("https", Protocol::Tls) => None,
        ("http", Protocol::Tls) => Some((
            format!("the server at {host} needs https"),
            format!("use --endpoint https://{host}, and name its certificate authority with --ca (KVKEEP_CA)"),
        )),
        (_, Protocol::Grpc) => {
            Some((format!("the server at {host} does not use https"), format!("use --endpoint http://{host}")))
        }
        (_, Protocol::Metrics) => Some((wrong("the metrics of kvkeepd"), grpc_port)),
        (_, Protocol::Blocks) => Some((wrong("the block protocol of kvkeepd"), grpc_port)),
        (_, Protocol::Http) => Some((wrong("a web server, not to kvkeepd"), grpc_port)),
        (_, Protocol::Tls | Protocol::Unknown) => Some((wrong("another program, not to kvkeepd"), grpc_port)),
    }
}

/// The server closes the connections of users that it does not accept.
async fn explain_socket(path: &str) -> Option<(String, String)> {
    let mut stream = tokio::time::timeout(WAIT, UnixStream::connect(path)).await.ok()?.ok()?;
    let is_closed = matches!(tokio::time::timeout(WAIT, stream.read_u8()).await, Ok(Err(_)));
    let uid = rustix::process::getuid().as_raw();
    is_closed.then(|| {
        (
            format!("the server has closed the connection, probably because it does not accept the user {uid}"),
            "run the command as root or as the user of the server, or add this user to auth.unix_uids".to_owned(),
        )
    })
}

fn unreachable(host: &str, error: &io::Error) -> (String, String) {
    let start =
        "start a server (`kvkeep server --data-dir DIR`), or name another one with --endpoint (KVKEEP_ENDPOINT)";
    match error.kind() {
        ErrorKind::ConnectionRefused => (format!("no server listens on {host}"), start.to_owned()),
        ErrorKind::TimedOut => (
            format!("{host} does not answer"),
            "check the address, and whether a firewall blocks the port. `kvkeepd` listens on loopback by default"
                .to_owned(),
        ),
        _ => (format!("cannot connect to {host}: {error}"), "check the name and the port in --endpoint".to_owned()),
    }
}

/// Returns the first bytes of the reply to [`REQUEST`]. Empty: the server closed the connection. `None`: it stayed silent.
async fn ask(host: &str) -> io::Result<Option<Vec<u8>>> {
    let late = |_| io::Error::from(ErrorKind::TimedOut);
    let mut stream = tokio::time::timeout(WAIT, TcpStream::connect(host)).await.map_err(late)??;
    let mut reply = Vec::new();
    let read = async {
        stream.write_all(REQUEST).await?;
        while reply.len() < 1024 && stream.read_buf(&mut reply).await? > 0 {}
        io::Result::Ok(())
    };
    // If the server fails after its first bytes, these are enough.
    let has_ended = tokio::time::timeout(WAIT, read).await.is_ok();
    Ok((has_ended || !reply.is_empty()).then_some(reply))
}

fn protocol(reply: &[u8]) -> Protocol {
    let has = |text: &str| reply.windows(text.len()).any(|part| part == text.as_bytes());
    match reply {
        // An alert of TLS 1.x.
        [0x15, 3, ..] => Protocol::Tls,
        // A SETTINGS frame of HTTP/2 for stream 0.
        [_, _, _, 4, _, 0, 0, 0, 0, ..] => Protocol::Grpc,
        _ if reply.starts_with(b"HTTP/1.") && has("kvkeep_") => Protocol::Metrics,
        _ if reply.starts_with(b"HTTP/1.") => Protocol::Http,
        // The request is too long for a frame, and the error names the limit.
        _ if has("limits.max_envelope_bytes") => Protocol::Blocks,
        _ => Protocol::Unknown,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn the_reason_names_the_protocol_and_the_next_step() {
        for (scheme, reply, message, advice) in [
            ("http", &b"\x15\x03\x03\x00\x02\x022"[..], "needs https", "https://127.0.0.1"),
            ("https", b"\0\0\x18\x04\0\0\0\0\0\0\x03", "does not use https", "http://127.0.0.1"),
            ("http", b"HTTP/1.1 200 OK\r\n\r\n# HELP kvkeep_blocks", "the metrics of kvkeepd", "--listen"),
            ("http", b"HTTP/1.1 404 Not Found\r\n\r\n", "a web server", "--listen"),
            ("http", b"SSH-2.0-OpenSSH_9.6\r\n", "another program", "--listen"),
        ] {
            let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
            let endpoint = format!("{scheme}://{}", listener.local_addr().unwrap());
            let serve = async {
                let (mut stream, _) = listener.accept().await.unwrap();
                stream.write_all(reply).await.unwrap();
            };
            let (_, reason) = tokio::join!(serve, explain(&endpoint));
            let (said, next) = reason.unwrap();
            assert!(said.contains(message) && next.contains(advice), "{said}: {next}");
        }
    }

    #[tokio::test]
    async fn an_endpoint_without_a_port_gets_the_default_one_as_advice() {
        for endpoint in ["127.0.0.1", "http://[::1]", "https://kvkeep.example"] {
            let (_, advice) = explain(endpoint).await.unwrap();
            assert!(advice.contains(":7070"), "{endpoint}: {advice}");
        }
        assert_eq!(explain("unix:/nonexistent/kvkeepd.sock").await, None);
    }

    #[tokio::test]
    async fn a_socket_that_closes_the_connection_does_not_accept_the_user() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("kvkeepd.sock");
        let listener = tokio::net::UnixListener::bind(&path).unwrap();
        let endpoint = format!("unix:{}", path.display());
        let refuse = async { drop(listener.accept().await) };
        let (_, reason) = tokio::join!(refuse, explain(&endpoint));
        assert!(reason.unwrap().1.contains("auth.unix_uids"));
    }
}
