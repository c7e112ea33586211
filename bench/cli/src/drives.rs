//! `drives`: gets from a node with several drives, compared with a node that has only the first of them.
//!
//! The gets are those of [`device`](crate::device).
//!
//! Upper bound of the ratio: the number of drives.

use std::path::{Path, PathBuf};

use anyhow::Context as _;
use clap::Args;
use serde::Serialize;

use crate::compare::{Case, Report, RoundArgs};
use crate::device::{FilledNode, PartsOnNvme};

/// Flags of `kvkeep-bench drives`.
#[derive(Args, Clone, Debug, Serialize)]
pub struct DrivesCommand {
    /// A folder on each drive. The benchmark works in temporary subfolders
    #[arg(required = true, num_args = 2.., value_name = "FOLDER")]
    folders: Vec<PathBuf>,
    #[command(flatten)]
    rounds: RoundArgs,
    #[command(flatten)]
    #[serde(flatten)]
    parts: PartsOnNvme,
}

/// Runs `kvkeep-bench drives`.
pub async fn command(command: DrivesCommand) -> anyhow::Result<bool> {
    command.rounds.check(5)?;
    let mut report = Report::new("drives", &command)?;
    let subfolder = |folder: &PathBuf| {
        tempfile::tempdir_in(folder).with_context(|| format!("cannot create a folder in {}", folder.display()))
    };
    let folders = command.folders[..1].iter().chain(&command.folders).map(subfolder).collect::<Result<Vec<_>, _>>()?;
    let paths = Vec::from_iter(folders.iter().map(tempfile::TempDir::path));
    let start = async |name, dirs: &[&Path]| {
        let settings = format!("dirs = {}\nkeep_free_bytes = 0\nscrub_bytes_per_s = 0", serde_json::to_string(dirs)?);
        command.parts.start(name, "raw", &settings).await
    };
    let nodes = [start("one", &paths[..1]).await?, start("all", &paths[1..]).await?];
    let mut cases = [Case::new("one drive", 0), Case::new("all drives", 1)];
    let measure = async |node: &mut usize, window| nodes[*node].measure_gets(window).await;
    report.measure(&command.rounds, &mut cases, measure).await;
    report.ratio("all drives", "one drive", "gb_per_s");
    report.finish(command.rounds.json.as_deref())?;
    for FilledNode { node, .. } in nodes {
        node.stop().await?;
    }
    Ok(true)
}
