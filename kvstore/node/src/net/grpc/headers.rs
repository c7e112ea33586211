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
/// An SDK's user agent is any name, to which tonic appends its version. All SDKs up to 0.4 are built on this one, so it never changes.
const TONIC_OF_OLD_SDKS: &str = " tonic/0.14.";
/// The versions of tonic in all SDKs, including the one in this workspace. An upgrade of tonic adds an entry and removes none.
const TONIC_OF_ALL_SDKS: &[&str] = &[TONIC_OF_OLD_SDKS];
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

    /// Whether they could come from an SDK of any release. This decides only whether a stream of events ends with an error.
    pub fn fit_sdk(self) -> bool {
        TONIC_OF_ALL_SDKS.iter().any(|version| self.has_in_user_agent(version))
    }

    /// Whether they could come from the SDK of a release up to 0.4, which names its instance and its tenant only in a hello. Later
    /// SDKs name their instance in every call, so their version of tonic does not matter here.
    pub fn fit_released_sdk(self) -> bool {
        self.has_in_user_agent(TONIC_OF_OLD_SDKS) && !self.0.contains_key(INSTANCE_KEY)
    }

    fn has_in_user_agent(self, text: &str) -> bool {
        self.0.get(USER_AGENT).is_some_and(|agent| String::from_utf8_lossy(agent.as_bytes()).contains(text))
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

#[cfg(test)]
mod tests {
    use std::convert::Infallible;

    use hyper::server::conn::http2;
    use hyper::service::service_fn;
    use hyper::{Request, Response};
    use hyper_util::rt::{TokioExecutor, TokioIo};
    use kvkeep_client::{Call, Client, ClientConfig};
    use tokio::net::TcpListener;

    use super::*;

    #[test]
    fn released_sdks_are_recognized_by_their_user_agent_and_instance() {
        // The user agent, whether the call names an instance, and the results of `fit_sdk` and `fit_released_sdk`.
        let cases = [
            (Some("kvkeepctl/0.4.0 tonic/0.14.2"), false, true, true),
            (Some("vllm tier tonic/0.14.9"), false, true, true),
            (Some("kvkeep-python/0.5.0 tonic/0.14.9"), true, true, false),
            // A stock client of tonic that sets no name.
            (Some("tonic/0.14.9"), false, false, false),
            (Some("my-router tonic/0.13.1"), false, false, false),
            (Some("grpc-go/1.70.0"), true, false, false),
            (None, false, false, false),
        ];
        for (agent, names_instance, is_sdk, is_old_sdk) in cases {
            let mut map = HeaderMap::new();
            if let Some(agent) = agent {
                map.insert(USER_AGENT, agent.parse().unwrap());
            }
            if names_instance {
                map.insert(INSTANCE_KEY, "00".repeat(16).parse().unwrap());
            }
            assert_eq!(CallHeaders(&map).fit_sdk(), is_sdk, "{agent:?}");
            assert_eq!(CallHeaders(&map).fit_released_sdk(), is_old_sdk, "{agent:?}");
        }
    }

    /// Returns the headers that the SDK of this workspace really sends.
    async fn headers_of_own_sdk() -> HeaderMap {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let config = ClientConfig { endpoint: listener.local_addr().unwrap().to_string(), ..ClientConfig::default() };
        let (sender, mut received) = tokio::sync::mpsc::unbounded_channel();
        let record = service_fn(move |request: Request<_>| {
            sender.send(request.headers().clone()).unwrap();
            std::future::pending::<Result<Response<tonic::body::Body>, Infallible>>()
        });
        tokio::spawn(async move {
            let (socket, _) = listener.accept().await.unwrap();
            http2::Builder::new(TokioExecutor::new()).serve_connection(TokioIo::new(socket), record).await
        });
        let client = Client::lazy(config).unwrap();
        let call = Call::default().within(Duration::from_secs(60));
        tokio::select! {
            headers = received.recv() => headers.unwrap(),
            ended = client.stats(&call) => panic!("the call has ended before it arrived: {ended:?}"),
        }
    }

    #[tokio::test]
    async fn the_sdk_of_this_workspace_is_recognized_with_its_version_of_tonic() {
        let map = headers_of_own_sdk().await;
        assert!(
            CallHeaders(&map).fit_sdk(),
            "add the version of tonic in {:?} to TONIC_OF_ALL_SDKS. Released servers do not know it and end this SDK's event streams \
             with `unavailable`, so the SDK must also take that for a normal end",
            map.get(USER_AGENT)
        );
        assert!(!CallHeaders(&map).fit_released_sdk(), "the SDK must name its instance in every call");
    }
}
