//! A memory budget: bytes are reserved before the memory is used, and are returned when the memory is free again.
//!
//! A request for more bytes than are left waits in a queue, and is refused if that queue is full. Memory that is already in use
//! cannot be refused, so it may exceed the budget. Nothing more is then reserved until the excess is returned. A connection uses a
//! budget through its `Share`, so that it cannot starve other connections.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use tokio::sync::{Semaphore, SemaphorePermit};

/// Amounts up to this size are not counted, because the limit on the number of requests bounds their sum.
pub const UNCOUNTED_BYTES_MAX: usize = 16 << 10;

pub struct Budget {
    bytes_max: usize,
    free: Semaphore,
    /// The common part: the first three quarters of the budget, which any reservation may use. Each connection may use the last
    /// quarter for only one reservation at a time.
    common: Semaphore,
    /// Bytes in use that exceed `bytes_max`.
    owed: AtomicUsize,
    waiting: AtomicUsize,
    waiting_max: usize,
}

/// Bytes of a budget, given back when dropped.
pub struct Reserved {
    budget: Arc<Budget>,
    bytes: usize,
    /// `None` if the reservation was not made through a `Share`.
    entry: Option<Entry>,
}

/// The budget is used up and its queue is full, or the request is larger than the whole budget.
#[derive(Debug, thiserror::Error)]
#[error("the memory budget is exhausted")]
pub struct Exhausted;

impl Budget {
    pub fn new(bytes_max: usize, waiting_max: usize) -> Arc<Self> {
        Arc::new(Budget {
            bytes_max,
            free: Semaphore::new(bytes_max),
            common: Semaphore::new(common_bytes(bytes_max)),
            owed: AtomicUsize::new(0),
            waiting: AtomicUsize::new(0),
            waiting_max,
        })
    }

    /// Size of the budget.
    pub fn bytes_max(&self) -> usize {
        self.bytes_max
    }

    pub fn try_take(self: &Arc<Self>, bytes: usize) -> Option<Reserved> {
        self.free.try_acquire_many(u32::try_from(bytes).ok()?).ok()?.forget();
        Some(Reserved { budget: self.clone(), bytes, entry: None })
    }

    /// Reserves `bytes`, and waits in the queue if they are not free.
    pub async fn take(self: &Arc<Self>, bytes: usize) -> Result<Reserved, Exhausted> {
        Share::new(self.clone()).take(bytes).await
    }

    /// Counts memory that is already in use, even if that exceeds the budget.
    pub fn owe(self: &Arc<Self>, bytes: usize) -> Reserved {
        let found = self.free.forget_permits(bytes);
        self.owed.fetch_add(bytes - found, Ordering::Relaxed);
        Reserved { budget: self.clone(), bytes, entry: None }
    }

    /// True if more bytes are counted than the budget has.
    pub fn is_overdrawn(&self) -> bool {
        self.owed.load(Ordering::Relaxed) > 0
    }

    fn give_back(&self, bytes: usize) {
        let pay = |owed: usize| Some(owed.saturating_sub(bytes));
        let owed =
            self.owed.fetch_update(Ordering::Relaxed, Ordering::Relaxed, pay).unwrap_or_else(|owed| owed);
        self.free.add_permits(bytes - owed.min(bytes));
    }
}

impl Reserved {
    pub fn bytes(&self) -> usize {
        self.bytes
    }

    /// Shrinks the reservation to `bytes`, and returns the rest to the budget.
    pub fn shrink(&mut self, bytes: usize) {
        let spare = self.bytes.saturating_sub(bytes);
        self.bytes -= spare;
        self.budget.give_back(spare);
        if let Some(entry) = &mut self.entry {
            entry.shrink(self.bytes);
        }
    }

    /// Grows to `bytes`, even beyond the budget.
    pub fn grow(&mut self, bytes: usize) {
        let mut more = self.budget.owe(bytes.saturating_sub(self.bytes));
        self.bytes += std::mem::take(&mut more.bytes);
    }

    /// Grows to `bytes`. Fails if the budget does not have that much free.
    fn try_grow(&mut self, bytes: usize) -> Result<(), Exhausted> {
        let more = bytes - self.bytes;
        if !self.entry.as_mut().is_none_or(|entry| entry.try_cover(more)) {
            return Err(Exhausted);
        }
        let mut more = self.budget.try_take(more).ok_or(Exhausted)?;
        self.bytes += std::mem::take(&mut more.bytes);
        Ok(())
    }
}

/// One quarter (1 / `KEPT_PART`) of a limit is reserved for users that currently use little of the limit.
const KEPT_PART: usize = 4;

/// True if a user that already holds `own` slots may take another slot. `used` of the `max` slots are taken in total. The last
/// quarter is reserved for users with few slots, so that one user cannot starve the others.
pub fn has_place(used: usize, max: usize, own: usize) -> bool {
    const FEW: usize = 16;
    let kept = if own < FEW { 0 } else { max / KEPT_PART };
    used < max - kept
}

/// The part of a budget that all reservations may use.
fn common_bytes(bytes_max: usize) -> usize {
    bytes_max - bytes_max / KEPT_PART
}

/// One connection's access to a budget. Only one of the connection's reservations may use the last quarter of the budget. Its
/// other reservations wait for the first three quarters (the common part), so they do not delay the first reservation of another
/// connection.
#[derive(Clone)]
pub struct Share(Arc<User>);

struct User {
    budget: Arc<Budget>,
    /// Number of reservations that the connection holds or waits for.
    entries: AtomicUsize,
    /// A single permit, which lets one of the connection's reservations use the last quarter of the budget.
    right: Semaphore,
}

impl Share {
    pub fn new(budget: Arc<Budget>) -> Self {
        Share(Arc::new(User { budget, entries: AtomicUsize::new(0), right: Semaphore::new(1) }))
    }

    /// Creates a share of the same budget for another connection.
    pub fn another(&self) -> Self {
        Share::new(self.0.budget.clone())
    }

    /// Size of the whole budget.
    pub fn bytes_max(&self) -> usize {
        self.0.budget.bytes_max()
    }

    pub fn try_take(&self, bytes: usize) -> Option<Reserved> {
        let mut entry = Entry::new(&self.0);
        if !entry.try_cover(bytes) {
            return None;
        }
        let mut reserved = self.0.budget.try_take(bytes)?;
        reserved.entry = Some(entry);
        Some(reserved)
    }

    /// Reserves `bytes`, and waits in the queue if they are not free.
    pub async fn take(&self, bytes: usize) -> Result<Reserved, Exhausted> {
        if let Some(taken) = self.try_take(bytes) {
            return Ok(taken);
        }
        let budget = &self.0.budget;
        let wanted = u32::try_from(bytes).ok().filter(|_| bytes <= budget.bytes_max).ok_or(Exhausted)?;
        let _place = Place::in_line(budget, self.0.entries.load(Ordering::Relaxed)).ok_or(Exhausted)?;
        let mut entry = Entry::new(&self.0);
        entry.cover(bytes).await;
        budget.free.acquire_many(wanted).await.expect("the semaphore is never closed").forget();
        Ok(Reserved { budget: budget.clone(), bytes, entry: Some(entry) })
    }

    /// Counts memory that is already in use, even if that exceeds the budget.
    pub fn owe(&self, bytes: usize) -> Reserved {
        self.0.budget.owe(bytes)
    }
}

/// One reservation of a connection. It exists both while the reservation waits and after it is granted.
struct Entry {
    user: Arc<User>,
    /// True if this reservation holds the connection's one permit to use the last quarter of the budget.
    has_right: bool,
    /// Bytes that this reservation has taken from the common part (the first three quarters of the budget).
    common: usize,
}

impl Entry {
    fn new(user: &Arc<User>) -> Self {
        user.entries.fetch_add(1, Ordering::Relaxed);
        Entry { user: user.clone(), has_right: false, common: 0 }
    }

    /// The bytes to take from the common part (the first three quarters of the budget) when the reservation grows by `more` bytes.
    /// The result is capped, because a reservation can be larger than the whole common part.
    fn wanted(&self, more: usize) -> usize {
        more.min(common_bytes(self.user.budget.bytes_max) - self.common)
    }

    /// Tries to take `more` bytes from the common part (the first three quarters of the budget). A reservation that has the
    /// connection's permit to use the last quarter succeeds even if those bytes are not free.
    fn try_cover(&mut self, more: usize) -> bool {
        if !self.has_right {
            self.has_right = self.user.right.try_acquire().map(SemaphorePermit::forget).is_ok();
        }
        let wanted = self.wanted(more);
        let taken = self.user.budget.common.try_acquire_many(wanted as u32);
        let is_covered = taken.is_ok();
        if let Ok(taken) = taken {
            taken.forget();
            self.common += wanted;
        }
        is_covered || self.has_right
    }

    /// Waits until the first three quarters of the budget have room, or until the connection's one permit to use the last quarter
    /// is free.
    async fn cover(&mut self, more: usize) {
        if !self.try_cover(more) {
            let wanted = self.wanted(more);
            tokio::select! {
                biased;
                taken = self.user.budget.common.acquire_many(wanted as u32) => {
                    taken.expect("the semaphore is never closed").forget();
                    self.common += wanted;
                }
                right = self.user.right.acquire() => {
                    right.expect("the semaphore is never closed").forget();
                    self.has_right = true;
                }
            }
        }
    }

    fn shrink(&mut self, common: usize) {
        let spare = self.common.saturating_sub(common);
        self.common -= spare;
        self.user.budget.common.add_permits(spare);
    }
}

impl Drop for Entry {
    fn drop(&mut self) {
        self.shrink(0);
        self.user.right.add_permits(self.has_right.into());
        self.user.entries.fetch_sub(1, Ordering::Relaxed);
    }
}

/// A reservation that grows with its content. Small content is not counted.
#[derive(Default)]
pub struct GrowingReserve(Option<Reserved>);

impl GrowingReserve {
    /// True once the content is large enough to have reserved memory.
    pub fn is_counted(&self) -> bool {
        self.0.is_some()
    }

    /// Grows the reservation to `bytes`.
    pub fn cover(&mut self, share: &Share, bytes: usize) -> Result<(), Exhausted> {
        match &mut self.0 {
            Some(reserved) if bytes > reserved.bytes => reserved.try_grow(bytes)?,
            None if bytes > UNCOUNTED_BYTES_MAX => self.0 = Some(share.try_take(bytes).ok_or(Exhausted)?),
            _ => {}
        }
        Ok(())
    }
}

impl Drop for Reserved {
    fn drop(&mut self) {
        self.budget.give_back(self.bytes);
    }
}

/// A place in the queue of waiting reservations.
struct Place<'a>(&'a Budget);

impl<'a> Place<'a> {
    /// Joins the queue, unless it is full. `own` is the number of reservations that the connection holds or waits for.
    fn in_line(budget: &'a Budget, own: usize) -> Option<Self> {
        let place = Place(budget);
        has_place(budget.waiting.fetch_add(1, Ordering::Relaxed), budget.waiting_max, own).then_some(place)
    }
}

impl Drop for Place<'_> {
    fn drop(&mut self) {
        self.0.waiting.fetch_sub(1, Ordering::Relaxed);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::pin::pin;
    use std::task::{Context, Poll, Waker};

    fn poll<T>(future: std::pin::Pin<&mut impl Future<Output = T>>) -> Poll<T> {
        future.poll(&mut Context::from_waker(Waker::noop()))
    }

    #[test]
    fn requests_that_do_not_fit_wait_in_line_and_a_full_line_refuses() {
        let budget = Budget::new(100, 1);
        let first = budget.try_take(60).expect("there is enough");
        assert!(budget.try_take(41).is_none());
        let mut second = pin!(budget.take(50));
        assert!(poll(second.as_mut()).is_pending());
        assert!(matches!(poll(pin!(budget.take(50))), Poll::Ready(Err(Exhausted))));
        assert!(budget.try_take(10).is_none(), "nobody jumps the line");
        drop(first);
        assert!(matches!(poll(second), Poll::Ready(Ok(_))));
        assert!(matches!(poll(pin!(budget.take(101))), Poll::Ready(Err(Exhausted))));
        assert!(budget.try_take(100).is_some(), "all was given back");
    }

    #[test]
    fn nothing_is_given_out_while_the_budget_is_exceeded() {
        let budget = Budget::new(100, 1);
        let (first, owed) = (budget.try_take(60).expect("there is enough"), budget.owe(70));
        assert!(budget.is_overdrawn());
        drop(first);
        assert!(!budget.is_overdrawn());
        assert!(budget.try_take(31).is_none());
        assert!(budget.try_take(30).is_some());
        drop(owed);
        assert!(budget.try_take(100).is_some());
    }

    #[test]
    fn a_reservation_can_shrink_and_grow() {
        let budget = Budget::new(100, 1);
        let mut taken = budget.try_take(80).expect("there is enough");
        taken.shrink(30);
        let other = budget.try_take(70).expect("the rest was given back");
        taken.grow(50);
        assert!(budget.is_overdrawn());
        drop(taken);
        assert!(budget.try_take(30).is_some() && !budget.is_overdrawn());
        drop(other);
        assert!(budget.try_take(100).is_some());
    }

    #[test]
    fn growing_content_is_counted_once_it_is_no_longer_small() {
        let budget = Budget::new(2 * UNCOUNTED_BYTES_MAX, 1);
        let (share, mut covered) = (Share::new(budget.clone()), GrowingReserve::default());
        covered.cover(&share, UNCOUNTED_BYTES_MAX).expect("it is small");
        assert!(budget.try_take(2 * UNCOUNTED_BYTES_MAX).is_some());
        covered.cover(&share, UNCOUNTED_BYTES_MAX + 1).expect("there is enough");
        covered.cover(&share, 2 * UNCOUNTED_BYTES_MAX).expect("there is just enough");
        assert!(budget.try_take(1).is_none());
        assert!(covered.cover(&share, 2 * UNCOUNTED_BYTES_MAX + 1).is_err());
        drop(covered);
        assert!(budget.try_take(2 * UNCOUNTED_BYTES_MAX).is_some());
    }

    #[test]
    fn a_connection_with_several_messages_leaves_a_quarter_to_the_others() {
        const MESSAGE: usize = 2 * UNCOUNTED_BYTES_MAX;
        let one = Share::new(Budget::new(8 * MESSAGE, 0));
        let cover = |share: &Share| {
            let mut covered = GrowingReserve::default();
            covered.cover(share, MESSAGE).map(|()| covered)
        };
        let mut held: Vec<_> = std::iter::from_fn(|| cover(&one).ok()).collect();
        assert_eq!(held.len(), 6);
        let other = one.another();
        let first = cover(&other).expect("the first message of a connection may use all that is left");
        assert!(cover(&other).is_err());
        held.clear();
        assert!(cover(&other).is_ok() && cover(&one).is_ok());
        drop(first);
        assert_eq!((one.0.entries.load(Ordering::Relaxed), other.0.entries.load(Ordering::Relaxed)), (0, 0));
        assert!(one.0.budget.try_take(8 * MESSAGE).is_some());
    }

    #[test]
    fn a_connection_that_waits_does_not_hold_up_the_others() {
        let one = Share::new(Budget::new(100, 8));
        let mut held: Vec<_> = std::iter::from_fn(|| one.try_take(25)).collect();
        assert_eq!(held.len(), 3);
        let mut next = pin!(one.take(25));
        assert!(poll(next.as_mut()).is_pending());
        let other = one.another();
        let first = other.try_take(25).expect("it needn't wait");
        let mut second = pin!(other.take(25));
        assert!(poll(second.as_mut()).is_pending());
        drop(first);
        let Poll::Ready(Ok(mut first)) = poll(second) else { panic!("it is the first now") };
        held.pop();
        assert!(matches!(poll(next), Poll::Ready(Ok(_))), "its turn has come");
        // Bytes that the first reservation of a connection gives back are available to all connections.
        first.shrink(5);
        held.clear();
        drop(first);
        assert!(one.try_take(75).is_some());
        assert!(one.0.budget.try_take(100).is_some());
    }

    #[test]
    fn a_user_with_many_places_leaves_a_quarter_to_those_with_few() {
        assert!(has_place(74, 100, 50) && !has_place(75, 100, 50));
        assert!(has_place(99, 100, 0) && !has_place(100, 100, 0));
    }

    #[test]
    fn a_request_that_gives_up_waiting_leaves_the_line() {
        let budget = Budget::new(10, 1);
        let all = budget.try_take(10).expect("there is enough");
        for _ in 0..3 {
            assert!(poll(pin!(budget.take(10))).is_pending());
        }
        drop(all);
        assert!(budget.try_take(10).is_some());
    }
}
