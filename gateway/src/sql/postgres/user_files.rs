//! Reads libpq's password file, and its service files, which give names to sets of parameters. No error quotes a line.

use std::env;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result, bail, ensure};
use kvkeep_input::secrets;
use kvkeep_input::text::{self, MAX_SMALL_FILE};

/// Where Debian's libpq looks for the services of all users.
const SYSTEM_FOLDER: &str = "/etc/postgresql-common";

/// Returns a file of the home folder, if it exists.
pub fn in_home(name: &str) -> Option<PathBuf> {
    Some(env::home_dir()?.join(name)).filter(|path| path.exists())
}

/// Passes on the parameters of a service, from the first file that defines it.
pub fn read_service(name: &str, mut add: impl FnMut(&str, &str) -> Result<()>) -> Result<()> {
    let own = env::var_os("PGSERVICEFILE").map(PathBuf::from).or_else(|| in_home(".pg_service.conf"));
    let common =
        PathBuf::from(env::var_os("PGSYSCONFDIR").unwrap_or_else(|| SYSTEM_FOLDER.into())).join("pg_service.conf");
    let heading = format!("[{name}]");
    for path in own.into_iter().chain(common.exists().then_some(common)) {
        let place = format!("the service file {}", path.display());
        let text = text::read(&path, MAX_SMALL_FILE).with_context(|| format!("cannot read {place}"))?;
        let mut lines = text.lines().map(secrets::trim).zip(1..);
        if !lines.any(|(line, _)| line.starts_with(&heading)) {
            continue;
        }
        let mut add_line = |line: &str| {
            let pair = line.split_once('=').filter(|(keyword, _)| !keyword.contains(char::is_whitespace));
            let (keyword, value) = pair.context("expected KEYWORD=VALUE, with no space before the =")?;
            ensure!(keyword != "service", "a service cannot refer to another one");
            add(keyword, value)
        };
        return lines
            .take_while(|(line, _)| !line.starts_with('['))
            .filter(|(line, _)| !line.is_empty() && !line.starts_with('#'))
            .try_for_each(|(line, number)| add_line(line).with_context(|| format!("line {number} of {place}")));
    }
    bail!("the service is not defined: add its [NAME] to ~/.pg_service.conf, or to the file in PGSERVICEFILE")
}

/// Returns the password of the first line that matches the host, port, database and user.
pub fn read_password(path: &Path, wanted: [&str; 4]) -> Result<String> {
    let text = secrets::read(path, "passfile", secrets::decode)?;
    let password_in = |line: &str| {
        let mut rest = line.trim_start_matches('\u{feff}');
        for value in wanted {
            // libpq also matches an IPv6 address whose colons are not escaped.
            let verbatim =
                rest.strip_prefix(value).filter(|_| !value.contains('\\')).and_then(|rest| rest.strip_prefix(':'));
            let (field, after) = split_field(rest);
            rest = rest.strip_prefix("*:").or(verbatim).or(after.filter(|_| field == value))?;
        }
        Some(split_field(rest).0)
    };
    let found = text.lines().filter(|line| !line.starts_with('#')).find_map(password_in);
    found.with_context(|| format!("no line HOST:PORT:DATABASE:USER:PASSWORD of {} matches", path.display()))
}

/// Returns the first field without its escapes, and what follows its colon.
fn split_field(line: &str) -> (String, Option<&str>) {
    let mut field = String::new();
    let mut characters = line.chars();
    while let Some(character) = characters.next() {
        match character {
            ':' => return (field, Some(characters.as_str())),
            '\\' => field.push(characters.next().unwrap_or('\\')),
            other => field.push(other),
        }
    }
    (field, None)
}
