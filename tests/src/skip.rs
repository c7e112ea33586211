//! The one way to skip a test. Crates that do not depend on this one include the file with `#[path]`.

use std::io::Write as _;

/// Reports that the running test cannot check its promise on this machine. Call it from the thread of the test, which has its name.
///
/// `make unit` lists these reports at its end. In CI it fails unless `tests/skips.txt` names the test.
pub fn skipped(why: &str) {
    let line = format!("\nSKIPPED {}: {why}\n", std::thread::current().name().unwrap_or("unnamed"));
    // Cargo hides the output of `eprint!` for tests that pass, but not this.
    std::io::stderr().write_all(line.as_bytes()).unwrap_or_else(|error| panic!("cannot report {line}: {error}"));
}
