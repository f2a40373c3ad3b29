//! A connection to PostgreSQL or MySQL, and the few ways in which this backend uses it.
//!
//! Statements are written once, with `?` for every value. Differences between the databases are here and in `append`.

use super::address::settings::Protocol;
use super::address::{Address, Login};
use super::failure::Failure;
use super::{dial, relay};
use sqlx::error::Error;
use sqlx::mysql::{MySqlConnection, MySqlRow};
use sqlx::postgres::{PgConnection, PgRow, PgValueFormat};
use sqlx::{AssertSqlSafe, ConnectOptions, Decode, Postgres, Row, TypeInfo, ValueRef};
use std::borrow::Cow;
use std::cell::Cell;
use std::pin::pin;
use std::time::{Duration, Instant};
use tokio_stream::StreamExt;

pub enum Connection {
    Postgres(Box<PgConnection>),
    /// PostgreSQL behind a pooler that may give every transaction another session. Sessions can't be set up, and statements
    /// can't be prepared, so they are sent as text.
    Pooled(Box<PgConnection>),
    /// Statements are sent as text, because a server can limit the number of prepared statements, and a proxy may not support them.
    Mysql(Box<MySqlConnection>),
}

/// A value for a `?` in a statement.
#[derive(Clone, Copy)]
pub enum Value<'a> {
    Number(i64),
    Bytes(&'a [u8]),
}

/// The columns of a result row, numbered from 0.
pub trait Columns {
    fn number(&self, at: usize) -> Result<i64, Error>;
    fn bytes(&self, at: usize) -> Result<Cow<'_, [u8]>, Error>;
}

impl Columns for PgRow {
    fn number(&self, at: usize) -> Result<i64, Error> {
        self.try_get_unchecked(at)
    }

    fn bytes(&self, at: usize) -> Result<Cow<'_, [u8]>, Error> {
        let value = self.try_get_raw(at)?;
        let is_hexadecimal = value.format() == PgValueFormat::Text && value.type_info().name() == "BYTEA";
        let bytes = if is_hexadecimal {
            <Vec<u8> as Decode<Postgres>>::decode(value).map(Cow::Owned)
        } else {
            value.as_bytes().map(Cow::Borrowed)
        };
        bytes.map_err(Error::Decode)
    }
}

impl Columns for MySqlRow {
    fn number(&self, at: usize) -> Result<i64, Error> {
        self.try_get_unchecked(at)
    }

    fn bytes(&self, at: usize) -> Result<Cow<'_, [u8]>, Error> {
        self.try_get_unchecked(at).map(Cow::Borrowed)
    }
}

macro_rules! fetch {
    ($query:expr, $connection:expr, $each:expr) => {{
        let mut rows = $query.fetch(&mut **$connection);
        while let Some(row) = rows.next().await {
            $each(&row?)?;
        }
        Ok(())
    }};
}

/// The database's clock, in milliseconds since 1970.
macro_rules! now {
    (postgres) => {
        "CAST(EXTRACT(EPOCH FROM clock_timestamp()) * 1000 AS BIGINT)"
    };
    (mysql) => {
        "CAST(UNIX_TIMESTAMP(NOW(3)) * 1000 AS SIGNED)"
    };
}
pub(super) use now;

/// SQL condition that is true on a standby, and on a primary that was demoted. MySQL lets administrators write to such a
/// server nevertheless.
macro_rules! is_read_only {
    (postgres) => {
        "(pg_is_in_recovery() OR current_setting('default_transaction_read_only') = 'on')"
    };
    (mysql) => {
        "(CAST(@@global.read_only AS CHAR) NOT IN ('0', 'OFF') OR @@global.innodb_read_only)"
    };
}
pub(super) use is_read_only;

const BEGIN: &str = "START TRANSACTION; SET LOCAL idle_in_transaction_session_timeout = '2s';";
/// Begins a transaction and repeats the session's settings in it, because a pooler may give each transaction another
/// session.
const POOLED_BEGIN: &str = "START TRANSACTION ISOLATION LEVEL READ COMMITTED;
SET LOCAL statement_timeout = 0;
SET LOCAL lock_timeout = '8s';
SET LOCAL idle_in_transaction_session_timeout = '2s';
SET LOCAL row_security = off;
SELECT set_config('transaction_timeout', '0', true) WHERE current_setting('transaction_timeout', true) <> '0';
SELECT set_config('synchronous_commit', 'on', true) WHERE current_setting('synchronous_commit') = 'off';";
/// The session settings that a single statement needs behind a pooler. We can decode bytes from a text result only in the
/// format `hex`.
const POOLED_OUTPUT: &str =
    "SET LOCAL statement_timeout = 0; SET LOCAL row_security = off; SET LOCAL bytea_output = 'hex';";
/// Begins a transaction. The timeout makes MySQL close the connection if this process is paused during the transaction.
const MYSQL_BEGIN: &str = "SET SESSION wait_timeout = 2; START TRANSACTION;";
pub const LOCK: &str = "SELECT id FROM kine_head WHERE id = 1 FOR UPDATE;";

/// Time limit for a statement that waits only for a lock and for the disk.
pub const STATEMENT_MAX: Duration = Duration::from_secs(10);
/// Extra time that a statement gets for each row. Deleting a million keys writes a million rows.
const ROW_MAX: Duration = Duration::from_micros(100);
/// The smallest `max_allowed_packet` that is enough for the longest SQL text that `append` sends. The error message
/// recommends a larger size, which also leaves room for large requests.
const PACKET_BYTES_MIN: i64 = 8 << 20;
const PACKET_BYTES_ADVISED: i64 = 16 << 20;
/// Time after which an idle connection is not used again. Firewalls and load balancers silently drop idle connections after
/// a few minutes.
const IDLE_MAX: Duration = Duration::from_secs(60);

/// Runs statements with the time limit `STATEMENT_MAX`. After an error the connection must be dropped, because a statement
/// may still be running on it.
pub async fn quick<T>(
    address: &Address,
    statements: impl Future<Output = Result<T, Error>>,
) -> Result<T, Failure> {
    quick_for(0, address, statements).await
}

/// Like `quick`, with extra time for writing or reading `rows` rows.
pub async fn quick_for<T>(
    rows: usize,
    address: &Address,
    statements: impl Future<Output = Result<T, Error>>,
) -> Result<T, Failure> {
    let limit = STATEMENT_MAX + ROW_MAX.saturating_mul(u32::try_from(rows).unwrap_or(u32::MAX));
    match tokio::time::timeout(limit, statements).await {
        Ok(result) => result.map_err(|error| address.failure(error)),
        Err(_) => Err(Failure::timed_out(address)),
    }
}

/// Like `quick`, for a statement that returns a lot of data. The time limit restarts as long as rows keep arriving. The
/// caller must count the arriving rows in `rows`.
pub async fn steadily<T>(
    rows: &Cell<usize>,
    address: &Address,
    statement: impl Future<Output = Result<T, Error>>,
) -> Result<T, Failure> {
    let mut statement = pin!(statement);
    loop {
        let before = rows.get();
        match tokio::time::timeout(STATEMENT_MAX, &mut statement).await {
            Ok(result) => return result.map_err(|error| address.failure(error)),
            Err(_) if rows.get() > before => {}
            Err(_) => return Err(Failure::timed_out(address)),
        }
    }
}

/// A connection that is kept open while it is not in use.
pub struct Idle {
    connection: Connection,
    since: Instant,
}

impl From<Connection> for Idle {
    fn from(connection: Connection) -> Self {
        Idle { connection, since: Instant::now() }
    }
}

impl Idle {
    /// Returns the connection, or `None` if it was idle for too long.
    pub fn wake(self) -> Option<Connection> {
        (self.since.elapsed() < IDLE_MAX).then_some(self.connection)
    }
}

impl Connection {
    /// Reuses the idle connection if possible, or else opens a new one.
    pub async fn from_idle(idle: Option<Idle>, address: &Address) -> Result<Connection, Failure> {
        match idle.and_then(Idle::wake) {
            Some(connection) => Ok(connection),
            None => Connection::open(address).await,
        }
    }

    /// Opens a connection to the server that takes writes.
    pub async fn open(address: &Address) -> Result<Connection, Failure> {
        Connection::open_within(dial::usual_max(address), address, address.database()).await
    }

    /// Opens a connection with the longest time limit, for background work on which no request depends. If this login is slow,
    /// later calls of `open` allow more time.
    pub async fn open_patiently(address: &Address) -> Result<Connection, Failure> {
        Connection::open_within(dial::CONNECT_MAX, address, address.database()).await
    }

    /// Creates the database that the address names. To do so, it connects to the database `postgres` on PostgreSQL, and without
    /// selecting a database on MySQL.
    pub async fn create_database(address: &Address) -> Result<(), Failure> {
        let name = address.database();
        let (other, create) = match address.settings().protocol {
            Protocol::Postgres(_) => {
                ("postgres", format!("CREATE DATABASE \"{}\"", name.replace('"', "\"\"")))
            }
            Protocol::Mysql(_) => {
                ("", format!("CREATE DATABASE IF NOT EXISTS `{}`", name.replace('`', "``")))
            }
        };
        let mut connection = Connection::open_within(dial::CONNECT_MAX, address, other).await?;
        connection.run(create).await.map_err(|error| address.failure(error))
    }

    async fn open_within(max: Duration, address: &Address, database: &str) -> Result<Connection, Failure> {
        let (login, mut failed) = relay::start(address, database, max)?;
        let connected = match login {
            Login::Postgres(options) | Login::Pooled(options) => options.connect().await.map(|connection| {
                // Call `is_pooled` after the login, because this login may be the first to detect a pooler.
                let kind = if address.is_pooled() { Connection::Pooled } else { Connection::Postgres };
                kind(Box::new(connection))
            }),
            Login::Mysql(options) => options.connect().await.map(Box::new).map(Connection::Mysql),
        };
        connected.map_err(|error| failed.try_recv().unwrap_or_else(|_| address.failure(error)))
    }

    /// Refuses a MySQL server whose `max_allowed_packet` is too small for a full batch.
    pub async fn check_limits(&mut self, address: &Address) -> Result<(), Failure> {
        if self.is_postgres() {
            return Ok(());
        }
        let bytes = quick(address, self.count("SELECT @@max_allowed_packet")).await?;
        let advice = format!(
            "max_allowed_packet is {bytes} bytes, which is too little for large writes; set it to {} MiB or more",
            PACKET_BYTES_ADVISED >> 20
        );
        if bytes < PACKET_BYTES_MIN {
            return Err(Failure::refused(address, advice));
        }
        if bytes < PACKET_BYTES_ADVISED {
            tracing::warn!("{address}: {advice}");
        }
        Ok(())
    }

    /// Runs a statement with one value for each `?`, and calls `each` for every row of the result.
    pub async fn query(
        &mut self,
        sql: &'static str,
        values: &[Value<'_>],
        mut each: impl FnMut(&dyn Columns) -> Result<(), Error>,
    ) -> Result<(), Error> {
        match self {
            Connection::Postgres(connection) => {
                let mut query = sqlx::query(AssertSqlSafe(numbered(sql)));
                for value in values {
                    query = match value {
                        Value::Number(number) => query.bind(*number),
                        Value::Bytes(bytes) => query.bind(*bytes),
                    };
                }
                fetch!(query, connection, each)
            }
            Connection::Pooled(connection) => {
                let sql = format!("{POOLED_OUTPUT} {}", with_values(sql, values, true));
                fetch!(sqlx::raw_sql(AssertSqlSafe(sql)), connection, each)
            }
            Connection::Mysql(connection) => {
                fetch!(sqlx::raw_sql(AssertSqlSafe(with_values(sql, values, false))), connection, each)
            }
        }
    }

    /// Runs a statement that returns nothing.
    pub async fn execute(&mut self, sql: &'static str, values: &[Value<'_>]) -> Result<(), Error> {
        self.query(sql, values, |_| Ok(())).await
    }

    /// Runs a statement, and returns the first `N` columns of its first row as numbers.
    pub async fn numbers<const N: usize>(
        &mut self,
        sql: &'static str,
        values: &[Value<'_>],
    ) -> Result<Option<[i64; N]>, Error> {
        let mut found = None;
        let take = |row: &dyn Columns| {
            let mut numbers = [0; N];
            for (at, number) in numbers.iter_mut().enumerate() {
                *number = row.number(at)?;
            }
            found.get_or_insert(numbers);
            Ok(())
        };
        self.query(sql, values, take).await?;
        Ok(found)
    }

    /// Runs a statement, and returns the first column of its first row.
    pub async fn bytes(&mut self, sql: &'static str, values: &[Value<'_>]) -> Result<Option<Vec<u8>>, Error> {
        let mut found = None;
        let take = |row: &dyn Columns| {
            found.get_or_insert(row.bytes(0)?.into_owned());
            Ok(())
        };
        self.query(sql, values, take).await?;
        Ok(found)
    }

    /// The value of a row of `kine_records`.
    pub async fn record(&mut self, bucket: i64, name: &[u8]) -> Result<Option<Vec<u8>>, Error> {
        self.bytes(
            "SELECT value FROM kine_records WHERE bucket = ? AND name = ?",
            &[Value::Number(bucket), Value::Bytes(name)],
        )
        .await
    }

    /// Runs a statement without `?`, and returns the single number that it selects.
    pub async fn count(&mut self, sql: &str) -> Result<i64, Error> {
        let sql = sqlx::raw_sql(AssertSqlSafe(sql.to_owned()));
        match self {
            Connection::Postgres(connection) | Connection::Pooled(connection) => {
                sql.fetch_one(&mut **connection).await?.number(0)
            }
            Connection::Mysql(connection) => sql.fetch_one(&mut **connection).await?.number(0),
        }
    }

    /// Runs a statement for the rows in which a column equals one of `numbers`. `sql` must end with the name of that column.
    pub async fn query_among(
        &mut self,
        sql: &'static str,
        numbers: &[i64],
        mut each: impl FnMut(&dyn Columns) -> Result<(), Error>,
    ) -> Result<(), Error> {
        match self {
            Connection::Postgres(connection) => {
                let sql = format!("{sql} = ANY($1)");
                fetch!(sqlx::query(AssertSqlSafe(sql)).bind(numbers), connection, each)
            }
            // Pooled and MySQL connections cannot bind a list, so the numbers go into the text.
            Connection::Pooled(connection) => {
                let sql = format!("{POOLED_OUTPUT} {}", among(sql, numbers));
                fetch!(sqlx::raw_sql(AssertSqlSafe(sql)), connection, each)
            }
            Connection::Mysql(connection) => {
                fetch!(sqlx::raw_sql(AssertSqlSafe(among(sql, numbers))), connection, each)
            }
        }
    }

    /// Runs several statements in one round trip. Values from clients may appear in the text only in hexadecimal.
    pub async fn run(&mut self, sql: String) -> Result<(), Error> {
        let sql = sqlx::raw_sql(AssertSqlSafe(sql));
        match self {
            Connection::Postgres(connection) | Connection::Pooled(connection) => {
                sql.execute(&mut **connection).await.map(|_| ())
            }
            Connection::Mysql(connection) => sql.execute(&mut **connection).await.map(|_| ()),
        }
    }

    /// Begins a transaction that holds the lock on `kine_head`, which serializes appends.
    pub async fn lock(&mut self) -> Result<(), Error> {
        let begin = format!("{} {LOCK}", self.begin());
        self.run(begin).await
    }

    /// Ends the transaction that `lock` began. `how` is `COMMIT` or `ROLLBACK`.
    pub async fn unlock(&mut self, how: &str) -> Result<(), Error> {
        let end = self.end(how);
        self.run(end).await
    }

    /// Statements that begin a transaction. The server ends that transaction after two idle seconds.
    pub fn begin(&self) -> &'static str {
        match self {
            Connection::Postgres(_) => BEGIN,
            Connection::Pooled(_) => POOLED_BEGIN,
            Connection::Mysql(_) => MYSQL_BEGIN,
        }
    }

    pub fn end(&self, how: &str) -> String {
        match self {
            Connection::Postgres(_) | Connection::Pooled(_) => how.to_owned(),
            Connection::Mysql(_) => format!("{how}; SET SESSION wait_timeout = DEFAULT"),
        }
    }

    /// Size of the tables in bytes, including their unused space.
    pub async fn size(&mut self) -> Result<u64, Error> {
        let sql = if self.is_postgres() {
            "SELECT CAST(SUM(pg_total_relation_size(name)) AS BIGINT), CAST(1 AS BIGINT)
             FROM unnest(ARRAY['kine_rows', 'kine_batches', 'kine_records']::regclass[]) AS name"
        } else {
            "SELECT CAST(SUM(data_length + index_length) AS SIGNED), @@innodb_stats_auto_recalc FROM information_schema.tables
             WHERE table_schema = DATABASE() AND table_name IN ('kine_rows', 'kine_batches', 'kine_records')"
        };
        let [mut bytes, is_current] = self.numbers(sql, &[]).await?.ok_or(Error::RowNotFound)?;
        // MySQL takes the size from InnoDB's statistics. Update the statistics if the server does not do so by itself.
        if is_current == 0 {
            self.run("ANALYZE NO_WRITE_TO_BINLOG TABLE kine_rows, kine_batches, kine_records".to_owned())
                .await?;
            [bytes] = self.numbers(sql, &[]).await?.ok_or(Error::RowNotFound)?;
        }
        Ok(bytes as u64)
    }

    pub fn is_postgres(&self) -> bool {
        matches!(self, Connection::Postgres(_) | Connection::Pooled(_))
    }
}

/// Appends `bytes` to a statement as a hexadecimal literal, which is safe for any content.
pub fn push_bytes(text: &mut String, bytes: &[u8], is_postgres: bool) {
    const DIGITS: &[u8; 16] = b"0123456789abcdef";
    text.reserve(2 * bytes.len() + 16);
    // Avoid the form '\x...'::bytea, because a backslash has another meaning if standard_conforming_strings is off.
    text.push_str(if is_postgres { "decode('" } else { "x'" });
    for byte in bytes {
        text.push(char::from(DIGITS[usize::from(byte >> 4)]));
        text.push(char::from(DIGITS[usize::from(byte & 15)]));
    }
    text.push_str(if is_postgres { "','hex')" } else { "'" });
}

/// A statement with its values in the text.
pub fn with_values(sql: &str, values: &[Value<'_>], is_postgres: bool) -> String {
    let mut text = String::with_capacity(sql.len() + 16);
    let mut values = values.iter();
    for (at, part) in sql.split('?').enumerate() {
        if at > 0 {
            match values.next().expect("a value for each question mark") {
                Value::Number(number) => text.push_str(&number.to_string()),
                Value::Bytes(bytes) => push_bytes(&mut text, bytes, is_postgres),
            }
        }
        text.push_str(part);
    }
    text
}

fn among(sql: &str, numbers: &[i64]) -> String {
    let list: Vec<String> = numbers.iter().map(i64::to_string).collect();
    format!("{sql} IN ({})", list.join(","))
}

/// Replaces each `?` with PostgreSQL's `$1`, `$2` and so on.
fn numbered(sql: &str) -> String {
    let mut text = String::with_capacity(sql.len() + 16);
    for (at, part) in sql.split('?').enumerate() {
        if at > 0 {
            text.push('$');
            text.push_str(&at.to_string());
        }
        text.push_str(part);
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn values_are_numbered_for_postgres() {
        assert_eq!(
            numbered("SELECT a FROM b WHERE c >= ? AND d < ?"),
            "SELECT a FROM b WHERE c >= $1 AND d < $2"
        );
    }

    #[test]
    fn values_for_a_pooler_are_a_part_of_the_text() {
        let values = [Value::Number(-7), Value::Bytes(b"'\\\0\xff")];
        assert_eq!(
            with_values("SELECT a FROM b WHERE c >= ? AND d = ?", &values, true),
            "SELECT a FROM b WHERE c >= -7 AND d = decode('275c00ff','hex')"
        );
    }
}
