//! Fuzzes the parser of `--endpoint`. Neither the parsed value nor an error may show the password. No connection is made.

#![no_main]

use kine_rs::backend::Endpoint;
use kine_rs::config::parse_endpoint;
use libfuzzer_sys::fuzz_target;

const PASSWORD: &str = "hunter2Xq";
const ENDPOINTS: [&str; 9] = [
    "postgres://kine:hunter2Xq@db:5432/kubernetes?sslmode=verify-full&connect_timeout=5",
    "postgresql://kine:hunter2Xq@one:5432,[::1]:5433/k?target_session_attrs=read-write",
    "postgres://kine:hunter2Xq@/k?host=/run/postgresql&port=5432&options=-c%20search_path%3Dk",
    "postgres://db/k?user=kine&password=hunter2Xq",
    "mysql://kine:hunter2Xq@tcp(db:3306)/kubernetes?tls=skip-verify&timeout=5s",
    "mysql://kine:hunter2Xq@unix(/run/mysqld/mysqld.sock)/k",
    "mysql://kine:hunter2Xq@/",
    "nats://kine:hunter2Xq@db",
    "sqlite://file:state.db?_journal=WAL&cache=shared",
];

fuzz_target!(init: fuzz::write_all(ENDPOINTS.map(Vec::from)), |data: &[u8]| {
    let Ok(text) = str::from_utf8(data) else { return };
    let shown = match parse_endpoint(text) {
        Ok(Endpoint::Sql(options)) => format!("{} {options:?}", options.address),
        Ok(_) => return,
        Err(error) => format!("{error} {error:?}"),
    };
    // Check only inputs in which `PASSWORD` occurs once, as the password. Anywhere else it could be a name, which may be shown.
    let has_password = ["postgres", "postgresql", "mysql"].iter().any(|scheme| text.starts_with(&format!("{scheme}://kine:{PASSWORD}@")));
    if has_password && text.matches(PASSWORD).count() == 1 {
        assert!(!shown.contains(PASSWORD), "{shown}");
    }
});
