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

/// Declares the keys of the section, and how they are read and listed. Each has the name of its field in the settings.
macro_rules! keys {
    (connections: $($(#[$of_connection:meta])? $connection:ident)*; requests: $($(#[$of_request:meta])? $request:ident)*) => {
        /// Keys of the section.
        #[derive(Default, Deserialize)]
        #[serde(deny_unknown_fields)]
        pub(super) struct Section {
            $($(#[$of_connection])? $connection: Option<Spanned<u64>>,)*
            #[serde(default, deserialize_with = "super::quantity::millis")]
            frame_timeout_ms: Option<Spanned<u64>>,
            $($(#[$of_request])? $request: Option<Spanned<u64>>,)*
        }

        fn read_connection_keys(section: &Section, default: ConnectionLimits) -> Result<ConnectionLimits, ConfigError> {
            let default_timeout_ms = saturating_u64(default.frame_timeout.as_millis());
            Ok(ConnectionLimits {
                $($connection: positive_or_default(stringify!($connection), &section.$connection, default.$connection)?,)*
                frame_timeout: Duration::from_millis(positive_or_default("frame_timeout_ms", &section.frame_timeout_ms, default_timeout_ms)?),
            })
        }

        fn read_request_keys(section: &Section, default: Limits) -> Result<Limits, ConfigError> {
            Ok(Limits { $($request: positive_or_default(stringify!($request), &section.$request, default.$request)?,)* ..default })
        }

        /// Passes each key and its value to `visit`.
        pub(super) fn visit_keys(connections: &ConnectionLimits, limits: &Limits, mut visit: impl FnMut(&str, &dyn Display)) {
            $(visit(stringify!($connection), &connections.$connection);)*
            visit("frame_timeout_ms", &connections.frame_timeout.as_millis());
            $(visit(stringify!($request), &limits.$request);)*
        }
    };
}

keys! {
    connections: connections_max client_connections_max handshakes_max requests_per_stream_max requests_max
        #[serde(default, deserialize_with = "super::quantity::bytes")] callers_bytes_max;
    requests:
        #[serde(default, deserialize_with = "super::quantity::bytes")] command_bytes_max
        proposals_max reads_max
        #[serde(default, deserialize_with = "super::quantity::bytes")] reads_bytes_max
        #[serde(default, deserialize_with = "super::quantity::bytes")] snapshot_state_bytes_max
}

/// Returns the budget from which the other keys take their defaults.
pub(super) fn memory_budget(configured: Option<&Spanned<u64>>) -> Result<MemoryBudget, ConfigError> {
    let Some(configured) = configured else { return Ok(MemoryBudget::MIN) };
    let problem = format!("too small for a node: use at least {} bytes (128 MiB)", MemoryBudget::MIN.bytes());
    MemoryBudget::new(to_usize(configured.value))
        .ok_or_else(|| invalid_value("cluster.memory_bytes", configured, &problem))
}

impl Section {
    /// Returns whether it raises the limit on all connections, but leaves that on clients at its default.
    pub(super) fn raises_total_but_not_client_limit(&self) -> bool {
        let default = ConnectionLimits::default().connections_max;
        self.client_connections_max.is_none()
            && self
                .connections_max
                .as_ref()
                .is_some_and(|connections_max| to_usize(connections_max.value) > default)
    }
}

/// Returns the limits on connections.
pub(super) fn connection_limits(
    section: &Section,
    budget: MemoryBudget,
) -> Result<ConnectionLimits, ConfigError> {
    let mut limits = read_connection_keys(section, budget.connections(ConnectionLimits::default()))?;
    let connections_max = limits.connections_max;
    let client_connections_max = limits.client_connections_max;
    match &section.client_connections_max {
        // By default, a quarter of the connections is reserved for nodes.
        None => limits.client_connections_max = client_connections_max.min(connections_max / 4 * 3).max(1),
        Some(configured) if client_connections_max >= connections_max => {
            let problem = format!(
                "no connection is left for nodes: use less than connections_max, which is {connections_max}"
            );
            return Err(invalid_value("cluster.limits.client_connections_max", configured, &problem));
        }
        Some(_) => {}
    }
    match &section.callers_bytes_max {
        Some(configured) if limits.callers_bytes_max < CALLERS_BYTES_MIN => {
            let problem =
                format!("two responses of maximum size need {CALLERS_BYTES_MIN} bytes: use at least that");
            Err(invalid_value("cluster.limits.callers_bytes_max", configured, &problem))
        }
        Some(_) | None => Ok(limits),
    }
}

/// Returns `limits` with the limits on requests from the file.
pub(super) fn request_limits(section: &Section, limits: Limits) -> Result<Limits, ConfigError> {
    let limits = read_request_keys(section, limits)?;
    if let Some(configured) = &section.command_bytes_max
        && limits.command_bytes_max > COMMAND_BYTES_MAX
    {
        let problem = format!("a command must fit into a message: use at most {COMMAND_BYTES_MAX} bytes");
        return Err(invalid_value("cluster.limits.command_bytes_max", configured, &problem));
    }
    Ok(limits)
}

/// Minimum of `callers_bytes_max`. An answer may be as long as a frame, and must leave room for another one.
const CALLERS_BYTES_MIN: usize = 2 * FRAME_BYTES_MAX + 1024 * 1024;
/// Maximum of `command_bytes_max`. A frame contains a command together with other commands and their metadata.
const COMMAND_BYTES_MAX: usize = FRAME_BYTES_MAX / 4;

/// Returns a number of 1 or more that fits into `T`.
fn positive_or_default<T: TryFrom<u64>>(
    key: &str,
    configured: &Option<Spanned<u64>>,
    default: T,
) -> Result<T, ConfigError> {
    let key = format!("cluster.limits.{key}");
    check_positive(&key, configured.as_ref())?;
    let Some(configured) = configured else { return Ok(default) };
    T::try_from(configured.value)
        .map_err(|_| invalid_value(&key, configured, "the number is too large: use a smaller one"))
}
