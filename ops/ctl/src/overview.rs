//! The command line under the name `kvkeep`: the commands of `kvkeepctl` and those of [`delegates`], with one grouped help.

use std::ffi::{OsStr, OsString};
use std::fmt::Write as _;

use clap::builder::Styles;
use clap::error::ErrorKind;
use clap::{Arg, ArgMatches, Command, CommandFactory, FromArgMatches, Parser, ValueHint};
use kvkeep_help::{HelpCommand, KVKEEP, WIDTH, examples, is_called_as_kvkeep};

use crate::args::{Args, NOTES};
use crate::delegates;
use crate::failure::{Failure, Outcome};

const GROUPS: &[(&str, &[&str])] = &[
    ("Get started", &["serve", "chat", "demo", "doctor", "check"]),
    ("Watch", &["status", "top", "console", "explain", "events"]),
    ("Stored data", &["session", "namespace", "block", "lease", "tier", "codec", "archive", "backup", "scrub", "fsck"]),
    ("Services", &["server", "gateway", "agent"]),
    ("Cluster and access", &["cluster", "node", "tenant", "token", "encryption"]),
    ("Plan and measure", &["plan", "plan-archive", "plan-conversations", "characterise", "bench"]),
    ("Shell", &["completions", "man"]),
];

/// A longer description is cut at its colon.
const SUMMARY_WIDTH: usize = WIDTH - 22;

const EXAMPLES: &[&str] = &[
    "kvkeep serve Qwen/Qwen3-0.6B --persistent",
    "# In another terminal",
    "kvkeep status",
    "kvkeep session list --endpoint https://kv1:7070 --ca ca.pem --json",
];

/// Reads the command line. If it is for another program, that one replaces this process.
pub fn parse() -> Outcome<Args> {
    if !is_called_as_kvkeep() {
        return Ok(kvkeep_deprecated::parse("kvkeepctl"));
    }
    let mut words: Vec<OsString> = std::env::args_os().skip(1).collect();
    if words.first().is_some_and(|word| word == "help") {
        words.remove(0);
        words.push("--help".into());
    }
    match words.first().and_then(|word| delegates::named(word)) {
        Some(delegate) => Err(delegate.run(&words[1..])),
        None => Ok(kvkeep_deprecated::parse::<Overview>("kvkeepctl").0),
    }
}

/// `completions` and `man`
pub fn write_help(help: &HelpCommand) -> Outcome {
    if !is_called_as_kvkeep() {
        return Ok(help.run(Args::command())?);
    }
    help.run(Overview::command())?;
    if let HelpCommand::Man { folder } = help {
        // Only the programs know their flags, so their pages replace ours, such as kvkeep-gateway.1.
        for program in delegates::ALL.iter().filter_map(delegates::Delegate::program) {
            if !std::process::Command::new(&program).args(["man", "--"]).arg(folder).status()?.success() {
                return Err(Failure::failed(format!("{} did not write its man pages", program.display())));
            }
        }
        for (own, theirs) in delegates::ALL.iter().map(delegates::Delegate::pages) {
            let [own, theirs] = [own, theirs].map(|page| folder.join(format!("{page}.1")));
            if own != theirs && theirs.is_file() {
                std::fs::copy(theirs, own)?;
            }
        }
    }
    Ok(())
}

struct Overview(Args);

impl Parser for Overview {}

impl CommandFactory for Overview {
    fn command() -> Command {
        let others = delegates::ALL.iter().map(|delegate| {
            let rest = Arg::new("ARGUMENTS").num_args(0..).allow_hyphen_values(true).value_hint(ValueHint::AnyPath);
            Command::new(delegate.name)
                .about(delegate.about)
                .arg(rest.help(format!("See `kvkeep {} --help`", delegate.name)))
        });
        let command = Args::command().name(KVKEEP).subcommands(others);
        let template = template(&command);
        command
            .about("A persistent, shared KV cache for LLM inference")
            .help_template(template)
            .after_help(format!("{}\n\n{NOTES}", examples(EXAMPLES).ansi()))
    }

    fn command_for_update() -> Command {
        Self::command()
    }
}

impl FromArgMatches for Overview {
    fn from_arg_matches(matches: &ArgMatches) -> Result<Self, clap::Error> {
        // The flags before the command are those of this program, which the other one would never see.
        if let Some(delegate) = matches.subcommand_name().map(OsStr::new).and_then(delegates::named) {
            let message =
                format!("`{0}` has flags of its own: write them after it, and see `kvkeep {0} --help`", delegate.name);
            return Err(clap::Error::raw(ErrorKind::ArgumentConflict, message));
        }
        Args::from_arg_matches(matches).map(Self)
    }

    fn update_from_arg_matches(&mut self, matches: &ArgMatches) -> Result<(), clap::Error> {
        self.0.update_from_arg_matches(matches)
    }
}

/// Clap has headings for flags, but not for commands.
fn template(command: &Command) -> String {
    let styles = Styles::default();
    let header = styles.get_header();
    let literal = styles.get_literal();
    let mut text = "{about}\n\n{usage-heading} kvkeep <COMMAND> [OPTIONS]\n".to_owned();
    for (title, names) in GROUPS {
        let _ = writeln!(text, "\n{header}{title}:{header:#}");
        for name in *names {
            let about =
                command.find_subcommand(name).and_then(Command::get_about).map(ToString::to_string).unwrap_or_default();
            let summary =
                if about.len() > SUMMARY_WIDTH { about.split(':').next().unwrap_or_default() } else { &about };
            let _ = writeln!(text, "  {literal}{name:<18}{literal:#}  {summary}");
        }
    }
    format!("{text}\n{header}Options of the commands that ask a server:{header:#}\n{{options}}{{after-help}}")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_command_is_in_one_group() {
        let command = Overview::command();
        let mut all: Vec<_> = command.get_subcommands().map(Command::get_name).collect();
        let mut grouped: Vec<_> = GROUPS.iter().flat_map(|(_, names)| names.iter().copied()).collect();
        all.sort_unstable();
        grouped.sort_unstable();
        assert_eq!(all, grouped);
        kvkeep_help::assert_help(command);
    }
}
