//! Logins with simple tokens: the user for which each token stands, and the time at which the token expires.
//!
//! Logins are kept only in memory, so a restart ends them. The state machine has no clock, so the driver passes the time as an
//! argument. The driver adds or removes a token here once the batch that begins or ends the login is durable. A token expires when
//! it has not been used for its time to live.

use crate::batch::SessionChange;
use std::collections::HashMap;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

/// etcd's default of `--auth-token-ttl`.
pub const TTL_DEFAULT: Duration = Duration::from_secs(300);
/// Expired tokens are not removed while the table has fewer tokens than this.
const SWEEP_MIN: usize = 1024;

pub struct Sessions {
    ttl: Duration,
    /// True while authentication is on. Every request loads it once.
    enforced: AtomicBool,
    table: Mutex<Table>,
}

struct Table {
    by_token: HashMap<String, Session>,
    sweep_at: usize,
}

struct Session {
    user: Arc<str>,
    until: Instant,
}

impl Sessions {
    pub fn new(ttl: Duration, enforced: bool) -> Self {
        let table = Table { by_token: HashMap::new(), sweep_at: SWEEP_MIN };
        Sessions { ttl, enforced: AtomicBool::new(enforced), table: Mutex::new(table) }
    }

    /// True if callers need a user name.
    pub fn enforced(&self) -> bool {
        self.enforced.load(Ordering::Acquire)
    }

    pub fn enforce(&self, enforced: bool) {
        self.enforced.store(enforced, Ordering::Release);
    }

    pub fn apply(&self, change: &SessionChange, now: Instant) {
        match change {
            SessionChange::Begin { token, user } => self.begin(token.clone(), user, now),
            SessionChange::End { user } => self.lock().by_token.retain(|_, session| *session.user != *user),
            SessionChange::EndAll => self.lock().by_token.clear(),
        }
    }

    fn begin(&self, token: String, user: &str, now: Instant) {
        let mut table = self.lock();
        if table.by_token.len() >= table.sweep_at {
            table.by_token.retain(|_, session| session.until > now);
            table.sweep_at = SWEEP_MIN.max(2 * table.by_token.len());
        }
        table.by_token.insert(token, Session { user: user.into(), until: now + self.ttl });
    }

    /// Returns the user of a token, and renews the token.
    pub fn user(&self, token: &str, now: Instant) -> Option<Arc<str>> {
        let mut table = self.lock();
        let session = table.by_token.get_mut(token)?;
        if session.until <= now {
            table.by_token.remove(token);
            return None;
        }
        session.until = now + self.ttl;
        Some(session.user.clone())
    }

    fn lock(&self) -> std::sync::MutexGuard<'_, Table> {
        self.table.lock().expect("no holder of the session table panics")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_token_lives_on_while_it_is_used() {
        let sessions = Sessions::new(Duration::from_secs(10), true);
        let start = Instant::now();
        sessions.begin("t".into(), "alice", start);
        for second in [9, 18, 27] {
            assert_eq!(sessions.user("t", start + Duration::from_secs(second)).as_deref(), Some("alice"));
        }
        assert_eq!(sessions.user("t", start + Duration::from_secs(37)), None);
        assert_eq!(sessions.user("other", start), None);
    }

    #[test]
    fn a_change_ends_the_logins_it_names() {
        let sessions = Sessions::new(TTL_DEFAULT, true);
        let now = Instant::now();
        sessions.begin("a1".into(), "alice", now);
        sessions.begin("a2".into(), "alice", now);
        sessions.begin("b".into(), "bob", now);
        sessions.apply(&SessionChange::End { user: "alice".into() }, now);
        assert_eq!([sessions.user("a1", now), sessions.user("a2", now)], [None, None]);
        assert_eq!(sessions.user("b", now).as_deref(), Some("bob"));
        sessions.apply(&SessionChange::EndAll, now);
        assert_eq!(sessions.user("b", now), None);
    }

    #[test]
    fn expired_tokens_do_not_accumulate() {
        let sessions = Sessions::new(Duration::from_secs(1), true);
        let start = Instant::now();
        for number in 0..10 * SWEEP_MIN {
            sessions.begin(number.to_string(), "alice", start + Duration::from_millis(10 * number as u64));
        }
        assert!(sessions.lock().by_token.len() <= 2 * SWEEP_MIN);
    }
}
