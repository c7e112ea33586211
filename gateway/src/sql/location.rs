//! Decides whether `--database` names a SQLite file or a PostgreSQL server. Almost any text is a valid file name, so a mistyped address
//! must be recognized here, or conversations would end up in a file that nobody backs up. No error quotes the text.

use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result, ensure};

use super::postgres::{PostgresAddress, is_keyword};

/// No release has taken a text with one of these for a file.
const ADDRESS_SIGNS: [&str; 5] = ["://", "postgres:", "postgresql:", "host=", "password="];
const FILE_EXTENSIONS: [&str; 3] = [".db", ".sqlite", ".sqlite3"];

pub enum Location {
    Sqlite(PathBuf),
    Postgres(Box<PostgresAddress>),
}

impl Location {
    pub fn parse(text: &str) -> Result<Self> {
        let text = text.trim();
        ensure!(!text.is_empty(), "--database is empty");
        ensure!(!text.starts_with("sqlite:") && text != ":memory:", "--database takes the plain path of a SQLite file");
        let exists = Path::new(text).is_file();
        if is_address(text) {
            ensure!(
                !exists,
                "--database is a PostgreSQL address, but version 0.4 took it for a file name, and stored conversations in a SQLite \
                 file of that name in {}. To keep them, put ./ before the value of --database. To start without them in PostgreSQL, \
                 move that file elsewhere, together with its -wal and -shm files",
                std::env::current_dir()?.display()
            );
            let address = PostgresAddress::parse(text).context("cannot use the PostgreSQL address in --database")?;
            return Ok(Self::Postgres(Box::new(address)));
        }
        ensure!(
            exists || !is_ambiguous(text),
            "--database could be a file or an address: write ./NAME for a SQLite file, or postgres://USER@HOST/NAME or dbname=NAME \
             for PostgreSQL"
        );
        Ok(Self::Sqlite(std::path::absolute(text)?))
    }
}

fn is_address(text: &str) -> bool {
    let has_keyword = text.match_indices('=').any(|(end, _)| {
        let word = text[..end].trim_end().rsplit(|c: char| c.is_whitespace() || ";'\"".contains(c)).next();
        is_keyword(&word.unwrap_or_default().to_lowercase())
    });
    ADDRESS_SIGNS.iter().any(|sign| text.contains(sign)) || has_keyword && !is_clearly_file(text)
}

/// Recognizes mistyped keywords, URLs without a scheme, and a bare word, which `psql` takes for the name of a database.
fn is_ambiguous(text: &str) -> bool {
    let names_server =
        ["PGHOST", "PGHOSTADDR", "PGSERVICE"].iter().filter_map(std::env::var_os).any(|value| !value.is_empty());
    let start = text.split('/').next().unwrap_or_default();
    let resembles_address = start.contains(['=', '@', ':']) || names_server && !text.contains(['.', '/']);
    resembles_address && !is_clearly_file(text) && !has_file_extension(text)
}

/// The second form is a path such as `user=ada/chats.db`.
fn is_clearly_file(text: &str) -> bool {
    text.starts_with(['/', '.'])
        || has_file_extension(text) && text.contains('/') && !text.contains(char::is_whitespace)
}

fn has_file_extension(text: &str) -> bool {
    FILE_EXTENSIONS.iter().any(|extension| text.ends_with(extension))
}
