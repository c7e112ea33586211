//! Tools for tests with the real server. The tests are in `tests/`.
//!
//! [`node`] starts, kills, stops and restarts a `kvkeepd`, and [`cluster`] several of them. [`blocks`] stores and reads blocks.
//! [`layouts`] and [`payload`] make namespaces and verifiable bytes. [`gpu`] has memory of a GPU.
//! [`raw`] and [`raw_block`] send messages that the SDK would not send. [`ledger`] records acknowledged blocks. [`workload`]
//! is a random client that verifies every byte, [`sessions`] does the same for sessions, and [`shared_blocks`] has clients
//! that store and remove the same blocks. [`leaks`] checks that a server without clients has released everything.
//! [`powercut`] simulates power cuts, and [`drives`] lost drives. [`collector`] receives traces. [`http`] sends HTTP requests, and installs programs that
//! tests need. [`s3`] is an S3 server with faults.
//!
//! Tests with random numbers take their seed from [`seed`] and print it. With the same seed they can be repeated.

pub mod blocks;
pub mod clocks;
pub mod cluster;
pub mod collector;
pub mod drives;
pub mod gpu;
pub mod http;
pub mod layouts;
pub mod leaks;
pub mod ledger;
pub mod node;
pub mod powercut;
pub mod raw;
pub mod raw_block;
pub mod s3;
mod seeds;
pub mod sessions;
pub mod shared_blocks;
mod skip;
pub mod workload;

use std::fs::{self, Permissions};
use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;
use std::process::Command;

pub use kvkeep_payload::payload;
pub use node::{Node, Options, address_to_keep};
pub use seeds::{SEED_VARIABLE, seed_or, seeds};
pub use skip::skipped;

/// Environment variable with the number of rounds of the crash tests.
pub const ROUNDS_VARIABLE: &str = "KVKEEP_ROUNDS";

/// Returns the seed of this run: from [`SEED_VARIABLE`], or 1. Prints how to repeat `test` with it, which is shown if the test fails.
///
/// # Panics
/// If the variable is no number.
pub fn seed(test: &str) -> u64 {
    let seed = seed_or(1);
    println!("seed {seed}; again: {SEED_VARIABLE}={seed} ops/dev/rust --run-ignored all {test}");
    seed
}

/// Returns the number of rounds: from [`ROUNDS_VARIABLE`], or `default`.
///
/// # Panics
/// If the variable is no number.
pub fn rounds(default: u64) -> u64 {
    number(ROUNDS_VARIABLE).unwrap_or(default)
}

fn number(variable: &str) -> Option<u64> {
    let text = std::env::var(variable).ok()?;
    Some(text.parse().unwrap_or_else(|_| panic!("{variable} must be a number, and it is {text:?}")))
}

/// Creates a certificate for `localhost` and 127.0.0.1 that signs itself, and its key with mode 0600. Returns false if no program for
/// it is installed.
pub fn certificate(cert: &Path, key: &Path) -> bool {
    let made = Command::new("openssl")
        .args(["req", "-x509", "-newkey", "ec", "-pkeyopt", "ec_paramgen_curve:prime256v1", "-nodes", "-days", "2"])
        .args(["-subj", "/CN=kvkeep", "-addext", "subjectAltName=DNS:localhost,IP:127.0.0.1"])
        .args(["-addext", "basicConstraints=critical,CA:FALSE"])
        .arg("-keyout")
        .arg(key)
        .arg("-out")
        .arg(cert)
        .output();
    made.is_ok_and(|output| output.status.success()) && fs::set_permissions(key, Permissions::from_mode(0o600)).is_ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_skip_is_reported_and_fails_in_ci_unless_it_is_listed() {
        const NAME: &str = "KVKEEP_TEST_SKIP_AS";
        if let Ok(name) = std::env::var(NAME) {
            return std::thread::Builder::new().name(name).spawn(|| skipped("no tool")).unwrap().join().unwrap();
        }
        let reports = tempfile::NamedTempFile::new().unwrap();
        let passes = |name, ci| {
            let mut test = Command::new(std::env::current_exe().unwrap());
            test.arg("a_skip_is_reported").env(NAME, name).env("CI", ci).env("KVKEEP_SKIPPED", reports.path());
            test.output().unwrap().status.success()
        };
        assert!(passes("unlisted", ""));
        assert_eq!(fs::read_to_string(reports.path()).unwrap(), "SKIPPED unlisted: no tool\n");
        assert!(!passes("unlisted", "true"));
        assert!(!passes("chat_reaches", "true"));
        assert!(passes("chat_reaches_its_bar_simulated", "true"));
    }
}
