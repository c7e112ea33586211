//! Sets up the log of a server.

use std::fmt;
use std::io::{self, IsTerminal as _};

use kvkeep_input::printable;
use tracing_subscriber::EnvFilter;
use tracing_subscriber::field::RecordFields;
use tracing_subscriber::filter::LevelFilter;
use tracing_subscriber::fmt::format::{DefaultFields, FormatFields, Writer};

/// Sends the log to standard error. Must come first, because reading the configuration can log warnings.
pub fn log_to_stderr(program: &str) {
    let written = std::env::var("KVKEEP_LOG").unwrap_or_default();
    let filter = filter(&written).unwrap_or_else(|| {
        let written = printable(&written);
        eprintln!("{program}: warning: ignored KVKEEP_LOG={written}: write error, warn, info, debug, or for example kvkeep_tiers=debug");
        EnvFilter::new("info")
    });
    tracing_subscriber::fmt()
        .with_env_filter(filter)
        .fmt_fields(PrintableFields)
        .with_writer(io::stderr)
        .with_ansi(io::stderr().is_terminal())
        .init();
}

/// `None`: the text is not a filter, or one unknown word, which would count as a target and silence the whole log.
fn filter(written: &str) -> Option<EnvFilter> {
    let directives = written.trim().trim_matches(['"', '\'']).split(',').map(str::trim).filter(|text| !text.is_empty());
    let directives: Vec<_> =
        directives.map(|text| if text.eq_ignore_ascii_case("warning") { "warn" } else { text }).collect();
    match directives[..] {
        [] => Some(EnvFilter::new("info")),
        [word] if word.chars().all(char::is_alphabetic) && !["kvkeep", "audit", "raft"].contains(&word) => {
            word.parse::<LevelFilter>().ok().map(|_| EnvFilter::new(word))
        }
        _ => EnvFilter::try_new(directives.join(",")).ok(),
    }
}

/// Escapes the message and all fields, so that a name that a client has chosen can neither add a line nor command a terminal.
struct PrintableFields;

impl<'writer> FormatFields<'writer> for PrintableFields {
    fn format_fields<R: RecordFields>(&self, mut writer: Writer<'writer>, fields: R) -> fmt::Result {
        let mut text = String::new();
        DefaultFields::new().format_fields(Writer::new(&mut text), fields)?;
        writer.write_str(&printable(&text))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_spelling_of_a_level_silences_the_log() {
        for (written, meant) in [
            ("", Some("info")),
            ("WARNING", Some("warn")),
            ("\"Debug\"\r", Some("debug")),
            ("warn, audit=info", Some("audit=info,warn")),
            ("kvkeep_tiers", Some("kvkeep_tiers=trace")),
            ("verbose", None),
            ("audit=loud", None),
        ] {
            assert_eq!(filter(written).map(|filter| filter.to_string()).as_deref(), meant, "{written}");
        }
    }
}
