//! Splits an address, which is a URL or a list of `keyword=value`, into its parameters.

use anyhow::{Context as _, Result, bail, ensure};
use percent_encoding::percent_decode_str;
use tokio_postgres::Config;
use tokio_postgres::config::Host;

/// Keywords and their values, of which the last one counts. A password need not be UTF-8.
pub type Pairs = Vec<(String, Vec<u8>)>;

const FORMS: &str = "write it as postgres://USER@HOST:5432/NAME, or as host=HOST dbname=NAME with single quotes around a value that has spaces";

pub fn split(text: &str) -> Result<Pairs> {
    let url = text.strip_prefix("postgres://").or_else(|| text.strip_prefix("postgresql://"));
    let mut pairs = url.map_or_else(|| split_keywords(text), split_url)?;
    if ["host", "hostaddr"].iter().any(|name| pairs.iter().filter(|(keyword, _)| keyword == name).count() > 1) {
        pairs.extend(repeated_hosts(text).unwrap_or_default());
    }
    Ok(pairs)
}

fn split_keywords(text: &str) -> Result<Pairs> {
    let mut pairs = Pairs::new();
    let mut rest = text;
    while !rest.is_empty() {
        let (keyword, after) = rest.split_once('=').context(FORMS)?;
        let keyword = keyword.trim_end();
        ensure!(is_word(keyword), FORMS);
        let after = after.trim_start();
        let quoted = after.strip_prefix('\'');
        let mut characters = quoted.unwrap_or(after).chars();
        let mut value = String::new();
        loop {
            match characters.next() {
                None if quoted.is_some() => bail!("a value lacks its closing quote"),
                None => break,
                Some('\'') if quoted.is_some() => break,
                Some(space) if quoted.is_none() && space.is_whitespace() => break,
                Some('\\') => value.extend(characters.next()),
                Some(other) => value.push(other),
            }
        }
        pairs.push((keyword.to_owned(), value.into()));
        rest = characters.as_str().trim_start();
    }
    Ok(pairs)
}

fn split_url(url: &str) -> Result<Pairs> {
    let (credentials, rest) = url.split_once('@').filter(|(start, _)| are_credentials(start)).unwrap_or(("", url));
    let (user, password) = credentials.split_once(':').unwrap_or((credentials, ""));
    let (place, query) = rest.split_once('?').unwrap_or((rest, ""));
    ensure!(
        credentials.is_empty() || !place.contains('@'),
        "it has several @: write those within a password or a name as %40"
    );
    let (servers, name) = place.split_once('/').unwrap_or((place, ""));
    let (hosts, ports): (Vec<_>, Vec<_>) = servers.split(',').map(split_server).collect::<Result<_>>()?;
    let mut pairs = Pairs::new();
    for (keyword, value) in [
        ("password", password),
        ("user", user),
        ("host", &hosts.join(",")),
        ("port", &ports.join(",")),
        ("dbname", name),
    ] {
        if !value.is_empty() {
            pairs.push((keyword.to_owned(), percent_decode_str(value).collect()));
        }
    }
    for pair in query.split_terminator('&') {
        let pair = if pair == "ssl=true" { "sslmode=require" } else { pair };
        let (keyword, value) = pair.split_once('=').unwrap_or_default();
        let keyword = percent_decode_str(keyword).decode_utf8_lossy();
        ensure!(is_word(&keyword), "write the parameters after ? as NAME=VALUE, with & between them");
        pairs.push((keyword.into_owned(), percent_decode_str(value).collect()));
    }
    Ok(pairs)
}

/// Decides on the text before the first `@`. libpq stops looking at a slash, but releases have accepted one within a password.
fn are_credentials(text: &str) -> bool {
    let Some((start, rest)) = text.split_once('/') else { return true };
    let is_server = |server| split_server(server).is_ok_and(|(_, port)| port.bytes().all(|byte| byte.is_ascii_digit()));
    let is_in_query =
        start.split(',').all(is_server) && rest.split_once('?').is_some_and(|(_, query)| query.contains('='));
    start.split('?').next().is_some_and(|start| start.contains(':')) && !is_in_query
}

fn split_server(server: &str) -> Result<(&str, &str)> {
    let Some(bracketed) = server.strip_prefix('[') else { return Ok(server.split_once(':').unwrap_or((server, ""))) };
    let parts = bracketed.split_once("]:").or_else(|| bracketed.strip_suffix(']').zip(Some("")));
    parts.filter(|(host, _)| !host.is_empty()).context("write an IPv6 address as [::1] or [::1]:5432")
}

fn is_word(text: &str) -> bool {
    !text.is_empty() && text.chars().all(|c| c.is_ascii_alphanumeric() || "_-".contains(c))
}

/// Where libpq keeps the last of several `host`, releases have tried them all. Returns that list, if the address worked with them.
fn repeated_hosts(text: &str) -> Option<Pairs> {
    let config: Config = text.replace("sslmode=verify-full", "sslmode=require").parse().ok()?;
    let name = |host: &Host| match host {
        Host::Tcp(name) => name.clone(),
        Host::Unix(path) => path.display().to_string(),
    };
    let hosts: Vec<_> = config.get_hosts().iter().map(name).collect();
    let addresses: Vec<_> = config.get_hostaddrs().iter().map(ToString::to_string).collect();
    let ports: Vec<_> = config.get_ports().iter().map(ToString::to_string).collect();
    let fits = ports.len() < 2 || ports.len() == hosts.len().max(addresses.len());
    let lists =
        [("host", hosts), ("hostaddr", addresses), ("port", ports)].into_iter().filter(|(_, list)| !list.is_empty());
    fits.then(|| lists.map(|(keyword, list)| (keyword.to_owned(), list.join(",").into())).collect())
}
