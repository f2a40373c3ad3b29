//! `kine`: the datastore as a standalone server. When run under the name `etcd`, it takes etcd's flags and logs in etcd's format.

use anyhow::Context;
use kine_rs::about::{EMULATED_ETCD_VERSION, NOT_GO};
use kine_rs::cli::flags::etcd::{Etcd, LogError, Logging, ParseError, SelfSigned, USAGE, Values, help};
use kine_rs::cli::flags::kine::{Flags, LogFormat};
use kine_rs::cli::flags::{double_dashes, parse_bool, snapshot};
use kine_rs::cli::logs::{self, Outputs, Style};
use kine_rs::config::{Config, Serves};
use kine_rs::embed::runtime_with;
use kine_rs::server::{App, self_signed};
use std::ffi::OsString;
use std::path::Path;
use std::process::ExitCode;
use std::time::Duration;
use tokio::signal::unix::{SignalKind, signal};
use tracing::Level;

/// Time for requests in flight to finish after a stop signal, as in kine.
const KINE_DRAIN: Duration = Duration::from_secs(2);
/// Like `KINE_DRAIN`, when the program runs under the name `etcd`. A real etcd exits within a second and a half.
const ETCD_DRAIN: Duration = Duration::from_secs(1);
/// etcd's exit status for an invalid command line.
const USAGE_STATUS: u8 = 2;

fn main() -> ExitCode {
    #[cfg(debug_assertions)]
    if let Some(path) = std::env::var_os("KINE_TEST_SMALL_THRESHOLDS") {
        shrink_thresholds(path);
    }
    let arguments = match std::env::args_os().map(OsString::into_string).collect::<Result<Vec<_>, _>>() {
        Ok(arguments) => arguments,
        Err(argument) => return done(Err(anyhow::anyhow!("argument {argument:?} is not UTF-8"))),
    };
    let name = arguments.first().map(Path::new).and_then(Path::file_name);
    if name.is_some_and(|name| name == "etcd") {
        etcd(&arguments[1..])
    } else if arguments.get(1).is_some_and(|word| word == "snapshot") {
        done(snapshot::run(arguments.into_iter()).map_err(Into::into))
    } else {
        kine(arguments)
    }
}

/// For tests: makes all thresholds (sizes at which the code behaves differently) small. The first time a threshold is reached,
/// its source location is appended to the file at `path`.
#[cfg(debug_assertions)]
fn shrink_thresholds(path: OsString) {
    use std::io::Write;
    let file =
        std::fs::File::options().create(true).append(true).open(path).expect("the test has named a file");
    let reached = std::sync::Mutex::new(std::collections::BTreeSet::new());
    kine_rs::threshold::shrink(move |place| {
        if reached.lock().expect("no holder of the set panics").insert((place.line(), place.file())) {
            let line = format!("{}:{}\n", place.file(), place.line());
            (&file).write_all(line.as_bytes()).expect("the file has space");
        }
    });
}

fn kine(arguments: Vec<String>) -> ExitCode {
    let Flags { args, ignored } = match Flags::parse(double_dashes(arguments)) {
        Ok(flags) => flags,
        Err(status) => return status,
    };
    let style = match args.log_format {
        LogFormat::Plain => Style::Plain,
        LogFormat::Json => Style::Json(logs::KINE),
    };
    let level = if args.debug { Level::DEBUG } else { Level::INFO };
    logs::init(style, level, &Outputs::stderr()).expect("stderr needs no opening");
    if !ignored.is_empty() {
        tracing::warn!("these flags have no effect on this store: {}", ignored.join(", "));
    }
    let listening = |app: &App| {
        for address in app.listening() {
            tracing::info!("listening on {address}");
        }
    };
    let served = args.configure().map_err(Into::into).and_then(|config| {
        run(config, KINE_DRAIN, |app| {
            listening(app);
            || {}
        })
    });
    done(served.map(drop))
}

fn done(result: anyhow::Result<()>) -> ExitCode {
    match result {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            if console::end_soon() {
                eprintln!("Error: {error:#}");
            }
            ExitCode::FAILURE
        }
    }
}

fn etcd(arguments: &[String]) -> ExitCode {
    if let Some(command @ ("gateway" | "grpc-proxy")) = arguments.first().map(String::as_str) {
        eprintln!("this program has no subcommand {command}: it only serves a store");
        return ExitCode::FAILURE;
    }
    let variables = match variables() {
        Ok(variables) => variables,
        Err(text) => {
            return unfit(format!("an environment variable that sets a flag is not valid UTF-8: {text:?}"));
        }
    };
    let values = match Values::parse(arguments, variables.into_iter()) {
        Ok(values) => values,
        Err(ParseError::Help) => {
            eprintln!("{USAGE}");
            println!("{}", help());
            return ExitCode::SUCCESS;
        }
        Err(ParseError::Usage(problem)) => {
            eprintln!("{problem}\n{USAGE}");
            return ExitCode::from(USAGE_STATUS);
        }
        Err(ParseError::Verify(problem)) => return unfit(problem),
        Err(ParseError::Shadowed(variable)) => {
            log_to_stderr();
            tracing::error!(
                environment_variable = variable,
                "conflicting environment variable is shadowed by corresponding command-line flag (either unset \
                 environment variable or disable flag))"
            );
            return ExitCode::FAILURE;
        }
    };
    if parse_bool(values.text("version")) == Ok(true) {
        print!("{}", version());
        return ExitCode::SUCCESS;
    }
    let logging = match Logging::new(&values) {
        Ok(logging) => logging,
        Err(error @ LogError::Level(_)) => {
            eprintln!("{error}");
            return ExitCode::from(USAGE_STATUS);
        }
        Err(error) => return unfit(error),
    };
    if let Err(problem) = logs::init(logging.style, logging.level, &logging.outputs) {
        eprintln!("{problem}");
        return ExitCode::FAILURE;
    }
    tracing::info!(args = ?arguments, "Running: ");
    for warning in &values.warnings {
        tracing::warn!("{warning}");
    }
    let etcd = match Etcd::new(&values) {
        Ok(etcd) => etcd,
        Err(error) => {
            tracing::warn!(%error, "failed to verify flags");
            return ExitCode::FAILURE;
        }
    };
    match serve_etcd(etcd, &values) {
        Ok(signal) => die_by(signal),
        Err(error) => {
            tracing::error!(error = format!("{error:#}"), "failed to start etcd");
            ExitCode::FAILURE
        }
    }
}

/// Returns the `ETCD_*` environment variables. Other variables need not be valid UTF-8.
fn variables() -> Result<Vec<(String, String)>, OsString> {
    let of_flags = std::env::vars_os().filter(|(name, _)| name.as_encoded_bytes().starts_with(b"ETCD_"));
    of_flags.map(|(name, value)| Ok((name.into_string()?, value.into_string()?))).collect()
}

fn log_to_stderr() {
    logs::init(Style::Json(logs::ETCD), Level::INFO, &Outputs::stderr()).expect("stderr needs no opening");
}

/// Logs an error in the flags to stderr, because the log that the flags configure does not exist yet.
fn unfit(error: impl std::fmt::Display) -> ExitCode {
    log_to_stderr();
    tracing::warn!(%error, "failed to verify flags");
    ExitCode::FAILURE
}

/// The lines of `etcd --version`.
fn version() -> String {
    let system = match std::env::consts::ARCH {
        "x86_64" => "amd64",
        "aarch64" => "arm64",
        other => other,
    };
    format!(
        "etcd Version: {EMULATED_ETCD_VERSION}\nGit SHA: {NOT_GO}\nGo Version: {NOT_GO}\nGo OS/Arch: {}/{system}\n",
        std::env::consts::OS
    )
}

fn serve_etcd(mut etcd: Etcd, values: &Values) -> anyhow::Result<SignalKind> {
    if !etcd.ignored.is_empty() {
        tracing::warn!(flags = etcd.ignored.join(","), "these flags have no effect on this store");
    }
    for warning in &etcd.warnings {
        tracing::warn!("{warning}");
    }
    if etcd.lock_memory {
        lock_memory().context("--memory-mlock: this process may not lock its memory; raise RLIMIT_MEMLOCK (ulimit -l) or leave the flag out")?;
    }
    etcd.prepare_data_dir()?;
    for SelfSigned { dir, hosts, validity } in etcd.to_make {
        self_signed(&dir, hosts, validity)?;
    }
    let config = etcd.config;
    let number = |flag| values.text(flag).parse::<u64>().ok();
    tracing::info!(
        etcd_version = config.version,
        name = config.member_name,
        data_dir = %etcd.data_dir.display(),
        snapshot_count = number("snapshot-count"),
        snapshot_catchup_entries = number("snapshot-catchup-entries"),
        advertise_client_urls = ?config.client_urls,
        quota_backend_bytes = config.limits.quota_bytes,
        max_request_bytes = config.limits.request_bytes_max,
        max_txn_ops = config.limits.txn_operations_max,
        max_concurrent_streams = config.connections.concurrent_streams_max,
        auto_compaction_mode = values.text("auto-compaction-mode"),
        auto_compaction_retention = values.text("auto-compaction-retention"),
        // As in etcd, "write-only" is logged regardless of the value of `--v2-deprecation`.
        v2_deprecation = "write-only",
        "starting an etcd server"
    );
    let doors: Vec<_> = config.others.clone();
    run(config, ETCD_DRAIN, move |_| {
        for door in doors {
            let address = door.at.to_string();
            let traffic = match door.serves {
                Serves::Everything => "grpc+http",
                Serves::Grpc => "grpc",
                Serves::Http => "http",
                Serves::Metrics => {
                    tracing::info!(address, "serving metrics");
                    continue;
                }
                Serves::Peers => {
                    tracing::info!(address, "serving peer traffic");
                    continue;
                }
            };
            let how =
                if door.tls.is_some() { "securely" } else { "insecurely; this is strongly discouraged!" };
            tracing::info!(traffic, address, "serving client traffic {how}");
        }
        || tracing::info!("ready to serve client requests")
    })
}

/// Locks memory pages as they are first used, so that unused stacks take no memory.
fn lock_memory() -> std::io::Result<()> {
    use rustix::mm::{MlockAllFlags, mlockall};
    mlockall(MlockAllFlags::CURRENT | MlockAllFlags::FUTURE | MlockAllFlags::ONFAULT).map_err(Into::into)
}

/// Serves until a signal arrives, and returns that signal. `started` is called when the addresses are bound. It returns a
/// closure, which is called once the server is ready.
fn run<R: FnOnce()>(
    config: Config,
    drain: Duration,
    started: impl FnOnce(&App) -> R,
) -> anyhow::Result<SignalKind> {
    let runtime = runtime_with(config.serving_nice);
    let served: anyhow::Result<SignalKind> = runtime.block_on(async {
        let mut terminate = signal(SignalKind::terminate()).context("SIGTERM cannot be handled")?;
        let mut interrupt = signal(SignalKind::interrupt()).context("SIGINT cannot be handled")?;
        let mut signalled = Box::pin(async move {
            tokio::select! {
                _ = terminate.recv() => (SignalKind::terminate(), "terminated"),
                _ = interrupt.recv() => (SignalKind::interrupt(), "interrupt"),
            }
        });
        let app = tokio::select! {
            app = App::bind(config) => app?,
            (kind, name) = &mut signalled => {
                tracing::info!(signal = name, "received a signal to stop while the server was starting");
                return Ok(kind);
            }
        };
        let ready = started(&app);
        let listed = app.listed();
        let announce = async {
            listed.await;
            ready();
            if let Err(error) = sd_notify::notify(&[sd_notify::NotifyState::Ready]) {
                tracing::warn!(%error, "cannot notify the service manager");
            }
            std::future::pending().await
        };
        let (caught, which) = tokio::sync::oneshot::channel();
        let stop = async move {
            let (kind, name) = signalled.await;
            tracing::info!(signal = name, "received signal; shutting down");
            caught.send(kind).expect("its receiver waits below");
        };
        tokio::select! {
            () = app.serve(stop, || drain) => {}
            () = announce => {}
        }
        tracing::info!("stopped serving");
        Ok(which.await.expect("serving ends after a signal"))
    });
    // An interrupted start may have left a thread that waits for the database. The process does not wait for it.
    runtime.shutdown_background();
    served
}

/// Ends the process by the signal that stopped it, as etcd does. PID 1 of a container exits normally instead, because the kernel
/// would ignore the signal.
fn die_by(signal: SignalKind) -> ExitCode {
    logs::flush();
    if std::process::id() == 1 {
        return ExitCode::SUCCESS;
    }
    let number = signal.as_raw_value();
    // SAFETY: this resets a signal to its default action and raises it. None of our handlers has state that this could corrupt.
    unsafe {
        libc::signal(number, libc::SIG_DFL);
        libc::raise(number);
    }
    // Reached only if the signal is blocked. Return the status that a shell reports for this signal.
    ExitCode::from(128 + number as u8)
}
