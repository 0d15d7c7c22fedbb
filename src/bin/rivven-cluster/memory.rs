//! Tunes the allocator for a node.
//!
//! Each snapshot frees tens of megabytes of log entries, and new entries need that memory again within seconds. By
//! default, the allocator returns it to the operating system after one second, so that every page costs a page fault.

use std::env;
use std::os::unix::process::CommandExt as _;
use std::process::Command;

/// Environment variable with the time after which free memory is returned, in milliseconds.
const DELAY: &str = "MIMALLOC_PURGE_DELAY";
/// Its value, unless the user has set one.
const DELAY_MS: &str = "10000";

/// Makes the allocator keep free memory for some seconds.
///
/// The allocator reads its settings at process start, so the process re-executes itself with the setting. If that
/// fails, the node runs without it.
pub fn keep_for_seconds() {
    let Ok(program) = env::current_exe() else { return };
    if env::var_os(DELAY).is_some() {
        return;
    }
    let mut arguments = env::args_os();
    let mut again = Command::new(program);
    if let Some(name) = arguments.next() {
        again.arg0(name);
    }
    let error = again.args(arguments).env(DELAY, DELAY_MS).exec();
    tracing::debug!(%error, "cannot re-execute with {DELAY}");
}
