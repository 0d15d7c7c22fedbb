//! The kit for simulating any protocol: faults, traces, searches and reports. It needs only the sans-IO library.
//!
//! Start with [`protocol`] for sans-IO machines, or with `quic` for a program that uses quinn.

pub mod faults;
pub mod linearizability;
pub mod protocol;
#[cfg(feature = "quic")]
pub mod quic;
mod record;
pub mod report;
pub mod rule;
pub mod runtime;
pub mod search;
pub mod trace;
