//! Replaces the old settings in a configuration file of `kvkeepd`.

use toml::Spanned;
use toml::de::{DeTable, DeValue};

use crate::{SETTINGS, conflict, warning};

/// Gives the settings of a parsed file today's names, and returns a warning for each old one. They keep their place in the file, so
/// that errors name the right line.
///
/// # Errors
/// A message, if the file has a setting under both names.
pub fn rename_settings(file: &mut DeTable<'_>) -> Result<Vec<String>, String> {
    let mut warnings = Vec::new();
    for &(section, old, new) in SETTINGS {
        let table = match file.get_mut(section).map(Spanned::get_mut) {
            Some(DeValue::Table(table)) if !section.is_empty() => table,
            _ if section.is_empty() => &mut *file,
            _ => continue,
        };
        let Some((key, value)) = table.remove_entry(old) else { continue };
        let shown = |name| if section.is_empty() { format!("[{name}]") } else { format!("{section}.{name}") };
        if table.insert(Spanned::new(key.span(), new.into()), value).is_some() {
            return Err(conflict(&shown(old), &shown(new)));
        }
        warnings.push(warning(&shown(old), &shown(new)));
    }
    Ok(warnings)
}
