//! Checks that the hub's streams, its watchers and the index of their ranges are consistent with each other.

use super::{Core, Standing, Watcher};
use crate::invariant::{Broken, ensure};

impl Core {
    pub(super) fn check(&self) -> Result<(), Broken> {
        self.index.check(self.watchers.iter().map(|(key, watcher)| (&watcher.create.watched, key)))?;
        self.recent.check()?;
        for (stream, registered) in &self.streams {
            let is_own = |(id, key): (&i64, &usize)| {
                self.watchers
                    .get(*key)
                    .is_some_and(|watcher| (watcher.stream, watcher.watch_id) == (*stream, *id))
            };
            ensure(registered.watchers.iter().all(is_own), "a watch stream must list only its own watchers")?;
            let count = |counts: fn(&Watcher) -> bool| {
                registered.watchers.values().filter(|key| counts(&self.watchers[**key])).count()
            };
            let are_counted = registered.behind_count
                == count(|watcher| watcher.standing == Standing::Behind)
                && registered.irregular == count(|watcher| watcher.create.watched.is_irregular());
            ensure(
                are_counted,
                "a watch stream's counts of slow watchers and of irregular ranges must be correct",
            )?;
            let is_fed = registered.catching_up || registered.behind_count == 0;
            ensure(is_fed, "a watch stream must be catching up while one of its watchers is behind")?;
        }
        let listed: usize = self.streams.values().map(|registered| registered.watchers.len()).sum();
        ensure(listed == self.watchers.len(), "every watcher must belong to a stream")?;
        let with_progress = self.watchers.iter().filter(|(_, watcher)| watcher.create.progress_notify);
        ensure(
            with_progress.count() == self.progress_watchers,
            "the count of watchers that want progress notifications must be correct",
        )
    }
}
