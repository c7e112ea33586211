//! Examples in help texts, and the check that keeps them true.

use clap::Command;
use clap::builder::{StyledStr, Styles};

use crate::WIDTH;
use crate::names::as_called;

/// Returns the section `Examples` for `after_help`. Each line is a command of the program, or a comment that begins with `#`.
pub fn examples(lines: &[&str]) -> StyledStr {
    let header = *Styles::default().get_header();
    let lines: Vec<_> = lines.iter().copied().map(as_called).collect();
    format!("{header}Examples:{header:#}\n  {}", lines.join("\n  ")).into()
}

/// Checks the help of a program and of all its commands. For tests.
///
/// # Panics
/// Clap refuses an example, a line is wider than [`WIDTH`], or the program has no example.
pub fn assert_help(mut program: Command) {
    let parser = program.clone();
    program = program.disable_help_subcommand(true).term_width(WIDTH);
    program.build();
    let mut commands = vec![program];
    let mut parsed = 0;
    let mut faults = Vec::new();
    while let Some(mut command) = commands.pop() {
        commands.extend(command.get_subcommands().cloned());
        let help = format!("{}{}", command.render_help(), command.render_long_help());
        let wide = help.lines().filter(|line| line.chars().count() > WIDTH);
        faults.extend(wide.map(|line| format!("too wide: {line}")));
        for text in [command.get_after_help(), command.get_after_long_help()].into_iter().flatten() {
            let text = text.to_string();
            // Clap would wrap such an example into two commands.
            let wide = text.lines().filter(|line| line.starts_with(' ') && line.chars().count() > WIDTH);
            faults.extend(wide.map(|line| format!("too wide: {line}")));
            for words in calls(&text, parser.get_name()) {
                parsed += 1;
                let error = parser.clone().try_get_matches_from(&words).err().filter(clap::Error::use_stderr);
                faults.extend(error.map(|error| format!("{}\n{error}", words.join(" "))));
            }
        }
    }
    assert!(parsed > 0 && faults.is_empty(), "{parsed} examples\n{}", faults.join("\n"));
}

/// Returns the words of each indented line that calls the program, up to a pipe, a redirection or a comment.
fn calls(text: &str, program: &str) -> Vec<Vec<String>> {
    let text = text.replace("\\\n", " ");
    let call = |line: &str| {
        let words = line.split_whitespace().take_while(|word| !["|", ">", "#"].contains(word));
        words.map(|word| word.replace(['\'', '"'], "")).collect::<Vec<_>>()
    };
    let lines = text.lines().filter(|line| line.starts_with(' '));
    lines.map(call).filter(|words| words.first().is_some_and(|first| first == program)).collect()
}

#[cfg(test)]
mod tests {
    use clap::arg;

    use super::*;

    fn program(example: &str) -> Command {
        let list = Command::new("list").arg(arg!(--limit <N>)).after_help(examples(&["# tool lists", example]));
        Command::new("tool").subcommand(list)
    }

    #[test]
    fn an_example_can_continue_and_end_in_a_pipe() {
        assert_help(program("tool list \\\n  --limit '3' | wc -l"));
    }

    #[test]
    #[should_panic(expected = "unexpected argument '--most'")]
    fn an_outdated_example_is_found() {
        assert_help(program("tool list --most 3"));
    }
}
