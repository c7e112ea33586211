//! `token create`, `token list`, `token remove` and `token hash`. They change the tokens file of a server, which reads it again
//! within seconds. They need no connection to the server.

use std::fs::{self, File};
use std::io::{self, Write as _};
use std::os::unix::fs::{MetadataExt as _, fchown};
use std::path::{Path, PathBuf};

use clap::{Args, Subcommand};
use kvkeep_core::Role;
use kvkeep_input::text::{self, MAX_SMALL_FILE};
use kvkeep_input::tokens::{TokenLine, parse_tokens};
use rustix::fs::{FlockOperation, flock};
use serde_json::{Value, json};

use crate::common_args::one_of;
use crate::failure::{Failure, Outcome};
use crate::output::{Output, fields};

/// Length of a new token, in bytes. It is printed in hexadecimal.
const TOKEN_BYTES: usize = 32;

#[derive(Debug, Subcommand)]
pub enum TokenCommand {
    /// Create a random token, add its hash to the tokens file, and print the token. It is stored nowhere
    Create {
        /// Tenant of the token. Tenants cannot read, list or remove each other's blocks
        tenant: String,
        /// read: load blocks and sessions. write: also store and remove them. admin: also use the commands for operators.
        /// metrics: only read the metrics
        #[arg(long, default_value = "write", value_parser = one_of(Role::ALL, Role::word))]
        role: Role,
        #[command(flatten)]
        file: TokensFile,
    },
    /// List all tokens with their ids. The id is in the audit log, too
    List(TokensFile),
    /// Remove a token. The server closes its connections within seconds
    Remove {
        /// Id of the token, as in `token list`
        id: String,
        #[command(flatten)]
        file: TokensFile,
    },
    /// Replace each token in the file by its hash. Files of version 0.1 have the tokens themselves. Clients need no change
    Hash(TokensFile),
}

#[derive(Debug, Args)]
pub struct TokensFile {
    /// Tokens file of the server (auth.tokens_file)
    #[arg(long = "file", value_name = "FILE")]
    path: PathBuf,
}

/// `token`
pub fn run(command: &TokenCommand, out: Output) -> Outcome {
    match command {
        TokenCommand::Create { tenant, role, file } => create(tenant, *role, &file.path, out),
        TokenCommand::List(file) => {
            let text = text::read(&file.path, MAX_SMALL_FILE).map_err(|e| unusable(&file.path, &e))?;
            let tokens: Vec<_> = parse(&text, &file.path)?.iter().map(|(line, token)| show(token, *line)).collect();
            out.print("tokens", json!({ "tokens": tokens }))
        }
        TokenCommand::Remove { id, file } => remove(id, &file.path, out),
        TokenCommand::Hash(file) => hash(&file.path, out),
    }
}

fn create(tenant: &str, role: Role, path: &Path, out: Output) -> Outcome {
    let token = hex::encode(rand::random::<[u8; TOKEN_BYTES]>());
    let new = TokenLine::new(tenant, &token, role).map_err(wrong)?;
    edit(path, |lines| {
        lines.push(new.to_string());
        Ok(())
    })?;
    let created = fields!(new => token: token, id: new.hash.id(), tenant, role: role.word());
    // Only the token is on standard output, so that a script can read it.
    writeln!(io::stderr(), "Keep this token: the file has only its hash. Clients need it as KVKEEP_TOKEN.")?;
    out.print_as("token_create", created, |_| token)
}

fn remove(id: &str, path: &Path, out: Output) -> Outcome {
    let removed = edit(path, |lines| {
        let tokens = parse(&lines.join("\n"), path)?;
        let (found, others): (Vec<_>, Vec<_>) =
            tokens.into_iter().partition(|(_, token)| token.hash.id().eq_ignore_ascii_case(id));
        let Some((first, token)) = found.first() else {
            // The argument is not quoted, because it can be the token itself.
            return Err(Failure::failed(
                "the file has no token with this id, which has 8 digits and is not the token itself",
            )
            .advise(format!("list all: kvkeep token list --file {}", path.display())));
        };
        if found.iter().any(|(_, other)| other.hash != token.hash) {
            return Err(Failure::failed("several tokens have this id: remove the line of one of them with an editor"));
        }
        if others.is_empty() {
            return Err(Failure::failed("this is the last token, and a server needs one: create another one first"));
        }
        for (number, _) in found.iter().rev() {
            lines.remove(number - 1);
        }
        Ok(show(token, *first))
    })?;
    out.print("token_remove", removed)
}

fn hash(path: &Path, out: Output) -> Outcome {
    let count = edit(path, |lines| {
        let mut tokens = parse(&lines.join("\n"), path)?;
        tokens.retain(|(_, token)| token.is_plain);
        for (number, token) in &tokens {
            let line = &mut lines[number - 1];
            let comment = line.find('#').map_or_else(String::new, |at| format!(" {}", &line[at..]));
            *line = format!("{token}{comment}");
        }
        Ok(tokens.len())
    })?;
    out.print("token_hash", json!({ "replaced_tokens": count }))
}

fn show(token: &TokenLine, line: usize) -> Value {
    fields!(token => id: token.hash.id(), tenant, role: token.role.word(), line: line)
}

fn parse(text: &str, path: &Path) -> Outcome<Vec<(usize, TokenLine)>> {
    parse_tokens(text).map_err(|e| wrong(e.with("path", path.display())))
}

fn wrong(error: kvkeep_core::Error) -> Failure {
    Failure::failed(error.to_string())
}

fn unusable(path: &Path, error: &io::Error) -> Failure {
    Failure::failed(format!("cannot use the tokens file {}: {error}", path.display()))
}

/// Changes the lines of a tokens file. If it does not exist, it is created with mode 0600. The new file replaces the old one,
/// so that the server never reads a half-written file. It has the same owner and mode.
fn edit<T>(path: &Path, change: impl FnOnce(&mut Vec<String>) -> Outcome<T>) -> Outcome<T> {
    let unusable = |e: io::Error| unusable(path, &e);
    // A symlink stays.
    let target = fs::canonicalize(path).unwrap_or_else(|_| path.to_owned());
    let folder = target.parent().filter(|folder| !folder.as_os_str().is_empty()).unwrap_or(Path::new("."));
    // Two commands at the same time must not lose a token.
    let lock = File::open(folder).map_err(unusable)?;
    flock(&lock, FlockOperation::LockExclusive).map_err(|e| unusable(e.into()))?;
    let old = match text::read(&target, MAX_SMALL_FILE) {
        Err(e) if e.kind() == io::ErrorKind::NotFound => None,
        text => Some((text.map_err(unusable)?, fs::metadata(&target).map_err(unusable)?)),
    };
    let mut lines: Vec<_> = old.iter().flat_map(|(text, _)| text.lines()).map(str::to_owned).collect();
    let result = change(&mut lines)?;
    let replace = || {
        let mut new = tempfile::NamedTempFile::new_in(folder)?;
        lines.iter().try_for_each(|line| writeln!(new, "{line}"))?;
        if let Some((_, file)) = &old {
            fchown(new.as_file(), Some(file.uid()), Some(file.gid()))?;
            new.as_file().set_permissions(file.permissions())?;
        }
        new.as_file().sync_all()?;
        new.persist(&target).map(drop).map_err(|e| e.error)
    };
    replace().map_err(unusable)?;
    Ok(result)
}
