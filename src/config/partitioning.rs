//! Reads the `partitioning` section of a file.

use core::time::Duration;

use serde::Deserialize;
use serde_saphyr::Spanned;

use super::error::{ConfigError, check_positive, invalid_value, line_of_value};
use crate::node::Partitioning;
use crate::partition::controller::{self, SettingsError};
use crate::partition::metadata::FEATURE_LEVEL;
use crate::partition::planner::steps::Limits as MoveLimits;
use crate::partition::ring::VIRTUAL_NODES;
use crate::partition::{replica, replicas};
use crate::quic::MemoryBudget;

/// The `partitioning` section of a configuration file.
#[derive(Clone, Debug, PartialEq)]
pub struct PartitioningSettings {
    /// Settings of this node: its weight, its rack, and those of its controller and its replicas.
    pub node: Partitioning,
    /// Number of points per node on the consistent hash ring of a new cluster.
    pub virtual_nodes: u32,
    /// Default number of replicas per partition for new topics.
    pub replication_factor: u16,
    /// Default minimum ISR size for new topics. `None` means a majority of the replicas.
    pub min_in_sync: Option<u16>,
}

/// Keys of the section. `docs/reference/configuration.md` describes them.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct Section {
    virtual_nodes: Option<Spanned<u64>>,
    replication_factor: Option<Spanned<u64>>,
    min_in_sync: Option<Spanned<u64>>,
    weight: Option<Spanned<u64>>,
    #[serde(default, deserialize_with = "super::quantity::millis")]
    fence_delay_ms: Option<Spanned<u64>>,
    #[serde(default, deserialize_with = "super::quantity::millis")]
    silence_max_ms: Option<Spanned<u64>>,
    #[serde(default, deserialize_with = "super::quantity::millis")]
    unfence_hold_ms: Option<Spanned<u64>>,
    #[serde(default, deserialize_with = "super::quantity::seconds")]
    replace_after_s: Option<Spanned<u64>>,
    #[serde(default, deserialize_with = "super::quantity::millis")]
    replica_lag_max_ms: Option<Spanned<u64>>,
    #[serde(default, deserialize_with = "super::quantity::millis")]
    fetch_wait_max_ms: Option<Spanned<u64>>,
    moves_per_node: Option<Spanned<u64>>,
    moves_total: Option<Spanned<u64>>,
    #[serde(default, deserialize_with = "super::quantity::bytes")]
    pub(super) scrub_bytes_per_s: Option<Spanned<u64>>,
}

/// Default number of replicas of a partition.
const DEFAULT_REPLICATION_FACTOR: u16 = 3;

/// Default weight of a node on the ring.
const DEFAULT_WEIGHT: u32 = 1;

/// Validates the section. `memory` determines the sizes of the replicas' caches.
pub(super) fn read(
    section: &Section,
    rack: Option<&str>,
    memory: MemoryBudget,
) -> Result<PartitioningSettings, ConfigError> {
    let replication_factor = read_positive("replication_factor", section.replication_factor.as_ref())?
        .unwrap_or(DEFAULT_REPLICATION_FACTOR);
    let min_in_sync = read_positive("min_in_sync", section.min_in_sync.as_ref())?;
    if let Some(configured) = &section.min_in_sync
        && configured.value > u64::from(replication_factor)
    {
        let problem = format!(
            "this many replicas can never be in sync: use at most replication_factor, which is {replication_factor}"
        );
        return Err(invalid_value("cluster.partitioning.min_in_sync", configured, &problem));
    }
    let node = Partitioning {
        weight: read_positive("weight", section.weight.as_ref())?.unwrap_or(DEFAULT_WEIGHT),
        rack: rack.map(str::to_owned),
        settings: read_controller_settings(section)?,
        replicas: memory.resize_replica_settings(read_replication_settings(section)?),
        features: FEATURE_LEVEL,
    };
    let virtual_nodes =
        read_positive("virtual_nodes", section.virtual_nodes.as_ref())?.unwrap_or(VIRTUAL_NODES);
    Ok(PartitioningSettings { node, virtual_nodes, replication_factor, min_in_sync })
}

/// Reads the settings for all replicas of a node (`replicas::Settings`), which contain those of each one (`replica::Settings`).
fn read_replication_settings(section: &Section) -> Result<replicas::Settings, ConfigError> {
    let defaults = replicas::Settings::default();
    let lag_max_ms = read_positive("replica_lag_max_ms", section.replica_lag_max_ms.as_ref())?;
    let wait_max_ms = read_positive("fetch_wait_max_ms", section.fetch_wait_max_ms.as_ref())?;
    let lag_max = lag_max_ms.map_or(defaults.replica.lag_max, Duration::from_millis);
    let wait_max = wait_max_ms.map_or(defaults.wait_max, Duration::from_millis);
    let per_replica = replica::Settings { lag_max, ..defaults.replica };
    Ok(replicas::Settings { replica: per_replica, wait_max, ..defaults })
}

fn read_controller_settings(section: &Section) -> Result<controller::Settings, ConfigError> {
    let defaults = controller::Settings::default();
    let duration_or = |configured_ms: &Option<Spanned<u64>>, default: Duration| {
        configured_ms.as_ref().map_or(default, |millis| Duration::from_millis(millis.value))
    };
    let replace_after_s = section.replace_after_s.as_ref();
    let move_limits = MoveLimits {
        per_node: read_positive("moves_per_node", section.moves_per_node.as_ref())?
            .unwrap_or(defaults.limits.per_node),
        total: read_positive("moves_total", section.moves_total.as_ref())?.unwrap_or(defaults.limits.total),
    };
    let settings = controller::Settings {
        fence_delay: duration_or(&section.fence_delay_ms, defaults.fence_delay),
        silence_max: duration_or(&section.silence_max_ms, defaults.silence_max),
        unfence_hold: duration_or(&section.unfence_hold_ms, defaults.unfence_hold),
        replace_after: replace_after_s
            .map_or(defaults.replace_after, |seconds| Duration::from_secs(seconds.value)),
        limits: move_limits,
        ..defaults
    };
    settings.validate().map_err(|error| to_config_error(section, &error))?;
    Ok(settings)
}

/// Attributes an error in the controller's settings to a key and a line of the file.
fn to_config_error(section: &Section, error: &SettingsError) -> ConfigError {
    let fence_delay = section.fence_delay_ms.as_ref();
    let silence_max = section.silence_max_ms.as_ref();
    // The invalid key may be missing from the file and have its default. The error then has the line of the other key.
    let (key, value_to_cite) = match error {
        // `silence_max` is shorter than the fence delay.
        SettingsError::TooStrict { .. } => ("silence_max_ms", silence_max.or(fence_delay)),
        // The fence delay is shorter than two heartbeat intervals. A file cannot cause the other three errors.
        SettingsError::TooHasty { .. }
        | SettingsError::NoInterval
        | SettingsError::Weightless
        | SettingsError::NoMoves => ("fence_delay_ms", fence_delay.or(silence_max)),
    };
    let line = value_to_cite.and_then(line_of_value);
    ConfigError { key: format!("cluster.partitioning.{key}"), line, problem: error.to_string() }
}

/// Reads a number that must be 1 or more, and fit into `T`. Returns `None` if the file omits the key.
fn read_positive<T: TryFrom<u64>>(
    key: &str,
    configured: Option<&Spanned<u64>>,
) -> Result<Option<T>, ConfigError> {
    let key_path = format!("cluster.partitioning.{key}");
    check_positive(&key_path, configured)?;
    let Some(configured) = configured else { return Ok(None) };
    match T::try_from(configured.value) {
        Ok(number) => Ok(Some(number)),
        Err(_) => Err(invalid_value(&key_path, configured, "the number is too large: use a smaller one")),
    }
}
