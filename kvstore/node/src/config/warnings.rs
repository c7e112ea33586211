//! Some values are valid but probably a mistake, such as a size without a unit. Refusing them could keep a server from starting
//! after an upgrade, so they keep their meaning and get a warning.

use kvkeep_core::{Error, ErrorKind};

use super::file::flatten;
use super::{Config, values};
use crate::size::ByteSize;

/// Returns a warning for each such value, wherever it was set. The configuration must not be resolved yet.
pub(crate) fn warnings(config: &Config) -> Vec<Error> {
    let found = flatten(config).into_iter().filter_map(|(name, value)| {
        let message = likely_mistake(&name, value.as_str()?)?;
        Some(Error::new(ErrorKind::Config, message).with("setting", name))
    });
    found.collect()
}

fn likely_mistake(name: &str, text: &str) -> Option<&'static str> {
    if values::counts_bytes(name) {
        let least = if name == "limits.max_part_bytes" { 1 << 10 } else { 64 << 10 };
        let is_tiny = text.parse().is_ok_and(|ByteSize(bytes)| (1..least).contains(&bytes));
        is_tiny
            .then_some("a size is tiny, and a number without a unit counts bytes: add a unit, as in 16GiB or 100MB/s")
    } else if name == "encryption.key_command" {
        None
    } else if text.starts_with("~/") {
        Some("~ is not expanded, and names a folder called ~: write the complete path")
    } else if text.starts_with('$') || text.contains("${") || text.contains("/$") {
        Some("variables are not expanded, and $ is a part of the value: write the complete value")
    } else if text.trim_end().contains(char::is_control) {
        Some("a value has a control character, such as \\t or \\n: in TOML, a backslash needs single quotes")
    } else {
        (text.trim().trim_matches(['"', '\'']) != text)
            .then_some("quotes, spaces or a line end are a part of a value: remove them")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn variables_and_escapes_in_a_path_get_a_warning() {
        let said = |path| warnings(&Config::from_toml(&format!("data_dir = \"{path}\"")).unwrap());
        for (path, cause) in [
            ("$HOME/kv", "variables"),
            ("/srv/kv-${USER}", "variables"),
            ("/home/$USER", "variables"),
            (r"C:\temp\new", "backslash"),
            (r"/srv\r", "line end"),
        ] {
            assert!(matches!(&said(path)[..], [only] if only.message().contains(cause)), "{path}");
        }
        assert!(said("/mnt/share$/kv cache").is_empty());
    }
}
