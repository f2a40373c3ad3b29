//! Logins: passwords, tokens and sessions. Users, roles and permissions are part of the state, and come from `kine_state`.

pub mod jwt;
mod options;
pub mod password;
pub mod sessions;

pub use kine_state::auth::*;
pub use options::{AuthOptions, OptionsError, Tokens};
