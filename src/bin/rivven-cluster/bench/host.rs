//! Measures the host: the CPU time of processes, and the latency of the raw disk.

use std::os::unix::fs::FileExt as _;
use std::path::Path;
use std::time::{Duration, Instant};
use std::{fs, io, thread};

use hdrhistogram::Histogram;

use super::report::DiskLatency;
use crate::output::Failure;

/// Number of concurrent writers, which is the number of nodes.
const WRITER_COUNT: u32 = 3;
/// Size of one write in bytes.
const BLOCK_BYTES: usize = 4096;
/// Size in bytes of the part of each file that is overwritten.
const FILE_BYTES: u64 = 16 * 1024 * 1024;
/// The kernel counts CPU time in hundredths of a second, on all Linux systems.
const TICKS_PER_SECOND: f64 = 100.0;
/// Positions of `utime` and `stime` among the fields that follow the program name in `/proc/PID/stat`.
const USER_TIME_FIELD: usize = 11;
const SYSTEM_TIME_FIELD: usize = 12;

/// Returns the CPU time that some processes have used, in seconds, with all their threads.
pub fn cpu_seconds_of(process_ids: &[u32]) -> Result<f64, Failure> {
    process_ids.iter().map(|process| read_cpu_seconds(&format!("/proc/{process}/stat"))).sum()
}

/// Returns the CPU time that this process has used, in seconds.
pub fn own_cpu_seconds() -> Result<f64, Failure> {
    read_cpu_seconds("/proc/self/stat")
}

fn read_cpu_seconds(path: &str) -> Result<f64, Failure> {
    let stat = fs::read_to_string(path).map_err(|error| Failure(format!("{path}: {error}")))?;
    // The program name, in parentheses, may contain any characters.
    let fields = stat.rsplit_once(')').map_or("", |(_, fields)| fields);
    let ticks = |field: usize| {
        let ticks = fields.split_whitespace().nth(field).and_then(|text| text.parse::<f64>().ok());
        ticks.ok_or_else(|| Failure(format!("cannot parse {path}")))
    };
    Ok((ticks(USER_TIME_FIELD)? + ticks(SYSTEM_TIME_FIELD)?) / TICKS_PER_SECOND)
}

/// Measures the disk under `directory`.
pub fn measure_disk(directory: &Path, duration: Duration) -> Result<DiskLatency, Failure> {
    let writers: Vec<_> = (0..WRITER_COUNT)
        .map(|writer_index| {
            let path = directory.join(format!("probe-{writer_index}"));
            thread::spawn(move || overwrite_blocks(&path, duration))
        })
        .collect();
    let mut all_latencies = new_histogram()?;
    for writer in writers {
        let latencies =
            writer.join().map_err(|_| Failure("a thread that measures the disk panicked".to_owned()))??;
        all_latencies.add(latencies)?;
    }
    Ok(DiskLatency {
        p50_us: all_latencies.value_at_quantile(0.5),
        p99_us: all_latencies.value_at_quantile(0.99),
    })
}

fn overwrite_blocks(path: &Path, duration: Duration) -> Result<Histogram<u64>, Failure> {
    let file = fs::File::options().write(true).create(true).truncate(true).open(path)?;
    let block = [0x5a; BLOCK_BYTES];
    let block_bytes = u64::try_from(BLOCK_BYTES)?;
    for offset in (0..FILE_BYTES).step_by(BLOCK_BYTES) {
        file.write_all_at(&block, offset)?;
    }
    file.sync_all()?;
    let mut latencies = new_histogram()?;
    let mut offset = 0;
    let deadline = Instant::now() + duration;
    while Instant::now() < deadline {
        let write_began_at = Instant::now();
        write_and_sync(&file, offset, &block)?;
        latencies.record(u64::try_from(write_began_at.elapsed().as_micros())?)?;
        offset = (offset + block_bytes) % FILE_BYTES;
    }
    fs::remove_file(path)?;
    Ok(latencies)
}

fn write_and_sync(file: &fs::File, offset: u64, block: &[u8]) -> io::Result<()> {
    file.write_all_at(block, offset)?;
    file.sync_data()
}

/// Creates a histogram of microseconds up to one minute, with three significant digits.
pub fn new_histogram() -> Result<Histogram<u64>, Failure> {
    Ok(Histogram::new_with_bounds(1, 60_000_000, 3)?)
}
