//! The driver for PostgreSQL. It understands the addresses, variables and files of libpq, and hence of `psql`
//! (docs/operation/postgresql.md). No error quotes a value of the address, since a mistyped password can end up in any of them.
//!
//! `syntax` splits an address, `parameters` completes it from `user_files` and the environment, `address` connects with the help of `tls`,
//! and `client` runs the statements.

mod address;
mod client;
mod parameters;
mod syntax;
mod tls;
mod user_files;

pub use self::address::PostgresAddress;
pub use self::parameters::is_keyword;
