//! Runs the simulator for hours, on every core: `cargo xtask simulate --hours 8`.

use raftstore::sim::{Plan, run, shrink};
use std::process::ExitCode;
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};

fn main() -> ExitCode {
    let arguments: Vec<f64> = std::env::args().skip(1).filter_map(|argument| argument.parse().ok()).collect();
    let [hours, first_seed] = arguments[..] else {
        eprintln!("usage: simulate HOURS FIRST_SEED");
        return ExitCode::FAILURE;
    };
    std::panic::set_hook(Box::new(|_| {}));
    let end = Instant::now() + Duration::from_secs_f64(hours * 3600.0);
    let next = AtomicU64::new(first_seed as u64);
    let failed = AtomicBool::new(false);
    let totals = Mutex::new((0u64, 0u64));
    let threads = std::thread::available_parallelism().map_or(1, usize::from);
    std::thread::scope(|scope| {
        for _ in 0..threads {
            scope.spawn(|| {
                while Instant::now() < end && !failed.load(Ordering::Relaxed) {
                    let seed = next.fetch_add(1, Ordering::Relaxed);
                    let plan = [Plan::new, Plan::harsh, Plan::half_dead][(seed % 3) as usize](seed);
                    match run(&plan, None) {
                        Ok(report) => {
                            let mut totals = totals.lock().expect("no holder of the totals panics");
                            *totals = (totals.0 + 1, totals.1 + report.virtual_seconds);
                            if totals.0.is_multiple_of(10_000) {
                                println!("{} seeds, {} simulated hours", totals.0, totals.1 / 3600);
                            }
                        }
                        Err(violation) => {
                            failed.store(true, Ordering::Relaxed);
                            println!("{violation}\n{plan}\nsmallest: {}", shrink(&plan, None));
                        }
                    }
                }
            });
        }
    });
    let (seeds, seconds) = *totals.lock().expect("no holder of the totals panics");
    println!("{seeds} seeds, {:.1} simulated hours", seconds as f64 / 3600.0);
    if failed.into_inner() { ExitCode::FAILURE } else { ExitCode::SUCCESS }
}
