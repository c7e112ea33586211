//! What the report says about the RDMA cards. Without their model and rate a speed means little, and their error counters tell a
//! slow node from a lossy network.

use std::collections::BTreeMap;
use std::path::Path;
use std::{fmt, fs};

use anyhow::{Context as _, bail};
use kvkeep_client::{Call, Client, proto};
use serde::{Deserialize, Serialize};

const CARDS_FOLDER: &str = "/sys/class/infiniband";
/// Each name in the report, and its file in a card's folder.
const HARDWARE: [(&str, &str); 8] = [
    ("model", "hca_type"),
    ("board", "board_id"),
    ("firmware", "fw_ver"),
    ("pci_vendor", "device/vendor"),
    ("pci_device", "device/device"),
    ("pci_speed", "device/current_link_speed"),
    ("pci_width", "device/current_link_width"),
    ("numa_node", "device/numa_node"),
];
/// Every driver names its counters differently. Those of faults and lost packets contain one of these.
const ERROR_WORDS: [&str; 11] =
    ["err", "discard", "drop", "downed", "retry", "retrans", "timeout", "out_of", "nak", "dup", "oos"];

/// The host that has a card.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum CardHost {
    This,
    Other,
}

/// A card, as its node and its kernel see it.
#[derive(Debug, Serialize, Deserialize)]
pub struct CardReport {
    host: CardHost,
    name: String,
    description: String,
    library: String,
    problem: Option<String>,
    hardware: BTreeMap<String, String>,
    errors: BTreeMap<String, u64>,
}

/// Asks a node about its transports.
pub async fn transports(client: &Client) -> anyhow::Result<proto::NodeTransports> {
    client.admin().status(&Call::default()).await?.transports.context("kvkeepd is older than this program")
}

/// Describes the cards of a node that runs on the same host as this process.
pub async fn describe(client: &Client, host: CardHost) -> anyhow::Result<Vec<CardReport>> {
    let proto::NodeTransports { devices, rdma_library, .. } = transports(client).await?;
    let report = |device| CardReport::read(Path::new(CARDS_FOLDER), host, device, &rdma_library);
    Ok(devices.into_iter().map(report).collect())
}

/// Fails with the first problem of these cards.
pub fn check(cards: &[CardReport]) -> anyhow::Result<()> {
    match cards.iter().find_map(|card| Some((card, card.problem.as_ref()?))) {
        Some((card, problem)) => bail!("{}: {problem}", card.title()),
        None => Ok(()),
    }
}

fn text_of(file: &Path) -> Option<String> {
    Some(fs::read_to_string(file).ok()?.trim().to_owned()).filter(|text| !text.is_empty())
}

fn error_counters(port: &Path) -> BTreeMap<String, u64> {
    let folders = ["counters", "hw_counters"].into_iter().flat_map(|folder| fs::read_dir(port.join(folder)));
    let counter = |file: fs::DirEntry| {
        let name = file.file_name().into_string().ok()?;
        ERROR_WORDS.iter().find(|word| name.to_lowercase().contains(**word))?;
        Some((name, text_of(&file.path())?.parse().ok()?))
    };
    folders.flatten().flatten().filter_map(counter).collect()
}

impl CardReport {
    fn read(cards: &Path, host: CardHost, device: proto::RdmaDevice, library: &str) -> Self {
        let (card, port) = device.name.split_once(':').unwrap_or((&device.name, "1"));
        let card = cards.join(card);
        let port = card.join("ports").join(port);
        let files = HARDWARE.iter().map(|(name, file)| (*name, card.join(file))).chain([("rate", port.join("rate"))]);
        Self {
            host,
            name: device.name,
            description: device.description,
            library: library.to_owned(),
            problem: device.problem.map(|found| format!("{}; {}", found.problem, found.next_step)),
            hardware: files.filter_map(|(name, file)| Some((name.to_owned(), text_of(&file)?))).collect(),
            errors: error_counters(&port),
        }
    }

    /// Leaves only the errors that have occurred since an earlier report on the same card.
    pub fn subtract(&mut self, earlier: &Self) {
        for (name, count) in &mut self.errors {
            // A reset begins the counters at zero.
            *count = earlier.errors.get(name).and_then(|before| count.checked_sub(*before)).unwrap_or(*count);
        }
    }

    fn title(&self) -> String {
        format!("{} on {} host", self.name, if self.host == CardHost::This { "this" } else { "the other" })
    }
}

impl fmt::Display for CardReport {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}: {}, {}", self.title(), self.description, self.library)?;
        for (name, value) in &self.hardware {
            write!(f, ", {} {value}", name.replace('_', " "))?;
        }
        let grown = self.errors.iter().filter(|(_, count)| **count > 0);
        match Vec::from_iter(grown.map(|(name, count)| format!("{name} {count}"))).join(", ") {
            _ if self.errors.is_empty() => write!(f, "; its error counters cannot be read"),
            listed if listed.is_empty() => write!(f, "; no errors"),
            listed => write!(f, "; errors: {listed}"),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_card_is_reported_with_its_model_its_rate_and_the_new_errors_of_its_port() {
        let folder = tempfile::tempdir().unwrap();
        let report = |files: &[(&str, &str)]| {
            for (name, text) in files {
                let file = folder.path().join("mlx5_0").join(name);
                fs::create_dir_all(file.parent().unwrap()).unwrap();
                fs::write(file, format!("{text}\n")).unwrap();
            }
            let device = proto::RdmaDevice { name: "mlx5_0:2".into(), description: "InfiniBand".into(), problem: None };
            CardReport::read(folder.path(), CardHost::Other, device, "rdma-core 1.0")
        };
        assert!(report(&[]).to_string().ends_with("its error counters cannot be read"));
        let before = report(&[
            ("hca_type", "MT4129"),
            ("ports/1/rate", "10 Gb/sec (4X SDR)"),
            ("ports/2/rate", "400 Gb/sec (4X NDR)"),
            ("ports/2/counters/symbol_error", "5"),
            ("ports/2/counters/link_downed", "3"),
            ("ports/2/hw_counters/out_of_sequence", "10"),
        ]);
        let mut after = report(&[
            ("ports/1/counters/symbol_error", "99"),
            ("ports/2/counters/port_rcv_data", "1000"),
            ("ports/2/counters/link_downed", "1"),
            ("ports/2/hw_counters/out_of_sequence", "17"),
        ]);
        after.subtract(&before);
        assert_eq!(
            after.to_string(),
            "mlx5_0:2 on the other host: InfiniBand, rdma-core 1.0, model MT4129, rate 400 Gb/sec (4X NDR); \
             errors: link_downed 1, out_of_sequence 7"
        );
    }
}
