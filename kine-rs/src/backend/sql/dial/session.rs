//! The first statements on a connection. They refuse a server that the datastore cannot use, and override server settings that
//! would change the results of our statements.

use super::wire::{Stream, mysql, postgres, unexpected};
use crate::backend::sql::address::Route;
use crate::backend::sql::address::settings::{
    MYSQL_SESSION, MYSQL_SESSION_IF_KNOWN, Mysql, POSTGRES_SESSION,
};
use crate::backend::sql::failure::{Cause, Kind};
use std::collections::HashMap;

/// Oldest releases of the database servers that understand our statements.
const POSTGRES_MIN: u32 = 12;
const MYSQL_MIN: [u32; 2] = [5, 7];
const MARIADB_MIN: [u32; 2] = [10, 2];

/// Variables of MySQL that describe the server.
const MYSQL_FACTS: &[&str] = &[
    "version",
    "log_bin",
    "binlog_format",
    "wsrep_on",
    "wsrep_provider",
    "group_replication_single_primary_mode",
];
const MYSQL_READ_ONLY: &[&str] = &["read_only", "innodb_read_only", "transaction_read_only", "tx_read_only"];
const ONE_NODE: &str = "Send the connections of all processes to one node, for instance through a proxy with one active server, and \
     confirm that with the endpoint's parameter single_primary=true";

pub struct PostgresFacts {
    /// The id of the session's server process. Behind a pooler, it differs from the id reported at login.
    pub process: u32,
}

impl PostgresFacts {
    /// Queries the server. Refuses the server if it is too old, or if it is read-only and `route` needs writes. `needs_schema` is
    /// true if the session will use the datastore's tables.
    pub async fn ask(stream: &mut Stream, needs_schema: bool, route: Route) -> Result<Self, Cause> {
        const FACTS: &str = "SET LOCAL statement_timeout = 0;
            SELECT current_setting('server_version_num'), pg_is_in_recovery(), current_setting('transaction_read_only'),
                current_schema(), current_setting('search_path'), pg_backend_pid()";
        let row = postgres::query(stream, FACTS).await?;
        let [version, in_recovery, read_only, schema, path, process] = &row[..] else {
            return Err(unexpected());
        };
        let major = version.parse::<u32>().map_err(|_| unexpected())? / 10_000;
        if major < POSTGRES_MIN {
            return Err(Cause::refused(format!(
                "the server has version {major}; upgrade it to {POSTGRES_MIN} or later"
            )));
        }
        if route == Route::Writable && in_recovery == "t" {
            return Err(Cause::read_only("the server is a standby"));
        }
        if route == Route::Writable && read_only == "on" {
            return Err(Cause::read_only("the server is read-only (default_transaction_read_only is on)"));
        }
        if needs_schema && schema.is_empty() {
            return Err(Cause::refused(format!(
                "search_path ({path}) has no schema that the user can use; create the schema, or change search_path"
            )));
        }
        Ok(PostgresFacts { process: process.parse().map_err(|_| unexpected())? })
    }
}

pub async fn set_up_postgres(stream: &mut Stream) -> Result<(), Cause> {
    let values: Vec<_> =
        POSTGRES_SESSION.iter().map(|(name, value)| format!("('{name}', '{value}')")).collect();
    let statements = format!(
        "SET statement_timeout = 0;
         SELECT set_config(name, value, false) FROM (VALUES {}) AS ours (name, value) WHERE current_setting(name, true) <> value;
         SELECT set_config('synchronous_commit', 'on', false) WHERE current_setting('synchronous_commit') = 'off'",
        values.join(", ")
    );
    postgres::query(stream, &statements).await.map(drop)
}

pub async fn set_up_mysql(stream: &mut Stream, options: &Mysql, route: Route) -> Result<(), Cause> {
    set_names(stream, options).await?;
    let given = options.variables.iter().map(|(name, value)| (name.as_str(), value.as_str()));
    // Set our variables before reading the server's variables, because `sql_select_limit` would truncate that list too.
    set(stream, given.chain(MYSQL_SESSION.iter().copied())).await?;
    let names =
        MYSQL_FACTS.iter().chain(MYSQL_READ_ONLY).chain(MYSQL_SESSION_IF_KNOWN.iter().map(|(name, _)| name));
    let names: Vec<_> = names.map(|name| format!("'{name}'")).collect();
    let rows =
        mysql::query(stream, &format!("SHOW VARIABLES WHERE Variable_name IN ({})", names.join(","))).await?;
    let pairs = rows.into_iter().filter_map(|row| <[String; 2]>::try_from(row).ok());
    let server = Variables(pairs.map(|[name, value]| (name, value)).collect());
    server.check(options, route)?;
    set(stream, MYSQL_SESSION_IF_KNOWN.iter().copied().filter(|(name, _)| server.0.contains_key(*name)))
        .await?;
    if server.value("group_replication_single_primary_mode") == "OFF" && !options.has_single_primary {
        refuse_several_primaries(stream).await?;
    }
    mysql::query(stream, "SET SESSION TRANSACTION ISOLATION LEVEL READ COMMITTED").await?;
    if server.is_on("log_bin") && server.value("binlog_format") == "STATEMENT" {
        // Under READ COMMITTED, InnoDB refuses changes if `binlog_format` is STATEMENT. So try to change that format, although few
        // database users have the right to do so.
        set(stream, [("binlog_format", "'ROW'")].into_iter()).await.map_err(|cause| match cause.kind {
            Kind::Refused => Cause::refused("binlog_format is STATEMENT; set binlog_format to ROW or MIXED"),
            _ => cause,
        })?;
    }
    Ok(())
}

/// Sets the session's character set, because the server may have ignored the character set in the login message.
async fn set_names(stream: &mut Stream, options: &Mysql) -> Result<(), Cause> {
    let collate = options.collation.as_ref().map(|name| format!(" COLLATE '{name}'")).unwrap_or_default();
    // The name of a collation begins with that of its character set.
    let implied = options.collation.as_ref().and_then(|name| name.split('_').next()).unwrap_or("utf8mb4");
    let mut charsets = options.charsets.iter().map(String::as_str);
    let mut charset = charsets.next().unwrap_or(implied);
    loop {
        match (mysql::query(stream, &format!("SET NAMES '{charset}'{collate}")).await, charsets.next()) {
            (Err(cause), Some(next)) if cause.kind == Kind::Refused => charset = next,
            (outcome, _) => return outcome.map(drop),
        }
    }
}

async fn set(stream: &mut Stream, variables: impl Iterator<Item = (&str, &str)>) -> Result<(), Cause> {
    let assignments: Vec<_> = variables.map(|(name, value)| format!("SESSION {name} = {value}")).collect();
    if !assignments.is_empty() {
        mysql::query(stream, &format!("SET {}", assignments.join(", "))).await?;
    }
    Ok(())
}

struct Variables(HashMap<String, String>);

impl Variables {
    /// Empty if the server does not have the variable.
    fn value(&self, name: &str) -> &str {
        self.0.get(name).map_or("", String::as_str)
    }

    fn is_on(&self, name: &str) -> bool {
        !matches!(self.value(name), "" | "OFF" | "0" | "none")
    }

    fn check(&self, options: &Mysql, route: Route) -> Result<(), Cause> {
        let version = self.value("version");
        let [major, minor] = if version.contains("MariaDB") { MARIADB_MIN } else { MYSQL_MIN };
        let numbers: Vec<u32> = version.split('.').take(2).filter_map(|number| number.parse().ok()).collect();
        if numbers.len() == 2 && numbers[..] < [major, minor][..] {
            return Err(Cause::refused(format!(
                "the server has version {version}; upgrade it to {major}.{minor} or later"
            )));
        }
        if self.is_on("wsrep_on") && self.is_on("wsrep_provider") && !options.has_single_primary {
            return Err(Cause::refused(format!(
                "the server is a node of a Galera cluster (wsrep_on). Galera's locks apply to one node only, so writes through several \
                 nodes would be lost. {ONE_NODE}"
            )));
        }
        match MYSQL_READ_ONLY.iter().find(|name| route == Route::Writable && self.is_on(name)) {
            Some(name) => Err(Cause::read_only(&format!("the server is read-only ({name} is on)"))),
            None => Ok(()),
        }
    }
}

/// In multi-primary mode every member of a group takes writes, so only a group of one is safe.
async fn refuse_several_primaries(stream: &mut Stream) -> Result<(), Cause> {
    const MEMBERS: &str = "SELECT member_id FROM performance_schema.replication_group_members";
    match mysql::query(stream, MEMBERS).await {
        Ok(members) if members.len() <= 1 => Ok(()),
        Err(cause) if cause.kind == Kind::Outage => Err(cause),
        // If the user has no right to count the members, assume that there are several.
        _ => Err(Cause::refused(format!(
            "the server uses Group Replication in multi-primary mode, whose locks apply to one node only, so answers would be wrong. Run \
             SELECT group_replication_switch_to_single_primary_mode(). Alternatively: {ONE_NODE}"
        ))),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn servers_that_would_give_wrong_answers_are_refused() {
        let check = |variables: &[(&str, &str)], has_single_primary| {
            let server = Variables(
                variables.iter().map(|(name, value)| (name.to_string(), value.to_string())).collect(),
            );
            server
                .check(&Mysql { has_single_primary, ..Mysql::default() }, Route::Writable)
                .err()
                .map(|cause| cause.kind)
        };
        let galera = [("wsrep_on", "ON"), ("wsrep_provider", "/usr/lib/galera/libgalera_smm.so")];
        assert_eq!((check(&galera, false), check(&galera, true)), (Some(Kind::Refused), None));
        assert_eq!(check(&[("wsrep_on", "ON"), ("wsrep_provider", "none")], false), None);
        assert_eq!(check(&[("read_only", "NO_LOCK")], false), Some(Kind::Outage));
        for (version, expected) in [
            ("5.6.51-log", Some(Kind::Refused)),
            ("10.1.48-MariaDB", Some(Kind::Refused)),
            ("10.11.19-MariaDB-0+deb12u1", None),
            ("9.6.0", None),
        ] {
            assert_eq!(check(&[("version", version)], false), expected, "{version}");
        }
    }
}
