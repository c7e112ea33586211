//! Parses the text of a configuration file.

use kvkeep_core::{Error, ErrorKind, Result};
use serde::de::DeserializeOwned;
use toml::de::{DeTable, Deserializer};

/// Returns the settings in `text`, and logs a warning for each one that has a deprecated name.
pub fn parse<T: DeserializeOwned>(text: &str) -> Result<T> {
    let mistake = || Error::new(ErrorKind::Config, "the configuration has a mistake");
    let in_line = |e: toml::de::Error| {
        let before = e.span().and_then(|span| text.get(..span.start)).unwrap_or_default();
        mistake().with("line", before.matches('\n').count() + 1).with("cause", e.message().replace('\n', " "))
    };
    let mut file = DeTable::parse(text).map_err(in_line)?;
    let warnings =
        kvkeep_deprecated::rename_settings(file.get_mut()).map_err(|cause| mistake().with("cause", cause))?;
    warnings.iter().for_each(|warning| tracing::warn!("{warning}"));
    T::deserialize(Deserializer::from(file)).map_err(in_line)
}
