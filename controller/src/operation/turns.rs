//! Decides which controller may restart now. Pure.
//!
//! Invariant: one controller restarts at a time, and only while the others are healthy. Every operation that restarts controllers
//! calls [`next`]. Controllers of different releases may each call it and must agree, so no caller may change its order.
//!
//! | operation | order | chosen in |
//! |---|---|---|
//! | Plan | that of its list, or by name with the leader and then a witness last | `upgrade::autopilot::targets` |
//! | rollback of the cluster | a witness first, then by name | `upgrade::rollback::cluster` |
//! | rotation | by name, with the leader last | `rotation::leader::next` |
//! | move | by name | `moving::decide` |
//! | end of an emulation | by address | `upgrade::releases::emulation_end` |

mod waiting;

pub use self::waiting::{Patience, wait};

/// A controller that takes part in the operation. Callers leave out controllers that the operation must not wait for.
#[derive(Debug, Clone)]
pub struct Controller<N> {
    pub name: N,
    pub progress: Progress,
    pub rank: Rank,
    /// Set if this controller is unhealthy. It says why this controller would not be able to serve while another one restarts.
    pub fault: Option<String>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Progress {
    Waiting,
    Restarting,
    /// The controller has restarted, or does not need to.
    Done,
}

/// Controllers of one rank keep the order in which they are given.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Rank {
    Ordinary,
    /// Restarts after all ordinary controllers. A rotation gives this rank to its leader, whose restart interrupts the rotation.
    Last,
}

#[derive(Debug, PartialEq, Eq)]
pub enum Turn<N> {
    /// This controller may restart now.
    Next(N),
    /// This controller is restarting, so no other controller may restart.
    Taken(N),
    /// No controller may restart, because of this fault.
    Blocked(String),
    Finished,
}

pub fn next<N>(controllers: impl IntoIterator<Item = Controller<N>>) -> Turn<N> {
    let mut all = Vec::from_iter(controllers);
    all.sort_by_key(|controller| controller.rank);
    let first = |progress| all.iter().position(|controller| controller.progress == progress);
    if let Some(at) = first(Progress::Restarting) {
        return Turn::Taken(all.remove(at).name);
    }
    let Some(at) = first(Progress::Waiting) else { return Turn::Finished };
    // A fault of the controller that restarts next does not block that restart, because the restart may fix the fault.
    let due = all.remove(at);
    all.into_iter().find_map(|other| other.fault).map_or(Turn::Next(due.name), Turn::Blocked)
}

impl<N> Controller<N> {
    /// A healthy controller of ordinary rank.
    pub fn new(name: N, progress: Progress) -> Controller<N> {
        Controller { name, progress, rank: Rank::Ordinary, fault: None }
    }
}

impl<N> Turn<N> {
    /// The controller that is restarting, or may do so now.
    pub fn holder(self) -> Option<N> {
        match self {
            Turn::Next(name) | Turn::Taken(name) => Some(name),
            Turn::Blocked(_) | Turn::Finished => None,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::Progress::*;
    use super::*;

    fn three(progress: [Progress; 3]) -> Vec<Controller<char>> {
        ('a'..).zip(progress).map(|(name, progress)| Controller::new(name, progress)).collect()
    }

    #[test]
    fn one_controller_restarts_at_a_time_in_the_given_order() {
        for (progress, expected) in [
            ([Waiting, Waiting, Waiting], Turn::Next('a')),
            ([Done, Waiting, Waiting], Turn::Next('b')),
            ([Waiting, Done, Restarting], Turn::Taken('c')),
            ([Done, Done, Done], Turn::Finished),
        ] {
            assert_eq!(next(three(progress)), expected);
        }
    }

    #[test]
    fn the_leader_comes_last() {
        for (progress, expected) in [([Waiting, Done, Waiting], 'c'), ([Waiting, Done, Done], 'a')] {
            let mut all = three(progress);
            all[0].rank = Rank::Last;
            assert_eq!(next(all), Turn::Next(expected));
        }
    }

    #[test]
    fn only_the_fault_of_another_controller_blocks_a_restart() {
        let blocked = || Turn::Blocked("ill".to_owned());
        for (ill, expected) in [(0, blocked()), (1, Turn::Next('b')), (2, blocked())] {
            let mut all = three([Done, Waiting, Waiting]);
            all[ill].fault = Some("ill".to_owned());
            assert_eq!(next(all), expected);
        }
    }
}
