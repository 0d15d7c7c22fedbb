//! Finds and signals the descendants of a process.

use std::collections::BTreeSet;
use std::process::Command;
use std::{fs, io};

use rivven_cluster::sorted_map::SortedMap;
use rustix::io::Errno;
use rustix::process::{Pid, RawPid, Signal, getpid, kill_process};

/// The PIDs of the children of each process, by the PID of that process.
type ChildrenByParent = SortedMap<RawPid, Vec<RawPid>>;

/// Sends a signal to all descendants of a process. Returns the descendants that this user may not signal.
pub fn signal_descendants(root_pid: RawPid, signal: Signal) -> Vec<RawPid> {
    let mut denied_pids = Vec::new();
    for raw_pid in descendants(root_pid) {
        let Some(pid) = Pid::from_raw(raw_pid) else { continue };
        let kill_result = kill_process(pid, signal);
        if kill_result == Err(Errno::PERM) {
            denied_pids.push(raw_pid);
        }
    }
    denied_pids
}

/// Returns the running descendants of a process, without that process itself.
pub fn descendants(root_pid: RawPid) -> Vec<RawPid> {
    let children_by_parent = if cfg!(target_os = "linux") { read_from_procfs() } else { read_from_ps() };
    let mut found = BTreeSet::from([root_pid]);
    let mut to_visit = vec![root_pid];
    while let Some(parent) = to_visit.pop() {
        let Some(children) = children_by_parent.get(&parent) else { continue };
        for &child in children {
            let is_new = found.insert(child);
            if is_new {
                to_visit.push(child);
            }
        }
    }
    found.remove(&root_pid);
    found.into_iter().collect()
}

/// Reads the process tree from `/proc`, on Linux. It is empty if that fails.
fn read_from_procfs() -> ChildrenByParent {
    let mut children_by_parent = ChildrenByParent::new();
    let Ok(entries) = fs::read_dir("/proc") else { return children_by_parent };
    for entry in entries.flatten() {
        // Only the directory of a process has a number as its name.
        let Ok(pid) = entry.file_name().to_string_lossy().parse::<RawPid>() else { continue };
        // The process may have exited meanwhile.
        let Ok(stat_line) = fs::read_to_string(format!("/proc/{pid}/stat")) else { continue };
        // The line is `PID (NAME) STATE PARENT_PID ...`, and the name can contain any character.
        if let Some((_pid_and_name, state_and_parent)) = stat_line.rsplit_once(") ") {
            insert_process(&mut children_by_parent, pid, state_and_parent);
        }
    }
    children_by_parent
}

/// Reads the process tree from the output of `ps`, on any Unix. It is empty if that fails.
fn read_from_ps() -> ChildrenByParent {
    let mut children_by_parent = ChildrenByParent::new();
    // Prints `PID STATE PARENT_PID` for each process. `=` omits the header.
    let ps_result = Command::new("ps").args(["-A", "-o", "pid=", "-o", "state=", "-o", "ppid="]).output();
    let Ok(ps_output) = ps_result else { return children_by_parent };
    for line in String::from_utf8_lossy(&ps_output.stdout).lines() {
        if let Some((pid_text, state_and_parent)) = line.trim_start().split_once(' ')
            && let Ok(pid) = pid_text.parse()
        {
            insert_process(&mut children_by_parent, pid, state_and_parent);
        }
    }
    children_by_parent
}

/// Adds a process to the children of its parent, unless it is a zombie. `state_and_parent` begins with `STATE PARENT_PID`.
fn insert_process(children_by_parent: &mut ChildrenByParent, pid: RawPid, state_and_parent: &str) {
    let mut fields = state_and_parent.split_whitespace();
    let Some(state) = fields.next() else { return };
    let Some(parent_text) = fields.next() else { return };
    let Ok(parent_pid) = parent_text.parse() else { return };
    let is_zombie = state.starts_with('Z');
    if !is_zombie {
        children_by_parent.entry(parent_pid).or_default().push(pid);
    }
}

/// Makes this process a subreaper, which becomes the parent of its orphaned descendants. Does nothing except on Linux.
pub fn become_subreaper() -> io::Result<()> {
    #[cfg(target_os = "linux")]
    rustix::process::set_child_subreaper(Some(getpid()))?;
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::io::{BufRead as _, BufReader};
    use std::process::Stdio;

    use super::*;

    #[test]
    fn descendants_of_a_command_are_found() {
        // The shell starts `sleep`, and prints its PID.
        let script = "sleep 60 > /dev/null & echo $!; wait";
        let mut shell = Command::new("sh").args(["-c", script]).stdout(Stdio::piped()).spawn().unwrap();
        let mut line = String::new();
        BufReader::new(shell.stdout.take().unwrap()).read_line(&mut line).unwrap();
        let shell_pid = RawPid::try_from(shell.id()).unwrap();
        let sleep_pid: RawPid = line.trim().parse().unwrap();
        assert_eq!(descendants(shell_pid), [sleep_pid]);
        assert!(descendants(getpid().as_raw_pid()).contains(&sleep_pid));
        for children_by_parent in [read_from_procfs(), read_from_ps()] {
            assert_eq!(children_by_parent[&shell_pid], [sleep_pid]);
        }
        assert!(signal_descendants(shell_pid, Signal::KILL).is_empty());
        shell.wait().unwrap();
    }
}
