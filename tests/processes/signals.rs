//! Signal dispositions of another process, as Linux reports them.

use rustix::process::Signal;

/// Checks that a signal is in a mask of `/proc/PID/status`: `SigIgn` if it is ignored, `SigCgt` if it has a handler.
pub fn is_in(mask: &str, process: u32, signal: Signal) -> bool {
    let status = std::fs::read_to_string(format!("/proc/{process}/status")).expect("the process runs");
    let bits = status.lines().find_map(|line| line.strip_prefix(mask)?.strip_prefix(':')).expect("a mask");
    let bits = u64::from_str_radix(bits.trim(), 16).expect("a hexadecimal number");
    (bits >> (signal.as_raw() - 1)) & 1 == 1
}
