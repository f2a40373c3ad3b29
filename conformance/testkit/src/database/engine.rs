//! The database servers that tests can use, and where they are installed. Debian packages two of them, and
//! `xtask/test/databases.sh` installs the others.

use std::path::PathBuf;

use anyhow::{Context, Result};

use crate::{effort, requirement};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Engine {
    /// Debian's PostgreSQL.
    Postgres,
    Postgres18,
    /// Debian's MariaDB.
    Mariadb,
    /// MySQL 8.4.
    Mysql,
}

impl Engine {
    pub const ALL: [Engine; 4] = [Engine::Postgres, Engine::Postgres18, Engine::Mariadb, Engine::Mysql];

    /// Returns the servers for a test that covers all databases. These are the newest PostgreSQL and MariaDB. `make test-long` adds
    /// MySQL and Debian's PostgreSQL. If a server is missing, the test runs on the others, but is reported as not run.
    ///
    /// # Panics
    /// In the same case as [`requirement::is_met`].
    pub fn each() -> Vec<Engine> {
        let mut engines = Engine::each_postgres();
        engines.push(Engine::Mariadb);
        engines.extend((effort::is_long() && Engine::Mysql.is_available()).then_some(Engine::Mysql));
        engines
    }

    /// Like [`Self::each`], for a test of PostgreSQL alone.
    pub fn each_postgres() -> Vec<Engine> {
        if Engine::Postgres18.is_installed() {
            effort::choose(vec![Engine::Postgres18], vec![Engine::Postgres, Engine::Postgres18])
        } else {
            vec![Engine::Postgres]
        }
    }

    pub fn is_postgres(self) -> bool {
        matches!(self, Engine::Postgres | Engine::Postgres18)
    }

    pub fn is_installed(self) -> bool {
        self.prefix().is_none_or(|prefix| prefix.join("installed").exists())
    }

    /// True if the calling test can use this server. Otherwise the test is counted as not run.
    ///
    /// # Panics
    /// In the same case as [`requirement::is_met`].
    pub fn is_available(self) -> bool {
        let needs =
            format!("{}, which `make test` installs with micromamba", self.package().unwrap_or_default());
        requirement::is_met(self.is_installed(), &needs, std::thread::current().name().unwrap_or("a test"))
    }

    /// Path of one of the server's programs.
    ///
    /// # Errors
    /// When Debian's PostgreSQL is not installed.
    pub fn program(self, name: &str) -> Result<PathBuf> {
        match self.prefix() {
            Some(prefix) => Ok(prefix.join("bin").join(name)),
            None if self.is_postgres() => Ok(debian_postgres()?.join(name)),
            None => Ok(name.into()),
        }
    }

    /// Name of the environment variable that holds the port and the directory of the shared server.
    pub(super) fn variable(self) -> String {
        format!("K0S_TEST_{self:?}").to_uppercase()
    }

    fn package(self) -> Option<&'static str> {
        match self {
            Engine::Postgres | Engine::Mariadb => None,
            Engine::Postgres18 => Some("postgresql-18"),
            Engine::Mysql => Some("mysql-8.4"),
        }
    }

    /// The installation directory of a server that does not come from a Debian package.
    fn prefix(self) -> Option<PathBuf> {
        let cache = if rustix::process::geteuid().is_root() {
            "/var/cache/k0s-rs".into()
        } else {
            std::env::var_os("K0S_CACHE_DIR").unwrap_or_default()
        };
        Some(PathBuf::from(cache).join("databases").join(self.package()?))
    }
}

/// Finds the directory of Debian's PostgreSQL programs, which are not in `PATH`.
fn debian_postgres() -> Result<PathBuf> {
    let versions = std::fs::read_dir("/usr/lib/postgresql")
        .context("PostgreSQL is not installed (apt-get install postgresql)")?;
    let mut versions: Vec<PathBuf> =
        versions.filter_map(|entry| Some(entry.ok()?.path().join("bin"))).collect();
    versions.retain(|bin| bin.join("initdb").exists());
    versions.sort();
    versions.pop().context("PostgreSQL's server is not installed (apt-get install postgresql)")
}
