//! Runs the same statements on SQLite and PostgreSQL. They are written for PostgreSQL, and are constants, so a user's text can only be a parameter.

mod connection;
mod location;
mod pool;
mod postgres;
mod reserve;
mod sqlite;

pub use self::connection::{Intent, Mode, Param, Row, Sql};
pub use self::pool::Pool;
