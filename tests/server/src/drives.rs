//! The folders of a node with several drives.

use std::fs;
use std::path::PathBuf;

use crate::{Node, leaks};

/// The folder of a drive.
pub fn folder(node: &Node, drive: usize) -> PathBuf {
    node.beside(&format!("drive-{drive}"))
}

/// The segment files on a drive.
pub fn segments(node: &Node, drive: usize) -> Vec<PathBuf> {
    let folder = folder(node, drive).join("kvkeep-segments");
    leaks::names(&folder).into_iter().map(|name| folder.join(name)).collect()
}

/// Lets the next start use these drives, and leave their blocks out of DRAM.
///
/// # Panics
/// If a folder cannot be created.
pub fn use_drives(node: &mut Node, drives: &[usize]) {
    let folders = Vec::from_iter(drives.iter().map(|drive| folder(node, *drive)));
    folders.iter().try_for_each(fs::create_dir_all).expect("the folders can be created");
    node.options_mut().nvme = format!("warm_bytes_per_s = 0\ndirs = {folders:?}");
}

/// Makes all reads from a drive fail, by emptying its files.
///
/// # Panics
/// If it has none.
pub fn lose(node: &Node, drive: usize) {
    let emptied = segments(node, drive).iter().filter(|segment| fs::File::create(segment).is_ok()).count();
    assert!(emptied > 0, "drive {drive} has no segments");
}
