//! Scripts for shell completion.

use clap::Command;
use clap_complete::{Shell, generate};

/// Returns the script that completes the command line of a program.
pub fn script(shell: Shell, program: &Command) -> String {
    let name = program.get_name();
    // In bash, clap_complete 4.6 completes nothing after the first subcommand if the name of the program has a dash.
    let stand_in = if shell == Shell::Bash { name.replace('-', "_") } else { name.to_owned() };
    let mut script = Vec::new();
    generate(shell, &mut without_hidden_commands(program), &stand_in, &mut script);
    String::from_utf8_lossy(&script).replace(&format!("-o default {stand_in}\n"), &format!("-o default {name}\n"))
}

/// clap_complete would offer hidden commands, and clap has no method that removes one.
fn without_hidden_commands(program: &Command) -> Command {
    Command::new(&*program.get_name().to_owned().leak())
        .version(env!("CARGO_PKG_VERSION"))
        .disable_help_subcommand(true)
        .args(program.get_arguments().cloned())
        .groups(program.get_groups().cloned())
        .subcommands(program.get_subcommands().filter(|command| !command.is_hide_set()).cloned())
}
