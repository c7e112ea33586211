//! How a client uses TCP. The environment sets this, so that it reaches every connector in the same way.

use crate::config::{ClientConfig, DEFAULT_BLOCK_CONNECTIONS, MAX_CONNECTIONS};
use crate::error::{Error, Result};
use crate::process::processors;

/// The transfers of one direction take up to half of the connections.
const CONNECTIONS_PER_THREAD: usize = 2;
/// The processors of a large host are usually shared by this many ranks.
const RANKS_PER_HOST: usize = 8;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct TcpOptions {
    /// Whether to ask servers to let blocks bypass TLS.
    pub(crate) plain_blocks: bool,
    /// Threads for transfers. With 1, they stay on the calling thread.
    pub(crate) threads: usize,
    /// Maximum number of block connections.
    pub(crate) connections: usize,
}

impl TcpOptions {
    /// For the async client, whose caller has a runtime and decides about threads.
    pub(crate) fn of_client(config: &ClientConfig) -> Result<Self> {
        let plain_blocks = match variable("KVKEEP_PLAIN_BLOCKS").as_deref() {
            Some("true" | "yes" | "on" | "1") => true,
            Some("false" | "no" | "off" | "0") | None => false,
            Some(value) => return Err(Error::config("KVKEEP_PLAIN_BLOCKS must be true or false").with("value", value)),
        };
        Ok(Self { plain_blocks, threads: 1, connections: config.block_connections })
    }

    pub(crate) fn of_engine(config: &ClientConfig) -> Result<Self> {
        let parse = |value: String| match value.parse() {
            Ok(threads) if (1..=MAX_CONNECTIONS / CONNECTIONS_PER_THREAD).contains(&threads) => Ok(threads),
            _ => Err(Error::config("KVKEEP_TCP_THREADS must be a number from 1 to 32").with("value", value)),
        };
        let wanted = variable("KVKEEP_TCP_THREADS").map(parse).transpose()?;
        Ok(Self::of_client(config)?.with_threads(wanted, processors()))
    }

    /// Undoes any growth beyond `connections`.
    pub(crate) fn limited_to(self, connections: usize) -> Self {
        let threads = self.threads.min(connections / CONNECTIONS_PER_THREAD).max(1);
        Self { threads, connections, ..self }
    }

    fn with_threads(mut self, wanted: Option<usize>, processors: usize) -> Self {
        if self.connections == DEFAULT_BLOCK_CONNECTIONS {
            let needed = CONNECTIONS_PER_THREAD * wanted.unwrap_or(processors / RANKS_PER_HOST);
            self.connections = needed.clamp(DEFAULT_BLOCK_CONNECTIONS, MAX_CONNECTIONS);
        }
        self.threads = wanted.unwrap_or(processors).min(self.connections / CONNECTIONS_PER_THREAD).max(1);
        self
    }
}

fn variable(name: &str) -> Option<String> {
    Some(std::env::var_os(name)?.to_string_lossy().trim().to_lowercase()).filter(|value| !value.is_empty())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn threads_grow_with_the_host_and_only_the_default_connections_grow_with_them() {
        for (connections, wanted, processors, expected) in [
            (16, None, 2, (2, 16)),
            (16, None, 64, (8, 16)),
            (16, None, 224, (28, 56)),
            (16, Some(32), 2, (32, 64)),
            (64, None, 24, (24, 64)),
            (4, Some(8), 224, (2, 4)),
            (1, None, 224, (1, 1)),
        ] {
            let options = TcpOptions { plain_blocks: false, threads: 1, connections }.with_threads(wanted, processors);
            assert_eq!((options.threads, options.connections), expected);
        }
    }
}
