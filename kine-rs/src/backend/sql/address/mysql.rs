//! Parses `mysql://` endpoints, with the same meaning as in kine and its driver, go-sql-driver/mysql. A parameter that the
//! driver does not know is set as a session variable. The server refuses the variable if it does not know the name either.

use super::settings::{
    AddressError, Check, DATABASE_DEFAULT, Encryption, FENCED_FAILOVER, Host, Identity, MYSQL_SESSION,
    MYSQL_SESSION_IF_KNOWN, Mode, Mysql, PASSWORD_FILE, Password, Protocol, SET_BY_US, Settings, Tls,
    invalid,
};
use percent_encoding::percent_decode_str;
use std::time::Duration;

/// Default socket for an empty endpoint. `SOCKET_OF_DRIVER` is the default for `unix` without a path.
const SOCKET_OF_KINE: &str = "/var/run/mysqld/mysqld.sock";
const SOCKET_OF_DRIVER: &str = "/tmp/mysql.sock";
const PORT_DEFAULT: u16 = 3306;
const USE_TLS: &str = "set the parameter tls to true, skip-verify, preferred or false, and name the certificate files with \
     --ca-file, --cert-file and --key-file";

pub(super) fn parse(rest: &str, tls: &Tls) -> Result<Settings, AddressError> {
    let has_flags = *tls != Tls::default();
    let parts = match rest {
        "" if has_flags => Parts::split("/"),
        "" => Some(Parts { login: "", host: socket(SOCKET_OF_KINE), database: "", query: "" }),
        _ => Parts::split(rest),
    };
    let Parts { login, host, database, query } = parts.ok_or(AddressError::Mysql)?;
    let (user, password) = login.split_once(':').unwrap_or((login, ""));
    let password = match password {
        "" => std::env::var("MYSQL_PWD").unwrap_or_default(),
        given => given.to_owned(),
    };
    let database = percent_decode_str(database).decode_utf8_lossy();
    // The protocol terminates the user name and the database name with a zero byte.
    if user.contains('\0') || database.contains('\0') {
        return Err(AddressError::Mysql);
    }
    let mut settings = Settings {
        hosts: vec![host],
        user: if user.is_empty() { "root" } else { user }.to_owned(),
        password: Password::Given(password.into_bytes()),
        database: if database.is_empty() { DATABASE_DEFAULT } else { &database }.to_owned(),
        encryption: Encryption {
            mode: if has_flags { Mode::Require } else { Mode::Disable },
            check: if tls.skip_verify { Check::Nothing } else { Check::AuthorityAndName },
            authorities: tls.ca_file.clone(),
            identity: Identity::of(tls.cert_file.clone(), tls.key_file.clone(), None)?,
            sends_name: true,
            is_direct: false,
        },
        connect_max: None,
        has_fenced_failover: false,
        protocol: Protocol::Mysql(Mysql::default()),
        unused: Vec::new(),
        hidden: Vec::new(),
    };
    settings.protocol = Protocol::Mysql(apply(query, &mut settings)?);
    if has_flags && settings.encryption.mode == Mode::Disable {
        settings.unused.push(("a flag for TLS".to_owned(), "the endpoint has tls=false"));
    }
    Ok(settings)
}

/// The endpoint with `mask` in place of its password. `None` if it cannot be parsed.
pub(super) fn masked(rest: &str, mask: &str) -> Option<String> {
    parse(rest, &Tls::default()).ok()?;
    let login = Parts::split(rest)?.login;
    Some(match login.split_once(':').filter(|(_, password)| !password.is_empty()) {
        Some((user, _)) => format!("{user}:{mask}{}", &rest[login.len()..]),
        None => rest.to_owned(),
    })
}

struct Parts<'a> {
    login: &'a str,
    host: Host,
    database: &'a str,
    query: &'a str,
}

impl<'a> Parts<'a> {
    /// Splits an endpoint at its last slash, because a password may contain slashes too. Only the path in `password_file` may
    /// have slashes after the database name.
    fn split(text: &'a str) -> Option<Self> {
        let before_file = || &text[..text.rfind(&format!("{PASSWORD_FILE}=")).unwrap_or(0)];
        Parts::split_at(text, text.rfind('/')?).or_else(|| Parts::split_at(text, before_file().rfind('/')?))
    }

    fn split_at(text: &'a str, slash: usize) -> Option<Self> {
        let (server, rest) = (&text[..slash], &text[slash + 1..]);
        let (login, network) = server.rsplit_once('@').unwrap_or(("", server));
        let (database, query) = rest.split_once('?').unwrap_or((rest, ""));
        // If an `@` follows the slash, the slash is part of the password, and the endpoint lacks the slash before the database name.
        let has_at = rest.split(PASSWORD_FILE).next().is_some_and(|before_file| before_file.contains('@'));
        let is_login_over = !has_at || (network.ends_with(')') && !rest.contains("@tcp("));
        Some(Parts { login, host: host(network).filter(|_| is_login_over)?, database, query })
    }
}

fn host(network: &str) -> Option<Host> {
    let (protocol, at) = match network.split_once('(') {
        Some((protocol, at)) => (protocol, at.strip_suffix(')')?),
        None if network.contains(':') => ("tcp", network),
        None => (network, ""),
    };
    match protocol {
        "unix" => return Some(socket(if at.is_empty() { SOCKET_OF_DRIVER } else { at })),
        "" | "tcp" | "tcp4" | "tcp6" => {}
        _ => return None,
    }
    let (name, port) = match at.rsplit_once(':') {
        Some((name, port)) if name.ends_with(']') || !name.contains([':', '[']) => (name, port.parse().ok()?),
        _ => (at, PORT_DEFAULT),
    };
    let name = if name.is_empty() { "127.0.0.1" } else { name.trim_start_matches('[').trim_end_matches(']') };
    Host::is_name(name).then(|| Host::Tcp { name: name.to_owned(), port, address: None })
}

fn socket(path: &str) -> Host {
    Host::Unix { path: path.into(), port: PORT_DEFAULT }
}

/// Applies the query parameters to `settings`, and returns the parameters that only MySQL has.
fn apply(query: &str, settings: &mut Settings) -> Result<Mysql, AddressError> {
    let (mut mysql, mut may_be_plain) = (Mysql::default(), false);
    let parameters: Vec<_> = url::form_urlencoded::parse(query.as_bytes()).collect();
    for (name, value) in &parameters {
        if !is_word(name) {
            return Err(AddressError::Mysql);
        }
        if parameters.iter().any(|(other, other_value)| other == name && other_value != value) {
            return Err(invalid(name, "it is given twice, with different values"));
        }
        let flag = || boolean(value).ok_or_else(|| invalid(name, "it must be true or false"));
        let word = |text: &str| {
            is_word(text).then(|| text.to_owned()).ok_or_else(|| invalid(name, "it must be a name"))
        };
        match &**name {
            "tls" if value.is_empty() => {}
            "tls" => {
                let chosen = tls(value)
                    .ok_or_else(|| invalid(name, "it must be true, false, skip-verify or preferred"));
                (settings.encryption.mode, settings.encryption.check) = chosen?;
            }
            "allowFallbackToPlaintext" => may_be_plain = flag()?,
            "allowCleartextPasswords" => mysql.allows_cleartext = flag()?,
            "allowNativePasswords" => mysql.refuses_native = !flag()?,
            "single_primary" => mysql.has_single_primary = flag()?,
            FENCED_FAILOVER => settings.has_fenced_failover = flag()?,
            PASSWORD_FILE => settings.password = Password::File(value.to_string().into()),
            "timeout" => {
                let max =
                    duration(value).ok_or_else(|| invalid(name, "it must be a duration such as 10s"))?;
                settings.connect_max = Some(max).filter(|max| !max.is_zero());
            }
            "charset" => mysql.charsets = value.split(',').map(word).collect::<Result<_, _>>()?,
            "collation" => mysql.collation = Some(word(value)?),
            "connectionAttributes" => {
                let pairs = value.split(',').map(|pair| pair.split_once(':').unwrap_or((pair, "")));
                mysql.attributes = pairs.map(|(name, value)| (name.to_owned(), value.to_owned())).collect();
            }
            // These parameters need no action. The datastore uses no time values, column names, row counts or local files. It always
            // behaves as if the last four parameters were set.
            "parseTime" | "columnsWithAlias" | "clientFoundRows" | "allowAllFiles" | "multiStatements"
            | "interpolateParams" | "rejectReadOnly" | "checkConnLiveness" => drop(flag()?),
            "loc" | "timeTruncate" => {}
            _ => match reason_against(name) {
                Some(reason) => settings.unused.push((name.to_string(), reason)),
                None => mysql.variables.push(variable(name, value)?),
            },
        }
    }
    if may_be_plain && settings.encryption.mode == Mode::Require {
        settings.encryption.mode = Mode::Prefer;
    }
    Ok(mysql)
}

fn tls(value: &str) -> Option<(Mode, Check)> {
    match (boolean(value), value.to_lowercase().as_str()) {
        (Some(true), _) => Some((Mode::Require, Check::AuthorityAndName)),
        (Some(false), _) => Some((Mode::Disable, Check::Nothing)),
        (None, "skip-verify") => Some((Mode::Require, Check::Nothing)),
        (None, "preferred") => Some((Mode::Prefer, Check::Nothing)),
        (None, _) => None,
    }
}

/// The reason why the datastore ignores this parameter, if it does.
fn reason_against(name: &str) -> Option<&'static str> {
    let mut ours = MYSQL_SESSION.iter().chain(MYSQL_SESSION_IF_KNOWN).map(|(name, _)| *name);
    match name {
        "readTimeout" | "writeTimeout" => Some("the datastore has a time limit for each statement"),
        "maxAllowedPacket" => Some("the datastore uses the server's max_allowed_packet"),
        "compress" => Some("the datastore does not compress its connections"),
        "allowOldPasswords" => Some("the password format of MySQL versions before 4.1 is not supported"),
        "transaction_isolation" | "tx_isolation" => Some(SET_BY_US),
        _ => ours.any(|ours| ours.eq_ignore_ascii_case(name)).then_some(SET_BY_US),
    }
}

/// Converts a parameter to the name of a session variable and its value as an SQL literal.
fn variable(name: &str, value: &str) -> Result<(String, String), AddressError> {
    let unsupported = |instead| Err(AddressError::Unsupported { name: name.to_owned(), instead });
    let has = |words: &[&str]| words.iter().any(|word| name.to_lowercase().contains(word));
    // Refuse TLS and password parameters here. Otherwise the login would be less safe than the endpoint asks for, and
    // the server could echo a password in its error.
    if has(&["ssl", "tls", "serverpubkey"]) {
        return unsupported(USE_TLS);
    }
    if has(&["passw", "pwd"]) && name != "old_passwords" {
        return unsupported("give the password before the @, or in the file that password_file names");
    }
    if name.contains('-') {
        return unsupported("it is neither a parameter of the driver nor a variable of the server");
    }
    let quoted = ['\'', '"'].into_iter().find_map(|quote| value.strip_prefix(quote)?.strip_suffix(quote));
    let is_number = value.parse::<f64>().is_ok();
    match quoted {
        Some(text) if !text.contains(['\'', '"', '\\', '\0']) => Ok((name.to_owned(), format!("'{text}'"))),
        None if is_number || (is_word(value) && !value.contains('-')) => {
            Ok((name.to_owned(), value.to_owned()))
        }
        _ => Err(invalid(
            name,
            "it must be a number, a word, or a quoted text. The text must not contain quotes or backslashes",
        )),
    }
}

fn is_word(text: &str) -> bool {
    !text.is_empty() && text.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"_-".contains(&byte))
}

fn boolean(text: &str) -> Option<bool> {
    match text.to_lowercase().as_str() {
        "1" | "true" => Some(true),
        "0" | "false" => Some(false),
        _ => None,
    }
}

/// Parses a duration in Go's syntax, such as `1m30s`.
fn duration(mut text: &str) -> Option<Duration> {
    const UNITS: [(&str, f64); 6] =
        [("ns", 1e-9), ("us", 1e-6), ("ms", 1e-3), ("s", 1.0), ("m", 60.0), ("h", 3600.0)];
    let mut seconds = 0.0;
    while !matches!(text, "" | "0") {
        let (number, rest) = text.split_at(text.find(|character: char| character.is_ascii_alphabetic())?);
        let (unit, factor) = UNITS.iter().find(|(unit, _)| rest.starts_with(unit))?;
        seconds += number.parse::<f64>().ok()? * factor;
        text = &rest[unit.len()..];
    }
    Duration::try_from_secs_f64(seconds).ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parsed(rest: &str) -> Settings {
        parse(rest, &Tls::default()).expect(rest)
    }

    #[test]
    fn hosts_and_databases_are_those_that_kine_would_use() {
        for (rest, expected) in [
            ("", "/var/run/mysqld/mysqld.sock kubernetes"),
            ("u:p@tcp(db:3307)/k0s?parseTime=true&loc=Europe%2FRome", "db:3307 k0s"),
            ("u:p@/:(p@tcp([::1])/", "[::1]:3306 kubernetes"),
            ("u:p@tcp(::1)/k", "[::1]:3306 k"),
            ("u:p@tcp6([::1]:7)/k", "[::1]:7 k"),
            ("u:p@db:7/k", "db:7 k"),
            ("u:p@unix(/run/db.sock)/k", "/run/db.sock k"),
            ("u:p@unix/k", "/tmp/mysql.sock k"),
            ("u:p@/my%2Ddb", "127.0.0.1:3306 my-db"),
            ("u:a/?password_file=b@tcp(db)/k", "db:3306 k"),
            ("u@tcp(db)/k?tls=1&password_file=/run/k0s@a.service/db", "db:3306 k"),
            ("u@unix(/s)/k?password_file=/run/db", "/s k"),
        ] {
            let settings = parsed(rest);
            assert_eq!(format!("{} {}", settings.hosts[0], settings.database), expected, "{rest}");
        }
    }

    #[test]
    fn errors_name_the_parameter_and_no_part_of_a_password() {
        for (rest, expected) in [
            ("u:hunter2@tcp(db:3306", "does not have the form user:password@"),
            ("u:77/hunter2@tcp(db:3306)", "does not have the form user:password@"),
            ("u:hunter2@udp(db)/k", "does not have the form user:password@"),
            ("u@tcp(db)/k?tls=hunter2", "tls has"),
            ("u@tcp(db)/k?ssl-mode=REQUIRED", "ssl-mode is not supported"),
            ("u@tcp(db)/k?TLS=true", "TLS is not supported"),
            ("u@tcp(db)/k?password='hunter2'", "password is not supported"),
            ("u@tcp(db)/k?parseTime=maybe", "parseTime"),
            ("u@tcp(db)/k?wait_timeout=1;DROP", "wait_timeout"),
            ("u@tcp(db)/k?lc_messages='a'',b='c'", "lc_messages"),
        ] {
            let error = parse(rest, &Tls::default()).err().expect(rest).to_string();
            assert!(error.contains(expected) && !error.contains("hunter2"), "{rest}: {error}");
        }
    }

    #[test]
    fn every_other_parameter_goes_to_the_server_or_is_reported() {
        let settings =
            parsed("u@tcp(db)/k?timeout=1m5s&readTimeout=1s&sql_mode=ANSI&lc_messages=%27en_US%27");
        assert_eq!(settings.connect_max, Some(Duration::from_secs(65)));
        let unused: Vec<_> = settings.unused.iter().map(|(name, _)| name).collect();
        assert_eq!(unused, ["readTimeout", "sql_mode"]);
        let Protocol::Mysql(mysql) = settings.protocol else { panic!() };
        assert_eq!(mysql.variables, [("lc_messages".to_owned(), "'en_US'".to_owned())]);
    }
}
