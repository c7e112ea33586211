//! Collects the parameters of a connection in libpq's order: from the address, then from its service, and then from the environment.

use std::collections::BTreeMap;
use std::os::unix::ffi::OsStringExt as _;

use anyhow::{Context as _, Result, bail, ensure};
use tokio_postgres::Config;

use self::Support::{Any, Driver, Only};
use super::{syntax, user_files};

enum Support {
    /// The gateway interprets it, or it has no effect on what the gateway does.
    Any,
    /// tokio-postgres interprets it.
    Driver,
    /// Other values are refused, because ignoring them would drop a protection or a feature that was asked for.
    Only(&'static [&'static str]),
}

/// libpq's keywords, and their environment variables.
const KEYWORDS: &[(&str, Option<&str>, Support)] = &[
    ("application_name", Some("PGAPPNAME"), Any),
    ("channel_binding", Some("PGCHANNELBINDING"), Driver),
    ("client_encoding", None, Any),
    ("connect_timeout", Some("PGCONNECT_TIMEOUT"), Driver),
    ("dbname", Some("PGDATABASE"), Driver),
    ("fallback_application_name", None, Any),
    ("gssdelegation", None, Any),
    ("gssencmode", Some("PGGSSENCMODE"), Only(&["disable", "prefer"])),
    ("gsslib", None, Any),
    ("host", Some("PGHOST"), Any),
    ("hostaddr", Some("PGHOSTADDR"), Any),
    ("keepalives", None, Driver),
    ("keepalives_count", None, Driver),
    ("keepalives_idle", None, Driver),
    ("keepalives_interval", None, Driver),
    // The driver's name for `keepalives_count`.
    ("keepalives_retries", None, Driver),
    ("krbsrvname", None, Any),
    ("load_balance_hosts", Some("PGLOADBALANCEHOSTS"), Only(&["disable", "random"])),
    ("max_protocol_version", None, Any),
    ("min_protocol_version", Some("PGMINPROTOCOLVERSION"), Only(&["3.0"])),
    ("options", Some("PGOPTIONS"), Driver),
    ("passfile", Some("PGPASSFILE"), Any),
    ("password", Some("PGPASSWORD"), Any),
    ("port", Some("PGPORT"), Any),
    ("replication", None, Only(&["0", "false", "no", "off"])),
    ("require_auth", Some("PGREQUIREAUTH"), Only(&[])),
    ("requirepeer", Some("PGREQUIREPEER"), Only(&[])),
    ("requiressl", Some("PGREQUIRESSL"), Only(&["0"])),
    ("service", Some("PGSERVICE"), Any),
    ("ssl_max_protocol_version", Some("PGSSLMAXPROTOCOLVERSION"), Only(&["TLSv1.2", "TLSv1.3"])),
    ("ssl_min_protocol_version", Some("PGSSLMINPROTOCOLVERSION"), Only(&["TLSv1", "TLSv1.1", "TLSv1.2", "TLSv1.3"])),
    ("sslcert", Some("PGSSLCERT"), Any),
    ("sslcertmode", Some("PGSSLCERTMODE"), Only(&["disable", "allow"])),
    ("sslcompression", None, Any),
    ("sslcrl", Some("PGSSLCRL"), Only(&[])),
    ("sslcrldir", Some("PGSSLCRLDIR"), Only(&[])),
    ("sslkey", Some("PGSSLKEY"), Any),
    ("sslmode", Some("PGSSLMODE"), Only(&["disable", "allow", "prefer", "require", "verify-ca", "verify-full"])),
    ("sslnegotiation", Some("PGSSLNEGOTIATION"), Driver),
    ("sslpassword", None, Only(&[])),
    ("sslrootcert", Some("PGSSLROOTCERT"), Any),
    ("sslsni", Some("PGSSLSNI"), Only(&["0", "1"])),
    (
        "target_session_attrs",
        Some("PGTARGETSESSIONATTRS"),
        Only(&["any", "read-write", "read-only", "primary", "standby"]),
    ),
    ("tcp_user_timeout", None, Driver),
    ("user", Some("PGUSER"), Driver),
];

pub fn is_keyword(word: &str) -> bool {
    KEYWORDS.iter().any(|(keyword, ..)| *keyword == word)
}

pub struct Parameters(BTreeMap<String, Vec<u8>>);

impl Parameters {
    pub fn collect(address: &str) -> Result<Self> {
        let pairs = syntax::split(address)?;
        if let Some(index) = pairs.iter().position(|(keyword, _)| !is_keyword(keyword)) {
            ensure!(
                index == 0 || !pairs[index - 1].0.ends_with("password"),
                "the parameter after the password is unknown. If it is part of the password, quote or percent-encode that"
            );
            bail!("the gateway does not know the parameter {}", pairs[index].0);
        }
        let mut this = Self(BTreeMap::new());
        pairs.into_iter().rev().try_for_each(|(keyword, value)| this.add(&keyword, value))?;
        this.add_variable("service", "PGSERVICE")?;
        if let Some(service) = this.get("service").map(str::to_owned) {
            user_files::read_service(&service, |keyword, value| this.add(keyword, value.into()))?;
        }
        for (keyword, variable, _) in KEYWORDS {
            variable.map_or(Ok(()), |variable| this.add_variable(keyword, variable))?;
        }
        Ok(this)
    }

    /// An empty value selects the default, even if a later source has another.
    pub fn bytes(&self, keyword: &str) -> Option<&[u8]> {
        self.0.get(keyword).map(Vec::as_slice).filter(|value| !value.is_empty())
    }

    pub fn get(&self, keyword: &str) -> Option<&str> {
        str::from_utf8(self.bytes(keyword)?).ok()
    }

    /// Returns what the driver interprets, which is the same for all hosts.
    pub fn driver_config(&self) -> Result<Config> {
        let keywords = KEYWORDS.iter().filter(|(.., support)| matches!(support, Driver));
        let text: String = keywords.filter_map(|(keyword, ..)| Some(for_driver(keyword, self.get(keyword)?))).collect();
        Ok(text.parse()?)
    }

    fn add_variable(&mut self, keyword: &str, variable: &'static str) -> Result<()> {
        std::env::var_os(variable).map_or(Ok(()), |value| self.add(keyword, value.into_vec()).context(variable))
    }

    /// The first value of a keyword stays.
    fn add(&mut self, keyword: &str, value: Vec<u8>) -> Result<()> {
        let known = KEYWORDS.iter().find(|(known, ..)| *known == keyword);
        let (.., support) = known.context("the gateway does not know this parameter")?;
        if self.0.contains_key(keyword) {
            return Ok(());
        }
        if keyword != "password" && !value.is_empty() {
            let text = str::from_utf8(&value).with_context(|| format!("{keyword} is not UTF-8"))?;
            match support {
                Any => {}
                Driver => {
                    ensure!(for_driver(keyword, text).parse::<Config>().is_ok(), "{keyword} has an invalid value")
                }
                Only([]) => bail!("the gateway does not support {keyword}: remove it"),
                Only(values) => ensure!(
                    values.contains(&text),
                    "the gateway supports only these values of {keyword}: {}",
                    values.join(", ")
                ),
            }
        }
        self.0.insert(keyword.to_owned(), value);
        Ok(())
    }
}

fn for_driver(keyword: &str, value: &str) -> String {
    let keyword = if keyword == "keepalives_count" { "keepalives_retries" } else { keyword };
    format!("{keyword}='{}' ", value.replace('\\', "\\\\").replace('\'', "\\'"))
}
