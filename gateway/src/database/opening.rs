//! Checks that a database is the gateway's, and creates or upgrades its tables. A database that is up to date is only read, so it opens
//! for a role that cannot create tables, and on a full disk.

use kvkeep_crypto::MasterKeys;

use super::keys::Keyring;
use crate::error::{ApiError, Result};
use crate::sql::{Intent, Sql};

/// Each script leads to the next version of the schema.
const MIGRATIONS: &[&str] = &[include_str!("../../schema/1.sql"), include_str!("../../schema/2.sql")];
/// More than an ordinary turn writes.
const PROBE_BYTES: usize = 64 << 10;

pub fn prepare(sql: &dyn Sql, intent: Intent, masters: Option<&MasterKeys>) -> Result<Keyring> {
    let found = version(sql, intent)?;
    let known = MIGRATIONS.len() as i64;
    if found > known {
        return Err(ApiError::internal(format!(
            "the database has version {found} of the schema, and this gateway knows only {known}: upgrade the gateway"
        )));
    }
    if found < known && intent != Intent::Read {
        upgrade(sql, found).map_err(|error| explain_upgrade(sql, error))?;
    }
    if intent.may_create() {
        check_privileges(sql)?;
    }
    let keys = Keyring::load(sql, masters, intent.may_create())?;
    if found == 1 && intent != Intent::Read {
        super::upgrade::finish(sql, &keys)?;
    }
    Ok(keys)
}

/// Writes and deletes a row, which fails where a turn would.
pub fn probe(sql: &dyn Sql) -> Result<()> {
    check_privileges(sql)?;
    let name = rand::random::<[u8; 16]>().to_vec();
    // PostgreSQL would compress a regular text.
    let filler = hex::encode(rand::random_iter().take(PROBE_BYTES / 2).collect::<Vec<u8>>());
    sql.run("INSERT INTO threads (name, tenant, created_at, state) VALUES ($1, '', 0, $2)", &[&name, &filler])?;
    sql.run("DELETE FROM threads WHERE name = $1 AND tenant = ''", &[&name])
}

/// Returns 0 if the tables are missing and may be created.
fn version(sql: &dyn Sql, intent: Intent) -> Result<i64> {
    let select = if sql.is_postgres() {
        // If the role can create its own tables, those further along the search path belong to another deployment.
        "SELECT tablename::text FROM pg_tables WHERE schemaname = current_schema()
            OR schemaname = ANY (current_schemas(false)) AND NOT has_schema_privilege(current_schema(), 'CREATE')"
    } else {
        "SELECT name FROM sqlite_schema WHERE type = 'table'"
    };
    let tables: Vec<String> = sql.column(select, &[])?;
    if tables.iter().any(|table| table == "kvkeep_schema") {
        if sql.is_postgres() && !sql.one::<bool>("SELECT has_table_privilege('kvkeep_schema', 'SELECT')", &[])? {
            return Err(lacking("SELECT on kvkeep_schema"));
        }
        return sql.one("SELECT coalesce(max(version), 0) FROM kvkeep_schema", &[]);
    }
    if intent == Intent::Serve || intent == Intent::Import && tables.is_empty() {
        return Ok(0);
    }
    Err(ApiError::internal(
        "no gateway has used this database, since it lacks the table kvkeep_schema: pass the --database of your gateways",
    ))
}

fn upgrade(sql: &dyn Sql, found: i64) -> Result<()> {
    sql.script("CREATE TABLE IF NOT EXISTS kvkeep_schema (version BIGINT PRIMARY KEY)")?;
    for (version, script) in (1_i64..).zip(MIGRATIONS).filter(|(version, _)| *version > found) {
        sql.script(script)?;
        sql.run("INSERT INTO kvkeep_schema VALUES ($1)", &[&version])?;
    }
    // Under a publication, PostgreSQL deletes only from tables whose rows it can identify, and this one has no primary key.
    if sql.is_postgres() { sql.script("ALTER TABLE secrets REPLICA IDENTITY FULL") } else { Ok(()) }
}

fn explain_upgrade(sql: &dyn Sql, error: ApiError) -> ApiError {
    let message = "The gateway cannot create or upgrade its tables. Start it once with a role that owns them and has CREATE on their \
                   schema.";
    if sql.is_postgres() && error.code == "store_error" {
        ApiError { message: message.to_owned(), ..error }
    } else {
        error
    }
}

/// Without this, a missing grant would only show when a request first needs it.
fn check_privileges(sql: &dyn Sql) -> Result<()> {
    if !sql.is_postgres() {
        return Ok(());
    }
    let definitions = MIGRATIONS
        .iter()
        .flat_map(|script| ["CREATE TABLE ", "RENAME TO "].map(|words| script.split(words).skip(1)))
        .flatten();
    // Only a change of the master key writes to `secrets`.
    let tables: Vec<_> =
        definitions.filter_map(|rest| rest.split([' ', ';']).next()).filter(|name| *name != "secrets").collect();
    let select = "WITH ours AS (SELECT to_regclass(name) AS id FROM unnest(string_to_array($1, ' ')) AS name)
        SELECT privilege || ' on ' || id::text FROM ours, unnest(ARRAY['SELECT', 'INSERT', 'UPDATE', 'DELETE']) AS privilege
            WHERE NOT has_table_privilege(id, privilege)
        UNION ALL SELECT 'USAGE on ' || serial
            FROM ours JOIN pg_attribute ON attrelid = id AND atthasdef, pg_get_serial_sequence(id::text, attname) AS serial
            WHERE NOT has_sequence_privilege(serial, 'USAGE, UPDATE')
        LIMIT 1";
    sql.optional::<String>(select, &[&tables.join(" ")])?.map_or(Ok(()), |missing| Err(lacking(&missing)))
}

fn lacking(privilege: &str) -> ApiError {
    ApiError::internal(format!(
        "the role in --database lacks {privilege}: grant it SELECT, INSERT, UPDATE and DELETE on the gateway's tables, and USAGE on \
         their sequences"
    ))
}
