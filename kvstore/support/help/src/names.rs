//! The names that the programs have as commands of `kvkeep`.
//!
//! `kvkeep` starts a program with that name as its argument 0, from which clap takes the beginning of every usage line.

use std::path::Path;

/// The command that leads to all programs.
pub const KVKEEP: &str = "kvkeep";

/// How a command line begins with a program, and with `kvkeep`. The first match counts.
const SPELLINGS: &[(&str, &str)] = &[
    ("kvkeepctl ", "kvkeep "),
    ("kvkeepd ", "kvkeep server "),
    ("kvkeep-bench plan", "kvkeep plan"),
    ("kvkeep-bench characterise", "kvkeep characterise"),
    ("kvkeep-", "kvkeep "),
];

/// Returns whether the user has typed `kvkeep`, and not the program's own name.
pub fn is_called_as_kvkeep() -> bool {
    let called = std::env::args_os().next().unwrap_or_default();
    Path::new(&called).file_name().and_then(|name| name.to_str()?.split(' ').next()) == Some(KVKEEP)
}

/// Returns a command line of a program in the spelling that the user has chosen.
pub fn as_called(line: &str) -> String {
    let respelled = SPELLINGS.iter().find_map(|(own, shared)| Some(format!("{shared}{}", line.strip_prefix(own)?)));
    respelled.filter(|_| is_called_as_kvkeep()).unwrap_or_else(|| line.to_owned())
}
