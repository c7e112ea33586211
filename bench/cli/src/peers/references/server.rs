//! The server of the references: this program in another process. It ends with the process that started it.

use std::io::{self, Read, Write};
use std::net::TcpListener;
use std::os::linux::net::SocketAddrExt as _;
use std::os::unix::net::{SocketAddr, UnixListener};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use anyhow::Context as _;
use clap::Args;

use super::{GET, HEADER_BYTES, LOCATE, PUT, REQUEST_BYTES, answer, parse, receive_summed, tls};
use crate::peers::BLOCK_BYTES;
use crate::peers::memory::Memory;

/// Time between two checks whether the parent process still runs.
const PARENT_LOOK: Duration = Duration::from_millis(200);
/// Maximum number of connections for each of the two sockets.
const MAX_CONNECTIONS: usize = 64;

/// Flags of the hidden `kvkeep-bench peers-reference`.
#[derive(Args, Debug)]
pub struct ReferenceCommand {
    /// Address for blocks over TCP
    #[arg(long, default_value = "127.0.0.1:0")]
    listen: String,
    /// Name of the abstract Unix socket
    #[arg(long)]
    unix_name: String,
    /// Certificate in PEM. All connections over TCP then use TLS
    #[arg(long, requires = "tls_key")]
    tls_cert: Option<PathBuf>,
    /// Key of the certificate in PEM
    #[arg(long, requires = "tls_cert")]
    tls_key: Option<PathBuf>,
}

/// Runs the server until its parent has ended.
pub async fn command(command: ReferenceCommand) -> anyhow::Result<bool> {
    let parent = rustix::process::getppid();
    let tcp = TcpListener::bind(&command.listen).with_context(|| format!("listen on {}", command.listen))?;
    let unix = UnixListener::bind_addr(&abstract_name(&command.unix_name)?).context("listen on a Unix socket")?;
    let tls = command.tls_cert.zip(command.tls_key).map(|(cert, key)| tls::server(&cert, &key)).transpose()?;
    let memory = Memory::new();
    println!("reference ready listen={}", tcp.local_addr()?);
    let shared = Arc::clone(&memory);
    std::thread::spawn(move || {
        for socket in tcp.incoming().take(MAX_CONNECTIONS).flatten() {
            let (memory, tls) = (Arc::clone(&shared), tls.clone());
            let serve = move || {
                socket.set_nodelay(true)?;
                match tls {
                    Some(tls) => serve(tls::accept(&tls, socket)?, &memory),
                    None => serve(socket, &memory),
                }
            };
            // When the client closes the connection, it ends with an error. This is normal.
            std::thread::spawn(move || serve().ok());
        }
    });
    std::thread::spawn(move || {
        for socket in unix.incoming().take(MAX_CONNECTIONS).flatten() {
            let memory = Arc::clone(&memory);
            std::thread::spawn(move || serve(socket, &memory).ok());
        }
    });
    while rustix::process::getppid() == parent {
        tokio::time::sleep(PARENT_LOOK).await;
    }
    Ok(true)
}

/// Returns an abstract address, which leaves no file.
pub(super) fn abstract_name(name: &str) -> io::Result<SocketAddr> {
    SocketAddr::from_abstract_name(name)
}

fn serve(mut socket: impl Read + Write, memory: &Memory) -> io::Result<()> {
    let mut bytes = [0; REQUEST_BYTES];
    loop {
        socket.read_exact(&mut bytes)?;
        match parse(bytes) {
            (GET, block) => socket.write_all(&memory.block(block))?,
            (LOCATE, block) => socket.write_all(&((block * BLOCK_BYTES) as u64).to_le_bytes())?,
            (PUT, block) => {
                socket.read_exact(&mut [0; HEADER_BYTES - REQUEST_BYTES])?;
                let sums = receive_summed(&mut socket, &mut memory.landing[block].lock())?;
                socket.write_all(&answer(&sums))?;
            }
            _ => return Err(io::Error::other("not a request")),
        }
    }
}
