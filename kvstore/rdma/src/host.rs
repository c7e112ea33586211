//! Cards have names of their own, which are easily confused with those of their network interfaces. A message about a wrong name
//! therefore lists the cards that the kernel knows.

use std::fs;
use std::path::Path;

use crate::error::{Error, ErrorKind};

/// The kernel's folder with an entry for each card.
pub const CARDS_FOLDER: &str = "/sys/class/infiniband";

/// Returns a clause that lists the cards in `folder` with their network interfaces.
pub fn describe_cards(folder: &Path) -> String {
    let describe = |card: String| match names_in(&folder.join(&card).join("device/net")).join(", ") {
        interfaces if interfaces.is_empty() => card,
        interfaces => format!("{card} (interface {interfaces})"),
    };
    let cards = Vec::from_iter(names_in(folder).into_iter().map(describe));
    if cards.is_empty() {
        return "this host has no RDMA card".to_owned();
    }
    format!("this host has {}", cards.join(", "))
}

/// Returns the error for a card that is not in `folder`, or `None` if it is there.
pub fn unknown_card(folder: &Path, name: &str) -> Option<Error> {
    let cards = names_in(folder);
    if cards.iter().any(|card| card == name) {
        return None;
    }
    let remedy = if cards.is_empty() {
        "Load the card's driver so that `rdma link` lists it, or remove `rdma.devices` (--rdma-devices) to use TCP"
    } else {
        "Name these cards in `rdma.devices` (--rdma-devices), and restart the node"
    };
    let cause = format!("there is no RDMA card called {name}: {}", describe_cards(folder));
    Some(Error::new(ErrorKind::NoDevice, cause, remedy))
}

/// Returns the sorted entries of a folder, or none if it cannot be read.
pub fn names_in(folder: &Path) -> Vec<String> {
    let entries = fs::read_dir(folder).into_iter().flatten().flatten();
    let mut names: Vec<_> = entries.map(|entry| entry.file_name().to_string_lossy().into_owned()).collect();
    names.sort();
    names
}
