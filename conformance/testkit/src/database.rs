//! A PostgreSQL, MariaDB or MySQL server for tests. It runs as an ordinary user, in a temporary directory, on a free port.
//!
//! A shell script owns the server, and reads commands to stop, crash and start it from standard input. When the process that
//! started the script exits for any reason, that input closes, and the script stops the server and removes its directory.

mod engine;

use std::io::{BufRead, BufReader, Write};
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Child, ChildStdin, ChildStdout, Command, Stdio};
use std::sync::{Mutex, MutexGuard, OnceLock};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail};

use crate::ports::free_port;
pub use engine::Engine;

/// Time for a server to accept clients.
const START_MAX: Duration = Duration::from_secs(120);
/// Number of random letters in the name of a new database, enough that no two tests get the same name.
const NAME_LETTERS: usize = 12;

/// With `Yes` the server syncs its commits to disk, which tests of crashes need.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Durable {
    Yes,
    No,
}

pub struct Database {
    engine: Engine,
    dir: PathBuf,
    port: u16,
    /// The shell script that owns the server. `None` for a shared server that another process has started.
    script: Option<Mutex<Script>>,
}

struct Script {
    commands: ChildStdin,
    answers: BufReader<ChildStdout>,
    child: Child,
}

/// The shell script. `start` runs the server in the background as `$server`, `stop` shuts it down cleanly, and `crash` ends it
/// without a clean shutdown.
const SCRIPT: &str = r#"
# Makes a certificate for 127.0.0.1, signed by ca.pem.
certify() {
    key="-newkey ec -pkeyopt ec_paramgen_curve:prime256v1 -nodes -days 2"
    openssl req -x509 $key -subj /CN=authority -keyout ca-key.pem -out ca.pem &&
    openssl req -x509 $key -subj /CN=server -addext basicConstraints=CA:FALSE -addext subjectAltName=IP:127.0.0.1 \
        -CA ca.pem -CAkey ca-key.pem -keyout key.pem -out cert.pem
}
cd "$dir"
{ certify && prepare; } >prepare.log 2>&1 || { cat prepare.log >&2; exit 1; }
start
echo done
# The shell tells there that it has killed the server.
exec 2>script.log
while read -r command; do
    case $command in
        stop) stop; wait $server ;;
        crash) crash; wait $server ;;
        start) start ;;
        save) cp -a data saved ;;
        restore) rm -rf data && mv saved data ;;
        pool) pgbouncer -q pool.ini >>pool.log 2>&1 & pooler=$! ;;
    esac
    echo done
done
[ -z "$pooler" ] || kill $pooler
crash
wait $server
cd / && rm -rf "$dir"
"#;

const POSTGRES: &str = r#"
crash() { kill -QUIT $server; }
stop() { kill -INT $server; }
prepare() {
    "$bin/initdb" -D data -U postgres --auth=trust --no-sync -E UTF8 --locale=C &&
    printf 'host all %s 127.0.0.1/32 %s\n' postgres trust all scram-sha-256 >data/pg_hba.conf &&
    echo 'local all all trust' >>data/pg_hba.conf
}
start() {
    "$bin/postgres" -D data -k "$dir" -c listen_addresses=127.0.0.1 -c port=$port -c fsync=$durable \
        -c ssl=on -c ssl_cert_file="$dir/cert.pem" -c ssl_key_file="$dir/key.pem" \
        -c shared_buffers=64MB -c max_connections=200 $options >>server.log 2>&1 &
    server=$!
}
"#;

const MARIADB: &str = r#"
crash() { kill -KILL $server; }
stop() { kill -TERM $server; }
# At its start, a server deletes all temporary tables there, also those of other servers.
export TMPDIR=$dir
prepare() {
    mariadb-install-db --no-defaults --datadir="$dir/data" --auth-root-authentication-method=normal --skip-test-db &&
    printf '%s;\n' "CREATE USER IF NOT EXISTS tcp@localhost" "GRANT ALL ON *.* TO tcp@localhost" >users.sql
}
start() {
    mariadbd --no-defaults --datadir="$dir/data" --socket="$dir/socket" --port=$port --bind-address=127.0.0.1 \
        --ssl-cert="$dir/cert.pem" --ssl-key="$dir/key.pem" \
        --pid-file="$dir/pid" --init-file="$dir/users.sql" --innodb-flush-log-at-trx-commit=$flush \
        --innodb-buffer-pool-size=64M --max-connections=200 $options >>server.log 2>&1 &
    server=$!
}
"#;

const MYSQL: &str = r#"
crash() { kill -KILL $server; }
stop() { kill -TERM $server; }
common="--no-defaults --datadir=$dir/data --tmpdir=$dir --innodb-redo-log-capacity=32M --innodb-buffer-pool-size=64M"
[ $flush = 1 ] || common="$common --innodb-flush-method=nosync --innodb-doublewrite=0"
prepare() {
    printf '%s;\n' "CREATE USER tcp@localhost" "GRANT ALL ON *.* TO tcp@localhost" >users.sql
    "$bin/mysqld" $common --initialize-insecure --skip-log-bin --init-file="$dir/users.sql"
}
start() {
    "$bin/mysqld" $common --socket="$dir/socket" --port=$port --bind-address=127.0.0.1 --mysqlx=0 \
        --ssl-cert="$dir/cert.pem" --ssl-key="$dir/key.pem" --pid-file="$dir/pid" \
        --innodb-flush-log-at-trx-commit=$flush --sync-binlog=$flush --max-connections=200 $options >>server.log 2>&1 &
    server=$!
}
"#;

impl Database {
    /// Starts a server. PostgreSQL lets the user `postgres` in without a password, MariaDB and MySQL the user `tcp`.
    ///
    /// # Errors
    /// When the server is not installed, or can't create its files.
    pub fn start(engine: Engine, durable: Durable) -> Result<Self> {
        Self::start_with(engine, durable, "")
    }

    /// Starts a server with more options on its command line, which are separated by spaces.
    ///
    /// # Errors
    /// The same as for [`Self::start`].
    pub fn start_with(engine: Engine, durable: Durable, options: &str) -> Result<Self> {
        let dir = tempfile::Builder::new().prefix("k0s-database-").tempdir().context("a directory")?.keep();
        let port = free_port()?;
        let mut command = Command::new("sh");
        let functions = match engine {
            Engine::Postgres | Engine::Postgres18 => POSTGRES,
            Engine::Mariadb => MARIADB,
            Engine::Mysql => MYSQL,
        };
        command
            .arg("-c")
            .arg(format!("{functions}\n{SCRIPT}"))
            .env("dir", &dir)
            .env("port", port.to_string());
        command.env("durable", if durable == Durable::Yes { "on" } else { "off" });
        command.env("flush", if durable == Durable::Yes { "1" } else { "0" });
        command.env("bin", engine.program("")?).env("options", options);
        // A database server must not run as root, so run it as the user `nobody`.
        if rustix::process::geteuid().is_root() {
            const NOBODY: u32 = 65534;
            std::os::unix::fs::chown(&dir, Some(NOBODY), Some(NOBODY)).context("the directory's owner")?;
            command.uid(NOBODY).gid(NOBODY);
        }
        let mut child = command
            .process_group(0)
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn()
            .context("start a shell")?;
        let commands = child.stdin.take().context("a pipe")?;
        let answers = BufReader::new(child.stdout.take().context("a pipe")?);
        let script = Some(Mutex::new(Script { commands, answers, child }));
        let database = Self { engine, dir, port, script };
        database.wait().with_context(|| format!("{engine:?} can't be started"))?;
        database.wait_until_ready()?;
        Ok(database)
    }

    /// Waits until a server that was started accepts clients.
    ///
    /// # Errors
    /// When the server does not answer in time.
    pub fn wait_until_ready(&self) -> Result<()> {
        let started = Instant::now();
        while let Err(error) = self.administer("SELECT 1") {
            if started.elapsed() > START_MAX {
                let text = format!("{:?} does not answer; see {}", self.engine, self.dir.display());
                return Err(error.context(text));
            }
            std::thread::sleep(Duration::from_millis(20));
        }
        Ok(())
    }

    /// Name of the built-in database that every server has.
    fn own(&self) -> &'static str {
        if self.engine.is_postgres() { "postgres" } else { "mysql" }
    }

    /// Returns the server that tests share. If the program `with-databases` has started a server for the whole test run, that server
    /// is used. Otherwise one is started for this process. Tests must not stop the server.
    ///
    /// # Panics
    /// If [`Self::start`] fails.
    pub fn shared(engine: Engine) -> &'static Self {
        static SERVERS: [OnceLock<Database>; Engine::ALL.len()] = [const { OnceLock::new() }; _];
        let start = || Self::start(engine, Durable::No).unwrap_or_else(|error| panic!("{error:#}"));
        SERVERS[engine as usize].get_or_init(|| Self::of_run(engine).unwrap_or_else(start))
    }

    /// Makes [`Self::shared`] return this server in a command and in the processes that the command starts.
    pub fn share_with(&self, command: &mut Command) {
        command.env(self.engine.variable(), format!("{}:{}", self.port, self.dir.display()));
    }

    fn of_run(engine: Engine) -> Option<Self> {
        let place = std::env::var(engine.variable()).ok()?;
        let (port, dir) = place.split_once(':')?;
        Some(Self { engine, dir: dir.into(), port: port.parse().ok()?, script: None })
    }

    /// Returns an endpoint for kine that names a database which does not exist yet.
    pub fn endpoint(&self) -> String {
        // The name has no digits, so that a test can replace the port in the endpoint.
        let letters: String = (0..NAME_LETTERS).map(|_| rand::random_range('a'..='z')).collect();
        self.endpoint_of(&format!("test_{letters}"))
    }

    /// Runs statements in the server's built-in database, and returns their output.
    ///
    /// # Errors
    /// When they fail.
    pub fn administer(&self, statements: &str) -> Result<String> {
        self.sql(self.own(), statements)
    }

    /// Starts pgbouncer in front of PostgreSQL, with a small pool of sessions. Each transaction of a client may get a different
    /// session. Returns pgbouncer's port, which accepts every client.
    ///
    /// # Errors
    /// When its configuration can't be written.
    pub fn start_pooler(&self) -> Result<u16> {
        let port = free_port()?;
        let settings = format!(
            "[databases]\n* = host=127.0.0.1 port={} user=postgres\n[pgbouncer]\nlisten_addr = 127.0.0.1\nlisten_port = {port}\n\
             unix_socket_dir =\nauth_type = any\npool_mode = transaction\ndefault_pool_size = 4\n",
            self.port
        );
        std::fs::write(self.dir.join("pool.ini"), settings).context("the pooler's configuration")?;
        self.command("pool")?;
        crate::wait::until("the pooler to listen", || std::net::TcpStream::connect(("127.0.0.1", port)).ok());
        Ok(port)
    }

    pub fn endpoint_of(&self, database: &str) -> String {
        self.endpoint_as(if self.engine.is_postgres() { "postgres" } else { "tcp" }, database)
    }

    /// Returns the endpoint of `database` for a `login` of the form `USER` or `USER:PASSWORD`.
    pub fn endpoint_as(&self, login: &str, database: &str) -> String {
        match self.engine {
            Engine::Postgres | Engine::Postgres18 => {
                format!("postgres://{login}@127.0.0.1:{}/{database}?sslmode=disable", self.port)
            }
            Engine::Mariadb | Engine::Mysql => {
                format!("mysql://{login}@tcp(127.0.0.1:{})/{database}", self.port)
            }
        }
    }

    /// Runs statements in a database; returns what they print.
    ///
    /// # Errors
    /// When they fail.
    pub fn sql(&self, database: &str, statements: &str) -> Result<String> {
        let mut command = match self.engine {
            Engine::Postgres | Engine::Postgres18 => {
                let mut command = Command::new(self.engine.program("psql")?);
                command.args([
                    "-U",
                    "postgres",
                    "-v",
                    "ON_ERROR_STOP=1",
                    "-qtA",
                    "-p",
                    &self.port.to_string(),
                ]);
                command.args(["-d", database, "-h"]).arg(&self.dir);
                command
            }
            Engine::Mariadb | Engine::Mysql => {
                let client = if self.engine == Engine::Mysql { "mysql" } else { "mariadb" };
                let mut command = Command::new(self.engine.program(client)?);
                command.args(["--no-defaults", "-u", "root", "-N", "-D", database, "-S"]);
                command.arg(self.dir.join("socket"));
                command
            }
        };
        command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());
        let mut client = command.spawn().context("the database's own client")?;
        client.stdin.take().context("a pipe")?.write_all(statements.as_bytes())?;
        let output = client.wait_with_output()?;
        if !output.status.success() {
            bail!("{}", String::from_utf8_lossy(&output.stderr));
        }
        Ok(String::from_utf8_lossy(&output.stdout).trim().to_owned())
    }

    /// Returns SQL statements that recreate a database's tables, made by the server's own dump program.
    ///
    /// # Errors
    /// When the program fails.
    pub fn dump(&self, database: &str) -> Result<String> {
        let (program, arguments) = match self.engine {
            Engine::Postgres | Engine::Postgres18 => ("pg_dump", "-Upostgres --inserts"),
            Engine::Mariadb => ("mariadb-dump", "--no-defaults -utcp --hex-blob --single-transaction"),
            Engine::Mysql => ("mysqldump", "--no-defaults -utcp --hex-blob --single-transaction"),
        };
        let mut command = Command::new(self.engine.program(program)?);
        command.args(arguments.split(' ')).args([
            "--host=127.0.0.1",
            &format!("--port={}", self.port),
            database,
        ]);
        let output = command.output().context(program)?;
        if !output.status.success() {
            bail!("{}", String::from_utf8_lossy(&output.stderr));
        }
        Ok(String::from_utf8(output.stdout)?)
    }

    pub fn engine(&self) -> Engine {
        self.engine
    }

    /// The directory with the server's data, socket, log and certificates. The certificates are signed by `ca.pem`.
    pub fn dir(&self) -> &Path {
        &self.dir
    }

    /// Process id of the shell script that has started the server.
    ///
    /// # Panics
    /// When another thread has panicked while it was using this value.
    pub fn pid(&self) -> u32 {
        self.script().child.id()
    }

    /// Number of statements that the server has carried out.
    ///
    /// # Errors
    /// When the server does not answer.
    pub fn statements(&self) -> Result<u64> {
        let count = match self.engine {
            Engine::Postgres | Engine::Postgres18 => {
                "SELECT SUM(xact_commit + xact_rollback) FROM pg_stat_database"
            }
            Engine::Mariadb => {
                "SELECT variable_value FROM information_schema.global_status WHERE variable_name = 'Questions'"
            }
            Engine::Mysql => {
                "SELECT variable_value FROM performance_schema.global_status WHERE variable_name = 'Questions'"
            }
        };
        self.administer(count)?.parse().context("a number")
    }

    pub fn port(&self) -> u16 {
        self.port
    }

    /// Runs `stop`, `crash` or `start`. While the server is stopped, `save` copies its files, and `restore` puts that copy back.
    ///
    /// # Errors
    /// When the script has ended.
    pub fn command(&self, command: &str) -> Result<()> {
        let mut script = self.script();
        writeln!(script.commands, "{command}").context("the script has ended")?;
        drop(script);
        self.wait()
    }

    fn script(&self) -> MutexGuard<'_, Script> {
        let script = self.script.as_ref().expect("only a server from `Database::start` can be controlled");
        script.lock().expect("no holder of the script panics")
    }

    fn wait(&self) -> Result<()> {
        let mut answer = String::new();
        self.script().answers.read_line(&mut answer)?;
        if answer != "done\n" {
            bail!("the script has ended; see {}", self.dir.display());
        }
        Ok(())
    }
}
