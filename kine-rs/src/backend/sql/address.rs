//! Address of a database and login for it, parsed from kine's endpoints. Nothing here shows a password.

use super::failure::Failure;
use base64::{Engine, prelude::BASE64_STANDARD};
use percent_encoding::percent_decode_str;
use rustls::RootCertStore;
use sqlx::ConnectOptions;
use sqlx::mysql::{MySqlConnectOptions, MySqlSslMode};
use sqlx::postgres::{PgConnectOptions, PgSslMode};
use std::io::ErrorKind;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;
use url::Url;

/// kine's defaults.
const POSTGRES_DEFAULT: &str = "postgres:postgres@localhost/";
const MYSQL_SOCKET_DEFAULT: &str = "/var/run/mysqld/mysqld.sock";
const DATABASE_DEFAULT: &str = "kubernetes";
/// Parameter that kine does not have: the file with the password.
const PASSWORD_FILE: &str = "password_file";

/// Files for TLS towards the database, from kine's flags.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Tls {
    pub ca_file: Option<PathBuf>,
    pub cert_file: Option<PathBuf>,
    pub key_file: Option<PathBuf>,
    /// Encrypt, but accept any certificate of the server.
    pub skip_verify: bool,
}

#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum AddressError {
    #[error("the endpoint is not a valid URL: {0}")]
    Url(url::ParseError),
    #[error("the endpoint names several hosts; give one address that leads to the primary server")]
    Hosts,
    #[error("the endpoint's parameter {name} has an invalid value; {expected}")]
    Parameter { name: String, expected: String },
    #[error(
        "the endpoint is not user:password@tcp(host:port)/database or user:password@unix(/path)/database"
    )]
    Mysql,
}

#[derive(Clone)]
pub struct Address {
    login: Login,
    /// The file that has the password, if it is not a part of the login.
    password_file: Option<PathBuf>,
    connect_max: Option<Duration>,
    slowest_login: Arc<Mutex<Option<Duration>>>,
    /// The server's TLS can't be used, and the endpoint does not insist on it.
    is_plain: Arc<AtomicBool>,
    /// Name of the database in messages.
    place: String,
    /// Everything that the address was made from, to compare two of them. It can contain a password.
    source: (String, Tls),
}

#[derive(Clone)]
pub(super) enum Login {
    Postgres(Box<PgConnectOptions>),
    /// Through a pooler that may give every transaction another session.
    Pooled(Box<PgConnectOptions>),
    Mysql(Box<MySqlConnectOptions>),
}

impl PartialEq for Address {
    fn eq(&self, other: &Self) -> bool {
        self.source == other.source
    }
}

impl std::fmt::Debug for Address {
    fn fmt(&self, out: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        out.write_str(&self.place)
    }
}

impl std::fmt::Display for Address {
    fn fmt(&self, out: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        out.write_str(&self.place)
    }
}

impl Address {
    /// Parses what follows `postgres://`.
    pub fn postgres(rest: &str, tls: &Tls) -> Result<Self, AddressError> {
        let text = if rest.is_empty() { POSTGRES_DEFAULT } else { rest };
        // A URL needs a host. An endpoint has none if its parameter `host` names a socket.
        let (server, rest_of_url) = text.split_at(text.find(['/', '?']).unwrap_or(text.len()));
        if server.rsplit_once('@').map_or(server, |(_, hosts)| hosts).contains(',') {
            return Err(AddressError::Hosts);
        }
        let has_host = !server.is_empty() && !server.ends_with('@');
        let host = if has_host { "" } else { "localhost" };
        let url = format!("postgres://{server}{host}{rest_of_url}");
        let mut url = Url::parse(&url).map_err(AddressError::Url)?;
        let (mut known, mut settings) = (Vec::new(), Vec::new());
        let (mut password_file, mut is_pooled) = (None, false);
        let (mut connect_max, mut trusts_system) = (None, false);
        for (name, value) in url.query_pairs() {
            match &*name {
                // The authorities that this machine trusts.
                "sslrootcert" if value == "system" => trusts_system = true,
                "sslmode" | "sslrootcert" | "sslcert" | "sslkey" | "host" | "hostaddr" | "port"
                | "dbname" | "user" | "password" | "application_name" | "options" => {
                    known.push((name.into_owned(), value.into_owned()));
                }
                "database" => known.push(("dbname".to_owned(), value.into_owned())),
                "connect_timeout" => {
                    let seconds =
                        value.parse().map_err(|_| instead(&name, "it must be a number of seconds"))?;
                    connect_max = Some(Duration::from_secs(seconds)).filter(|max| !max.is_zero());
                }
                PASSWORD_FILE => password_file = Some(PathBuf::from(&*value)),
                "passfile" => return Err(instead(&name, "use password_file, or the variable PGPASSFILE")),
                "service" | "servicefile" => {
                    return Err(instead(&name, "copy the settings of the service file into the endpoint"));
                }
                "sslpassword" => return Err(instead(&name, "use a key without a password")),
                // The modes of pgx, kine's driver, that work with every pooler.
                "default_query_exec_mode" => is_pooled = matches!(&*value, "simple_protocol" | "exec"),
                // They tune pgx, or narrow what it negotiates.
                "target_session_attrs"
                | "sslsni"
                | "sslnegotiation"
                | "channel_binding"
                | "require_auth"
                | "min_protocol_version"
                | "max_protocol_version"
                | "krbsrvname"
                | "krbspn"
                | "statement_cache_capacity"
                | "description_cache_capacity" => {}
                pool if pool.starts_with("pool_") => {}
                // As pgx: a setting of the session.
                _ => settings.push((name.into_owned(), value.into_owned())),
            }
        }
        if !has_host && !known.iter().any(|(name, _)| name.starts_with("host")) {
            known.push(("host".to_owned(), default_host()));
        }
        let given = |wanted: &str| known.iter().any(|(name, _)| name == wanted);
        url.query_pairs_mut().clear().extend_pairs(&known);
        // kine's quirk: a name in the path is in lower case.
        let path = percent_decode_str(url.path().trim_start_matches('/')).decode_utf8_lossy().to_lowercase();
        let database =
            known.iter().rfind(|(name, _)| name == "dbname").map_or(path, |(_, named)| named.clone());
        let database = if database.is_empty() { DATABASE_DEFAULT.to_owned() } else { database };
        let mut options = PgConnectOptions::from_url(&url).map_err(|_| AddressError::Parameter {
            name: if given("sslmode") { "sslmode" } else { "port or hostaddr" }.to_owned(),
            expected: "see PostgreSQL's manual on connection strings".to_owned(),
        })?;
        if !settings.is_empty() {
            options = options.options(settings);
        }
        options = options.database(&database);
        if options.get_application_name().is_none() {
            options = options.application_name("kine-rs");
        }
        let mut has_authority = given("sslrootcert") || std::env::var_os("PGSSLROOTCERT").is_some();
        if let Some(file) = tls.ca_file.as_ref().filter(|_| !given("sslrootcert") && !trusts_system) {
            options = options.ssl_root_cert(file);
            has_authority = true;
        }
        if let (Some(cert), Some(key), false) = (&tls.cert_file, &tls.key_file, given("sslcert")) {
            options = options.ssl_client_cert(cert).ssl_client_key(key);
        }
        let mode = match options.get_ssl_mode() {
            _ if options.get_socket().is_some() => PgSslMode::Disable,
            _ if trusts_system => PgSslMode::VerifyFull,
            _ if !given("sslmode") && tls.skip_verify => PgSslMode::Require,
            _ if !given("sslmode") && *tls != Tls::default() => PgSslMode::VerifyFull,
            // As in PostgreSQL's own clients, `require` verifies the server's certificate if an authority is given.
            PgSslMode::Require if has_authority => PgSslMode::VerifyCa,
            mode => mode,
        };
        if matches!(mode, PgSslMode::VerifyCa | PgSslMode::VerifyFull) && (trusts_system || !has_authority) {
            options = options.ssl_root_cert_from_pem(system_authorities());
        }
        options = options.ssl_mode(mode);
        let place = match options.get_socket() {
            Some(socket) => format!("PostgreSQL database {database} at {}", socket.display()),
            None => {
                format!("PostgreSQL database {database} at {}:{}", options.get_host(), options.get_port())
            }
        };
        // Poolers refuse parameters that they don't know, and no value here is a float.
        let options = Box::new(options.extra_float_digits(None).disable_statement_logging());
        let login = if is_pooled { Login::Pooled(options) } else { Login::Postgres(options) };
        let source = (format!("postgres://{rest}"), tls.clone());
        Ok(Address {
            login,
            password_file,
            connect_max,
            slowest_login: Arc::default(),
            is_plain: Arc::default(),
            place,
            source,
        })
    }

    /// Parses what follows `mysql://`: `user:password@tcp(host:port)/database?parameters`, where every part may be missing.
    pub fn mysql(rest: &str, tls: &Tls) -> Result<Self, AddressError> {
        // The last slash before the path of a file: a password may have others.
        let before_file = rest.find(PASSWORD_FILE).unwrap_or(rest.len());
        let (server, database) = match rest[..before_file].rfind('/') {
            Some(at) => (&rest[..at], &rest[at + 1..]),
            None if rest.is_empty() => ("", ""),
            None => return Err(AddressError::Mysql),
        };
        let (database, query) = database.split_once('?').unwrap_or((database, ""));
        let database = percent_decode_str(database).decode_utf8_lossy();
        let database = if database.is_empty() { DATABASE_DEFAULT } else { &*database };
        let (login, network) = server.rsplit_once('@').unwrap_or(("", server));
        let (user, password) = login.split_once(':').unwrap_or((login, ""));
        let (protocol, at) = match network.split_once('(') {
            Some((protocol, at)) => (protocol, at.strip_suffix(')').ok_or(AddressError::Mysql)?),
            None if network.contains(':') => ("tcp", network),
            None => (network, ""),
        };
        let has_tls = *tls != Tls::default();
        let mut options = MySqlConnectOptions::new()
            .username(if user.is_empty() { "root" } else { user })
            .database(database)
            .pipes_as_concat(false)
            .no_engine_substitution(false)
            .set_names(false);
        let password =
            if password.is_empty() { std::env::var("MYSQL_PWD").ok() } else { Some(password.into()) };
        if let Some(password) = password {
            options = options.password(&password);
        }
        let server = match protocol {
            "unix" => at.to_owned(),
            "" if rest.is_empty() && !has_tls => MYSQL_SOCKET_DEFAULT.to_owned(),
            "" | "tcp" => {
                let (host, port) = match at.rsplit_once(':') {
                    Some(both) if !at.ends_with(']') => both,
                    _ => (at, "3306"),
                };
                let host = if host.is_empty() { "127.0.0.1" } else { host };
                let plain = host.trim_start_matches('[').trim_end_matches(']');
                options = options.host(plain).port(port.parse().map_err(|_| AddressError::Mysql)?);
                format!("{host}:{port}")
            }
            _ => return Err(AddressError::Mysql),
        };
        if server.starts_with('/') {
            options = options.socket(&server);
        }
        let parameter =
            |wanted: &str| parameters(query).find(|(name, _)| name == wanted).map(|(_, value)| value);
        let mode = parameter("tls");
        let mode = match mode.map(|mode| mode.to_lowercase()).as_deref() {
            Some("true" | "1") => MySqlSslMode::VerifyIdentity,
            Some("skip-verify") => MySqlSslMode::Required,
            Some("preferred") => MySqlSslMode::Preferred,
            Some("false" | "0") => MySqlSslMode::Disabled,
            None if tls.skip_verify => MySqlSslMode::Required,
            None if has_tls => MySqlSslMode::VerifyIdentity,
            None => MySqlSslMode::Disabled,
            Some(_) => {
                return Err(AddressError::Parameter {
                    name: "tls".to_owned(),
                    expected: "it must be true, false, skip-verify or preferred".to_owned(),
                });
            }
        };
        options = options.ssl_mode(mode);
        if let Some(file) = &tls.ca_file {
            options = options.ssl_ca(file);
        } else if matches!(mode, MySqlSslMode::VerifyIdentity) {
            options = options.ssl_ca_from_pem(system_authorities());
        }
        if let (Some(cert), Some(key)) = (&tls.cert_file, &tls.key_file) {
            options = options.ssl_client_cert(cert).ssl_client_key(key);
        }
        Ok(Address {
            login: Login::Mysql(Box::new(options.disable_statement_logging())),
            password_file: parameter(PASSWORD_FILE).map(PathBuf::from),
            connect_max: None,
            slowest_login: Arc::default(),
            is_plain: Arc::default(),
            place: format!("MySQL database {database} at {server}"),
            source: (format!("mysql://{rest}"), tls.clone()),
        })
    }

    /// Goes on without TLS after this error, if the endpoint allows it: `sslmode=prefer`, the default, means that. Returns false if
    /// there is nothing to change.
    pub(super) fn goes_plain(&self, error: &sqlx::Error) -> bool {
        let (Login::Postgres(options) | Login::Pooled(options)) = &self.login else {
            return false;
        };
        let is_refused = matches!(error, sqlx::Error::Io(error) if error.kind() == ErrorKind::InvalidData);
        let changes = is_refused
            && matches!(options.get_ssl_mode(), PgSslMode::Prefer)
            && !self.is_plain.swap(true, Ordering::Relaxed);
        if changes {
            tracing::warn!("{self}: {error}; the connection is not encrypted, because sslmode is prefer");
        }
        changes
    }

    /// The login with the password that its file has now: it can be changed while processes run.
    pub(super) fn login(&self) -> Result<Login, Failure> {
        let mut login = self.login.clone();
        if let Login::Postgres(options) | Login::Pooled(options) = &mut login
            && self.is_plain.load(Ordering::Relaxed)
        {
            **options = options.clone().ssl_mode(PgSslMode::Disable);
        }
        let Some(file) = &self.password_file else { return Ok(login) };
        let text = std::fs::read_to_string(file).map_err(|error| {
            Failure::refused(self, format!("cannot read the password from {}: {error}", file.display()))
        })?;
        let password = text.trim_end_matches(['\r', '\n']);
        Ok(match login {
            Login::Postgres(options) => Login::Postgres(Box::new(options.password(password))),
            Login::Pooled(options) => Login::Pooled(Box::new(options.password(password))),
            Login::Mysql(options) => Login::Mysql(Box::new(options.password(password))),
        })
    }

    /// True if a session lasts, and its database can notify it.
    pub(super) fn has_notifications(&self) -> bool {
        matches!(self.login, Login::Postgres(_))
    }

    /// Time limit that the endpoint sets for a new connection.
    pub(super) fn connect_max(&self) -> Option<Duration> {
        self.connect_max
    }

    /// Time that the slowest login of this process took, if there was one.
    pub(super) fn slowest_login(&self) -> Option<Duration> {
        *self.slowest_login.lock().expect("no holder of the time panics")
    }

    pub(super) fn logged_in(&self, took: Duration) {
        let mut slowest = self.slowest_login.lock().expect("no holder of the time panics");
        *slowest = (*slowest).max(Some(took));
    }

    pub(super) fn failure(&self, error: sqlx::Error) -> Failure {
        Failure::new(&self.place, error)
    }

    /// The database's name.
    pub(super) fn database(&self) -> &str {
        match &self.login {
            Login::Postgres(options) | Login::Pooled(options) => options.get_database(),
            Login::Mysql(options) => options.get_database(),
        }
        .expect("every address names a database")
    }
}

/// Host of an endpoint that names none, as kine's driver finds it: `PGHOST`, or the directory of the local server's socket.
fn default_host() -> String {
    let sockets =
        || ["/var/run/postgresql", "/tmp"].into_iter().find(|directory| Path::new(directory).exists());
    let given = std::env::var("PGHOST").ok().filter(|host| !host.is_empty());
    given.unwrap_or_else(|| sockets().unwrap_or("localhost").to_owned())
}

/// Certificates of the authorities that this machine trusts, as PEM.
fn system_authorities() -> Vec<u8> {
    let mut pem = String::new();
    for certificate in rustls_native_certs::load_native_certs().certs {
        // One that can't be read must not make all others useless.
        if RootCertStore::empty().add(certificate.clone()).is_ok() {
            let base64 = BASE64_STANDARD.encode(&certificate);
            pem += &format!("-----BEGIN CERTIFICATE-----\n{base64}\n-----END CERTIFICATE-----\n");
        }
    }
    pem.into_bytes()
}

fn instead(name: &str, expected: &str) -> AddressError {
    AddressError::Parameter { name: name.to_owned(), expected: expected.to_owned() }
}

/// Parameters of a MySQL address. All but `tls` and `password_file` tune Go's driver.
fn parameters(query: &str) -> impl Iterator<Item = (String, String)> {
    let owned: Vec<_> = url::form_urlencoded::parse(query.as_bytes()).into_owned().collect();
    owned.into_iter()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn postgres(rest: &str) -> (String, PgSslMode) {
        let address = Address::postgres(rest, &Tls::default()).expect("a valid address");
        assert!(!format!("{address:?}{address}").contains("hunter2"));
        let Login::Postgres(options) = address.login else { panic!("not PostgreSQL") };
        (address.place, options.get_ssl_mode())
    }

    fn mysql(rest: &str) -> (String, MySqlSslMode) {
        let address = Address::mysql(rest, &Tls::default()).expect("a valid address");
        assert!(!format!("{address:?}{address}").contains("hunter2"));
        let Login::Mysql(options) = address.login else { panic!("not MySQL") };
        (address.place, options.get_ssl_mode())
    }

    #[test]
    fn addresses_of_kine_for_postgres_are_understood() {
        assert_eq!(postgres("").0, "PostgreSQL database kubernetes at localhost:5432");
        let (place, mode) =
            postgres("u:hunter2@db:5433/K0s?sslmode=verify-ca&sslrootcert=/ca&pool_max_conns=3");
        assert_eq!(place, "PostgreSQL database k0s at db:5433");
        assert!(matches!(mode, PgSslMode::VerifyCa));
        let (place, _) = postgres("u:hunter2@/k0s?host=/run/postgresql&search_path=mine");
        assert_eq!(place, "PostgreSQL database k0s at /run/postgresql");
        for bad in ["u:hunter2@db/k?sslmode=maybe", "u:hunter2@a:1,b:1/k", "u:hunter2@db/k?passfile=/x"] {
            let error = Address::postgres(bad, &Tls::default()).expect_err(bad);
            assert!(!error.to_string().contains("hunter2"), "{error}");
        }
        let pooled = Address::postgres("u@db/k?default_query_exec_mode=simple_protocol", &Tls::default());
        assert!(matches!(pooled.expect("valid").login, Login::Pooled(_)));
        let tls = Tls { ca_file: Some("/ca".into()), ..Tls::default() };
        let Login::Postgres(options) = Address::postgres("u@db/k", &tls).expect("valid").login else {
            panic!("not PostgreSQL")
        };
        assert!(matches!(options.get_ssl_mode(), PgSslMode::VerifyFull));
        let mode = |rest: &str| postgres(rest).1;
        assert!(matches!(mode("u@db/k?sslmode=require"), PgSslMode::Require));
        assert!(matches!(mode("u@db/k?sslmode=require&sslrootcert=/ca"), PgSslMode::VerifyCa));
        assert!(matches!(mode("u@db/k?sslrootcert=system"), PgSslMode::VerifyFull));
        assert!(matches!(mode("u@/k?host=/run&sslmode=require"), PgSslMode::Disable));
        // Names of databases: only in the path they are in lower case.
        assert_eq!(postgres("u@db/%41-B").0, "PostgreSQL database a-b at db:5432");
        assert_eq!(postgres("u@db/x?database=MixEd").0, "PostgreSQL database MixEd at db:5432");
        // Parameters of pgx are no settings of the session.
        let neon = "u@db/k?sslmode=require&channel_binding=require&connect_timeout=20&search_path=mine";
        let Address { login, connect_max, .. } = Address::postgres(neon, &Tls::default()).expect("valid");
        let Login::Postgres(options) = login else { panic!("not PostgreSQL") };
        assert_eq!(options.get_options(), Some("-c search_path=mine"));
        assert_eq!(connect_max, Some(Duration::from_secs(20)));
    }

    #[test]
    fn addresses_of_kine_for_mysql_are_understood() {
        assert_eq!(mysql("").0, "MySQL database kubernetes at /var/run/mysqld/mysqld.sock");
        let (place, mode) = mysql("u:hunter2@tcp(db:3307)/k0s?tls=skip-verify&parseTime=true");
        assert_eq!(place, "MySQL database k0s at db:3307");
        assert!(matches!(mode, MySqlSslMode::Required));
        // A password may have any character.
        assert_eq!(mysql("u:hun@/:(ter2@tcp([::1])/").0, "MySQL database kubernetes at [::1]:3306");
        assert_eq!(mysql("u:hunter2@unix(/run/db.sock)/k").0, "MySQL database k at /run/db.sock");
        assert_eq!(mysql("u:hunter2@/my%2Ddb").0, "MySQL database my-db at 127.0.0.1:3306");
        let (place, mode) = mysql("u@tcp(db)/k?tls=1&password_file=/run/secrets/db");
        assert_eq!(place, "MySQL database k at db:3306");
        assert!(matches!(mode, MySqlSslMode::VerifyIdentity));
        for bad in
            ["u:hunter2@tcp(db:3306", "u:hunter2@tcp(db:port)/k", "u@udp(db)/k", "u@tcp(db)/k?tls=maybe"]
        {
            let error = Address::mysql(bad, &Tls::default()).expect_err(bad);
            assert!(!error.to_string().contains("hunter2"), "{error}");
        }
    }
}
