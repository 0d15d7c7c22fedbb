//! What is measured: the workloads of each table. The constants are those of `rivven-cluster bench`.

use std::fmt;
use std::time::Duration;

/// Number of keys, from which the clients draw uniformly.
pub const KEY_COUNT: u32 = 100_000;
/// Size of a value or record, which consists of random bytes.
pub const VALUE_BYTES: usize = 256;
pub const PARTITION_COUNT: u32 = 6;
/// Most connections that the clients share.
pub const CONNECTIONS_MAX: usize = 16;

pub const SINGLE_WRITER: Workload = Workload { operation: Operation::Write, clients: 1, pause: None };
pub const WRITERS: Workload = Workload { operation: Operation::Write, clients: 256, pause: None };
pub const READERS: Workload = Workload { operation: Operation::Read, clients: 256, pause: None };
pub const RARE_WRITER: Workload = Workload { pause: Some(Duration::from_millis(100)), ..SINGLE_WRITER };
pub const PRODUCERS: Workload = Workload { operation: Operation::Produce, clients: 256, pause: None };

/// A section of the manual's page on performance.
#[derive(Clone, Copy, Eq, PartialEq, clap::ValueEnum)]
pub enum Table {
    WritesAndReads,
    Quiet,
    Records,
}

impl Table {
    pub fn workloads(self) -> &'static [Workload] {
        match self {
            Table::WritesAndReads => &[SINGLE_WRITER, WRITERS, READERS],
            Table::Quiet => &[RARE_WRITER],
            Table::Records => &[PRODUCERS],
        }
    }
}

/// A closed loop: each client sends its next request when the previous one is answered.
#[derive(Clone, Copy, Eq, PartialEq)]
pub struct Workload {
    pub operation: Operation,
    pub clients: usize,
    /// Pause before each request, outside of the measured latency.
    pub pause: Option<Duration>,
}

impl Workload {
    pub fn connection_count(self) -> usize {
        self.clients.min(CONNECTIONS_MAX)
    }
}

impl fmt::Display for Workload {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let plural = if self.clients == 1 { "" } else { "s" };
        write!(f, "{} with {} client{plural}", self.operation.name(), self.clients)?;
        if let Some(pause) = self.pause {
            write!(f, " and pauses of {pause:?}")?;
        }
        Ok(())
    }
}

#[derive(Clone, Copy, Eq, PartialEq)]
pub enum Operation {
    Write,
    Read,
    Produce,
}

impl Operation {
    /// Returns the value of `--op`.
    pub fn name(self) -> &'static str {
        match self {
            Operation::Write => "write",
            Operation::Read => "read",
            Operation::Produce => "produce",
        }
    }
}

/// The two phases of a measurement.
#[derive(Clone, Copy)]
pub struct Timing {
    pub warm_up_seconds: u64,
    pub seconds: u64,
}

impl Timing {
    pub fn total(self) -> Duration {
        Duration::from_secs(self.warm_up_seconds + self.seconds)
    }
}

pub fn key_name(key: u32) -> String {
    format!("key-{key:05}")
}

pub fn random_value() -> Vec<u8> {
    let mut value = vec![0; VALUE_BYTES];
    fastrand::fill(&mut value);
    value
}
