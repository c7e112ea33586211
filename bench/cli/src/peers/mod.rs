//! `peers`: KVKeep compared with other stores and with simple reference programs.
//!
//! ```text
//!  ours          a node of this run           ─┐
//!  references    small programs with sockets  ─┼─> paths: each is measured once per round ─> ratios within rounds
//!  programs      other stores, by Python      ─┘
//! ```
//! A [`Path`] moves blocks in one way, such as gets over TCP. [`ours`], [`references`] and [`programs`] make the paths, and
//! [`memory`] has the bytes.

mod certificate;
pub mod command;
pub mod memory;
pub mod ours;
pub mod programs;
pub mod references;

use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::Context as _;

use crate::measure::{Latencies, Sample, Stopwatch};
use crate::node::Node;
use programs::Scripted;

/// Size of a block in bytes.
pub const BLOCK_BYTES: usize = 1 << 20;
/// Number of blocks that each path uses in turn. They are eight times as large as a cache of 32 MiB.
pub const BLOCKS: usize = 256;
/// Blocks of a call with several blocks.
pub const BATCH: usize = 64;
/// Numbers of connections for the paths over TCP.
pub const CONNECTIONS: [usize; 2] = [1, 4];
/// Group of the paths that share memory with the server. Paths of a group are measured one after the other.
pub const SAME_HOST: u8 = 0;
/// Group of the paths over TCP.
pub const NETWORK: u8 = 1;

/// A way to move blocks.
pub enum Path {
    /// Clients in this process, each with its own thread and connection.
    Lanes {
        /// The clients.
        lanes: Vec<Lane>,
        /// Payload of one call, in bytes.
        bytes: usize,
        /// The server, if there is one. It runs until its last path is dropped.
        server: Option<Arc<Node>>,
        /// The node whose blocks must be stored before each measurement.
        stored: Option<Arc<ours::Served>>,
    },
    /// A Python program that uses another store.
    Scripted(Scripted),
}

/// Makes one call and returns its duration. Each call uses the next blocks, so that they are not in a cache.
pub type Lane = Box<dyn FnMut() -> anyhow::Result<Duration> + Send>;

impl Path {
    async fn measure(&mut self, window: Duration) -> anyhow::Result<Sample> {
        match self {
            Self::Scripted(program) => program.measure(window).await,
            Self::Lanes { lanes, bytes, server, stored } => {
                if let Some(served) = stored {
                    served.store().await.context("store the working set")?;
                }
                let watch = Stopwatch::start(server.as_ref().map(|server| server.pid).as_slice());
                let latencies = tokio::task::block_in_place(|| run(lanes, window))?;
                Ok(watch.sample(&latencies, latencies.count() * *bytes as u64))
            }
        }
    }
}

/// Makes calls in all clients until the window is over, and at least one in each.
fn run(lanes: &mut [Lane], window: Duration) -> anyhow::Result<Latencies> {
    let ends = Instant::now() + window;
    let run = |lane: &mut Lane| {
        let mut latencies = Latencies::default();
        while latencies.count() == 0 || Instant::now() < ends {
            latencies.note(lane()?);
        }
        anyhow::Ok(latencies)
    };
    std::thread::scope(|scope| {
        let threads: Vec<_> = lanes.iter_mut().map(|lane| scope.spawn(move || run(lane))).collect();
        let mut all = Latencies::default();
        for thread in threads {
            all.add(&thread.join().map_err(|_| anyhow::anyhow!("a client panicked"))??);
        }
        Ok(all)
    })
}

/// Returns the name of a path with this number of blocks per call and connections.
pub fn name(path: &str, batch: usize, connections: usize) -> String {
    let batch = if batch > 1 { format!(" x{batch}") } else { String::new() };
    let connections = if connections > 1 { format!(", {connections} connections") } else { String::new() };
    format!("{path}{batch}{connections}")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_name_says_what_differs_from_one_block_on_one_connection() {
        assert_eq!(name("region_get", 1, 1), "region_get");
        assert_eq!(name("port_get", 64, 4), "port_get x64, 4 connections");
    }

    #[test]
    fn lanes_run_at_once_and_each_makes_a_call() {
        let begun = std::sync::Arc::new((parking_lot::Mutex::new(0), parking_lot::Condvar::new()));
        let lane = || -> Lane {
            let begun = std::sync::Arc::clone(&begun);
            // A call ends when all four have begun.
            Box::new(move || {
                let mut calls = begun.0.lock();
                *calls += 1;
                begun.1.notify_all();
                begun.1.wait_while_for(&mut calls, |calls| *calls < 4, kvkeep_waiting::patience());
                assert_eq!(*calls, 4, "the lanes run one after the other");
                Ok(Duration::from_millis(1))
            })
        };
        let latencies = run(&mut [lane(), lane(), lane(), lane()], Duration::ZERO).unwrap();
        assert_eq!(latencies.count(), 4);
    }
}
