//! Man pages: one for the program, and one for each of its commands.

use std::path::Path;
use std::{fs, io};

use clap::Command;
use clap_mangen::Man;
use clap_mangen::roff::{Roff, roman};

/// Writes all pages of a program into a folder.
pub fn write_pages(program: Command, folder: &Path) -> io::Result<()> {
    fs::create_dir_all(folder)?;
    let mut program = program.disable_help_subcommand(true);
    program.build();
    let mut commands = vec![&program];
    while let Some(command) = commands.pop() {
        commands.extend(command.get_subcommands().filter(|command| !command.is_hide_set()));
        let name = command.get_display_name().unwrap_or(command.get_name());
        fs::write(folder.join(format!("{name}.1")), page(command, name, program.get_name())?)?;
    }
    Ok(())
}

fn page(command: &Command, name: &str, program: &str) -> io::Result<Vec<u8>> {
    // Without a date, every build writes the same page. An empty one needs quotes, or the next field would take its place.
    let man = Man::new(command.clone())
        .title(name.to_uppercase())
        .date("\"\"")
        .source(concat!("KVKeep ", env!("CARGO_PKG_VERSION")))
        .manual("KVKeep Manual");
    let mut page = Vec::new();
    man.render_title(&mut page)?;
    // A flag or a variable that is hyphenated at the end of a line cannot be searched for.
    page.extend(b".nh\n.ad l\n");
    man.render_name_section(&mut page)?;
    man.render_synopsis_section(&mut page)?;
    man.render_description_section(&mut page)?;
    if command.has_subcommands() {
        man.render_subcommands_section(&mut page)?;
    }
    man.render_options_section(&mut page)?;
    let after_help = command.get_after_long_help().or(command.get_after_help());
    let mut end = sections(&after_help.map(ToString::to_string).unwrap_or_default());
    if name != program {
        end.control("SH", ["SEE ALSO"]).text([roman(format!("{program}(1)"))]);
    }
    end.to_writer(&mut page)?;
    Ok(page)
}

/// Makes a section of each paragraph that begins with a heading such as `Examples:`, and keeps indented lines as they are.
/// clap_mangen would run all of them together under the heading `EXTRA`.
fn sections(text: &str) -> Roff {
    let mut roff = Roff::new();
    for (number, paragraph) in text.split("\n\n").filter(|paragraph| !paragraph.is_empty()).enumerate() {
        let mut lines = paragraph.lines().peekable();
        match lines.next_if(|line| !line.starts_with(' ') && line.ends_with(':')) {
            Some(heading) => roff.control("SH", [&*heading.trim_end_matches(':').to_uppercase()]),
            None if number == 0 => roff.control("SH", ["NOTES"]),
            None => roff.control("PP", []),
        };
        for line in lines {
            match line.strip_prefix("  ") {
                Some(line) => roff.control("nf", []).text([roman(line)]).control("fi", []),
                None => roff.text([roman(line)]),
            };
        }
    }
    roff
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn headings_become_sections_and_examples_keep_their_lines() {
        let page = sections("Keys are text.\n\nExit codes:\n  0  success\n\nThat is all.").to_roff();
        assert_eq!(page, ".SH NOTES\nKeys are text.\n.SH \"EXIT CODES\"\n.nf\n0  success\n.fi\n.PP\nThat is all.\n");
    }
}
