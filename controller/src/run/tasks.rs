//! The parts of a node that run inside the k0s process, as named tasks.
//!
//! Invariant: a task that was spawned runs until the node stops. If a task ends earlier, its name is reported, so that the node
//! can stop with a reason.

use std::collections::HashMap;
use std::future::Future;

use tokio::task::{Id, JoinSet};

#[derive(Debug, Default)]
pub struct Tasks {
    set: JoinSet<()>,
    names: HashMap<Id, &'static str>,
}

impl Tasks {
    pub fn spawn(&mut self, name: &'static str, task: impl Future<Output = ()> + Send + 'static) {
        let id = self.set.spawn(task).id();
        self.names.insert(id, name);
    }

    /// Waits until a task ends, and returns its name. Never completes if there are no tasks.
    pub async fn next_end(&mut self) -> &'static str {
        let id = match self.set.join_next_with_id().await {
            Some(Ok((id, ()))) => id,
            Some(Err(panicked)) => panicked.id(),
            None => return std::future::pending().await,
        };
        self.names.remove(&id).expect("every task has a name")
    }

    /// Waits until the task of this name has ended, if it runs.
    pub async fn end_of(&mut self, name: &'static str) {
        while self.names.values().any(|running| *running == name) {
            self.next_end().await;
        }
    }

    /// Ends all tasks that are left.
    pub async fn shutdown(&mut self) {
        self.set.shutdown().await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn first_task_that_ends_is_named() {
        let mut tasks = Tasks::default();
        tasks.spawn("one that runs", std::future::pending());
        tasks.spawn("one that panics", async { panic!("on purpose") });
        assert_eq!(tasks.next_end().await, "one that panics");
        let (stop, stopped) = tokio::sync::oneshot::channel::<()>();
        tasks.spawn("one that is waited for", async { drop(stopped.await) });
        stop.send(()).unwrap();
        tasks.end_of("one that is waited for").await;
        tasks.end_of("one that never was").await;
        tasks.shutdown().await;
    }
}
