//! The lowest layer: IDs, time, random streams, encodings, and the trait that every protocol implements.

pub(crate) mod backoff;
pub mod codec;
pub mod effort;
pub(crate) mod fair;
pub(crate) mod features;
#[cfg(feature = "storage")]
pub(crate) mod first;
pub(crate) mod flow;
pub mod id;
pub mod knobs;
pub(crate) mod library_box;
pub mod machine;
pub mod payload;
pub mod primitives;
pub(crate) mod redact;
pub mod rng;
pub mod shared_map;
pub mod sorted_map;
pub(crate) mod space_budget;
pub mod time;
