//! The top level of the file: the `cluster` section, and the application's own sections.

use core::fmt;
use core::marker::PhantomData;

use serde::de::{Error, IgnoredAny, MapAccess, Visitor};
use serde::{Deserialize, Deserializer};

/// Keys that belong under `cluster`. At the top level, they are indentation mistakes and must not be ignored.
const CLUSTER_KEYS: [&str; 15] = [
    "node_id",
    "name",
    "bind_address",
    "advertise_address",
    "data_dir",
    "rack",
    "tls",
    "metrics_address",
    "memory_bytes",
    "raft",
    "peers",
    "limits",
    "gossip",
    "partitioning",
    "recorder",
];

/// A configuration file, of which only the `cluster` section is kept, as a `T`.
pub(super) struct File<T> {
    pub(super) cluster: T,
}

impl<'de, T: Deserialize<'de>> Deserialize<'de> for File<T> {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<File<T>, D::Error> {
        deserializer.deserialize_struct("File", &["cluster"], FileVisitor(PhantomData))
    }
}

struct FileVisitor<T>(PhantomData<T>);

impl<'de, T: Deserialize<'de>> Visitor<'de> for FileVisitor<T> {
    type Value = File<T>;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("the section `cluster`")
    }

    fn visit_map<A: MapAccess<'de>>(self, mut sections: A) -> Result<File<T>, A::Error> {
        let mut cluster = None;
        while let Some(TopLevelKey { is_cluster }) = sections.next_key()? {
            if is_cluster {
                cluster = Some(sections.next_value()?);
            } else {
                sections.next_value::<IgnoredAny>()?;
            }
        }
        Ok(File { cluster: cluster.ok_or_else(|| Error::missing_field("cluster"))? })
    }
}

/// A key at the top level. Deserializing it rejects misplaced keys, so that the error has the line of the key.
struct TopLevelKey {
    is_cluster: bool,
}

impl<'de> Deserialize<'de> for TopLevelKey {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<TopLevelKey, D::Error> {
        let key = String::deserialize(deserializer)?;
        // YAML treats a no-break space as part of the key, but the author meant it as indentation.
        if key.starts_with(char::is_whitespace) {
            return Err(Error::unknown_field(&key, &["cluster"]));
        }
        if CLUSTER_KEYS.contains(&key.as_str()) {
            let advice = "indent it under `cluster`, or rename it if it is your own section";
            return Err(Error::custom(format_args!("`{key}` is reserved for the node's settings: {advice}")));
        }
        Ok(TopLevelKey { is_cluster: key == "cluster" })
    }
}
