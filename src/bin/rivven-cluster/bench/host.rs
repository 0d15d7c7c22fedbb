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
/// Size of each writer's file in bytes.
const FILE_BYTES: u64 = 16 * 1024 * 1024;
/// The kernel counts CPU time in hundredths of a second, on all Linux systems.
const TICKS_PER_SECOND: f64 = 100.0;
/// Positions of `utime` and `stime` among the fields that follow the program name in `/proc/PID/stat`.
const USER_TIME_FIELD: usize = 11;
const SYSTEM_TIME_FIELD: usize = 12;

/// Returns the total CPU time that all threads of these processes have used, in seconds.
pub fn cpu_seconds_of(process_ids: &[u32]) -> Result<f64, Failure> {
    process_ids.iter().map(|process_id| read_cpu_seconds(&format!("/proc/{process_id}/stat"))).sum()
}

/// Returns the CPU time that this process has used, in seconds.
pub fn own_cpu_seconds() -> Result<f64, Failure> {
    read_cpu_seconds("/proc/self/stat")
}

fn read_cpu_seconds(path: &str) -> Result<f64, Failure> {
    let stat = fs::read_to_string(path).map_err(|error| Failure(format!("{path}: {error}")))?;
    let parse_failure = || Failure(format!("cannot parse {path}"));
    // The program name, in parentheses, may contain any characters.
    let (_, fields) = stat.rsplit_once(')').ok_or_else(parse_failure)?;
    let ticks_in = |field_index: usize| {
        let field = fields.split_whitespace().nth(field_index).ok_or_else(parse_failure)?;
        field.parse::<f64>().map_err(|_| parse_failure())
    };
    Ok((ticks_in(USER_TIME_FIELD)? + ticks_in(SYSTEM_TIME_FIELD)?) / TICKS_PER_SECOND)
}

/// Measures the latency of synced writes to files in `directory`.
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

/// Fills a new file, and then overwrites it in a cycle for `duration`. Returns the latency of each synced write.
fn overwrite_blocks(path: &Path, duration: Duration) -> Result<Histogram<u64>, Failure> {
    let file = fs::File::options().write(true).create(true).truncate(true).open(path)?;
    let arbitrary_byte = 0x5a;
    let block = [arbitrary_byte; BLOCK_BYTES];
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
