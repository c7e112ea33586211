//! Decides who can use this node: the access tokens, and the tenant and role of each client.

use std::collections::{BTreeMap, HashMap};
use std::path::{Path, PathBuf};

use kvkeep_core::access::TokenHash;
use kvkeep_core::{Error, ErrorKind, Result, Role};
use kvkeep_input::secrets;
use kvkeep_input::tokens::{TokenLine, parse_tokens};
use parking_lot::RwLock;
use tokio_util::sync::CancellationToken;

use crate::clients::audit::RefusalLog;
use crate::clients::callers::TokenUse;
use crate::clients::connection::{Via, is_own_user};

/// Number of lines that a warning names.
const NAMED_LINES: usize = 10;
const NO_VALID_TOKEN: &str = "the client has no valid token for this server: set KVKEEP_TOKEN, or send `authorization: Bearer \
                              TOKEN` with every gRPC call";

/// The refusal of a client whose token is missing, wrong or revoked.
pub fn unauthenticated() -> Error {
    Error::new(ErrorKind::Denied, NO_VALID_TOKEN)
}

/// Tells [`unauthenticated`] from the refusal of a known client, which has the same kind.
pub fn is_unauthenticated(error: &Error) -> bool {
    error.message() == NO_VALID_TOKEN
}

/// Returns the token in the value of an `authorization` header. `None`: it has another scheme.
pub fn bearer_token(value: &[u8]) -> Option<&str> {
    let value = str::from_utf8(value).ok()?;
    let (scheme, token) = value.split_once(' ').unwrap_or((value, ""));
    scheme.eq_ignore_ascii_case("bearer").then(|| token.trim())
}

/// Tenant and role of an authenticated client.
#[derive(Clone, Debug)]
pub struct Identity {
    /// Name of the tenant.
    pub tenant: String,
    /// The rights of the client.
    pub role: Role,
    /// Its token. `None`: it needs none.
    pub token: Option<TokenUse>,
}

/// A valid token, without its hash.
struct AccessToken {
    tenant: String,
    role: Role,
    revoked: CancellationToken,
}

/// By the bytes of their hashes. The table hashes these again with a random key, so the time of a search reveals nothing about them.
type AccessTokens = HashMap<[u8; 32], AccessToken>;

/// Authenticates the clients of a node. If it has no tokens, every client on loopback is an administrator of the tenant
/// `default`.
pub struct Authenticator {
    tokens_file: Option<PathBuf>,
    tokens: RwLock<AccessTokens>,
    /// Writes refused clients to the audit log.
    pub(crate) refusals: RefusalLog,
}

impl Authenticator {
    /// Reads the tokens file, if there is one.
    ///
    /// # Errors
    /// `Config` if it is wrong, or other users can access it.
    pub fn open(tokens_file: Option<&Path>) -> Result<Self> {
        let lines = tokens_file.map(read_tokens).transpose()?.unwrap_or_default();
        if let Some(path) = tokens_file {
            warn_of_plain_tokens(path, &lines);
            warn_of_unclear_lines(path, &lines);
        }
        let tokens = RwLock::new(index(lines));
        Ok(Self { tokens_file: tokens_file.map(Path::to_owned), tokens, refusals: RefusalLog::default() })
    }

    /// `auth.tokens_file`.
    pub fn tokens_file(&self) -> Option<&Path> {
        self.tokens_file.as_deref()
    }

    /// Reads the tokens file again. Returns whether the tokens have changed. After an error, the old ones stay.
    ///
    /// # Errors
    /// As [`Self::open`].
    pub fn reload(&self) -> Result<bool> {
        let Some(path) = &self.tokens_file else { return Ok(false) };
        let lines = read_tokens(path)?;
        let mut new = index(lines.clone());
        let mut tokens = self.tokens.write();
        let (before, mut kept) = (tokens.len(), 0);
        for (hash, old) in std::mem::take(&mut *tokens) {
            match new.get_mut(&hash) {
                Some(same) if (&same.tenant, same.role) == (&old.tenant, old.role) => {
                    // The connections of this token continue.
                    same.revoked = old.revoked;
                    kept += 1;
                }
                _ => old.revoked.cancel(),
            }
        }
        *tokens = new;
        let has_changed = (before, tokens.len()) != (kept, kept);
        if has_changed {
            warn_of_plain_tokens(path, &lines);
            warn_of_unclear_lines(path, &lines);
        }
        Ok(has_changed)
    }

    /// Whether any token belongs to this tenant.
    pub fn has_token_of(&self, tenant: &str) -> bool {
        self.tokens.read().values().any(|token| token.tenant == tenant)
    }

    /// Returns the identity of a client.
    ///
    /// # Errors
    /// `Denied` if the client needs a valid token and has none.
    pub fn identify(&self, via: Via, token: &str) -> Result<Identity> {
        let tokens = self.tokens.read();
        let operator = Identity { tenant: "default".into(), role: Role::Admin, token: None };
        match via {
            Via::Tcp(_) if tokens.is_empty() => return Ok(operator),
            // On the Unix socket, the kernel reports the user of the client, so a token is optional.
            Via::Unix { uid, .. } if token.is_empty() => {
                return Ok(if is_own_user(uid) { operator } else { Identity { role: Role::Write, ..operator } });
            }
            _ => {}
        }
        let hash = TokenHash::of(token.as_bytes());
        let AccessToken { tenant, role, revoked } = tokens.get(hash.as_bytes()).ok_or_else(unauthenticated)?;
        let token = TokenUse { hash, revoked: revoked.child_token() };
        Ok(Identity { tenant: tenant.clone(), role: *role, token: Some(token) })
    }
}

fn read_tokens(path: &Path) -> Result<Vec<(usize, TokenLine)>> {
    secrets::read(path, "auth.tokens_file", |bytes| parse_tokens(&secrets::decode(bytes)?))
}

/// Warns of lines that have a token instead of its hash.
fn warn_of_plain_tokens(path: &Path, lines: &[(usize, TokenLine)]) {
    let plain: Vec<_> = lines.iter().filter(|(_, token)| token.is_plain).map(|(number, _)| *number).collect();
    if !plain.is_empty() {
        tracing::warn!(
            lines = ?&plain[..plain.len().min(NAMED_LINES)],
            count = plain.len(),
            "lines of the tokens file have a token instead of its hash. If it is a hash, write sha256: before it. \
             Otherwise replace them, and clients keep their tokens: kvkeep token hash --file {}",
            path.display()
        );
    }
}

/// Warns of lines that are valid but could be meant otherwise.
fn warn_of_unclear_lines(path: &Path, lines: &[(usize, TokenLine)]) {
    let last: BTreeMap<_, _> = lines.iter().map(|(_, token)| (token.hash, (&token.tenant, token.role))).collect();
    let unclear = lines.iter().filter_map(|(line, token)| match token {
        _ if token.touches_comment => {
            Some((line, "the token ends before the `#`, which begins a comment: put a space there"))
        }
        _ if last[&token.hash] != (&token.tenant, token.role) => {
            Some((line, "a later line gives the same token another tenant or role, and wins: remove one of the two"))
        }
        _ => None,
    });
    unclear.take(NAMED_LINES).for_each(|(line, doubt)| tracing::warn!(path = %path.display(), line, "{doubt}"));
}

fn index(lines: Vec<(usize, TokenLine)>) -> AccessTokens {
    let token = |TokenLine { tenant, role, .. }| AccessToken { tenant, role, revoked: CancellationToken::new() };
    lines.into_iter().map(|(_, line)| (*line.hash.as_bytes(), token(line))).collect()
}
