//! [`Callers`]: who has used a connection. gRPC libraries and proxies send the calls of several clients over one.

use std::collections::BTreeMap;

use kvkeep_core::access::TokenHash;
use parking_lot::Mutex;
use tokio_util::sync::CancellationToken;

/// The token of a client.
#[derive(Clone, Debug)]
pub struct TokenUse {
    /// The hash of the token.
    pub hash: TokenHash,
    /// Cancelled when the token is removed, or gets another tenant or role.
    pub revoked: CancellationToken,
}

/// What the calls on a connection have revealed about who shares it. Refused calls count too.
#[derive(Clone, Copy, Debug, Default)]
pub struct SeenCallers {
    /// The first token.
    pub token: Option<TokenHash>,
    /// A call had another one.
    pub has_other_token: bool,
    /// A call had a header that proxies add.
    pub has_proxy: bool,
    /// A hello came from a client that names its instance in each call, and so needs to inherit nothing.
    pub has_named_hello: bool,
    /// The hello had its token only in its message, so calls with that token in their metadata come from another client.
    pub has_inheriting_hello: bool,
}

impl SeenCallers {
    /// Whether a call without a token may come from somebody other than the client that has said hello.
    pub fn may_be_stranger(self) -> bool {
        self.has_other_token || self.has_proxy || self.has_named_hello
    }
}

/// The callers on one connection.
#[derive(Default)]
pub struct Callers {
    seen: Mutex<SeenCallers>,
    /// The revocations of the accepted tokens. The key `None` stands for clients that need no token.
    accepted: Mutex<BTreeMap<Option<TokenHash>, CancellationToken>>,
    /// Cancelled by the first accepted caller.
    first_accepted: CancellationToken,
}

impl Callers {
    /// What is known so far.
    pub fn seen(&self) -> SeenCallers {
        *self.seen.lock()
    }

    /// Notes the token of a call, which is empty if there is none.
    pub fn note_token(&self, token: &str) {
        if !token.is_empty() {
            let hash = TokenHash::of(token.as_bytes());
            let mut seen = self.seen.lock();
            seen.has_other_token |= *seen.token.get_or_insert(hash) != hash;
        }
    }

    /// Notes anything else.
    pub fn note(&self, change: impl FnOnce(&mut SeenCallers)) {
        change(&mut self.seen.lock());
    }

    /// Notes that a caller has authenticated.
    pub fn accept(&self, token: Option<&TokenUse>) {
        let hash = token.map(|token| token.hash);
        let mut accepted = self.accepted.lock();
        if accepted.get(&hash).is_none_or(CancellationToken::is_cancelled) {
            accepted.retain(|_, revoked| !revoked.is_cancelled());
            accepted.insert(hash, token.map(|token| token.revoked.clone()).unwrap_or_default());
            self.first_accepted.cancel();
        }
    }

    /// Whether any caller has authenticated.
    pub fn has_accepted(&self) -> bool {
        self.first_accepted.is_cancelled()
    }

    /// Waits until [`Self::has_accepted`].
    pub async fn first_accepted(&self) {
        self.first_accepted.cancelled().await;
    }

    /// Returns the future revocation of one of the callers. `None`: all of them are revoked.
    pub fn any_valid(&self) -> Option<CancellationToken> {
        self.accepted.lock().values().find(|revoked| !revoked.is_cancelled()).cloned()
    }
}
