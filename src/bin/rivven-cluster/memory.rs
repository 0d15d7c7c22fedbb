//! Tunes the allocator, mimalloc, for the memory budget of a node.
//!
//! Each snapshot frees the memory of many log entries, and new entries need it again within seconds. If the allocator returns
//! that memory to the operating system in between, every page costs a page fault. If the allocator keeps it, in transparent huge
//! pages (THP), the process takes about twice as much memory. So only a node with a large budget keeps it.

use std::env;
use std::os::unix::process::CommandExt as _;
use std::path::Path;
use std::process::Command;

use rivven_cluster::config::NodeFile;

/// Environment variable with the time after which free memory is returned, in milliseconds.
const PURGE_DELAY_VARIABLE: &str = "MIMALLOC_PURGE_DELAY";
/// Environment variables and their values for a large budget: free memory is kept for 10 s.
const LARGE_BUDGET_VARIABLES: &[(&str, &str)] = &[(PURGE_DELAY_VARIABLE, "10000")];
/// Environment variables and their values for a small budget: free memory is returned at once, and THP is off.
const SMALL_BUDGET_VARIABLES: &[(&str, &str)] = &[(PURGE_DELAY_VARIABLE, "0"), ("MIMALLOC_ALLOW_THP", "0")];
/// Smallest `limits.snapshot_bytes` that indicates a large budget. A memory budget of 512 MiB results in this limit.
const LARGE_BUDGET_SNAPSHOT_BYTES_MIN: u64 = 32 * 1024 * 1024;

/// Sets the allocator up for the node of a configuration file. If the file is missing or invalid, the budget counts as small.
pub fn tune_allocator_for_node(config_path: &Path) {
    // If the path is a pipe, reading it here would leave nothing for the node to read.
    let has_large_budget = config_path.is_file()
        && NodeFile::read(config_path)
            .is_ok_and(|file| file.settings.limits.snapshot_bytes >= LARGE_BUDGET_SNAPSHOT_BYTES_MIN);
    re_execute_with(if has_large_budget { LARGE_BUDGET_VARIABLES } else { SMALL_BUDGET_VARIABLES });
}

/// Sets the allocator up for a command that may share the memory limit of a node's container.
pub fn tune_allocator_for_small_budget() {
    re_execute_with(SMALL_BUDGET_VARIABLES);
}

/// Re-executes the process with these environment variables, because the allocator reads them only at process start.
///
/// A variable that the user has set keeps its value. If the re-execution fails, the process continues untuned.
fn re_execute_with(variables: &[(&str, &str)]) {
    let Ok(program) = env::current_exe() else { return };
    // The variable is set if this process is the re-executed one, or if the user has tuned the allocator.
    let is_tuned = env::var_os(PURGE_DELAY_VARIABLE).is_some();
    if is_tuned {
        return;
    }
    let mut arguments = env::args_os();
    let mut command = Command::new(program);
    if let Some(program_name) = arguments.next() {
        command.arg0(program_name);
    }
    let unset_variables = variables.iter().copied().filter(|(name, _value)| env::var_os(name).is_none());
    // `exec` returns only if it fails.
    let error = command.args(arguments).envs(unset_variables).exec();
    tracing::debug!(%error, "cannot re-execute with {PURGE_DELAY_VARIABLE}");
}
