//! Failures of commands, with their exit codes and advice.

use kvkeep_client::ErrorKind;
use kvkeep_core::ErrorKind as CoreKind;

use crate::probe;

/// Result of a command.
pub type Outcome<T = ()> = Result<T, Failure>;

/// A failure with a message for the user.
#[derive(Debug)]
pub struct Failure {
    /// Exit code of the program. 0: standard output was closed, for example by `head`, which is no failure.
    pub code: u8,
    /// Kind of the failure for JSON.
    pub kind: &'static str,
    pub message: String,
    /// Next step for the user.
    pub advice: Option<String>,
}

const FAILED: u8 = 1;
const USAGE: u8 = 2;
const UNREACHABLE: u8 = 3;
const DAMAGED: u8 = 4;

impl Failure {
    /// Creates a failure of a command.
    pub fn failed(message: impl Into<String>) -> Self {
        Self { code: FAILED, kind: "failed", message: message.into(), advice: None }
    }

    /// Creates a failure for a wrong command line.
    pub fn usage(message: impl Into<String>) -> Self {
        Self { code: USAGE, kind: "usage", ..Self::failed(message) }
    }

    /// Creates a failure for a check that found missing or corrupt data.
    pub fn damaged(message: impl Into<String>) -> Self {
        Self { code: DAMAGED, kind: "damaged", ..Self::failed(message) }
    }

    /// Replaces the reason of a failed connection if the server has another protocol, or none listens.
    pub async fn explain_connection(self, endpoint: &str) -> Self {
        // The first call is the same in all versions, so the server is another program, or a port with another protocol.
        let signs = ["grpc=Unimplemented", "HTTP/2 was not negotiated", "NoApplicationProtocol"];
        if signs.iter().any(|text| self.message.contains(text)) {
            let message = format!("{endpoint} is not the gRPC port of kvkeepd");
            return Self::unreachable(message).advise(probe::GRPC_PORT);
        }
        if self.code != UNREACHABLE && self.kind != CoreKind::Config.word() {
            return self;
        }
        match probe::explain(endpoint).await {
            Some((message, advice)) => Self { message, ..self }.advise(advice),
            None => self,
        }
    }

    /// Creates a failure for a server that does not answer.
    pub fn unreachable(message: impl Into<String>) -> Self {
        Self { code: UNREACHABLE, kind: "unreachable", ..Self::failed(message) }
    }

    /// Returns whether the server did not reply.
    pub fn is_unreachable(&self) -> bool {
        self.code == UNREACHABLE
    }

    /// Adds the next step for the user.
    #[must_use]
    pub fn advise(self, advice: impl Into<String>) -> Self {
        Self { advice: Some(advice.into()), ..self }
    }
}

/// Finds out why the certificate of a server is not valid for this client. Returns the reason and the next step. `error`: that of
/// gRPC, which has the one of rustls only as a text.
fn certificate_problem(error: &str) -> Option<(String, &'static str)> {
    let (_, cause) = error.split_once("invalid peer certificate: ")?;
    let (problem, next_step) = if cause.contains("certificate expired") {
        (
            "the certificate of the server has expired",
            "create a new one: docs/operation/security.md#certificates. The server uses it within seconds, without a restart",
        )
    } else if cause.contains("not valid yet") {
        ("the certificate of the server is not valid yet", "compare the clocks of this host and the server")
    } else if cause.contains("not valid for name") {
        (
            "the certificate of the server has other host names than the endpoint",
            "use one of its names in --endpoint, or create a certificate with this name: docs/operation/security.md#certificates",
        )
    } else if ["UnknownIssuer", "BadSignature"].iter().any(|text| cause.contains(text)) {
        (
            "the authority in --ca has not signed the certificate of the server",
            "name the file of the right authority with --ca (KVKEEP_CA)",
        )
    } else {
        ("the certificate of the server is not valid", "create a new one: docs/operation/security.md#certificates")
    };
    Some((format!("{problem} ({cause})"), next_step))
}

impl From<kvkeep_client::Error> for Failure {
    fn from(e: kvkeep_client::Error) -> Self {
        let grpc = e.context().find(|(name, _)| *name == "grpc");
        if let Some((message, next_step)) = grpc.and_then(|(_, error)| certificate_problem(error)) {
            return Self::unreachable(message).advise(next_step);
        }
        let (code, advice) = match e.kind() {
            ErrorKind::Unreachable if e.to_string().contains("no access to the Unix socket") => (
                UNREACHABLE,
                "run this command as the user of kvkeepd, or name the port of the server with --endpoint, if it has one",
            ),
            ErrorKind::Late => (
                UNREACHABLE,
                "the server is overloaded, or most nodes of its cluster do not answer: see `kvkeep cluster status`, and the log of the \
                 server. --timeout-ms waits longer",
            ),
            ErrorKind::Unreachable => (
                UNREACHABLE,
                "start a server (`kvkeep server --data-dir DIR`), or name another one with --endpoint (KVKEEP_ENDPOINT)",
            ),
            ErrorKind::Refused(CoreKind::Denied) => {
                let needed = e.context().find(|(name, _)| *name == "needed").map(|(_, role)| role);
                let (role, or) =
                    needed.map_or(("write", ", or admin for commands such as `status`"), |role| (role, ""));
                let advice = format!(
                    "set KVKEEP_TOKEN to a token with the role {role}{or}. On the host of the server, this creates one: kvkeep token \
                     create TENANT --role {role} --file TOKENS_FILE"
                );
                return Self { kind: e.kind().word(), ..Self::failed(e.to_string()) }.advise(advice);
            }
            ErrorKind::Refused(CoreKind::Config) => (USAGE, ""),
            ErrorKind::Version => (FAILED, "use the kvkeep that has the version of the server"),
            _ => (FAILED, ""),
        };
        let advice = Some(advice.to_owned()).filter(|advice| !advice.is_empty());
        Self { code, kind: e.kind().word(), message: e.to_string(), advice }
    }
}

impl From<kvkeep_core::Error> for Failure {
    fn from(e: kvkeep_core::Error) -> Self {
        kvkeep_client::Error::from(e).into()
    }
}

impl From<std::io::Error> for Failure {
    fn from(e: std::io::Error) -> Self {
        let code = if e.kind() == std::io::ErrorKind::BrokenPipe { 0 } else { FAILED };
        Self { code, kind: "io", ..Self::failed(e.to_string()) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_expired_certificate_has_another_next_step_than_a_wrong_name() {
        let problem = |cause: &str| certificate_problem(&format!("Unavailable: invalid peer certificate: {cause}"));
        let (expired, next_step) = problem("certificate expired: verification time 9 (UNIX)").unwrap();
        assert!(expired.contains("has expired") && next_step.contains("create a new one"), "{expired}: {next_step}");
        let (name, _) = problem("certificate not valid for name \"a\"; certificate is only valid for b").unwrap();
        assert!(name.contains("has other host names") && name.contains("only valid for b"), "{name}");
        assert_eq!(certificate_problem("Unavailable: tcp connect error"), None);
    }
}
