//! Reads what people write, so that all programs accept the same forms and refuse the others with the same words.
//!
//! [`text`] decodes files, [`units`] parses rates and durations, and [`printable`] makes any text safe for a terminal. Sizes are
//! [`kvkeep_core::size::ByteSize`]. [`secrets`] reads the files that no error may quote, with the formats [`tokens`] and [`pem`].

pub mod pem;
pub mod secrets;
mod terminal;
pub mod text;
pub mod tokens;
pub mod units;

pub use self::terminal::{printable, printable_json, printable_lines};
