//! Released items of `controller::run`.

pub use crate::run::ControllerOptions as Options;
