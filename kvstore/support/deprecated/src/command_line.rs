//! Replaces old subcommands, flags and environment variables before clap reads them.

use std::collections::BTreeSet;
use std::ffi::{OsStr, OsString};
use std::io::Write as _;
use std::os::unix::ffi::OsStrExt as _;

use clap::error::ErrorKind;
use clap::{Arg, Command, Parser};
use kvkeep_help::exit;

use crate::{FLAGS, Flag, Replacement, SUBCOMMANDS, VARIABLES, conflict, warning};

/// Does what [`Parser::parse`] does, and also accepts the old names of `program`, with a warning on standard error.
pub fn parse<P: Parser>(program: &str) -> P {
    let mut command = P::command();
    let mut warnings = BTreeSet::new();
    use_old_variables(&mut command, &mut warnings);
    let translated = translate(program, &command, std::env::args_os().collect(), &mut warnings);
    let arguments = translated.unwrap_or_else(|message| exit(&command.error(ErrorKind::ArgumentConflict, message)));
    for warning in warnings {
        // A closed standard error is no reason to fail.
        let _ = writeln!(std::io::stderr(), "{program}: warning: {warning}");
    }
    let mut matches = command.try_get_matches_from_mut(arguments).unwrap_or_else(|error| exit(&error));
    P::from_arg_matches_mut(&mut matches).unwrap_or_else(|error| exit(&error.format(&mut command)))
}

/// Returns whether `name` is an old environment variable, which [`parse`] reads.
pub fn is_variable(name: &str) -> bool {
    VARIABLES.iter().any(|(old, _)| *old == name)
}

/// Lets flags read their old variable if that is the one that is set.
fn use_old_variables(command: &mut Command, warnings: &mut BTreeSet<String>) {
    for &(old, new) in VARIABLES.iter().filter(|(old, _)| std::env::var_os(old).is_some()) {
        let reads_new = |flag: &Arg| flag.get_env() == Some(OsStr::new(new));
        if !command.get_arguments().any(reads_new) {
            continue;
        }
        // Both together are no error, because 0.2 starts with them.
        if std::env::var_os(new).is_some() {
            warnings.insert(format!("{old} is deprecated and has no effect: {new} is set"));
            continue;
        }
        warnings.insert(warning(old, new));
        *command = std::mem::take(command).mut_args(|flag| if reads_new(&flag) { flag.env(old) } else { flag });
    }
}

/// Returns the arguments with today's names. Values and everything after `--` stay as they are, even if they look like old flags.
fn translate(
    program: &str,
    root: &Command,
    given: Vec<OsString>,
    warnings: &mut BTreeSet<String>,
) -> Result<Vec<OsString>, String> {
    let names: Vec<String> = given.iter().map(|argument| split(argument).0).collect();
    let mut commands = vec![root];
    let mut path = program.to_owned();
    let mut current = Vec::new();
    let mut replaced = Vec::new();
    let mut given = given.into_iter();
    let mut arguments = Vec::from_iter(given.next());
    while let Some(argument) = given.next() {
        let (name, attached) = split(&argument);
        if name == "--" {
            arguments.push(argument);
            break;
        }
        let Some(flag) = FLAGS.iter().find(|flag| flag.old == name && flag.applies(&path, &names)) else {
            let renamed = SUBCOMMANDS.iter().find(|(parent, old, _)| *parent == path && *old == name);
            if let Some((_, old, new)) = renamed {
                warnings.insert(warning(&format!("the command {old}"), new));
            }
            let argument = renamed.map_or(argument, |(.., new)| new.into());
            if let Some(subcommand) = commands.last().and_then(|command| command.find_subcommand(&argument)) {
                path = format!("{path} {}", subcommand.get_name());
                commands.push(subcommand);
            }
            arguments.push(argument);
            if attached.is_none() && takes_value(&commands, &name) {
                arguments.extend(given.next());
            }
            current.push(name);
            continue;
        };
        match flag.new {
            Replacement::Nothing { takes_value, why } => {
                warnings.insert(format!("{name} is deprecated and has no effect: {why}"));
                if takes_value && attached.is_none() {
                    given.next();
                }
            }
            Replacement::Flag(new, values) => {
                let is_attached = attached.is_some();
                let value = attached.or_else(|| takes_value(&commands, new).then(|| given.next())?);
                let renamed = values.iter().find(|(old, _)| value.as_deref() == Some(OsStr::new(old)));
                warnings.insert(match renamed {
                    Some((from, to)) => warning(&format!("{name} {from}"), &format!("{new} {to}")),
                    None => warning(&name, new),
                });
                match renamed.map(|(_, to)| OsString::from(to)).or(value) {
                    Some(value) if is_attached => arguments.push([new.into(), value].join(OsStr::new("="))),
                    value => arguments.extend([new.into()].into_iter().chain(value)),
                }
                replaced.push((flag.old, new));
            }
        }
    }
    if let Some((old, new)) = replaced.into_iter().find(|(_, new)| current.iter().any(|name| name == new)) {
        return Err(conflict(old, new));
    }
    arguments.extend(given);
    Ok(arguments)
}

impl Flag {
    /// `path`: the program and the subcommands before the flag. `names`: all arguments.
    fn applies(&self, path: &str, names: &[String]) -> bool {
        self.commands.iter().any(|command| format!("{path} ").starts_with(&format!("{command} ")))
            && (self.only_with.is_empty() || names.iter().any(|name| self.only_with.contains(&name.as_str())))
    }
}

/// Splits `--name=value`. Any other argument is a name without a value.
fn split(argument: &OsStr) -> (String, Option<OsString>) {
    let bytes = argument.as_bytes();
    match bytes.iter().position(|byte| *byte == b'=').filter(|_| bytes.starts_with(b"--")) {
        Some(at) => (String::from_utf8_lossy(&bytes[..at]).into(), Some(OsStr::from_bytes(&bytes[at + 1..]).into())),
        None => (argument.to_string_lossy().into(), None),
    }
}

/// Returns whether the argument after this long flag is its value.
fn takes_value(commands: &[&Command], name: &str) -> bool {
    let Some(long) = name.strip_prefix("--") else { return false };
    let mut flags = commands.iter().flat_map(|command| command.get_arguments());
    flags.any(|flag| flag.get_long() == Some(long) && flag.get_action().takes_values())
}
