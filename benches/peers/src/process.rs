//! Child processes that end with their guard, together with their own children.

use std::process::{ExitStatus, Stdio};
use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use procfs::process::Stat;
use rustix::process::{Pid, Signal, kill_process_group};
use tokio::process::{Child, Command};

/// Longest wait for killed processes. One that is blocked on a disk ends only when its system call returns.
const KILL_TIMEOUT: Duration = Duration::from_secs(10);

/// A process and its descendants, such as a launcher script and its JVM. Dropping the group kills them.
pub struct ProcessGroup {
    leader: Child,
    id: Pid,
}

impl ProcessGroup {
    pub fn spawn(command: &mut Command) -> Result<ProcessGroup> {
        let leader = command.stdin(Stdio::null()).process_group(0).spawn();
        let leader =
            leader.with_context(|| format!("cannot start {}", command.as_std().get_program().display()))?;
        let id = leader.id().and_then(|id| Pid::from_raw(id.cast_signed())).context("a child has no ID")?;
        Ok(ProcessGroup { leader, id })
    }

    pub async fn wait(&mut self) -> Result<ExitStatus> {
        Ok(self.leader.wait().await?)
    }

    pub fn exit_status(&mut self) -> Result<Option<ExitStatus>> {
        Ok(self.leader.try_wait()?)
    }

    /// Returns the CPU time that all threads of the running processes have used.
    pub fn cpu_time(&self) -> Result<Duration> {
        let ticks: u64 = self.members()?.iter().map(|member| member.utime + member.stime).sum();
        Ok(Duration::from_millis(ticks * 1000 / procfs::ticks_per_second()))
    }

    fn members(&self) -> Result<Vec<Stat>> {
        // Any process of the host may end between the listing and the read.
        let processes = procfs::process::all_processes()?.filter_map(|process| process.ok()?.stat().ok());
        Ok(processes.filter(|process| process.pgrp == self.id.as_raw_pid()).collect())
    }

    fn is_running(&self) -> bool {
        // The main thread becomes a zombie before the other threads have ended.
        let is_alive = |member: &Stat| member.state != 'Z' || member.num_threads > 1;
        self.members().is_ok_and(|members| members.iter().any(is_alive))
    }
}

impl Drop for ProcessGroup {
    /// Waits for the processes, so that none of them creates a file while its directory is removed.
    fn drop(&mut self) {
        let deadline = Instant::now() + KILL_TIMEOUT;
        while self.is_running() && Instant::now() < deadline {
            // This fails if the last process has just ended.
            let _ = kill_process_group(self.id, Signal::KILL);
            std::thread::sleep(Duration::from_millis(10));
        }
    }
}

#[cfg(test)]
mod tests {
    use tokio::io::AsyncReadExt;

    use super::*;

    #[tokio::test]
    async fn dropping_a_group_kills_the_children_of_its_leader() {
        let mut command = Command::new("sh");
        command.args(["-c", "sleep 600 &"]).stdout(Stdio::piped());
        let mut group = ProcessGroup::spawn(&mut command).unwrap();
        let mut output = group.leader.stdout.take().unwrap();
        group.wait().await.unwrap();
        assert!(group.is_running());

        drop(group);
        // The pipe stays open as long as the child lives.
        let end_of_file = tokio::time::timeout(KILL_TIMEOUT, output.read(&mut [0])).await;
        assert_eq!(end_of_file.unwrap().unwrap(), 0);
    }
}
