//! Encodes the entries that only a leader can create. The numbers are those of the log's format.

use bytes::Bytes;
use rivven_cluster::access::Principal;
use rivven_cluster::session::ClusterTime;
use rivven_cluster::wire::codec;
use serde::Serialize;

// The kinds of control entries.
pub(super) const RULES_IN_FORCE: u8 = 0;
pub(super) const ENROLL: u8 = 4;
pub(super) const TIMER: u8 = 5;
pub(super) const ACCESS: u8 = 10;
pub(super) const BEGIN_LINEAGE: u8 = 12;
pub(super) const END_SESSIONS: u8 = 13;
// The tags of entries.
const CONTROL: u8 = 6;
const CALLER_INFO: u8 = 7;

/// The caller of an entry, as the leader saw it.
#[derive(Clone, Copy, Debug, Eq, PartialEq, Serialize)]
pub(super) struct CallerInfo {
    pub(super) caller: Principal,
    pub(super) is_restricted: bool,
}

pub(super) fn control_entry(time: ClusterTime, kind: u8, content: &impl Serialize) -> Bytes {
    codec::encode(&(CONTROL, time, kind, content)).into()
}

pub(super) fn with_caller_info(caller_info: Option<CallerInfo>, entry: Bytes) -> Bytes {
    let Some(caller_info) = caller_info else { return entry };
    [&codec::encode(&(CALLER_INFO, caller_info)), &entry[..]].concat().into()
}
