//! The public traces of `docs/getting-started/planning.md`, which are not part of the repository.

use std::path::{Path, PathBuf};

#[path = "../../../tests/server/src/skip.rs"]
mod skip;

/// Returns a file of the folder in `KVKEEP_TRACES`, which is absolute or relative to the repository. Without this variable, the
/// test is reported as skipped.
pub fn public_trace(name: &str) -> Option<PathBuf> {
    let Some(folder) = std::env::var_os("KVKEEP_TRACES").filter(|folder| !folder.is_empty()) else {
        skip::skipped(&format!(
            "set KVKEEP_TRACES to a folder with {name}.jsonl.zst (docs/getting-started/planning.md#public-traces)"
        ));
        return None;
    };
    let mut folders = Path::new(env!("CARGO_MANIFEST_DIR")).ancestors();
    let repository = folders.find(|folder| folder.join("Cargo.lock").exists()).expect("the crate is in the workspace");
    let file = repository.join(folder).join(format!("{name}.jsonl.zst"));
    assert!(file.is_file(), "KVKEEP_TRACES is set, but {} does not exist", file.display());
    Some(file)
}
