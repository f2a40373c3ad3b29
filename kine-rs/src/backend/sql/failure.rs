//! Errors of a database: which of them are temporary, and what the user can do about the others. An error's text names the
//! database, but never shows a password.

use sqlx::mysql::MySqlDatabaseError;
use sqlx::postgres::PgDatabaseError;
use std::io;

#[derive(Debug, thiserror::Error)]
#[error("{place}: {reason}")]
pub struct Failure {
    place: String,
    pub(super) kind: Kind,
    pub(super) reason: String,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Kind {
    /// The database is unreachable, is starting or stopping, or has aborted the statement because of a conflict. Try again.
    Outage,
    /// The disk is full. Nothing was stored.
    Full,
    /// The statement or a value is larger than the database accepts. Nothing was stored.
    TooLarge,
    NoTable,
    NoDatabase,
    /// Only a person can fix the cause, such as a wrong password, a missing privilege or a newer format.
    Refused,
}

impl Failure {
    pub(super) fn refused(place: &impl ToString, reason: String) -> Self {
        Failure { place: place.to_string(), kind: Kind::Refused, reason }
    }

    pub(super) fn timed_out(place: &impl ToString) -> Self {
        let reason = "the database did not answer in time".to_owned();
        Failure { place: place.to_string(), kind: Kind::Outage, reason }
    }

    pub(super) fn incomplete(place: &impl ToString) -> Self {
        let reason = "the database lacks commits that were acknowledged".to_owned();
        Failure { place: place.to_string(), kind: Kind::Outage, reason }
    }

    pub(super) fn is_outage(&self) -> bool {
        self.kind == Kind::Outage
    }
}

/// A failure that does not name its database yet. `Cause::at` turns it into a `Failure`.
#[derive(Debug)]
pub(super) struct Cause {
    pub kind: Kind,
    pub reason: String,
    /// The login may succeed with TLS if it was tried without TLS, or without TLS if it was tried with TLS.
    pub depends_on_tls: bool,
}

/// The kind of an error, and what to do about it.
type Class = (Kind, &'static str);

const OUTAGE: Class = (Kind::Outage, "");
const LASTING: Class = (Kind::Refused, "");
const LOGIN: Class = (Kind::Refused, "check the user and the password");
const PARAMETERS: Class = (Kind::Refused, "check the endpoint's parameters");
const READ_ONLY: Class = (Kind::Outage, "writes need the primary server");
const CROWDED: Class =
    (Kind::Outage, "raise the database server's connection limit, or close some connections");
const FULL: Class = (Kind::Full, "free some space on the database server");
const NO_DATABASE: Class = (Kind::NoDatabase, "create the database");
const RIGHTS: Class =
    (Kind::Refused, "the user must own the database, or be allowed to create and to change tables in it");

impl Cause {
    fn new(text: &str, (kind, advice): Class) -> Self {
        let reason = if advice.is_empty() { text.to_owned() } else { format!("{text}; {advice}") };
        Cause { kind, reason, depends_on_tls: false }
    }

    pub fn refused(reason: impl AsRef<str>) -> Self {
        Cause::new(reason.as_ref(), LASTING)
    }

    pub fn outage(reason: &str) -> Self {
        Cause::new(reason, OUTAGE)
    }

    pub fn read_only(reason: &str) -> Self {
        Cause::new(reason, READ_ONLY)
    }

    pub fn tls(reason: impl ToString) -> Self {
        let class = (Kind::Refused, "check the certificates and the endpoint's TLS parameters");
        Cause { depends_on_tls: true, ..Cause::new(&reason.to_string(), class) }
    }

    /// Classifies an error from PostgreSQL, or from a pooler in front of it, by its SQLSTATE.
    pub fn postgres(code: &str, message: &str) -> Self {
        let depends_on_tls = code == "28000" || message.contains("SSL required");
        Cause { depends_on_tls, ..Cause::new(message, of_postgres(code, message)) }
    }

    pub fn mysql(number: u16, message: &str) -> Self {
        Cause::new(message, of_mysql(number, message))
    }

    pub fn at(self, place: &impl ToString) -> Failure {
        Failure { place: place.to_string(), kind: self.kind, reason: self.reason }
    }
}

impl From<io::Error> for Cause {
    fn from(error: io::Error) -> Self {
        match error.kind() {
            // rustls reports its errors with this kind, for instance an invalid server certificate.
            io::ErrorKind::InvalidData => Cause::tls(error),
            io::ErrorKind::UnexpectedEof => Cause::outage("the server has closed the connection"),
            _ => Cause::outage(&error.to_string()),
        }
    }
}

impl From<sqlx::Error> for Cause {
    fn from(error: sqlx::Error) -> Self {
        match error {
            sqlx::Error::Database(error) => {
                if let Some(postgres) = error.try_downcast_ref::<PgDatabaseError>() {
                    return Cause::postgres(postgres.code(), postgres.message());
                }
                let number = error.try_downcast_ref::<MySqlDatabaseError>().map(MySqlDatabaseError::number);
                Cause::mysql(number.unwrap_or_default(), error.message())
            }
            sqlx::Error::Io(error) => error.into(),
            sqlx::Error::Configuration(_) | sqlx::Error::Decode(_) | sqlx::Error::ColumnDecode { .. } => {
                Cause::refused(error.to_string())
            }
            other => Cause::outage(&other.to_string()),
        }
    }
}

fn of_postgres(code: &str, message: &str) -> Class {
    match code {
        "28000" if message.contains("pg_hba.conf") => (Kind::Refused, "check pg_hba.conf and sslmode"),
        "28000" | "28P01" => LOGIN,
        "42501" if message.contains("row-level security") => {
            (Kind::Refused, "turn off row security for the datastore's tables")
        }
        "42501" => RIGHTS,
        "3D000" => NO_DATABASE,
        "3F000" => (Kind::Refused, "create the schema, or change search_path"),
        "42P01" => (Kind::NoTable, ""),
        "53100" => FULL,
        "54000" | "53200" => (Kind::TooLarge, ""),
        "25006" => READ_ONLY,
        "53300" => CROWDED,
        "26000" | "42P05" => (
            Kind::Refused,
            "a connection pooler runs each transaction in a different session: add default_query_exec_mode=simple_protocol to the \
             endpoint's parameters",
        ),
        "08P01" => of_pooler(message),
        "55000" if message.contains("not currently accepting connections") => LASTING,
        "55P02" => PARAMETERS,
        // Another process has just created the same object.
        "42P04" | "42P07" | "42710" => OUTAGE,
        // After a table has changed, the statement must be prepared again. A new connection does that.
        "0A000" if message.contains("cached plan") => OUTAGE,
        // SQLSTATE classes for unsupported features, invalid values and invalid statements.
        _ if ["0A", "22", "42"].iter().any(|class| code.starts_with(class)) => LASTING,
        _ => OUTAGE,
    }
}

/// Classifies a pgbouncer error by its text, because pgbouncer uses one code for all errors.
fn of_pooler(message: &str) -> Class {
    let has = |texts: &[&str]| texts.iter().any(|text| message.contains(text));
    if has(&["authentication failed", "no such user", "login rejected", "not permitted to log in"]) {
        LOGIN
    } else if has(&["unsupported startup parameter", "SSL required"]) {
        PARAMETERS
    } else if has(&["statement pooling"]) {
        (Kind::Refused, "set the pooler to transaction mode or session mode")
    } else if has(&["no such database"]) {
        (Kind::Refused, "add the database to the pooler's configuration")
    } else if message.starts_with("database") && has(&["does not exist"]) {
        NO_DATABASE
    } else {
        OUTAGE
    }
}

fn of_mysql(number: u16, message: &str) -> Class {
    match number {
        1045 | 1698 => LOGIN,
        3118 | 3955 | 4151 => (Kind::Refused, "unlock the account"),
        1820 | 1862 => (Kind::Refused, "give the user a new password"),
        3159 => (Kind::Refused, "add tls=true or tls=skip-verify to the endpoint"),
        1129 => (Kind::Refused, "flush the server's host cache"),
        1130 => (Kind::Refused, "create the user for this host"),
        1044 | 1142 | 1143 | 1227 | 1370 => RIGHTS,
        1665 => (Kind::Refused, "set binlog_format to ROW or MIXED"),
        1286 | 3161 => (Kind::Refused, "the tables need InnoDB"),
        1184 if message.contains("init_connect") => (Kind::Refused, "correct init_connect on the server"),
        // Unknown or wrong variables, character sets and collations.
        1115 | 1193 | 1228 | 1229 | 1231 | 1232 | 1238 | 1253 | 1273 | 1621 => PARAMETERS,
        // Names, statements and plugins that the server does not accept.
        1054 | 1059 | 1064 | 1071 | 1102 | 1235 | 1251 | 1305 | 1524 | 3098 | 3750 => LASTING,
        1049 => NO_DATABASE,
        1146 => (Kind::NoTable, ""),
        1021 | 1114 => FULL,
        1153 | 1406 => (Kind::TooLarge, "raise max_allowed_packet"),
        1197 => (Kind::TooLarge, "raise max_binlog_cache_size"),
        1026 | 1030 if message.contains("No space left") => FULL,
        1290 | 1792 | 1836 => READ_ONLY,
        1040 | 1203 | 1226 => CROWDED,
        _ => OUTAGE,
    }
}
