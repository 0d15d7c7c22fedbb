//! The Raft state machine alone, driven step by step.

mod backlog;
mod guards;
mod membership;
mod paper;
mod reads;
