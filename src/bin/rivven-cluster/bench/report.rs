//! Output of `bench`: a table or JSON. The names of the fields are the keys of the JSON.

use std::fmt;

use rivven_cluster::primitives::saturating_u32;
use serde::Serialize;

/// All measurements of one run.
#[derive(Debug, Serialize)]
pub struct Report {
    pub rows: Vec<Row>,
    pub disk: DiskLatency,
}

/// Measurement of one operation with one number of concurrent clients.
#[derive(Debug, Serialize)]
pub struct Row {
    /// Name of the measured product, always `rivven-cluster`.
    pub system: &'static str,
    /// `write`, `read`, `produce/N` or `consume/N`, where N is the number of partitions.
    pub op: String,
    /// Number of concurrent clients.
    pub clients: u64,
    /// Operations per second; for `consume`, records per second.
    pub ops_s: f64,
    /// Percentiles of the latency of a request, in microseconds. One request of `consume` reads many records.
    pub p50_us: u64,
    pub p99_us: u64,
    pub p999_us: u64,
    /// CPU seconds per operation of the three nodes together.
    pub cpu_s_per_op: f64,
    /// CPU seconds per operation of the client process.
    pub client_cpu_s_per_op: f64,
    /// Syncs per operation of the three nodes together.
    pub fdatasync_per_op: f64,
    /// Number of snapshots that the three nodes built during the measurement.
    pub snapshots: u64,
    /// The value of `--pause-ms`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub pause_ms: Option<u128>,
    /// Operations per second that the clients tried to send: the value of `--rate`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub offered_ops_s: Option<u32>,
    /// Comparison with the rows before and after this one, if those measure its baseline.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub against: Option<Baseline>,
}

/// The baseline with which a row is compared. The rows before and after that row measure the baseline.
///
/// `share` is the row's throughput, divided by the mean throughput of those two rows.
#[derive(Debug, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum Baseline {
    /// The row was measured under attack. The baseline is the same cluster without the attack.
    Attack {
        /// Name of the attack.
        by: String,
        /// Number of actions of the attackers.
        acts: u64,
        share: f64,
    },
    /// The row's clients had access restrictions. The baseline is the same clients without them.
    Unrestricted { share: f64 },
    /// The row's nodes ran the flight recorder. The baseline is a cluster without it.
    Unrecorded { share: f64 },
}

/// Latency of the disk alone: three concurrent writers overwrite 4 KiB at a time, and call fdatasync after each write.
#[derive(Debug, Serialize)]
pub struct DiskLatency {
    pub p50_us: u64,
    pub p99_us: u64,
}

/// Converts a count to a float without an `as` cast, which the lints forbid. This is exact below 2^53.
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
                Some(Baseline::Attack { by: attack_name, acts: action_count, share }) => writeln!(
                    f,
                    "  under attack ({attack_name}, {action_count} actions): {:.0} % of the baseline throughput",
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
