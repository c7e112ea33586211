//! The question before a deletion.

use std::io::{BufRead as _, IsTerminal as _, Write as _};

use kvkeep_input::printable;

use crate::failure::{Failure, Outcome};

/// Fails if there is no terminal for a question.
pub fn check_terminal() -> Outcome {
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
