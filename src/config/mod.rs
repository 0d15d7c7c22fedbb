//! Reads the YAML file of a node, and sets up a node's directory.
//!
//! `docs/reference/configuration.md` lists every key with its default.
//!
//! | To | Use |
//! |---|---|
//! | start a node from its file | [`RaftNode::from_file`](crate::quic::RaftNode::from_file) |
//! | change settings or attach an observer before the node starts | [`NodeFile`] |
//! | set up a node, as `rivven-cluster init` and `join` do | [`NodeFolder`] |
//! | parse and validate YAML text | [`Settings::parse`] |
//!
//! Only the `cluster` section is read, so an application can keep its own top-level sections in the same file. A
//! [`ConfigError`] names the key, its line and the problem.

mod client_file;
mod data;
mod defaults;
mod directive;
mod edit;
mod effective;
mod error;
mod exporter;
mod file;
mod folder;
mod founding;
mod http;
mod joining;
mod layout;
mod limits;
mod members;
mod offline;
mod parser;
mod partitioning;
mod paths;
mod prepare;
mod quantity;
mod recorder;
mod restore;
mod settings;
mod survivors;
mod template;
mod text;
mod top_level;
mod warnings;

pub use self::client_file::ClientFile;
pub use self::data::DataState;
pub use self::error::ConfigError;
pub use self::file::{NodeFile, NodeFileError, RENEWAL_INTERVAL};
pub use self::folder::{FolderError, FolderState, NodeFolder};
pub use self::joining::Joined;
pub use self::offline::OfflineError;
pub use self::partitioning::PartitioningSettings;
pub use self::prepare::prepare;
#[doc(hidden)]
pub use self::quantity::{QuantityError, parse_duration, parse_size};
pub use self::recorder::RecorderSettings;
pub use self::restore::RestoreOptions;
pub use self::settings::{GossipSettings, Runnable, Settings, TlsPaths, check_address};
pub use self::template::NodeOptions;
pub use self::text::decode;

#[cfg(test)]
mod tests;
