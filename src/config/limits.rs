//! Reads the memory budget and the `limits` section of a file.

use core::fmt::Display;
use core::time::Duration;

use serde::Deserialize;
use serde_saphyr::Spanned;

use super::error::{ConfigError, check_positive, invalid_value};
use crate::base::primitives::{saturating_u64, to_usize};
use crate::node::Limits;
use crate::quic::{ConnectionLimits, MemoryBudget};
use crate::wire::FRAME_BYTES_MAX;

/// Declares [`Section`] and the functions that read and visit its keys.
///
/// Each key under `connections` is a field of [`ConnectionLimits`], and each key under `requests` a field of [`Limits`]. Only
/// `frame_timeout_ms` is spelled out, because its field is a `Duration` with another name.
macro_rules! declare_section {
    (
        connections: [$($(#[$connection_attribute:meta])? $connection_key:ident,)*],
        requests: [$($(#[$request_attribute:meta])? $request_key:ident,)*],
    ) => {
        /// The `limits` section. A key that the file leaves out is `None`.
        #[derive(Default, Deserialize)]
        #[serde(deny_unknown_fields)]
        pub(super) struct Section {
            $($(#[$connection_attribute])? $connection_key: Option<Spanned<u64>>,)*
            #[serde(default, deserialize_with = "super::quantity::millis")]
            frame_timeout_ms: Option<Spanned<u64>>,
            $($(#[$request_attribute])? $request_key: Option<Spanned<u64>>,)*
        }

        fn read_connection_keys(
            section: &Section,
            defaults: ConnectionLimits,
        ) -> Result<ConnectionLimits, ConfigError> {
            let default_timeout_ms = saturating_u64(defaults.frame_timeout.as_millis());
            Ok(ConnectionLimits {
                $($connection_key: positive_or_default(
                    stringify!($connection_key),
                    &section.$connection_key,
                    defaults.$connection_key,
                )?,)*
                frame_timeout: Duration::from_millis(positive_or_default(
                    "frame_timeout_ms",
                    &section.frame_timeout_ms,
                    default_timeout_ms,
                )?),
            })
        }

        fn read_request_keys(section: &Section, defaults: Limits) -> Result<Limits, ConfigError> {
            Ok(Limits {
                $($request_key: positive_or_default(
                    stringify!($request_key),
                    &section.$request_key,
                    defaults.$request_key,
                )?,)*
                ..defaults
            })
        }

        /// Passes each key and its value to `visit`.
        pub(super) fn visit_keys(
            connections: &ConnectionLimits,
            limits: &Limits,
            mut visit: impl FnMut(&str, &dyn Display),
        ) {
            $(visit(stringify!($connection_key), &connections.$connection_key);)*
            visit("frame_timeout_ms", &connections.frame_timeout.as_millis());
            $(visit(stringify!($request_key), &limits.$request_key);)*
        }
    };
}

declare_section! {
    connections: [
        connections_max,
        client_connections_max,
        handshakes_max,
        requests_per_stream_max,
        requests_max,
        #[serde(default, deserialize_with = "super::quantity::bytes")]
        callers_bytes_max,
    ],
    requests: [
        #[serde(default, deserialize_with = "super::quantity::bytes")]
        command_bytes_max,
        proposals_max,
        reads_max,
        #[serde(default, deserialize_with = "super::quantity::bytes")]
        reads_bytes_max,
        #[serde(default, deserialize_with = "super::quantity::bytes")]
        snapshot_state_bytes_max,
    ],
}

/// Returns the budget from which the other keys take their defaults.
pub(super) fn memory_budget(configured: Option<&Spanned<u64>>) -> Result<MemoryBudget, ConfigError> {
    let Some(configured) = configured else { return Ok(MemoryBudget::MIN) };
    let problem = format!("too small for a node: use at least {} bytes (128 MiB)", MemoryBudget::MIN.bytes());
    MemoryBudget::new(to_usize(configured.value))
        .ok_or_else(|| invalid_value("cluster.memory_bytes", configured, &problem))
}

impl Section {
    /// Returns whether the file raises `connections_max`, but leaves `client_connections_max` at its default.
    pub(super) fn raises_total_but_not_client_limit(&self) -> bool {
        let Some(connections_max) = &self.connections_max else { return false };
        let is_raised = to_usize(connections_max.value) > ConnectionLimits::default().connections_max;
        is_raised && self.client_connections_max.is_none()
    }
}

/// Returns the limits on connections.
pub(super) fn connection_limits(
    section: &Section,
    budget: MemoryBudget,
) -> Result<ConnectionLimits, ConfigError> {
    let defaults = budget.resize_connection_limits(ConnectionLimits::default());
    let mut limits = read_connection_keys(section, defaults)?;
    let connections_max = limits.connections_max;
    let client_connections_max = limits.client_connections_max;
    match &section.client_connections_max {
        None => {
            // By default, a quarter of the connections is reserved for nodes, but clients get at least one.
            let unreserved_connections = connections_max / 4 * 3;
            limits.client_connections_max = client_connections_max.min(unreserved_connections).max(1);
        }
        Some(configured) if client_connections_max >= connections_max => {
            let problem = format!(
                "no connection is left for nodes: use less than connections_max, which is {connections_max}"
            );
            return Err(invalid_value("cluster.limits.client_connections_max", configured, &problem));
        }
        Some(_) => {}
    }
    if let Some(configured) = &section.callers_bytes_max
        && limits.callers_bytes_max < CALLERS_BYTES_MIN
    {
        let problem =
            format!("two responses of maximum size need {CALLERS_BYTES_MIN} bytes: use at least that");
        return Err(invalid_value("cluster.limits.callers_bytes_max", configured, &problem));
    }
    Ok(limits)
}

/// Returns `defaults` with the limits on requests from the file.
pub(super) fn request_limits(section: &Section, defaults: Limits) -> Result<Limits, ConfigError> {
    let limits = read_request_keys(section, defaults)?;
    if let Some(configured) = &section.command_bytes_max
        && limits.command_bytes_max > COMMAND_BYTES_MAX
    {
        let problem = format!("a command must fit into a message: use at most {COMMAND_BYTES_MAX} bytes");
        return Err(invalid_value("cluster.limits.command_bytes_max", configured, &problem));
    }
    Ok(limits)
}

/// Minimum of `callers_bytes_max`, the memory for requests and responses: two responses that each fill a frame, plus 1 MiB.
const CALLERS_BYTES_MIN: usize = 2 * FRAME_BYTES_MAX + 1024 * 1024;
/// Maximum of `command_bytes_max`. A frame contains a command together with other commands and their metadata.
const COMMAND_BYTES_MAX: usize = FRAME_BYTES_MAX / 4;

/// Returns the configured number, which must be positive and fit into `T`, or `default` if the file does not have the key.
fn positive_or_default<T: TryFrom<u64>>(
    key: &str,
    configured: &Option<Spanned<u64>>,
    default: T,
) -> Result<T, ConfigError> {
    let key_path = format!("cluster.limits.{key}");
    check_positive(&key_path, configured.as_ref())?;
    let Some(configured) = configured else { return Ok(default) };
    T::try_from(configured.value)
        .map_err(|_| invalid_value(&key_path, configured, "the number is too large: use a smaller one"))
}
