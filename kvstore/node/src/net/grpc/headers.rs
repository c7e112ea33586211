//! [`CallHeaders`]: what the metadata of a call says about its caller.

use std::time::Duration;

use kvkeep_core::{Error, ErrorKind, InstanceId, Result};
use kvkeep_proto::{INSTANCE_KEY, TENANT_KEY};
use percent_encoding::percent_decode;
use tonic::codegen::http::HeaderMap;
use tonic::codegen::http::header::{AUTHORIZATION, USER_AGENT};

use crate::clients::auth::bearer_token;

/// Headers that proxies add.
const PROXY_HEADERS: [&str; 3] = ["forwarded", "via", "x-real-ip"];
/// The beginnings of further ones.
const PROXY_PREFIXES: [&str; 3] = ["x-forwarded-", "x-envoy-", "l5d-"];
/// Stands for credentials that are not one bearer token. No valid token has a space.
const MALFORMED: &str = "malformed token";

/// The headers of a call.
#[derive(Clone, Copy)]
pub struct CallHeaders<'a>(pub &'a HeaderMap);

impl<'a> CallHeaders<'a> {
    /// Empty: the call has none.
    pub fn token(self) -> &'a str {
        let tokens =
            self.0.get_all(AUTHORIZATION).iter().map(|value| bearer_token(value.as_bytes()).unwrap_or(MALFORMED));
        tokens.reduce(|first, other| if first == other { first } else { MALFORMED }).unwrap_or_default()
    }

    pub fn instance(self) -> Result<Option<InstanceId>> {
        let Some(digits) = self.0.get(INSTANCE_KEY) else { return Ok(None) };
        let mut id = [0; 16];
        hex::decode_to_slice(digits, &mut id).map_err(|_| {
            Error::new(ErrorKind::InvalidArgument, "the metadata `kvkeep-instance` must be 32 hexadecimal digits")
                .with("characters", digits.len())
        })?;
        Ok(Some(InstanceId(id)))
    }

    /// Empty: the call acts for the tenant of its token.
    pub fn tenant(self) -> String {
        self.0
            .get(TENANT_KEY)
            .map(|name| percent_decode(name.as_bytes()).decode_utf8_lossy().into())
            .unwrap_or_default()
    }

    pub fn show_proxy(self) -> bool {
        let mut names = self.0.keys().map(|name| name.as_str());
        names.any(|name| PROXY_HEADERS.contains(&name) || PROXY_PREFIXES.iter().any(|prefix| name.starts_with(prefix)))
    }

    /// Whether they could come from an SDK, whose user agent is any name followed by its version of tonic.
    pub fn fit_sdk(self) -> bool {
        self.0.get(USER_AGENT).is_some_and(|agent| String::from_utf8_lossy(agent.as_bytes()).contains(" tonic/0.14."))
    }

    /// Whether they could come from the SDK of a release up to 0.4, which names its instance and its tenant only in a hello.
    pub fn fit_released_sdk(self) -> bool {
        self.fit_sdk() && !self.0.contains_key(INSTANCE_KEY)
    }

    /// The time until the deadline that the client has given to its gRPC library.
    pub fn timeout(self) -> Option<Duration> {
        let text = self.0.get("grpc-timeout")?.to_str().ok()?;
        let (count, unit) = text.split_at(text.len().checked_sub(1)?);
        let unit = match unit {
            "H" => Duration::from_secs(3600),
            "M" => Duration::from_secs(60),
            "S" => Duration::from_secs(1),
            "m" => Duration::from_millis(1),
            "u" => Duration::from_micros(1),
            "n" => Duration::from_nanos(1),
            _ => return None,
        };
        unit.checked_mul(count.parse().ok()?)
    }
}
