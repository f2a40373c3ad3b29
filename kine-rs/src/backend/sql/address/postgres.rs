//! Parses `postgres://` endpoints, with the same meaning as in kine and its driver, pgx.
//!
//! A parameter comes from the first of these sources that has it: the endpoint, kine's flags, the service file, an environment
//! variable, a file in the home directory. All parameters are collected in one map, and removed from it when they are used. The
//! remaining parameters go to the server, which refuses those that it does not know.

use super::files;
use super::settings::{
    AddressError, ChannelBinding, Check, DATABASE_DEFAULT, Encryption, FENCED_FAILOVER, Host, Identity, Mode,
    PASSWORD_FILE, POSTGRES_SESSION, Password, Postgres, Protocol, SET_BY_US, Settings, Tls, invalid,
};
use percent_encoding::percent_decode_str;
use sqlx::postgres::PgConnectOptions;
use std::collections::BTreeMap;
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::time::Duration;
use url::ParseError;

/// The endpoint that kine uses by default.
const ENDPOINT_DEFAULT: &str = "postgres:postgres@localhost/";
const PORT_DEFAULT: u16 = 5432;
const VARIABLES: &[(&str, &str)] = &[
    ("PGHOST", "host"),
    ("PGHOSTADDR", "hostaddr"),
    ("PGPORT", "port"),
    ("PGUSER", "user"),
    ("PGPASSWORD", "password"),
    ("PGPASSFILE", "passfile"),
    ("PGAPPNAME", "application_name"),
    ("PGCONNECT_TIMEOUT", "connect_timeout"),
    ("PGSSLMODE", "sslmode"),
    ("PGSSLKEY", "sslkey"),
    ("PGSSLCERT", "sslcert"),
    ("PGSSLSNI", "sslsni"),
    ("PGSSLROOTCERT", "sslrootcert"),
    ("PGSSLPASSWORD", "sslpassword"),
    ("PGSSLNEGOTIATION", "sslnegotiation"),
    ("PGTARGETSESSIONATTRS", "target_session_attrs"),
    ("PGTZ", "timezone"),
    ("PGOPTIONS", "options"),
    ("PGMINPROTOCOLVERSION", "min_protocol_version"),
    ("PGMAXPROTOCOLVERSION", "max_protocol_version"),
    ("PGCHANNELBINDING", "channel_binding"),
    ("PGREQUIREAUTH", "require_auth"),
];
/// Parameters whose values often contain an `@`. In any other parameter, an `@` is assumed to be the end of a password
/// that was not percent-encoded.
const MAY_HAVE_AT: &[&str] = &[
    "user",
    "password",
    "application_name",
    "options",
    "role",
    "host",
    "passfile",
    PASSWORD_FILE,
    "servicefile",
    "sslrootcert",
    "sslcert",
    "sslkey",
    "sslpassword",
    "krbspn",
];
const METHODS: &[&str] = &["password", "md5", "scram-sha-256", "none", "gss", "sspi", "oauth"];

/// Looks up a variable of the environment.
type Environment<'a> = &'a dyn Fn(&str) -> Option<String>;

pub(super) fn parse(rest: &str, tls: &Tls, environment: Environment<'_>) -> Result<Settings, AddressError> {
    let variable = |name: &str| environment(name).filter(|value| !value.is_empty());
    let home = variable("HOME").map(PathBuf::from).or_else(std::env::home_dir).unwrap_or_default();
    let Url { mut parameters, password, hidden, .. } =
        Url::parse(if rest.is_empty() { ENDPOINT_DEFAULT } else { rest })?;
    let skips_check = parameters.add_flags(tls);
    let service_file = parameters.take("servicefile").or_else(|| variable("PGSERVICEFILE"));
    if let Some(service) = parameters.take("service").or_else(|| variable("PGSERVICE")) {
        let file = service_file.map_or_else(|| home.join(".pg_service.conf"), PathBuf::from);
        files::service(&file, &service)?.into_iter().for_each(|(name, value)| parameters.add(&name, value));
    }
    for (name, parameter) in VARIABLES {
        variable(name).into_iter().for_each(|value| parameters.add(parameter, value));
    }
    let seconds = parameters.take("connect_timeout").map_or(Ok(0), |seconds| seconds.parse::<u32>());
    let seconds = seconds.map_err(|_| invalid("connect_timeout", "it must be a number of seconds"))?;
    let mut unused = Vec::new();
    let settings = Settings {
        hosts: hosts(&mut parameters)?,
        // The default is the name of this process's user, which sqlx looks up.
        user: (parameters.take("user"))
            .unwrap_or_else(|| PgConnectOptions::new_without_pgpass().get_username().to_owned()),
        password: choose_password(&mut parameters, password, &home),
        database: parameters.take("dbname").unwrap_or_else(|| DATABASE_DEFAULT.to_owned()),
        encryption: encryption(&mut parameters, skips_check, &home)?,
        connect_max: (seconds > 0).then(|| Duration::from_secs(seconds.into())),
        has_fenced_failover: parameters
            .choose(FENCED_FAILOVER, &[("true", true), ("false", false)])?
            .unwrap_or(false),
        protocol: Protocol::Postgres(protocol(parameters, &mut unused)?),
        unused,
        hidden,
    };
    Ok(settings)
}

/// The endpoint with `mask` in place of its passwords. `None` if it cannot be parsed.
pub(super) fn masked(rest: &str, mask: &str) -> Option<String> {
    let Url { in_login, in_query, .. } = Url::parse(rest).ok()?;
    let mut masked = rest.to_owned();
    for password in [in_query, in_login].into_iter().flatten() {
        masked.replace_range(password, mask);
    }
    Some(masked)
}

struct Url {
    parameters: Parameters,
    /// The password before the `@` of the host. It need not be UTF-8.
    password: Vec<u8>,
    /// Names of the parameters that follow a password parameter. Such a name may be the rest of a password that contains an
    /// unencoded `&`.
    hidden: Vec<String>,
    /// The position of the password before the host.
    in_login: Option<Range<usize>>,
    /// The range from the value of the first password parameter to the end of the parameters that follow it.
    in_query: Option<Range<usize>>,
}

impl Url {
    fn parse(text: &str) -> Result<Url, AddressError> {
        let (before_query, query) = text.split_once('?').unwrap_or((text, ""));
        let (server, path) = before_query.split_once('/').unwrap_or((before_query, ""));
        if text.contains('#') || path.contains('@') {
            return Err(AddressError::Unencoded);
        }
        let mut parameters = Parameters::default();
        let mut hidden = Vec::new();
        let mut in_query = None;
        let pairs = query.split('&').filter(|pair| !pair.is_empty());
        let is_encoded = |pair: &str| {
            pair.split_once('=').is_some_and(|(name, _)| !pair.contains('@') || MAY_HAVE_AT.contains(&name))
        };
        if !pairs.clone().all(is_encoded) {
            return Err(AddressError::Unencoded);
        }
        for pair in pairs {
            let (name, value) = url::form_urlencoded::parse(pair.as_bytes()).next().unwrap_or_default();
            if name.is_empty() {
                return Err(AddressError::Unencoded);
            }
            hidden.extend(in_query.is_some().then(|| name.to_string()));
            if matches!(&*name, "password" | "sslpassword") {
                let start = pair.as_ptr().addr() - text.as_ptr().addr() + pair.find('=').unwrap_or_default();
                in_query.get_or_insert(start + 1..text.len());
            }
            if parameters.0.get(canonical(&name)).is_some_and(|first| *first != value) {
                return Err(invalid(&name, "it is given twice, with different values"));
            }
            parameters.add(&name, value.into_owned());
        }
        let (login, hosts) = server.rsplit_once('@').unwrap_or(("", server));
        let (user, password) = login.split_once(':').unwrap_or((login, ""));
        let in_login = (!password.is_empty()).then(|| user.len() + 1..login.len());
        let (names, ports) = split_hosts(hosts)?;
        // Like kine, convert a database name in the path to lower case.
        let database = decode(path.trim_start_matches('/')).to_lowercase();
        parameters.add("dbname", if database.is_empty() { DATABASE_DEFAULT.to_owned() } else { database });
        for (name, value) in [("user", decode(user)), ("host", names), ("port", ports)] {
            if value.contains(|character| character != ',') {
                parameters.add(name, value);
            }
        }
        // The protocol terminates every string with a zero byte.
        if parameters.0.iter().any(|(name, value)| name.contains('\0') || value.contains('\0')) {
            return Err(AddressError::Url(ParseError::InvalidDomainCharacter));
        }
        let password = match parameters.0.get("password") {
            Some(_) => Vec::new(),
            None => percent_decode_str(password).collect(),
        };
        Ok(Url { parameters, password, hidden, in_login, in_query })
    }
}

fn decode(text: &str) -> String {
    percent_decode_str(text).decode_utf8_lossy().into_owned()
}

/// Turns `a:1,b:2` into the values of the parameters `host` and `port`.
fn split_hosts(text: &str) -> Result<(String, String), AddressError> {
    let (mut names, mut ports) = (Vec::new(), Vec::new());
    for host in text.split(',').filter(|host| !host.is_empty()) {
        let (name, port) = match host.rsplit_once(':') {
            Some(both) if !host.ends_with(']') && host.parse::<std::net::Ipv6Addr>().is_err() => both,
            _ => (host, ""),
        };
        if !port.is_empty() && port.parse::<u16>().is_err() {
            return Err(AddressError::Url(ParseError::InvalidPort));
        }
        names.push(decode(name.trim_start_matches('[').trim_end_matches(']')));
        ports.push(port);
    }
    Ok((names.join(","), ports.join(",")))
}

#[derive(Default)]
struct Parameters(BTreeMap<String, String>);

fn canonical(name: &str) -> &str {
    if name == "database" { "dbname" } else { name }
}

impl Parameters {
    /// Adds a parameter, unless it already has a value.
    fn add(&mut self, name: &str, value: String) {
        self.0.entry(canonical(name).to_owned()).or_insert(value);
    }

    /// Removes a parameter and returns its value. An empty value counts as unset.
    fn take(&mut self, name: &str) -> Option<String> {
        self.0.remove(name).filter(|value| !value.is_empty())
    }

    fn choose<T: Copy>(&mut self, name: &str, choices: &[(&str, T)]) -> Result<Option<T>, AddressError> {
        let Some(value) = self.take(name) else { return Ok(None) };
        let chosen = choices.iter().find(|(word, _)| *word == value).map(|(_, choice)| Some(*choice));
        chosen.ok_or_else(|| {
            let words: Vec<&str> = choices.iter().map(|(word, _)| *word).collect();
            invalid(name, &format!("it must be one of {}", words.join(", ")))
        })
    }

    /// Adds the parameters that kine's TLS flags stand for. Returns true if the flags turn off the check of the server's
    /// certificate.
    fn add_flags(&mut self, tls: &Tls) -> bool {
        let files = [("sslrootcert", &tls.ca_file), ("sslcert", &tls.cert_file), ("sslkey", &tls.key_file)];
        for (name, file) in files {
            file.iter().for_each(|file| self.add(name, file.to_string_lossy().into_owned()));
        }
        let skips_check = tls.skip_verify && !self.0.contains_key("sslmode");
        if *tls != Tls::default() {
            self.add("sslmode", if tls.skip_verify { "require" } else { "verify-full" }.to_owned());
        }
        skips_check
    }
}

fn hosts(parameters: &mut Parameters) -> Result<Vec<Host>, AddressError> {
    let addresses = parameters.take("hostaddr");
    let names = parameters.take("host").or_else(|| addresses.clone()).unwrap_or_default();
    let addresses = addresses.iter().flat_map(|list| list.split(',')).map(str::parse);
    let addresses: Vec<_> =
        addresses.collect::<Result<_, _>>().map_err(|_| invalid("hostaddr", "it must be an IP address"))?;
    if !addresses.is_empty() && addresses.len() != names.split(',').count() {
        return Err(AddressError::Hosts);
    }
    let ports = parameters.take("port").unwrap_or_default();
    let ports: Vec<&str> = ports.split(',').collect();
    let host = |(at, name): (usize, &str)| {
        // As in pgx, a host without a port uses the first port in the list.
        let port = match ports.get(at).into_iter().chain(&ports).find(|port| !port.is_empty()) {
            Some(port) => port.parse().map_err(|_| invalid("port", "it must be a number up to 65535"))?,
            None => PORT_DEFAULT,
        };
        match if name.is_empty() { default_host() } else { name } {
            path if path.starts_with('/') => Ok(Host::Unix { path: path.into(), port }),
            name if Host::is_name(name) => {
                Ok(Host::Tcp { name: name.to_owned(), port, address: addresses.get(at).copied() })
            }
            _ => Err(AddressError::Url(ParseError::InvalidDomainCharacter)),
        }
    };
    names.split(',').enumerate().map(host).collect()
}

/// The default host, chosen as in pgx: the directory of the local server's socket.
fn default_host() -> &'static str {
    let mut directories = ["/var/run/postgresql", "/tmp"].into_iter();
    directories.find(|directory| Path::new(directory).exists()).unwrap_or("localhost")
}

fn choose_password(parameters: &mut Parameters, before_host: Vec<u8>, home: &Path) -> Password {
    let (given, list) = (parameters.take("password"), parameters.take("passfile"));
    match (parameters.take(PASSWORD_FILE), given) {
        (Some(file), _) => Password::File(file.into()),
        _ if !before_host.is_empty() => Password::Given(before_host),
        (None, Some(password)) => Password::Given(password.into_bytes()),
        (None, None) => Password::Listed {
            is_named: list.is_some(),
            file: list.map_or_else(|| home.join(".pgpass"), PathBuf::from),
        },
    }
}

fn encryption(
    parameters: &mut Parameters,
    skips_check: bool,
    home: &Path,
) -> Result<Encryption, AddressError> {
    let at_home = |name: &str| Some(home.join(".postgresql").join(name)).filter(|file| file.exists());
    let mut defaults = vec![("sslrootcert", at_home("root.crt"))];
    if let (Some(certificate), Some(key)) = (at_home("postgresql.crt"), at_home("postgresql.key")) {
        defaults.extend([("sslcert", Some(certificate)), ("sslkey", Some(key))]);
    }
    for (name, file) in defaults {
        file.iter().for_each(|file| parameters.add(name, file.to_string_lossy().into_owned()));
    }
    let authorities = parameters.take("sslrootcert");
    // As in PostgreSQL's own clients, `sslmode=require` checks the server's certificate if a CA is given.
    let if_given = if authorities.is_some() && !skips_check { Check::Authority } else { Check::Nothing };
    let modes = [
        ("disable", (Mode::Disable, Check::Nothing)),
        ("allow", (Mode::Allow, Check::Nothing)),
        ("prefer", (Mode::Prefer, Check::Nothing)),
        ("require", (Mode::Require, if_given)),
        ("verify-ca", (Mode::Require, Check::Authority)),
        ("verify-full", (Mode::Require, Check::AuthorityAndName)),
    ];
    let is_direct =
        parameters.choose("sslnegotiation", &[("postgres", false), ("direct", true)])? == Some(true);
    let trusts_system = authorities.as_deref() == Some("system");
    let (mode, check) = match parameters.choose("sslmode", &modes)?.unwrap_or((Mode::Prefer, Check::Nothing))
    {
        _ if trusts_system => (Mode::Require, Check::AuthorityAndName),
        (Mode::Prefer, _) if is_direct => (Mode::Require, if_given),
        chosen => chosen,
    };
    let [certificate, key] = ["sslcert", "sslkey"].map(|name| parameters.take(name).map(PathBuf::from));
    let identity = Identity::of(certificate, key, parameters.take("sslpassword"));
    Ok(Encryption {
        mode,
        check,
        authorities: authorities.filter(|_| !trusts_system).map(PathBuf::from),
        identity: if mode == Mode::Disable { None } else { identity? },
        sends_name: parameters.choose("sslsni", &[("0", false), ("1", true)])?.unwrap_or(true),
        is_direct,
    })
}

fn protocol(
    mut parameters: Parameters,
    unused: &mut Vec<(String, &'static str)>,
) -> Result<Postgres, AddressError> {
    // Every connection goes to the writable server, so the values `read-only` and `standby` are refused.
    let targets = [("any", true), ("read-write", true), ("primary", true), ("prefer-standby", false)];
    if parameters.choose("target_session_attrs", &targets)? == Some(false) {
        unused.push(("target_session_attrs".to_owned(), "the datastore needs the primary server"));
    }
    let versions = [("3.0", 0), ("3.2", 2), ("latest", 2)];
    let minor_version = parameters.choose("min_protocol_version", &versions)?.unwrap_or(0);
    if parameters.choose("max_protocol_version", &versions)?.is_some_and(|max| max < minor_version) {
        return Err(invalid("max_protocol_version", "it must not be below min_protocol_version"));
    }
    let bindings = [
        ("disable", ChannelBinding::Disable),
        ("prefer", ChannelBinding::Prefer),
        ("require", ChannelBinding::Require),
    ];
    let channel_binding = parameters.choose("channel_binding", &bindings)?.unwrap_or(ChannelBinding::Prefer);
    // The query modes of pgx. All modes but the first avoid named statements, so that they work through a connection pooler.
    let modes = [
        ("cache_statement", Some(false)),
        ("cache_describe", None),
        ("describe_exec", None),
        ("exec", Some(true)),
        ("simple_protocol", Some(true)),
    ];
    let is_pooled = parameters.choose("default_query_exec_mode", &modes)?.flatten();
    let methods = methods(parameters.take("require_auth"))?;
    if parameters.0.contains_key("replication") {
        let instead = "the datastore needs an ordinary session, not a replication session";
        return Err(AddressError::Unsupported { name: "replication".to_owned(), instead });
    }
    parameters.add("application_name", "kine-rs".to_owned());
    parameters.add("client_encoding", "UTF8".to_owned());
    let mut startup = Vec::new();
    for (name, value) in parameters.0 {
        match reason_against(&name) {
            Some(reason) => unused.push((name, reason)),
            None => startup.push((name, value)),
        }
    }
    Ok(Postgres { startup, is_pooled, methods, channel_binding, minor_version })
}

/// Returns the reason why this parameter has no effect here, or `None` if it has an effect.
fn reason_against(name: &str) -> Option<&'static str> {
    match name {
        "krbsrvname" | "krbspn" => Some("logins with Kerberos are not supported"),
        "statement_cache_capacity" | "description_cache_capacity" => {
            Some("it applies only to the database driver of the Go kine")
        }
        _ if name.starts_with("pool_") => Some("the datastore does not use a connection pool"),
        _ => POSTGRES_SESSION.iter().any(|(ours, _)| ours.eq_ignore_ascii_case(name)).then_some(SET_BY_US),
    }
}

/// The login methods that `require_auth` allows: the methods in its list, or all except the methods listed with `!`.
fn methods(list: Option<String>) -> Result<Vec<&'static str>, AddressError> {
    let Some(list) = list else { return Ok(METHODS.to_vec()) };
    let is_negated = list.trim_start().starts_with('!');
    let listed = list.split(',').map(|word| {
        let name = if is_negated { word.trim().strip_prefix('!') } else { Some(word.trim()) };
        name.filter(|name| METHODS.contains(name))
    });
    let listed: Vec<&str> = listed.collect::<Option<_>>().ok_or_else(|| {
        invalid(
            "require_auth",
            &format!(
                "it must be a list of login methods ({}). If one method begins with !, all of them must",
                METHODS.join(", ")
            ),
        )
    })?;
    Ok(METHODS.iter().copied().filter(|method| listed.contains(method) != is_negated).collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn with(rest: &str, tls: &Tls, variables: &[(&str, &str)]) -> Result<Settings, AddressError> {
        let all = || variables.iter().chain(&[("HOME", "/nonexistent")]);
        parse(rest, tls, &|wanted| {
            all().find(|(name, _)| *name == wanted).map(|(_, value)| value.to_string())
        })
    }

    fn parsed(rest: &str) -> Settings {
        with(rest, &Tls::default(), &[]).expect(rest)
    }

    fn place(settings: &Settings) -> String {
        let hosts: Vec<String> = settings.hosts.iter().map(ToString::to_string).collect();
        format!("{}/{}", hosts.join(","), settings.database)
    }

    #[test]
    fn hosts_and_databases_are_those_that_kine_would_use() {
        for (rest, expected) in [
            ("", "localhost:5432/kubernetes"),
            ("u:p@ss@db:5433/K0s", "db:5433/k0s"),
            ("u@db/%41-B", "db:5432/a-b"),
            ("u@db/x?database=MixEd", "db:5432/MixEd"),
            ("u@/k?host=/run/postgresql", "/run/postgresql/k"),
            ("u@%2Frun/k", "/run/k"),
            ("u@a:1,[::1]:2,c/k", "a:1,[::1]:2,c:1/k"),
            ("u@/k?host=a,b&port=1,2", "a:1,b:2/k"),
            ("u@a,b?port=7&user=u@server", "a:7,b:7/kubernetes"),
            ("u@/k?hostaddr=10.0.0.1", "10.0.0.1:5432/k"),
        ] {
            assert_eq!(place(&parsed(rest)), expected, "{rest}");
        }
    }

    #[test]
    fn errors_name_the_parameter_and_no_part_of_a_password() {
        for (rest, expected) in [
            ("k:77/hunter2@db/d", "percent-encode"),
            ("k:ab@hunter2/hunter2@db/d", "percent-encode"),
            ("k:77#hunter2@db/d", "percent-encode"),
            ("k:77?hunter2@db/d", "percent-encode"),
            ("k:77?hunter2=x@db/d?sslmode=disable", "percent-encode"),
            ("k:77/x?hunter2=y@db/d", "percent-encode"),
            ("k:hunter2/d", "percent-encode"),
            ("k@db/d?password=ab&hunter2", "percent-encode"),
            ("host=db password=hunter2", "percent-encode"),
            ("k@db/d?sslmode=hunter2", "sslmode"),
            ("k@db/d?sslmode=require&sslmode=disable", "twice"),
            ("k@db/d?port=hunter2", "port"),
            ("k@db/d?target_session_attrs=standby", "target_session_attrs"),
            ("k@db/d?require_auth=md5,!none", "require_auth"),
            ("k@db/d?sslcert=/c", "both files"),
            ("k@a,b/d?hostaddr=::1", "hostaddr"),
            ("k@db/d?service=s&servicefile=/nonexistent", "/nonexistent cannot be read"),
        ] {
            let error = with(rest, &Tls::default(), &[]).err().expect(rest).to_string();
            assert!(error.contains(expected) && !error.contains("hunter2"), "{rest}: {error}");
        }
    }

    #[test]
    fn the_mode_of_tls_follows_parameters_and_flags() {
        let authority = Tls { ca_file: Some("/ca".into()), ..Tls::default() };
        let unchecked = Tls { skip_verify: true, ..authority.clone() };
        for (query, tls, expected) in [
            ("sslmode=&sslpassword=", &Tls::default(), (Mode::Prefer, Check::Nothing)),
            ("sslmode=require", &Tls::default(), (Mode::Require, Check::Nothing)),
            ("sslnegotiation=direct", &Tls::default(), (Mode::Require, Check::Nothing)),
            ("sslrootcert=system", &Tls::default(), (Mode::Require, Check::AuthorityAndName)),
            ("sslmode=require", &authority, (Mode::Require, Check::Authority)),
            ("", &authority, (Mode::Require, Check::AuthorityAndName)),
            ("", &unchecked, (Mode::Require, Check::Nothing)),
        ] {
            let Encryption { mode, check, .. } =
                with(&format!("u@db/k?{query}"), tls, &[]).unwrap().encryption;
            assert_eq!((mode, check), expected, "{query}");
        }
    }

    #[test]
    fn every_other_parameter_goes_to_the_server_or_is_reported() {
        let settings =
            parsed("u@db/k?search_path=mine&pool_max_conns=3&statement_timeout=5&require_auth=!md5");
        let Protocol::Postgres(Postgres { startup, methods, .. }) = &settings.protocol else { panic!() };
        let sent: Vec<_> = startup.iter().map(|(name, _)| name).collect();
        assert_eq!(sent, ["application_name", "client_encoding", "search_path"]);
        let unused: Vec<_> = settings.unused.iter().map(|(name, _)| name).collect();
        assert_eq!(unused, ["pool_max_conns", "statement_timeout"]);
        assert!(methods.contains(&"password") && !methods.contains(&"md5"));
    }

    #[test]
    fn the_endpoint_overrides_the_service_file_which_overrides_variables() {
        let home = tempfile::tempdir().unwrap();
        let services = "[other]\nport=1\n[mine]\n# comment\nhost = db\nuser=service\n[last]\nport=2\n";
        std::fs::write(home.path().join(".pg_service.conf"), services).unwrap();
        let variables =
            [("HOME", home.path().to_str().unwrap()), ("PGHOST", "no"), ("PGPORT", "7"), ("PGPASSWORD", "p")];
        let settings = with("u@/k?service=mine", &Tls::default(), &variables).unwrap();
        assert_eq!((place(&settings).as_str(), settings.user.as_str()), ("db:7/k", "u"));
        assert_eq!(settings.password, Password::Given(b"p".to_vec()));
    }

    #[test]
    fn an_authority_in_the_home_directory_is_the_default() {
        let home = tempfile::tempdir().unwrap();
        let root = home.path().join(".postgresql/root.crt");
        std::fs::create_dir(root.parent().unwrap()).unwrap();
        std::fs::write(&root, "").unwrap();
        let variables = [("HOME", home.path().to_str().unwrap())];
        let encryption = with("u@db/k?sslmode=require", &Tls::default(), &variables).unwrap().encryption;
        assert_eq!((encryption.check, encryption.authorities), (Check::Authority, Some(root)));
    }

    #[test]
    fn passwords_are_found_in_their_list() {
        let settings = parsed("u@a,b,c/");
        let list = "#a:*:*:*:comment\na:1:*:*:port\na:5432:kubernetes:u:x\\:y\\\\\nb:*:*:u:second\n";
        let found: Vec<_> =
            settings.hosts.iter().map(|host| files::listed_password(list, &settings, host)).collect();
        assert_eq!(found, ["x:y\\", "second", "x:y\\"].map(|password| Some(password.to_owned())));
    }
}
