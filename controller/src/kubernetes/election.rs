//! Turns off leader elections while a raft group has only one controller. Renewals of the election leases would otherwise be most
//! of an idle node's writes.
//!
//! ```text
//! needed ─► the group has one member ─► spared ─► a controller asks to join ─► requested ─► the components elect ─► needed
//! ```
//! In the state `Spared`, the components run without leader election.
//! Invariant: the join API adds a member only in the state `Needed`. So the components that run without leader election have
//! stopped before a second controller has a datastore.

use tokio::sync::watch;

/// Tracks whether leader elections are needed. Clones share the state.
#[derive(Debug, Clone, Default)]
pub struct Elections(watch::Sender<State>);

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
enum State {
    #[default]
    Needed,
    Spared,
    Requested,
}

impl Elections {
    /// Turns elections off. Call this before kube-apiserver starts, because until then the join API cannot admit a controller.
    pub(crate) fn spare(&self) {
        self.0.send_replace(State::Spared);
    }

    pub(crate) fn are_spared(&self) -> bool {
        *self.0.borrow() == State::Spared
    }

    /// Waits until another controller asks to join. Returns at once if elections are not turned off.
    pub(crate) async fn resumed(&self) {
        self.wait_for(|state| state != State::Spared).await;
    }

    /// If leader elections are turned off, requests a restart of the components with leader election. Then waits until that
    /// restart is confirmed.
    pub(crate) async fn require(&self) {
        self.0.send_if_modified(|state| {
            let is_spared = *state == State::Spared;
            if is_spared {
                *state = State::Requested;
            }
            is_spared
        });
        self.wait_for(|state| state == State::Needed).await;
    }

    /// Waits until the components must be restarted. Cancel safe.
    pub(crate) async fn requested(&self) {
        self.wait_for(|state| state == State::Requested).await;
    }

    /// Records that no component runs without an election any more.
    pub(crate) fn confirm(&self) {
        self.0.send_replace(State::Needed);
    }

    async fn wait_for(&self, is_reached: impl Fn(State) -> bool) {
        self.0.subscribe().wait_for(|state| is_reached(*state)).await.map(drop).expect("`self` is a sender");
    }
}

#[cfg(test)]
mod tests {
    use futures::{FutureExt, poll};

    use super::*;

    #[tokio::test]
    async fn a_join_waits_until_the_components_elect() {
        let elections = Elections::default();
        assert!(elections.require().now_or_never().is_some());
        elections.spare();
        assert!(
            elections.resumed().now_or_never().is_none() && elections.requested().now_or_never().is_none()
        );
        let mut join = std::pin::pin!(elections.require());
        assert!(poll!(&mut join).is_pending());
        assert!(
            elections.resumed().now_or_never().is_some() && elections.requested().now_or_never().is_some()
        );
        elections.confirm();
        assert!(poll!(&mut join).is_ready() && elections.requested().now_or_never().is_none());
    }
}
