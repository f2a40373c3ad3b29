//! Waits for this controller's turn, in operations that have no leader to hand out the turns.

use std::time::Duration;

use tokio::time::{Instant, sleep};

use super::{Controller, next};

#[derive(Debug, Clone, Copy)]
pub struct Patience {
    /// If a controller has had the turn for this long, it is skipped, because it may be down.
    pub turn_within: Duration,
    pub look_every: Duration,
}

/// Returns when it is the turn of `own`, or when no controller has the turn. `look` lists the controllers.
pub async fn wait<N: PartialEq, F: Future<Output = Vec<Controller<N>>>>(
    own: &N,
    patience: Patience,
    look: impl Fn() -> F,
) {
    let mut passed_over = Vec::new();
    let mut current: Option<(N, Instant)> = None;
    loop {
        let controllers =
            look().await.into_iter().filter(|controller| !passed_over.contains(&controller.name));
        let Some(holder) = next(controllers).holder().filter(|holder| holder != own) else { return };
        let since =
            current.take().filter(|(name, _)| *name == holder).map_or_else(Instant::now, |(_, since)| since);
        if since.elapsed() >= patience.turn_within {
            passed_over.push(holder);
        } else {
            current = Some((holder, since));
            sleep(patience.look_every).await;
        }
    }
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use super::super::Progress;
    use super::*;

    #[tokio::test]
    async fn a_controller_waits_for_those_before_it_and_skips_a_silent_one() {
        for (turn_within, expected_looks) in [(Duration::MAX, 5), (Duration::ZERO, 2)] {
            let looks = Cell::new(0);
            let look = || {
                looks.set(looks.get() + 1);
                let first = if looks.get() < 5 { Progress::Waiting } else { Progress::Done };
                let all = [('a', first), ('b', Progress::Waiting), ('c', Progress::Waiting)];
                std::future::ready(all.map(|(name, progress)| Controller::new(name, progress)).into())
            };
            wait(&'b', Patience { turn_within, look_every: Duration::ZERO }, look).await;
            assert_eq!(looks.get(), expected_looks);
        }
    }
}
