//! Requests over HTTP, and programs that tests need and that are no part of this repository.

use std::io::{self, Read as _, Write as _};
use std::net::TcpStream;
use std::path::Path;
use std::process::Command;

use kvkeep_waiting::patience;

/// A reply.
#[derive(Clone, Debug)]
pub struct Reply {
    /// Status code.
    pub status: u16,
    /// Status line and headers in lower case.
    pub head: String,
    /// Body.
    pub body: String,
}

/// Sends a request to `HOST:PORT`, with these headers in addition to `Host`. A second `Host` replaces the first one.
///
/// # Errors
/// If there is no complete reply.
pub fn request(address: &str, method: &str, path: &str, headers: &[(&str, &str)], body: &str) -> io::Result<Reply> {
    let mut stream = TcpStream::connect(address)?;
    stream.set_read_timeout(Some(patience()))?;
    let has_host = headers.iter().any(|(name, _)| *name == "host");
    let host = (!has_host).then_some(("host", address));
    let headers: String =
        headers.iter().copied().chain(host).map(|(name, value)| format!("{name}: {value}\r\n")).collect();
    let length = body.len();
    write!(stream, "{method} {path} HTTP/1.1\r\n{headers}connection: close\r\ncontent-length: {length}\r\n\r\n{body}")?;
    let (mut reply, mut buffer) = (Vec::new(), [0; 16 << 10]);
    loop {
        let read = stream.read(&mut buffer)?;
        reply.extend_from_slice(&buffer[..read]);
        let text = String::from_utf8_lossy(&reply);
        let Some((head, body)) = text.split_once("\r\n\r\n") else {
            if read == 0 {
                return Err(io::ErrorKind::UnexpectedEof.into());
            }
            continue;
        };
        let head = head.to_lowercase();
        let length = head.split("content-length:").nth(1).and_then(|rest| rest.lines().next()?.trim().parse().ok());
        let is_complete = length.is_some_and(|length: usize| reply.len() >= head.len() + 4 + length);
        if read == 0 || is_complete {
            let status =
                head.split(' ').nth(1).and_then(|status| status.parse().ok()).ok_or(io::ErrorKind::InvalidData)?;
            let is_chunked = head.contains("transfer-encoding: chunked");
            let body = if is_chunked { without_chunks(body) } else { body.to_owned() };
            return Ok(Reply { status, body, head });
        }
    }
}

/// Joins the chunks of a body. Each begins with a line that has its length.
fn without_chunks(mut chunks: &str) -> String {
    let mut body = String::new();
    while let Some((length, rest)) = chunks.split_once("\r\n") {
        let length = usize::from_str_radix(length, 16).ok().filter(|length| *length > 0);
        let Some((chunk, rest)) = length.and_then(|length| rest.split_at_checked(length)) else { break };
        body += chunk;
        chunks = rest.trim_start_matches("\r\n");
    }
    body
}

/// Checks that a program exists, and installs it from these Debian packages if it does not and that is allowed.
///
/// # Errors
/// If the program is still missing: what to install.
pub fn program(name: &str, packages: &[&str]) -> Result<(), String> {
    let exists = || {
        let path = std::env::var_os("PATH").unwrap_or_default();
        std::env::split_paths(&path).any(|folder| folder.join(name).is_file())
    };
    let install = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../ops/deps/install");
    if exists() || (Command::new(install).args(packages).status().is_ok_and(|status| status.success()) && exists()) {
        return Ok(());
    }
    Err(format!("{name} is missing: install it (Debian: sudo apt-get install {})", packages.join(" ")))
}
