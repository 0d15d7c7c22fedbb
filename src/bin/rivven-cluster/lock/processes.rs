//! Finds and signals the descendants of a process.

use std::collections::BTreeSet;
use std::process::Command;
use std::{fs, io};

use rivven_cluster::sorted_map::SortedMap;
use rustix::io::Errno;
use rustix::process::{Pid, Signal, getpid, kill_process};

/// Process IDs, by the process that has started them.
type ChildrenByParent = SortedMap<i32, Vec<i32>>;

/// Sends a signal to all processes below `root_pid`. Returns those to which this user may not send it.
pub fn signal_descendants(root_pid: i32, signal: Signal) -> Vec<i32> {
    let mut denied_pids = Vec::new();
    for process in descendants(root_pid) {
        if let Some(pid) = Pid::from_raw(process)
            && kill_process(pid, signal) == Err(Errno::PERM)
        {
            denied_pids.push(process);
        }
    }
    denied_pids
}

/// Returns the running processes that `root_pid` has started, and those that these have started.
pub fn descendants(root_pid: i32) -> Vec<i32> {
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

/// Reads the running processes of Linux.
fn read_from_procfs() -> ChildrenByParent {
    let mut children_by_parent = ChildrenByParent::new();
    let Ok(entries) = fs::read_dir("/proc") else { return children_by_parent };
    for process in entries.flatten().filter_map(|entry| entry.file_name().to_str()?.parse().ok()) {
        // A process may end meanwhile.
        let Ok(status) = fs::read_to_string(format!("/proc/{process}/stat")) else { continue };
        // The name of the program is in parentheses, and can contain any character.
        let after_name = status.rsplit_once(") ").map_or("", |(_, fields)| fields);
        insert_process(&mut children_by_parent, process, after_name);
    }
    children_by_parent
}

/// Reads the running processes of any Unix.
fn read_from_ps() -> ChildrenByParent {
    let mut children_by_parent = ChildrenByParent::new();
    let ps_output = Command::new("ps").args(["-A", "-o", "pid=", "-o", "state=", "-o", "ppid="]).output();
    let Ok(ps_output) = ps_output else { return children_by_parent };
    for line in String::from_utf8_lossy(&ps_output.stdout).lines() {
        if let Some((process, status)) = line.trim_start().split_once(' ')
            && let Ok(process) = process.parse()
        {
            insert_process(&mut children_by_parent, process, status);
        }
    }
    children_by_parent
}

/// Adds a process whose status begins with its state and its parent, unless it is a zombie (state `Z`).
fn insert_process(children_by_parent: &mut ChildrenByParent, process: i32, status: &str) {
    let mut fields = status.split_whitespace();
    if let Some(state) = fields.next()
        && let Some(Ok(parent)) = fields.next().map(str::parse)
        && !state.starts_with('Z')
    {
        children_by_parent.entry(parent).or_default().push(process);
    }
}

/// Makes this process the parent of all orphans below it.
pub fn adopt_orphans() -> io::Result<()> {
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
        let mut shell = Command::new("sh");
        let shell = shell.args(["-c", "sleep 60 > /dev/null & echo $!; wait"]).stdout(Stdio::piped());
        let mut shell = shell.spawn().unwrap();
        let mut line = String::new();
        BufReader::new(shell.stdout.take().unwrap()).read_line(&mut line).unwrap();
        let command = i32::try_from(shell.id()).unwrap();
        let program = line.trim().parse().unwrap();
        assert_eq!(descendants(command), [program]);
        assert!(descendants(i32::try_from(std::process::id()).unwrap()).contains(&program));
        for children_by_parent in [read_from_procfs(), read_from_ps()] {
            assert_eq!(children_by_parent[&command], [program]);
        }
        assert!(signal_descendants(command, Signal::KILL).is_empty());
        shell.wait().unwrap();
    }
}
