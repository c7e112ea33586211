//! The one way to skip a test. Crates that do not depend on this one include the file with `#[path]`.

use std::io::Write as _;

/// Reports that the running test cannot check its guarantee on this machine. Call it from the thread of the test, which has its name.
///
/// The output of a test that passes is hidden, so the report also goes to the file in `KVKEEP_SKIPPED`, which `ops/dev/rust` prints.
///
/// # Panics
/// In CI, unless `tests/skips.txt` names the test.
pub fn skipped(why: &str) {
    let thread = std::thread::current();
    let name = thread.name().unwrap_or("unnamed");
    let is_listed = include_str!("../../skips.txt").lines().any(|line| line.starts_with(&format!("{name}: ")));
    assert!(
        is_listed || std::env::var_os("CI").is_none_or(|value| value.is_empty()),
        "{name}: {why}\nIn CI a skipped test fails: provide what it needs, or add `NAME: REASON` to tests/skips.txt"
    );
    let line = format!("SKIPPED {name}: {why}\n");
    eprint!("\n{line}");
    if let Some(path) = std::env::var_os("KVKEEP_SKIPPED") {
        let file = std::fs::File::options().create(true).append(true).open(path);
        file.and_then(|mut file| file.write_all(line.as_bytes())).expect("the file of skipped tests can be written");
    }
}
