//! Which web pages may use the gateway. Any page can make its visitor's browser send requests to loopback.

use std::net::IpAddr;

use axum::http::header::{
    ACCESS_CONTROL_ALLOW_CREDENTIALS, ACCESS_CONTROL_ALLOW_HEADERS, ACCESS_CONTROL_ALLOW_METHODS,
    ACCESS_CONTROL_ALLOW_ORIGIN, ACCESS_CONTROL_EXPOSE_HEADERS, ACCESS_CONTROL_MAX_AGE, ACCESS_CONTROL_REQUEST_HEADERS,
    ACCESS_CONTROL_REQUEST_METHOD, HOST, ORIGIN,
};
use axum::http::{HeaderMap, HeaderValue, StatusCode, Uri};
use reqwest::Url;

use crate::error::{ApiError, Result, quoted};

const ANY: &str = "*";

#[derive(Clone, Debug, clap::Args)]
#[command(next_help_heading = "Browsers")]
pub struct Origins {
    /// Let pages of this origin use the gateway, such as `https://chat.example.com`, or * for all. Those on loopback always may
    #[arg(long, value_name = "ORIGIN", value_delimiter = ',', value_parser = origin)]
    allow_origin: Vec<String>,
    /// Answer under this name, such as host.docker.internal, or * for all. With keys or tokens, every name works
    #[arg(long, value_name = "NAME", value_delimiter = ',', value_parser = host)]
    allow_host: Vec<String>,
}

impl Origins {
    /// For a gateway without keys. A foreign page shows in `Origin`, or in `Host` if its own name resolves to loopback.
    pub fn check(&self, request: &HeaderMap, is_page: bool) -> Result<()> {
        let host = request.get(HOST);
        if let Some(host) = host.filter(|host| !is_loopback(host) && !lists(&self.allow_host, host_of(host).as_bytes()))
        {
            return Err(refusal("host", host));
        }
        let is_own = |origin: &HeaderValue| {
            let authority = origin.to_str().ok().and_then(|origin| origin.split_once("://"));
            authority.zip(host).is_some_and(|((_, authority), host)| host == authority)
        };
        let has = |name, wanted: &str| request.get(name).is_some_and(|value| value == wanted);
        match request.get(ORIGIN) {
            Some(origin) if !self.allows(origin) && !is_own(origin) => Err(refusal("origin", origin)),
            // Images, frames and links come without an origin. They may lead only to the web UI.
            None if has("sec-fetch-site", "cross-site") && !has("sec-fetch-mode", "cors") && !is_page => {
                let message = "The gateway serves pages of other sites only through CORS.";
                Err(ApiError::new(StatusCode::FORBIDDEN, "permission_denied", message))
            }
            _ => Ok(()),
        }
    }

    /// Returns the headers of CORS for the reply, also to a preflight.
    pub fn grant(&self, request: &HeaderMap) -> Result<HeaderMap> {
        let Some(origin) = request.get(ORIGIN) else { return Ok(HeaderMap::new()) };
        if !self.allows(origin) {
            return Err(refusal("origin", origin));
        }
        let fixed = |text| Some(HeaderValue::from_static(text));
        let granted = [
            (ACCESS_CONTROL_ALLOW_ORIGIN, Some(origin.clone())),
            (ACCESS_CONTROL_ALLOW_CREDENTIALS, fixed("true")),
            (ACCESS_CONTROL_EXPOSE_HEADERS, fixed("*, x-request-id, request-id, retry-after")),
            (ACCESS_CONTROL_MAX_AGE, fixed("600")),
            (ACCESS_CONTROL_ALLOW_METHODS, request.get(ACCESS_CONTROL_REQUEST_METHOD).cloned()),
            (ACCESS_CONTROL_ALLOW_HEADERS, request.get(ACCESS_CONTROL_REQUEST_HEADERS).cloned()),
        ];
        Ok(granted.into_iter().filter_map(|(name, value)| Some((name, value?))).collect())
    }

    fn allows(&self, origin: &HeaderValue) -> bool {
        is_loopback(origin) || lists(&self.allow_origin, origin.as_bytes())
    }
}

fn lists(allowed: &[String], value: &[u8]) -> bool {
    allowed.iter().any(|each| each == ANY || each.as_bytes().eq_ignore_ascii_case(value))
}

fn host_of(value: &HeaderValue) -> String {
    Uri::try_from(value.as_bytes()).unwrap_or_default().host().unwrap_or_default().to_owned()
}

fn is_loopback(value: &HeaderValue) -> bool {
    let host = host_of(value);
    host.eq_ignore_ascii_case("localhost")
        || host.trim_matches(['[', ']']).parse::<IpAddr>().is_ok_and(|address| address.is_loopback())
}

fn refusal(what: &str, value: &HeaderValue) -> ApiError {
    let value = quoted(&String::from_utf8_lossy(value.as_bytes()));
    let message = format!("The gateway does not accept the {what} {value}. If you trust it, pass --allow-{what}.");
    ApiError::new(StatusCode::FORBIDDEN, "permission_denied", message)
}

/// Spells an origin as browsers do.
fn origin(text: &str) -> Result<String, &'static str> {
    match text.trim() {
        text @ (ANY | "null" | "file://") => Ok(text.to_owned()),
        text => bare_url(text)
            .map(|url| url.as_str().trim_end_matches('/').to_owned())
            .ok_or("write one origin with its scheme and without a path, such as https://chat.example.com"),
    }
}

fn host(text: &str) -> Result<String, &'static str> {
    match text.trim() {
        ANY => Ok(ANY.to_owned()),
        text => bare_url(&format!("http://{text}"))
            .and_then(|url| url.host_str().map(str::to_owned))
            .ok_or("write one name without a scheme, such as host.docker.internal"),
    }
}

fn bare_url(text: &str) -> Option<Url> {
    Url::parse(text).ok().filter(|url| url.has_host() && url.path().len() <= 1 && !text.contains(['*', '?', '#', '@']))
}
