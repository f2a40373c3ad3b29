//! Numbers of rounds and seeds: few and fixed in `make test`, all of them and a new seed in `make test-long`.

/// `long` if `K0S_TEST_LONG` is set, otherwise `short`.
pub fn choose<T>(short: T, long: T) -> T {
    if is_long() { long } else { short }
}

/// True if `K0S_TEST_LONG` is set: a test then also runs its further variants.
pub fn is_long() -> bool {
    std::env::var_os("K0S_TEST_LONG").is_some()
}

/// The number in `K0S_TEST_SEED`, otherwise `default`. It is printed, so the output of a failed test has it.
pub fn seed(default: u64) -> u64 {
    let given = std::env::var("K0S_TEST_SEED");
    let seed = given.map_or(default, |seed| seed.parse().expect("K0S_TEST_SEED is a number"));
    println!("K0S_TEST_SEED={seed}");
    seed
}
