//! The application's replicated state: the state machine traits, access control, and the built-in key-value store.

pub mod access;
pub mod history;
pub mod kv;
pub(crate) mod rules;
pub mod state_machine;
pub mod typed;
