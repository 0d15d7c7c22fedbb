//! Tunes the allocator for a node.
//!
//! Each snapshot frees the memory of many log entries, and new entries need it again within seconds. If the allocator returns it
//! to the operating system in between, every page costs a page fault. If it keeps the memory, and rounds it up to huge pages, the
//! process takes about twice as much. So the node's memory budget decides.

use std::env;
use std::os::unix::process::CommandExt as _;
use std::path::Path;
use std::process::Command;

use rivven_cluster::config::NodeFile;

/// Environment variable with the time after which free memory is returned, in milliseconds.
const PURGE_DELAY_VARIABLE: &str = "MIMALLOC_PURGE_DELAY";
/// Settings for a large budget and for a small one. The user's own take precedence.
const LARGE_BUDGET_SETTINGS: &[(&str, &str)] = &[(PURGE_DELAY_VARIABLE, "10000")];
const SMALL_BUDGET_SETTINGS: &[(&str, &str)] = &[(PURGE_DELAY_VARIABLE, "0"), ("MIMALLOC_ALLOW_THP", "0")];
/// Smallest snapshot threshold of a large budget, in bytes. A budget of 512 MiB gives it.
const LARGE_BUDGET_SNAPSHOT_BYTES: u64 = 32 * 1024 * 1024;

/// Sets the allocator up for the node of a configuration file, which may not exist yet.
pub fn tune_for_node(config_path: &Path) {
    // A pipe can be read only once.
    let has_large_budget = config_path.is_file()
        && NodeFile::read(config_path)
            .is_ok_and(|file| file.settings.limits.snapshot_bytes >= LARGE_BUDGET_SNAPSHOT_BYTES);
    re_execute_with(if has_large_budget { LARGE_BUDGET_SETTINGS } else { SMALL_BUDGET_SETTINGS });
}

/// Sets the allocator up for a command that may share the memory limit of a node's container.
pub fn tune_for_small_budget() {
    re_execute_with(SMALL_BUDGET_SETTINGS);
}

/// Re-executes the process, because the allocator reads its settings at process start. If that fails, it runs without them.
fn re_execute_with(settings: &[(&str, &str)]) {
    let Ok(program) = env::current_exe() else { return };
    if env::var_os(PURGE_DELAY_VARIABLE).is_some() {
        return;
    }
    let mut arguments = env::args_os();
    let mut command = Command::new(program);
    if let Some(name) = arguments.next() {
        command.arg0(name);
    }
    let missing_settings = settings.iter().copied().filter(|(name, _)| env::var_os(name).is_none());
    let error = command.args(arguments).envs(missing_settings).exec();
    tracing::debug!(%error, "cannot re-execute with {PURGE_DELAY_VARIABLE}");
}
