//! Runs upstream's test suites on our server or on a real etcd, and prints their results. Exits with status 1
//! unless the results are as expected.
//!
//! Called by `cargo xtask suites`, which builds them: `cargo xtask suites --server etcd lease.test --run TestLeaseRevoke`.

use std::process::ExitCode;

use anyhow::{Context, Result};
use clap::{Parser, ValueEnum};
use conformance::server::{kine_path, upstream_path};
use conformance::suite::{Bench, MEMBERS_DEFAULT, SUITES, Suite};

#[derive(Parser)]
#[command(about = "Test suites of Kubernetes and etcd on one server")]
struct Arguments {
    #[arg(long, value_enum, default_value = "kine")]
    server: Server,
    /// Run only the tests whose name matches this pattern
    #[arg(long, value_name = "PATTERN")]
    run: Option<String>,
    /// Maximum number of members in a cluster that a test starts
    #[arg(long, value_name = "N", default_value_t = MEMBERS_DEFAULT)]
    members: usize,
    /// Names of test binaries [default: all]
    binaries: Vec<String>,
}

#[derive(Clone, Copy, PartialEq, Eq, ValueEnum)]
enum Server {
    Kine,
    Etcd,
}

fn main() -> Result<ExitCode> {
    let arguments = Arguments::parse();
    let suites: Vec<&Suite> = if arguments.binaries.is_empty() {
        SUITES.iter().collect()
    } else {
        let find = |name: &String| Suite::find(name).with_context(|| format!("no suite is called {name}"));
        arguments.binaries.iter().map(find).collect::<Result<_>>()?
    };
    let is_etcd = arguments.server == Server::Etcd;
    let mut bench = Bench::new(&if is_etcd { upstream_path("etcd")? } else { kine_path()? })?;
    bench.members_max = arguments.members;
    let mut code = ExitCode::SUCCESS;
    for suite in suites {
        let outcome = suite.run(&bench, &suite.excluded(is_etcd), arguments.run.as_deref())?;
        println!("{}", outcome.summary(suite));
        // The expected numbers of passing tests apply only to complete runs on our server.
        let exact = !is_etcd && arguments.run.is_none() && arguments.members == MEMBERS_DEFAULT;
        if let Err(failure) = if exact { outcome.check(suite) } else { outcome.check_failures(suite) } {
            println!("{failure:#}");
            code = ExitCode::FAILURE;
        }
    }
    Ok(code)
}
