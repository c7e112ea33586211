//! Asks Porcupine whether a recorded history is linearizable. Only the models are ours.
//!
//! `kvkeep-checker session|conversation FILE` reads one operation from each line. It prints nothing if the history is linearizable.
//! Otherwise it prints where the search got stuck, draws the history in a page beside the file, and exits with 1.

mod conversation;
mod session;
mod tokens;

use std::collections::HashSet;
use std::error::Error;
use std::path::Path;
use std::process::ExitCode;
use std::time::Duration;

use porcupine_rs::{CheckResult, Model, Operation};
use serde::Deserialize;
use serde::de::DeserializeOwned;

const MAX_SEARCH: Duration = Duration::from_secs(120);

#[derive(Deserialize)]
struct Line<Op> {
    client: u32,
    began: i64,
    /// `None`: the outcome is unknown, so the operation can take effect at any later time. Doing so after all others is the same as never.
    ended: Option<i64>,
    op: Op,
}

fn read<M: Model<Op: DeserializeOwned>>(text: &str) -> serde_json::Result<Vec<Operation<M>>> {
    let operation = |Line { client, began, ended, op }| Operation {
        client_id: Some(client),
        call_time: began,
        return_time: ended.unwrap_or(i64::MAX),
        op,
        metadata: None,
    };
    text.lines().map(|line| serde_json::from_str(line).map(operation)).collect()
}

/// Prints the longest order that the model accepts, and the first operation that cannot follow it.
fn explain<M: Model>(history: &[Operation<M>], orders: &[Vec<usize>]) {
    let longest = orders.iter().max_by_key(|order| order.len()).map_or(&[][..], Vec::as_slice);
    let state = longest.iter().fold(M::init(), |state, at| M::step(&state, &history[*at].op).1);
    let ordered: HashSet<_> = longest.iter().collect();
    let lines: Vec<_> = longest.iter().map(|at| at + 1).collect();
    println!("the lines {lines:?} lead to {state:?}");
    if let Some(at) = (0..history.len()).filter(|at| !ordered.contains(at)).min_by_key(|at| history[*at].return_time) {
        println!("line {} cannot follow: {:?}", at + 1, history[at].op);
    }
}

fn check<M: Model<Op: DeserializeOwned>>(file: &Path) -> Result<ExitCode, Box<dyn Error>> {
    let history = read::<M>(&std::fs::read_to_string(file)?)?;
    match porcupine_rs::check_operations_info_timeout(&history, MAX_SEARCH) {
        (CheckResult::Ok, _) => Ok(ExitCode::SUCCESS),
        (CheckResult::Unknown, _) => Err(format!("the search has not ended within {MAX_SEARCH:?}").into()),
        (CheckResult::Illegal, info) => {
            explain(&history, &info.partial_linearizations[0]);
            porcupine_rs::visualize_path(&info, &file.with_extension("html"))?;
            Ok(ExitCode::FAILURE)
        }
    }
}

fn main() -> ExitCode {
    let checked = match &std::env::args().collect::<Vec<_>>()[..] {
        [_, model, file] if model == "session" => check::<session::SessionModel>(file.as_ref()),
        [_, model, file] if model == "conversation" => check::<conversation::ConversationModel>(file.as_ref()),
        _ => Err("usage: kvkeep-checker session|conversation FILE".into()),
    };
    checked.unwrap_or_else(|error| {
        eprintln!("{error}");
        ExitCode::from(2)
    })
}
