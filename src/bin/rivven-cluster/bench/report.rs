//! Output of `bench`: a table or JSON.

use std::fmt;

use rivven_cluster::primitives::saturating_u32;
use serde::Serialize;

/// All measurements of one run.
#[derive(Debug, Serialize)]
pub struct Report {
    pub rows: Vec<Row>,
    pub disk: DiskLatency,
}

/// Measurement of one operation with one number of callers.
#[derive(Debug, Serialize)]
pub struct Row {
    pub system: &'static str,
    /// Operation; for records with the number of partitions.
    pub op: String,
    pub clients: u64,
    /// Operations per second; for `consume`, records per second.
    pub ops_s: f64,
    /// Latency of a request. One request of `consume` reads many records.
    pub p50_us: u64,
    pub p99_us: u64,
    pub p999_us: u64,
    /// CPU time of the three nodes together.
    pub cpu_s_per_op: f64,
    pub client_cpu_s_per_op: f64,
    /// Number of syncs of the three nodes together.
    pub fdatasync_per_op: f64,
    /// Number of snapshots that the three nodes built during the measurement.
    pub snapshots: u64,
    /// The value of `--pause-ms`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub pause_ms: Option<u128>,
    /// The value of `--rate`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub offered_ops_s: Option<u32>,
    /// Kind of the rows before and after this one, if it is compared with them.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub against: Option<Baseline>,
}

/// Condition with which a row is compared. The rows before and after it were measured under this condition.
#[derive(Debug, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum Baseline {
    /// The same cluster without the attack.
    Attack {
        /// Name of the attack.
        by: String,
        /// Number of actions of the attackers.
        acts: u64,
        /// Rate of this row, divided by the mean rate before and after.
        share: f64,
    },
    /// The same clients without restrictions.
    Unrestricted {
        /// Rate of this row, divided by the mean rate before and after.
        share: f64,
    },
    /// A cluster without a recorder.
    Unrecorded {
        /// Rate of this row, divided by the mean rate before and after.
        share: f64,
    },
}

/// Latency of the disk alone: three concurrent writers overwrite 4 KiB at a time, and call fdatasync after each write.
#[derive(Debug, Serialize)]
pub struct DiskLatency {
    pub p50_us: u64,
    pub p99_us: u64,
}

/// Converts a count to a float. This is exact, because counts are far below 2^52.
pub fn to_float(count: u64) -> f64 {
    let high_half = saturating_u32(count >> 32);
    let low_half = saturating_u32(count & u64::from(u32::MAX));
    let two_to_the_32 = 4_294_967_296.0;
    f64::from(high_half) * two_to_the_32 + f64::from(low_half)
}

impl fmt::Display for DiskLatency {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let DiskLatency { p50_us, p99_us } = self;
        write!(f, "disk: pwrite + fdatasync of 4 KiB, three writers: p50 {p50_us} us, p99 {p99_us} us")
    }
}

impl fmt::Display for Report {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(f, "{}", self.disk)?;
        writeln!(
            f,
            "{:<12}{:>8}{:>10}{:>10}{:>10}{:>10}{:>16}{:>16}{:>16}",
            "op",
            "clients",
            "ops/s",
            "p50 us",
            "p99 us",
            "p99.9 us",
            "nodes us/op",
            "client us/op",
            "syncs/op"
        )?;
        for row in &self.rows {
            let in_micros = |seconds: f64| seconds * 1e6;
            writeln!(
                f,
                "{:<12}{:>8}{:>10.0}{:>10}{:>10}{:>10}{:>16.1}{:>16.1}{:>16.3}",
                row.op,
                row.clients,
                row.ops_s,
                row.p50_us,
                row.p99_us,
                row.p999_us,
                in_micros(row.cpu_s_per_op),
                in_micros(row.client_cpu_s_per_op),
                row.fdatasync_per_op,
            )?;
            if let Some(rate) = row.offered_ops_s {
                writeln!(f, "  offered {rate} ops/s; the nodes built {} snapshots", row.snapshots)?;
            }
            match &row.against {
                None => {}
                Some(Baseline::Attack { by, acts, share }) => writeln!(
                    f,
                    "  under attack ({by}, {acts} actions): {:.0} % of the baseline throughput",
                    share * 100.0
                )?,
                Some(Baseline::Unrestricted { share }) => {
                    writeln!(
                        f,
                        "  restricted: {:.1} % of the throughput without restrictions",
                        share * 100.0
                    )?;
                }
                Some(Baseline::Unrecorded { share }) => {
                    writeln!(f, "  recorded: {:.1} % of the throughput without a recorder", share * 100.0)?;
                }
            }
        }
        Ok(())
    }
}
