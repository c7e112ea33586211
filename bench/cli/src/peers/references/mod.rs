//! Simple reference programs. They do only what a path cannot avoid.
//!
//! ```text
//!  memcpy         copies a block within this process; both sides exceed the caches
//!  shm_copy get   request of 16 bytes, reply of 8 bytes over a Unix socket; the client copies the block from shared memory
//!  raw_tcp get    request of 16 bytes; the server sends the block, the client computes a checksum of each 64 KiB
//!  raw_tcp put    header of 64 bytes and the block; both sides compute checksums; reply of 8 bytes
//!  raw_tls        the same with TLS
//! ```
//! The server is this program in another process ([`server`]). Sockets are blocking.

pub mod server;
mod tls;

use std::io::{self, IoSlice, Read, Write};
use std::net::TcpStream;
use std::os::unix::net::UnixStream;
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Context as _, ensure};
use kvkeep_client::Region;
use kvkeep_core::{ChunkSums, SUM_CHUNK_BYTES};

use super::certificate::Certificate;
use super::memory::Memory;
use super::{BLOCK_BYTES, BLOCKS, CONNECTIONS, Lane, NETWORK, Path, SAME_HOST, name};
use crate::compare::Case;
use crate::node::{Node, Program};

/// Size of a request in bytes.
const REQUEST_BYTES: usize = 16;
/// Size of a request before the block of a put. With 64 bytes, the block has the same alignment in the buffers of the kernel
/// and of the program, see [`super::memory::pages`].
const HEADER_BYTES: usize = 64;
/// Size of a reply without a block.
const ANSWER_BYTES: usize = 8;
/// Request for a block.
const GET: u64 = 1;
/// Request that stores a block.
const PUT: u64 = 2;
/// Request for the location of a block in shared memory.
const LOCATE: u64 = 3;

fn request(what: u64, block: usize) -> [u8; REQUEST_BYTES] {
    let mut bytes = [0; REQUEST_BYTES];
    bytes[..8].copy_from_slice(&what.to_le_bytes());
    bytes[8..].copy_from_slice(&(block as u64).to_le_bytes());
    bytes
}

/// Decodes a [`request`]. The number of the block is valid.
fn parse(bytes: [u8; REQUEST_BYTES]) -> (u64, usize) {
    let [what, block] = bytes.as_chunks::<8>().0 else { unreachable!("16 bytes are twice 8") };
    (u64::from_le_bytes(*what), u64::from_le_bytes(*block) as usize % BLOCKS)
}

/// Returns the reply to a put: a checksum of the checksums.
fn answer(sums: &ChunkSums) -> [u8; ANSWER_BYTES] {
    let mut sum = crc32fast::Hasher::new();
    sums.as_slice().iter().for_each(|chunk| sum.update(&chunk.to_le_bytes()));
    u64::from(sum.finalize()).to_le_bytes()
}

/// Returns all references. Those with TLS need a certificate.
pub async fn paths(memory: &Arc<Memory>, certificate: Option<&Certificate>) -> anyhow::Result<Vec<Case<Path>>> {
    let unix_name = format!("kvkeep-bench-{}-{:016x}", std::process::id(), rand::random::<u64>());
    let server = Arc::new(Program::start_own(&["peers-reference", "--unix-name", &unix_name]).await?);
    let path = |name: String, group, lanes, server: Option<&Arc<Node>>| {
        let what = Path::Lanes { lanes, bytes: BLOCK_BYTES, server: server.cloned(), stored: None };
        Case { group, ..Case::new(name, what) }
    };
    let mut paths = vec![path("memcpy".into(), SAME_HOST, vec![copies(memory)], None)];
    let socket = UnixStream::connect_addr(&server::abstract_name(&unix_name)?).context("connect to the reference")?;
    paths.push(path("shm_copy get".into(), SAME_HOST, vec![slices(memory, socket)?], Some(&server)));
    let connect = |server: &Node| -> anyhow::Result<TcpStream> {
        let socket = TcpStream::connect(&server.listen).context("connect to the reference")?;
        socket.set_nodelay(true)?;
        Ok(socket)
    };
    let with_tls = match certificate {
        Some(Certificate { cert, key, .. }) => {
            let [cert, key] = [cert, key].map(|path| path.to_string_lossy().into_owned());
            let unix_name = format!("{unix_name}-tls");
            let args = ["peers-reference", "--unix-name", &unix_name, "--tls-cert", &cert, "--tls-key", &key];
            Some((Arc::new(Program::start_own(&args).await?), cert))
        }
        None => None,
    };
    for connections in CONNECTIONS {
        for (operation, what) in [("get", GET), ("put", PUT)] {
            let lane = |n| anyhow::Ok(blocks(connect(&server)?, what, memory, n, connections));
            let lanes = (0..connections).map(lane).collect::<anyhow::Result<_>>()?;
            paths.push(path(name(&format!("raw_tcp {operation}"), 1, connections), NETWORK, lanes, Some(&server)));
            let Some((server, cert)) = &with_tls else { continue };
            let lane =
                |n| anyhow::Ok(blocks(tls::connect(connect(server)?, cert.as_ref())?, what, memory, n, connections));
            let lanes = (0..connections).map(lane).collect::<anyhow::Result<_>>()?;
            paths.push(path(name(&format!("raw_tls {operation}"), 1, connections), NETWORK, lanes, Some(server)));
        }
    }
    Ok(paths)
}

/// Gets or puts one block after the other over a connection.
fn blocks(
    mut socket: impl Read + Write + Send + 'static,
    what: u64,
    memory: &Arc<Memory>,
    lane: usize,
    lanes: usize,
) -> Lane {
    let memory = Arc::clone(memory);
    each_block(lane, lanes, move |block| {
        let began = Instant::now();
        if what == GET { get(&mut socket, &memory, block) } else { put(&mut socket, &memory, block) }?;
        Ok(began.elapsed())
    })
}

/// Makes a client that uses one block of its share after the other.
fn each_block(
    lane: usize,
    lanes: usize,
    mut call: impl FnMut(usize) -> anyhow::Result<Duration> + Send + 'static,
) -> Lane {
    let mut blocks = (lane * BLOCKS / lanes..(lane + 1) * BLOCKS / lanes).cycle();
    Box::new(move || call(blocks.next().context("a lane has blocks")?))
}

/// Copies within this process.
fn copies(memory: &Arc<Memory>) -> Lane {
    let memory = Arc::clone(memory);
    each_block(0, 1, move |block| {
        let (mut to, from) = (memory.landing[block].lock(), memory.block(block));
        let began = Instant::now();
        to.copy_from_slice(&from);
        let took = began.elapsed();
        // Checks one block per pass, because comparing takes as long as copying.
        ensure!(block > 0 || to[..] == from, "wrong bytes were copied");
        Ok(took)
    })
}

/// Gets from shared memory: one message to the server, then one copy.
fn slices(memory: &Arc<Memory>, mut socket: UnixStream) -> anyhow::Result<Lane> {
    let (memory, shared) = (Arc::clone(memory), Region::new(BLOCKS * BLOCK_BYTES)?);
    (0..BLOCKS).for_each(|n| shared.write(n * BLOCK_BYTES, &memory.block(n)));
    Ok(each_block(0, 1, move |block| {
        let mut to = memory.landing[block].lock();
        let (began, mut said) = (Instant::now(), [0; ANSWER_BYTES]);
        socket.write_all(&request(LOCATE, block))?;
        socket.read_exact(&mut said)?;
        let offset = u64::from_le_bytes(said) as usize;
        ensure!(offset <= shared.len() - BLOCK_BYTES, "the location is outside of the shared memory");
        shared.read(offset, &mut to);
        let took = began.elapsed();
        ensure!(block > 0 || to[..] == memory.block(block), "wrong bytes were copied");
        Ok(took)
    }))
}

fn get(socket: &mut (impl Read + Write), memory: &Memory, block: usize) -> anyhow::Result<()> {
    socket.write_all(&request(GET, block)).context("request a block")?;
    let came = receive_summed(socket, &mut memory.landing[block].lock()).context("receive a block")?;
    ensure!(came == memory.sums[block], "wrong bytes were received");
    Ok(())
}

fn put(socket: &mut (impl Read + Write), memory: &Memory, block: usize) -> anyhow::Result<()> {
    let (mut header, data) = ([0; HEADER_BYTES], memory.block(block));
    header[..REQUEST_BYTES].copy_from_slice(&request(PUT, block));
    // Sends header and block in one call, as long as the socket takes both.
    let mut parts: &mut [IoSlice<'_>] = &mut [IoSlice::new(&header), IoSlice::new(&data)];
    while !parts.is_empty() {
        let sent = socket.write_vectored(parts).context("send a block")?;
        ensure!(sent > 0, "the reference server closed the connection");
        IoSlice::advance_slices(&mut parts, sent);
    }
    // Without its own checksums, a client could not notice that the server received other bytes. It computes them while the server
    // receives the block.
    let expected = answer(&ChunkSums::of(&data));
    let mut said = [0; ANSWER_BYTES];
    socket.read_exact(&mut said).context("reply to a put")?;
    ensure!(said == expected, "the reference received other bytes");
    Ok(())
}

/// Receives a block. Computes the checksum of each chunk while it is in the cache.
fn receive_summed(from: &mut impl Read, block: &mut [u8]) -> io::Result<ChunkSums> {
    let mut sums = Vec::with_capacity(block.len().div_ceil(SUM_CHUNK_BYTES));
    let (mut came, mut summed) = (0, 0);
    while came < block.len() {
        match from.read(&mut block[came..]) {
            Ok(0) => return Err(io::ErrorKind::UnexpectedEof.into()),
            Ok(n) => came += n,
            Err(e) if e.kind() == io::ErrorKind::Interrupted => continue,
            Err(e) => return Err(e),
        }
        while summed < came {
            let to = block.len().min(summed + SUM_CHUNK_BYTES);
            if to > came {
                break;
            }
            sums.push(crc32fast::hash(&block[summed..to]));
            summed = to;
        }
    }
    Ok(ChunkSums::from_slice(&sums))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_request_is_read_as_it_was_written_and_stays_in_bounds() {
        assert_eq!(parse(request(PUT, 7)), (PUT, 7));
        assert_eq!(parse(request(GET, usize::MAX)), (GET, BLOCKS - 1));
    }

    #[test]
    fn every_copy_lands_every_block() {
        let memory = Memory::new();
        let mut lane = copies(&memory);
        for _ in 0..BLOCKS {
            lane().unwrap();
        }
        assert!((0..BLOCKS).all(|n| memory.landing[n].lock()[..] == memory.block(n)));
    }

    /// Returns a few bytes at a time.
    struct Trickle<'a>(&'a [u8], usize);

    impl Read for Trickle<'_> {
        fn read(&mut self, into: &mut [u8]) -> io::Result<usize> {
            let n = self.1.min(into.len()).min(self.0.len());
            into[..n].copy_from_slice(&self.0[..n]);
            self.0 = &self.0[n..];
            Ok(n)
        }
    }

    #[test]
    fn sums_do_not_depend_on_how_bytes_come() {
        let block: Vec<u8> = (0..3 * SUM_CHUNK_BYTES + 77).map(|n| (n * 7 % 253) as u8).collect();
        for step in [1000, SUM_CHUNK_BYTES, SUM_CHUNK_BYTES + 1, usize::MAX] {
            let mut landed = vec![0; block.len()];
            let sums = receive_summed(&mut Trickle(&block, step), &mut landed).unwrap();
            assert_eq!(sums, ChunkSums::of(&block));
            assert_eq!(landed, block);
        }
        let short = receive_summed(&mut Trickle(&block[1..], 1000), &mut vec![0; block.len()]);
        assert_eq!(short.unwrap_err().kind(), io::ErrorKind::UnexpectedEof);
    }
}
