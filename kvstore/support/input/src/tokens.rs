//! The tokens file, with a line `tenant sha256:HEX [role]` for each token. It has the hash of the token instead of the token, so
//! that a copy of the file gives nobody access.

use std::fmt;

use kvkeep_core::access::TokenHash;
use kvkeep_core::{Error, ErrorKind, Result, Role};

use crate::secrets::{self, SEPARATORS};

/// Length of the shortest token, in bytes.
const MIN_TOKEN_BYTES: usize = 16;
/// Length of the longest token, in bytes.
const MAX_TOKEN_BYTES: usize = 1024;
/// Length of the longest name of a tenant in a tokens file, in bytes.
const MAX_TENANT_BYTES: usize = 64;
/// Maximum number of tokens in a file.
const MAX_TOKENS: usize = 65_536;
/// Precedes the hash of a token in a tokens file.
const HASH_PREFIX: &str = "sha256:";

/// A token in a tokens file. Its text ([`fmt::Display`]) is a line with the hash.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TokenLine {
    /// The tenant of the token.
    pub tenant: String,
    /// The hash of the token.
    pub hash: TokenHash,
    /// The rights of the token.
    pub role: Role,
    /// The line has the token instead of its hash, as in files of version 0.2.
    pub is_plain: bool,
    /// A `#` follows such a token without a space. It begins a comment, but may have been meant as a part of the token.
    pub touches_comment: bool,
}

impl fmt::Display for TokenLine {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} {HASH_PREFIX}{} {}", self.tenant, self.hash, self.role)
    }
}

impl TokenLine {
    /// Creates the line of a token.
    ///
    /// # Errors
    /// `Config` if the name of the tenant or the token cannot be in a tokens file.
    pub fn new(tenant: &str, token: &str, role: Role) -> Result<Self> {
        secrets::check_visible(tenant)?;
        match Self::parse(&format!("{tenant} {token} {role}")) {
            Ok(Some(line)) if line.tenant == tenant && line.hash == TokenHash::of(token.as_bytes()) => {
                Ok(Self { is_plain: false, ..line })
            }
            _ => Err(bad(
                "the name of a tenant has 1 to 64 bytes, no spaces and no `#`, and neither quotes nor a separator at its ends",
            )),
        }
    }

    /// Reads one line. `None`: it is empty, a comment, or the header of a table.
    fn parse(line: &str) -> Result<Option<Self>> {
        let content = secrets::without_comment(line)?;
        let words: Vec<_> = content.split_whitespace().collect();
        // Tenants and plain tokens can contain commas and quotes, so spaces alone separate the fields wherever that gives a valid line.
        let is_spaced = matches!(words[..], [tenant, token, ..]
            if bare_tenant(tenant) == tenant && secrets::fields(token).all(|field| field == token || hash_digits(field).is_none()));
        let mut token = match Self::from_fields(&words) {
            Ok(token) if is_spaced => token,
            _ => Self::from_fields(&secrets::fields(content).collect::<Vec<_>>())?,
        };
        if let Some(token) = token.as_mut().filter(|token| token.is_plain) {
            token.touches_comment = words.len() <= 2 && line.contains(&format!("{content}#"));
        }
        Ok(token)
    }

    fn from_fields(fields: &[&str]) -> Result<Option<Self>> {
        let is = |field: &str, word: &str| field.eq_ignore_ascii_case(word);
        let (tenant, token, role) = match *fields {
            [] => return Ok(None),
            [tenant, token, ..] if is(tenant, "tenant") && (is(token, "token") || is(token, "hash")) => {
                return Ok(None);
            }
            [tenant, token] if hash_digits(tenant).is_none() => (tenant, token, Role::Write.word()),
            [tenant, token, role] if hash_digits(tenant).is_none() && hash_digits(role).is_none() => {
                (tenant, token, role)
            }
            _ => {
                return Err(bad(
                    "a line of the tokens file must be `tenant sha256:HEX [role]`, with no space in the tenant and `#` before a \
                     comment: `kvkeep token create` makes one",
                ));
            }
        };
        let tenant = bare_tenant(tenant);
        if !(1..=MAX_TENANT_BYTES).contains(&tenant.len()) {
            return Err(bad("the name of a tenant must have 1 to 64 bytes").with("bytes", tenant.len()));
        }
        let digits = hash_digits(token);
        let hash = match digits {
            Some(digits) => TokenHash::from_hex(digits).ok_or_else(|| {
                bad("`sha256:` must be followed by 64 hexadecimal digits, without a space").with("bytes", digits.len())
            })?,
            None if (MIN_TOKEN_BYTES..=MAX_TOKEN_BYTES).contains(&token.len()) => TokenHash::of(token.as_bytes()),
            None => {
                return Err(bad(
                    "the second field must be `sha256:HEX`, or a token of 16 to 1024 bytes without `#`: `kvkeep token create` \
                     makes a line",
                ));
            }
        };
        let role = Role::from_word(&role.to_ascii_lowercase())
            .ok_or_else(|| bad("the role of a token must be `read`, `write`, `admin` or `metrics`"))?;
        Ok(Some(Self { tenant: tenant.to_owned(), hash, role, is_plain: digits.is_none(), touches_comment: false }))
    }
}

fn bad(message: &'static str) -> Error {
    Error::new(ErrorKind::Config, message)
}

/// Removes what people write around a name: `"acme"`, `acme,` and `acme:`.
fn bare_tenant(field: &str) -> &str {
    secrets::unquoted(field.trim_end_matches(':').trim_matches(SEPARATORS))
}

/// Returns what follows the prefix if a field is meant as a hash. `SHA256:` with other text can be a token, such as a fingerprint.
fn hash_digits(field: &str) -> Option<&str> {
    field.strip_prefix(HASH_PREFIX).or_else(|| {
        let (name, digits) = field.split_once([':', '='])?;
        let is_hash =
            name.replace('-', "").eq_ignore_ascii_case("sha256") && digits.bytes().all(|b| b.is_ascii_hexdigit());
        is_hash.then_some(digits)
    })
}

/// Reads the text of a tokens file. Returns the number of each line, from 1 on, and its token.
///
/// # Errors
/// `Config` with the number of the first wrong line, or if there are no tokens or more than 65,536. It never has a token.
pub fn parse_tokens(text: &str) -> Result<Vec<(usize, TokenLine)>> {
    let mut tokens = Vec::new();
    for (number, line) in (1..).zip(text.lines()) {
        let token = TokenLine::parse(line).map_err(|e| e.with("line", number))?;
        tokens.extend(token.map(|token| (number, token)));
        if tokens.len() > MAX_TOKENS {
            return Err(bad("the tokens file has more than 65536 tokens"));
        }
    }
    if tokens.is_empty() {
        return Err(bad("the tokens file has no token: `kvkeep token create TENANT --file FILE` adds one"));
    }
    Ok(tokens)
}

#[cfg(test)]
mod tests {
    use super::*;

    const TOKEN: &str = "0123456789abcdef";

    fn only(text: &str) -> TokenLine {
        let mut tokens = parse_tokens(text).unwrap_or_else(|e| panic!("{text}: {e}"));
        assert_eq!(tokens.len(), 1, "{text}");
        tokens.remove(0).1
    }

    #[test]
    fn a_line_is_read_as_it_was_written_and_hides_the_token() {
        for role in Role::ALL {
            let line = TokenLine::new("acme", TOKEN, *role).unwrap();
            assert_eq!(only(&format!("{line} # of engine 7")), line);
            assert!(!format!("{line} {line:?}").contains(TOKEN));
        }
        // The first digits of this hash are those of `printf 0123456789abcdef | sha256sum`.
        assert_eq!(TokenLine::new("acme", TOKEN, Role::Read).unwrap().hash.id(), "9f9f5111");
    }

    #[test]
    fn ordinary_forms_give_the_same_tenant_token_and_role() {
        let clean = TokenLine::new("acme", TOKEN, Role::Write).unwrap();
        for form in [
            "\u{feff}acme sha256:hex write",
            "acme, sha256:hex",
            "acme SHA256:HEX Write  ",
            "acme\tSHA-256:hex\twrite\r\n",
            "acme,sha256:hex,write",
            "Tenant;Token;Role\nacme;sha256:hex;\n;;",
            "acme sha256:hex, write#ours",
            "acme: sha256:hex",
            "acme \"sha256:hex\"",
            "\"acme\",\"sha256:hex\",\"write\"",
            "| acme | sha256:hex | write |",
            "acme\u{a0}sha256:hex # \u{200b}",
            "acme, token, write",
            "acme;token",
        ] {
            let hex = clean.hash.to_string();
            let line = only(&form.replace("hex", &hex).replace("HEX", &hex.to_uppercase()).replace("token", TOKEN));
            assert_eq!(line, TokenLine { is_plain: form.contains("token"), ..clean.clone() }, "{form}");
        }
    }

    #[test]
    fn lines_of_version_0_2_have_the_same_rights_as_before() {
        let tokens = parse_tokens(&format!("# ours\nacme {TOKEN}\n\nops {TOKEN}0 admin # root\n")).unwrap();
        let found: Vec<_> = tokens.iter().map(|(n, t)| (*n, t.tenant.as_str(), t.role, t.is_plain)).collect();
        assert_eq!(found, [(2, "acme", Role::Write, true), (4, "ops", Role::Admin, true)]);
        assert_eq!(tokens[0].1.hash, TokenHash::of(TOKEN.as_bytes()));
        for token in ["0123456789abcdef,admin", "0123456789abcdef;", "\"0123456789abcdef\"", "SHA256:uNiVztksCsDhcc0u9"]
        {
            for tenant in ["acme,inc", "jones'", "می\u{200c}خواهم"] {
                let line = only(&format!("{tenant} {token}"));
                assert_eq!(
                    (&*line.tenant, line.hash, line.role),
                    (tenant, TokenHash::of(token.as_bytes()), Role::Write)
                );
            }
        }
        let cut = only(&format!("acme {TOKEN}#more admin"));
        assert_eq!((cut.hash, cut.role, cut.touches_comment), (TokenHash::of(TOKEN.as_bytes()), Role::Write, true));
    }

    #[test]
    fn a_wrong_line_is_named_with_its_cause_and_its_token_is_not() {
        let hash = format!("sha256:{}", "a".repeat(64));
        for (line, cause) in [
            ("acme".to_owned(), "must be `tenant"),
            ("acme short#and-a-comment".to_owned(), "without `#`"),
            (format!("acme sha256:{TOKEN}"), "64 hexadecimal"),
            (format!("acme SHA256:{TOKEN}"), "64 hexadecimal"),
            (format!("acme sha256: {TOKEN}"), "without a space"),
            ("acme sha256:é".to_owned(), "64 hexadecimal"),
            (format!("acme {TOKEN} root"), "the role"),
            (format!("acme {TOKEN} admin more"), "must be `tenant"),
            (format!("Acme Corp,{hash}"), "no space in the tenant"),
            (format!("{hash} acme"), "must be `tenant"),
            (format!("ac\u{200b}me {TOKEN}"), "U+200B"),
            (format!("acme\u{200d} {TOKEN}"), "U+200D"),
            (format!("acme {TOKEN}\x1b[0m"), "U+001B"),
        ] {
            let error = parse_tokens(&format!("# ours\n{line}")).unwrap_err().to_string();
            assert!(error.contains(cause) && error.contains("line=2") && !error.contains(TOKEN), "{line}: {error}");
        }
        assert!(parse_tokens("").unwrap_err().to_string().contains("has no token"));
        for tenant in ["a b", "#a", "", "a,", "a\u{200b}", &"a".repeat(65)] {
            TokenLine::new(tenant, TOKEN, Role::Read).unwrap_err();
        }
    }
}
