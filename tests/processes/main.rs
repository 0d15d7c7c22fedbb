//! Tests of the full tier that run the binary and the examples as real processes.
//!
//! They are not part of `library`, because a new child process briefly holds the file locks and sockets of its parent.
#![cfg(all(feature = "cli", unix))]
#![expect(clippy::disallowed_methods, clippy::disallowed_types, reason = "the tests use real files and time")]

#[cfg(target_os = "linux")]
mod alerts;
mod command_line;
mod commands;
#[cfg(target_os = "linux")]
mod demo;
#[cfg(target_os = "linux")]
mod embedding;
mod examples;
mod failed_restore;
mod founding;
mod habits;
#[cfg(target_os = "linux")]
mod health;
#[cfg(target_os = "linux")]
mod hosts;
mod http_service;
mod kv_cli;
#[cfg(target_os = "linux")]
mod kv_options;
mod lineage;
mod lock_holders;
mod members_cli;
mod other_authority;
mod partitions_cli;
mod partitions_load;
#[cfg(target_os = "linux")]
mod quick_start;
mod secrets;
mod service;
#[cfg(target_os = "linux")]
mod signals;
mod site;
#[cfg(target_os = "linux")]
mod supervision;
#[path = "../support/processes.rs"]
mod support;
mod swim;
mod tcp_client;
#[cfg(target_os = "linux")]
mod terminal;
mod waiting;
