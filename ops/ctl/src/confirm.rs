//! The question before a deletion, and `--dry-run`, which prints it as a statement instead.

use std::io::{BufRead as _, IsTerminal as _, Write as _};

use clap::Args;
use kvkeep_input::printable;
use serde_json::json;

use crate::failure::{Failure, Outcome};
use crate::output::Output;

/// The flags of a command that destroys data
#[derive(Clone, Copy, Debug, Args)]
pub struct Consent {
    /// Do not ask
    #[arg(long, short)]
    yes: bool,
    /// Show what would be lost, and change nothing, even with --yes
    #[arg(long)]
    pub dry_run: bool,
}

impl Consent {
    /// Whether the command may proceed without describing what it destroys.
    pub fn is_given(self) -> bool {
        self.yes && !self.dry_run
    }

    /// Returns whether the command may proceed. `action` has the form "delete 3 sessions", and is awaited only if it is shown.
    pub async fn allows(self, out: Output, action: impl Future<Output = Outcome<String>>) -> Outcome<bool> {
        if self.dry_run {
            report_dry_run(out, &action.await?)?;
        } else if !self.yes {
            check_terminal()?;
            confirm(&format!("{}?", action.await?))?;
        }
        Ok(!self.dry_run)
    }
}

/// Prints the result of a dry run.
pub fn report_dry_run(out: Output, action: &str) -> Outcome {
    out.print_as("dry_run", json!({ "would": action }), |_| {
        format!("this would {}\nnothing was changed", printable(action))
    })
}

/// Fails if there is no terminal for a question.
fn check_terminal() -> Outcome {
    if !std::io::stdin().is_terminal() || !std::io::stderr().is_terminal() {
        return Err(Failure::usage(
            "this command asks before it deletes data, and there is no terminal for the question",
        )
        .advise("add --yes to delete without the question"));
    }
    Ok(())
}

/// Asks the user on the terminal. Fails if the answer is not yes, or if there is no terminal.
pub fn confirm(question: &str) -> Outcome {
    check_terminal()?;
    let (stdin, mut stderr) = (std::io::stdin(), std::io::stderr());
    write!(stderr, "{} [y/N] ", printable(question))?;
    stderr.flush()?;
    let mut line = String::new();
    stdin.lock().read_line(&mut line)?;
    if is_yes(&line) { Ok(()) } else { Err(Failure::failed("nothing was deleted")) }
}

fn is_yes(line: &str) -> bool {
    ["y", "yes"].contains(&line.trim().to_lowercase().as_str())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_yes_is_yes() {
        assert!(is_yes("y\n") && is_yes("YES\n"));
        assert!(!is_yes("") && !is_yes("\n") && !is_yes("no\n") && !is_yes("yesterday\n"));
    }
}
