//! Why the server's events cannot be followed at the moment.

use kvkeep_client as sdk;

pub(super) enum Interruption {
    /// The server is unreachable, which the connector logs, or a namespace was closed.
    Lost,
    Refused(sdk::Error),
}

impl From<sdk::Error> for Interruption {
    fn from(error: sdk::Error) -> Self {
        if error.is_unreachable() { Self::Lost } else { Self::Refused(error) }
    }
}
