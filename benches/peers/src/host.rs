//! Describes the host and the file system on which the benchmark runs.

use std::path::Path;

use anyhow::{Context, Result};
use procfs::process::Process;
use procfs::{CpuInfo, Current, KernelVersion, Meminfo};

pub fn describe(directory: &Path) -> Result<String> {
    let cores = std::thread::available_parallelism()?;
    let cpu = CpuInfo::current()?;
    let model = cpu.model_name(0).unwrap_or(std::env::consts::ARCH);
    let memory_gib = Meminfo::current()?.mem_total.div_ceil(1 << 30);
    let KernelVersion { major, minor, .. } = KernelVersion::current()?;
    let file_system = file_system(directory)?;
    Ok(format!("{cores} cores ({model}), {memory_gib} GiB of memory, Linux {major}.{minor}, {file_system}"))
}

/// Returns the type of the file system that contains a canonical path.
pub fn file_system(path: &Path) -> Result<String> {
    let mounts = Process::myself()?.mountinfo()?.into_iter();
    let innermost = mounts
        .filter(|mount| path.starts_with(&mount.mount_point))
        .max_by_key(|mount| mount.mount_point.as_os_str().len());
    Ok(innermost.with_context(|| format!("cannot find the file system of {}", path.display()))?.fs_type)
}
