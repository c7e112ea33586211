//! Compares the dependencies between the crates, as `cargo tree` lists them, with the rules of `docs/ARCHITECTURE.md`. The
//! table can have crates that do not exist yet. A crate that is not in the table fails the test.

use std::collections::BTreeSet;
use std::process::Command;

/// Each crate, and the other crates of this repository that its `Cargo.toml` can use.
const ALLOWED: &[(&str, &[&str])] = &[
    ("kvkeep-core", &[]),
    ("kvkeep-codec", &[]),
    ("kvkeep-proto", &[]),
    ("kvkeep-rocks", &[]),
    ("kvkeep-deprecated", &["kvkeep-help"]),
    ("kvkeep-charts", &[]),
    ("kvkeep-help", &["kvkeep-input"]),
    ("kvkeep-input", &["kvkeep-core"]),
    ("kvkeep-crypto", &["kvkeep-core", "kvkeep-input"]),
    ("kvkeep-tls", &["kvkeep-core", "kvkeep-input"]),
    ("kvkeep-rate", &[]),
    ("kvkeep-turns", &["kvkeep-core"]),
    ("kvkeep-rdma", &[]),
    ("kvkeep-verbs", &["kvkeep-rdma"]),
    ("kvkeep-payload", &["kvkeep-core"]),
    ("kvkeep-memory", &["kvkeep-core"]),
    ("kvkeep-archive", &["kvkeep-codec", "kvkeep-core", "kvkeep-crypto", "kvkeep-rate", "kvkeep-tls"]),
    ("kvkeep-branch-ids", &["kvkeep-core"]),
    ("kvkeep-lifecycle", &["kvkeep-archive", "kvkeep-branch-ids", "kvkeep-core", "kvkeep-crypto", "kvkeep-turns"]),
    ("kvkeep-tiers", &["kvkeep-codec", "kvkeep-core", "kvkeep-crypto", "kvkeep-memory", "kvkeep-rocks"]),
    ("kvkeep-raft", &["kvkeep-proto", "kvkeep-rocks"]),
    ("kvkeep-wire", &["kvkeep-branch-ids", "kvkeep-core", "kvkeep-proto"]),
    ("kvkeep-client", &["kvkeep-input", "kvkeep-memory", "kvkeep-tls", "kvkeep-wire", "kvkeep-core", "kvkeep-proto"]),
    ("kvkeep-store", &["kvkeep-codec", "kvkeep-memory", "kvkeep-rate", "kvkeep-tiers", "kvkeep-turns", "kvkeep-core"]),
    ("kvkeep-cluster", &["kvkeep-core"]),
    (
        "kvkeep-node",
        &[
            "kvkeep-archive",
            "kvkeep-codec",
            "kvkeep-crypto",
            "kvkeep-deprecated",
            "kvkeep-help",
            "kvkeep-input",
            "kvkeep-lifecycle",
            "kvkeep-memory",
            "kvkeep-store",
            "kvkeep-cluster",
            "kvkeep-tiers",
            "kvkeep-raft",
            "kvkeep-rate",
            "kvkeep-turns",
            "kvkeep-rdma",
            "kvkeep-tls",
            "kvkeep-wire",
            "kvkeep-core",
            "kvkeep-proto",
        ],
    ),
    ("kvkeep-agent", &["kvkeep-client", "kvkeep-help", "kvkeep-input", "kvkeep-wire", "kvkeep-core", "kvkeep-proto"]),
    ("kvkeep-planner", &["kvkeep-charts", "kvkeep-help", "kvkeep-input", "kvkeep-tls", "kvkeep-core"]),
    (
        "kvkeep-bench",
        &[
            "kvkeep-planner",
            "kvkeep-help",
            "kvkeep-input",
            "kvkeep-client",
            "kvkeep-codec",
            "kvkeep-core",
            "kvkeep-deprecated",
            "kvkeep-payload",
            "kvkeep-tiers",
            "kvkeep-tls",
        ],
    ),
    // The interface of the client has types of core.
    (
        "kvkeep-ctl",
        &[
            "kvkeep-branch-ids",
            "kvkeep-charts",
            "kvkeep-help",
            "kvkeep-input",
            "kvkeep-client",
            "kvkeep-codec",
            "kvkeep-core",
            "kvkeep-crypto",
            "kvkeep-deprecated",
        ],
    ),
    ("kvkeep-gateway", &["kvkeep-client", "kvkeep-crypto", "kvkeep-help", "kvkeep-input", "kvkeep-tls", "kvkeep-core"]),
    ("kvkeep-python", &["kvkeep-agent", "kvkeep-client", "kvkeep-input", "kvkeep-core"]),
    ("kvkeep-sim", &["kvkeep-archive", "kvkeep-lifecycle", "kvkeep-cluster", "kvkeep-raft", "kvkeep-core"]),
    ("kvkeep-waiting", &[]),
    // A CUDA driver for tests.
    ("fake-cuda", &[]),
];

/// The crate of tests that cross crates. It can use all of them.
const TESTS: &str = "kvkeep-tests";

/// Third-party crates that a crate must not use, not even indirectly.
const FORBIDDEN: &[(&str, &[&str])] = &[
    ("kvkeep-core", &["tokio", "rocksdb", "librocksdb-sys", "tonic", "prost", "io-uring", "cudarc", "hyper"]),
    ("kvkeep-codec", &["tokio", "rocksdb", "librocksdb-sys", "tonic"]),
    ("kvkeep-crypto", &["tokio", "rocksdb", "librocksdb-sys", "tonic"]),
    ("kvkeep-archive", &["rocksdb", "librocksdb-sys", "tonic", "aws-lc-rs"]),
    ("kvkeep-proto", &["rocksdb", "librocksdb-sys"]),
    ("kvkeep-rocks", &["tokio", "tonic", "prost"]),
    ("kvkeep-raft", &["kvkeep-core", "tonic", "hyper", "io-uring"]),
    ("kvkeep-store", &["kvkeep-proto", "kvkeep-raft", "tonic", "prost", "hyper"]),
    ("kvkeep-cluster", &["tokio", "rocksdb", "librocksdb-sys", "tonic", "prost", "hyper"]),
    ("kvkeep-wire", &["rocksdb", "librocksdb-sys", "io-uring"]),
    ("kvkeep-client", &["rocksdb", "librocksdb-sys", "io-uring"]),
    // Only its feature `rdma` adds this.
    ("kvkeep-node", &["kvkeep-verbs"]),
    ("kvkeep-ctl", &["rocksdb", "librocksdb-sys"]),
    ("kvkeep-agent", &["rocksdb", "librocksdb-sys"]),
    ("kvkeep-gateway", &["rocksdb", "librocksdb-sys"]),
    ("kvkeep-python", &["rocksdb", "librocksdb-sys"]),
    ("kvkeep-sim", &["rocksdb", "librocksdb-sys", "tonic"]),
];

/// Returns the names of the crates that `cargo tree` prints with these arguments.
fn tree(args: &[&str]) -> BTreeSet<String> {
    let cargo = std::env::var("CARGO").unwrap_or_else(|_| env!("CARGO").to_owned());
    let output = Command::new(cargo)
        .args(["tree", "--offline", "--prefix", "none", "--format", "{p}"])
        .args(args)
        .current_dir(concat!(env!("CARGO_MANIFEST_DIR"), "/../.."))
        .output()
        .expect("cargo can be run, because it started this test");
    assert!(output.status.success(), "cargo tree {args:?}: {}", String::from_utf8_lossy(&output.stderr));
    let text = String::from_utf8(output.stdout).expect("cargo prints UTF-8");
    text.lines().filter_map(|line| line.split(' ').next()).filter(|n| !n.is_empty()).map(str::to_owned).collect()
}

fn crates() -> BTreeSet<String> {
    tree(&["--workspace", "--depth", "0"])
}

#[test]
fn every_crate_is_in_the_table() {
    for name in crates() {
        assert!(
            name == TESTS || ALLOWED.iter().any(|(known, _)| *known == name),
            "{name} is not in the table ALLOWED: add it"
        );
    }
}

#[test]
fn crates_depend_on_what_the_table_allows() {
    let crates = crates();
    for (name, allowed) in ALLOWED.iter().filter(|(name, _)| crates.contains(*name)) {
        // Dependencies of build scripts count, because they generate code. The tests of a crate can use more.
        let uses = tree(&["--package", name, "--edges", "normal,build", "--depth", "1"]);
        for other in uses.intersection(&crates).filter(|other| other != name) {
            assert!(allowed.contains(&other.as_str()), "{name} must not depend on {other}; allowed are {allowed:?}");
        }
    }
}

#[test]
fn crates_avoid_what_is_forbidden() {
    let crates = crates();
    for (name, forbidden) in FORBIDDEN.iter().filter(|(name, _)| crates.contains(*name)) {
        let uses = tree(&["--package", name, "--edges", "normal"]);
        assert!(uses.contains(*name), "cargo tree did not list {name} itself");
        for unwanted in *forbidden {
            assert!(!uses.contains(*unwanted), "{name} must not depend on {unwanted}");
        }
    }
}
