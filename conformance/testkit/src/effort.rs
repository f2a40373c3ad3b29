//! Chooses how many rounds and seeds a test uses. `make test` uses a few fixed ones, and `make test-long` uses
//! all of them and a new seed.

/// `long` if `K0S_TEST_LONG` is set, otherwise `short`.
pub fn choose<T>(short: T, long: T) -> T {
    if is_long() { long } else { short }
}

/// True if `K0S_TEST_LONG` is set. Tests then also run their additional variants.
pub fn is_long() -> bool {
    std::env::var_os("K0S_TEST_LONG").is_some()
}

/// Returns the number in `K0S_TEST_SEED`, or else `default`. The seed is printed, so that the output of a failed test shows it.
pub fn seed(default: u64) -> u64 {
    let given = std::env::var("K0S_TEST_SEED");
    let seed = given.map_or(default, |seed| seed.parse().expect("K0S_TEST_SEED is a number"));
    println!("K0S_TEST_SEED={seed}");
    seed
}
