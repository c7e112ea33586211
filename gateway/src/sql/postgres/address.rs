//! Connects to the first suitable one of an address's servers.

use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context as _, Result, anyhow, ensure};
use rand::seq::SliceRandom as _;
use tokio::runtime::Handle;
use tokio::time::timeout;
use tokio_postgres::config::SslMode;
use tokio_postgres::error::SqlState;
use tokio_postgres::{Config, NoTls};

use super::client::{APPLICATION_NAME, PostgresClient, cause};
use super::parameters::Parameters;
use super::{tls, user_files};
use crate::error::ApiError;
use crate::sql::connection::{Sql, unavailable};

const DEFAULT_PORT: u16 = 5432;
/// Where the packages of Linux distributions put the server's socket.
const SOCKET_FOLDER: &str = "/var/run/postgresql";
/// The limits for reaching a host and for logging in, unless the address has a `connect_timeout`.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
const LOGIN_TIMEOUT: Duration = Duration::from_secs(60);
/// The driver's errors differ only in their texts.
const NO_TLS: &str = "server does not support TLS";

pub struct PostgresAddress {
    parameters: Parameters,
    common: Config,
    servers: Vec<PostgresServer>,
    login_timeout: Duration,
}

struct PostgresServer {
    /// A name, an IP address, or the folder of a socket.
    host: String,
    /// Replaces the lookup of `host`.
    ip: Option<IpAddr>,
    port: u16,
}

impl PostgresAddress {
    pub fn parse(text: &str) -> Result<Self> {
        let parameters = Parameters::collect(text)?;
        let mut common = parameters.driver_config()?;
        if common.get_user().is_none() {
            common.user(whoami::username().ok().context("this process has no user name: set user, or PGUSER")?);
        }
        let limit = common.get_connect_timeout().copied();
        common.connect_timeout(limit.unwrap_or(CONNECT_TIMEOUT)).application_name(APPLICATION_NAME);
        Ok(Self {
            servers: PostgresServer::list(&parameters)?,
            parameters,
            common,
            login_timeout: limit.unwrap_or(LOGIN_TIMEOUT),
        })
    }

    pub fn connect(&self) -> Result<Box<dyn Sql>, ApiError> {
        let mut failures = Vec::new();
        for (index, server) in self.in_order(self.servers.iter().enumerate()) {
            match Handle::current().block_on(self.connect_to(server)) {
                Ok(client) => return Ok(Box::new(client)),
                Err(error) if self.servers.len() > 1 => failures.push(format!("host {}: {error:#}", index + 1)),
                Err(error) => failures.push(format!("{error:#}")),
            }
        }
        Err(unavailable(failures.join("; ")))
    }

    fn in_order<T>(&self, candidates: impl Iterator<Item = T>) -> Vec<T> {
        let mut all: Vec<_> = candidates.collect();
        if self.parameters.get("load_balance_hosts") == Some("random") {
            all.shuffle(&mut rand::rng());
        }
        all
    }

    async fn connect_to(&self, server: &PostgresServer) -> Result<PostgresClient> {
        let mut config = self.common.clone();
        config.port(server.port);
        // The server may need no password, so a problem with the file only explains a failure.
        let note = self.add_password(&mut config, server).unwrap_or_else(|error| Some(format!("{error:#}")));
        let mut failure = anyhow!("the host has no IP address");
        for config in self.in_order(server.resolve(config).await?.into_iter()) {
            match timeout(self.login_timeout, self.open(config, server)).await {
                Ok(Ok(client)) => return Ok(client),
                // Of a name's addresses, one that has answered tells more than one on which nothing listens.
                Ok(Err(_)) if failure.downcast_ref().and_then(tokio_postgres::Error::code).is_some() => {}
                Ok(Err(error)) => failure = error,
                Err(_) => failure = anyhow!("it has not answered within {:?}", self.login_timeout),
            }
        }
        Err(anyhow!(explain(&failure, note.as_deref())))
    }

    /// Returns a note if the password comes from the file, which is read each time so that the password can change.
    fn add_password(&self, config: &mut Config, server: &PostgresServer) -> Result<Option<String>> {
        if let Some(password) = self.parameters.bytes("password") {
            config.password(password);
            return Ok(None);
        }
        let path = self.parameters.get("passfile").map(PathBuf::from).or_else(|| user_files::in_home(".pgpass"));
        let path = path.context("set PGPASSWORD, or name a password file in PGPASSFILE")?;
        let host = if server.host == SOCKET_FOLDER { "localhost" } else { &server.host };
        let user = self.common.get_user().unwrap_or_default();
        let database = self.common.get_dbname().unwrap_or(user);
        let password = user_files::read_password(&path, [host, &server.port.to_string(), database, user])?;
        config.password(&password);
        let remark = if password.trim() == password { "" } else { ", where the spaces around it count" };
        Ok(Some(format!("the password comes from {}{remark}", path.display())))
    }

    async fn open(&self, mut config: Config, server: &PostgresServer) -> Result<PostgresClient> {
        let mut client = self.log_in(&mut config, server).await?;
        let is_direct = client.is_direct().await?;
        // Recognizing a pooler takes a connection with the gateway's own name.
        if let Some(name) = self.parameters.get("application_name").or(self.parameters.get("fallback_application_name"))
        {
            client.close().await;
            client = self.log_in(config.application_name(name), server).await?;
        }
        let wanted = self.parameters.get("target_session_attrs").unwrap_or("any");
        let is_suitable = match wanted {
            "primary" | "standby" => client.holds("SELECT pg_is_in_recovery()").await? == (wanted == "standby"),
            "read-write" | "read-only" => {
                client.holds("SELECT current_setting('transaction_read_only')::bool").await? == (wanted == "read-only")
            }
            _ => true,
        };
        ensure!(is_suitable, "the server does not match target_session_attrs={wanted}");
        if is_direct {
            client.use_session().await?;
        }
        Ok(client)
    }

    /// Unless `sslmode` decides, a server on this host gets TLS if it insists, and any other one always.
    async fn log_in(&self, config: &mut Config, server: &PostgresServer) -> Result<PostgresClient> {
        let mode = self.parameters.get("sslmode").unwrap_or("prefer");
        let is_plain = mode == "disable" || server.socket_folder().is_some();
        let is_optional = matches!(mode, "allow" | "prefer")
            && self.parameters.get("channel_binding") != Some("require")
            && self.parameters.get("sslrootcert") != Some("system");
        if !(is_plain || is_optional && server.is_loopback()) {
            return self.log_in_with_tls(config).await;
        }
        // With these, PostgreSQL and PgBouncer reject a client without TLS.
        let rejections = [SqlState::INVALID_AUTHORIZATION_SPECIFICATION, SqlState::PROTOCOL_VIOLATION];
        match config.ssl_mode(SslMode::Disable).connect(NoTls).await {
            Ok((client, socket)) => Ok(PostgresClient::new(client, tokio::spawn(socket))),
            Err(first) if !is_plain && first.code().is_some_and(|code| rejections.contains(code)) => {
                self.log_in_with_tls(config).await.map_err(|second| match describe(&second) {
                    text if text.contains(NO_TLS) => first.into(),
                    text => anyhow!("{}, and with TLS: {text}", cause(&first)),
                })
            }
            Err(error) => Err(error.into()),
        }
    }

    async fn log_in_with_tls(&self, config: &mut Config) -> Result<PostgresClient> {
        let (client, socket) = config.ssl_mode(SslMode::Require).connect(tls::connector(&self.parameters)?).await?;
        Ok(PostgresClient::new(client, tokio::spawn(socket)))
    }
}

impl PostgresServer {
    fn list(parameters: &Parameters) -> Result<Vec<Self>> {
        let list = |keyword| parameters.get(keyword).map_or_else(Vec::new, |text| text.split(',').collect());
        let [hosts, ips, ports] = ["host", "hostaddr", "port"].map(list);
        let count = hosts.len().max(ips.len()).max(1);
        ensure!(
            hosts.is_empty() || ips.is_empty() || hosts.len() == ips.len(),
            "host and hostaddr must be lists of the same length"
        );
        ensure!(ports.len() < 2 || ports.len() == count, "port must be one number, or one for each host");
        let server = |index: usize| {
            let entries = [hosts.get(index), ips.get(index), ports.get(index).or(ports.first())];
            let [host, ip, port] = entries.map(|entry| entry.copied().filter(|text| !text.is_empty()));
            Ok(Self {
                host: host.or(ip).unwrap_or(SOCKET_FOLDER).to_owned(),
                ip: ip.map(str::parse).transpose().context("hostaddr must be an IP address")?,
                port: port
                    .map_or(Ok(DEFAULT_PORT), |port| port.trim().parse())
                    .context("port must be a number up to 65535")?,
            })
        };
        (0..count).map(server).collect()
    }

    /// `@` stands for Linux's abstract namespace.
    fn socket_folder(&self) -> Option<PathBuf> {
        let folder = self.host.strip_prefix('@').map(|name| format!("\0{name}").into());
        folder
            .or_else(|| Path::new(&self.host).is_absolute().then(|| self.host.clone().into()))
            .filter(|_| self.ip.is_none())
    }

    fn is_loopback(&self) -> bool {
        let is_local_name = self.host == "localhost"
            || self.host.starts_with('/')
            || self.host.parse().is_ok_and(|ip: IpAddr| ip.is_loopback());
        is_local_name && self.ip.is_none_or(|ip| ip.is_loopback())
    }

    /// Returns a configuration for each IP address, because a name can stand for a primary and its standbys.
    async fn resolve(&self, mut config: Config) -> Result<Vec<Config>> {
        if let Some(folder) = self.socket_folder() {
            config.host_path(folder);
            return Ok(vec![config]);
        }
        config.host(&self.host);
        let name = self.ip.map_or_else(|| self.host.clone(), |ip| ip.to_string());
        let found = timeout(LOGIN_TIMEOUT, tokio::net::lookup_host((name, self.port))).await;
        let found = found.context("the lookup of the host takes too long")?.context("cannot find the host")?;
        Ok(found.map(|address| config.clone().hostaddr(address.ip()).clone()).collect())
    }
}

fn describe(error: &anyhow::Error) -> String {
    error.downcast_ref().map_or_else(|| format!("{error:#}"), cause)
}

/// Adds the next step.
fn explain(error: &anyhow::Error, about_password: Option<&str>) -> String {
    let text = describe(error);
    let advice = [
        (NO_TLS, Some("turn it on there, or set sslmode=disable")),
        ("not valid for", Some("use a host from its subjectAltName, or set sslmode=verify-ca and sslrootcert")),
        ("UnsupportedCertVersion", Some("the server needs an X.509 v3 certificate, such as one with a subjectAltName")),
        (
            "invalid peer certificate",
            Some("the gateway verifies it in every sslmode, with the authority in sslrootcert"),
        ),
        ("unsupported authentication", Some("the gateway does not support GSSAPI or SSPI")),
        ("password", about_password),
    ];
    match advice.into_iter().find(|(sign, _)| text.contains(sign)) {
        Some((_, Some(advice))) => format!("{text}: {advice}"),
        _ => text,
    }
}
