//! The [`Health`] of a node travels as a list of fields, so that each release reads those that it knows.

use serde::{Deserialize, Serialize};

use crate::base::codec;
use crate::node::{Health, Problem, Vitals};
#[cfg(any(test, feature = "storage"))]
use crate::{
    base::id::LogIndex,
    node::{MachineStatus, NotReady, Rejection, Reply},
};

/// Fields that are encoded separately, so that a reader can skip those that it does not know.
#[derive(Debug, Default, Deserialize, Serialize)]
pub(super) struct Fields(Vec<Vec<u8>>);

impl Fields {
    fn with(self, value: &impl Serialize) -> Fields {
        let Fields(mut encoded_fields) = self;
        encoded_fields.push(codec::encode(value));
        Fields(encoded_fields)
    }
}

/// Decodes [`Fields`] in the order in which they were added.
#[cfg(any(test, feature = "storage"))]
struct FieldReader<'a> {
    unread_fields: core::slice::Iter<'a, Vec<u8>>,
}

#[cfg(any(test, feature = "storage"))]
impl<'a> FieldReader<'a> {
    fn new(Fields(encoded_fields): &'a Fields) -> FieldReader<'a> {
        FieldReader { unread_fields: encoded_fields.iter() }
    }

    /// Consumes the next field. Returns `None` if the writer's release lacks the field, or this release lacks its variant.
    fn read<T: serde::de::DeserializeOwned>(&mut self) -> Option<T> {
        codec::decode(self.unread_fields.next()?).ok()
    }
}

impl Health {
    /// Decodes the reply to a request for the health.
    ///
    /// Returns `None` if the node's release does not know the request, or if the node has rejected the request for a reason that
    /// says nothing about its health.
    #[cfg(any(test, feature = "storage"))]
    pub(crate) fn from_reply(reply: &Reply) -> Option<Health> {
        // Earlier releases reject the request until they belong to a cluster.
        if *reply == Reply::Rejected(Rejection::NotFormed) {
            // Decoding only the three mandatory fields gives all others their defaults. The text of `ready` is not needed,
            // because this release knows its variant.
            let ready = Err::<(), _>(NotReady::NoCluster);
            let no_ready_text = ();
            let unreadable_state = None::<LogIndex>;
            return Health::from_fields(
                &Fields::default().with(&ready).with(&no_ready_text).with(&unreadable_state),
            );
        }
        let (_status, fields): (MachineStatus, Fields) = reply.decode_node_reply()?;
        Health::from_fields(&fields)
    }

    pub(super) fn to_fields(&self) -> Fields {
        // The readiness and each problem also travel as text, for a reader that does not know their variant.
        let ready_text = self.ready.as_ref().map_err(ToString::to_string);
        let problem_with_text =
            |problem: &Problem| Fields::default().with(problem).with(&problem.to_string());
        let problems: Vec<Fields> = self.problems.iter().map(problem_with_text).collect();
        let fields = Fields::default()
            .with(&self.ready)
            .with(&ready_text)
            .with(&self.unreadable_state)
            .with(&self.apply_lag)
            .with(&self.state_bytes)
            .with(&self.is_state_near_limit)
            .with(&self.state_bytes_fetched)
            .with(&self.state_bytes_sent)
            .with(&problems)
            .with(&self.write_time)
            .with(&self.pending_joins)
            .with(&self.integrity)
            .with(&self.unfitness)
            .with(&self.priority)
            .with(&self.lineage)
            .with(&self.database);
        match &self.vitals {
            Some(vitals) => fields.with(&vitals.to_fields()),
            None => fields,
        }
    }

    /// Reverses [`to_fields`](Health::to_fields), and must read the fields in the same order.
    ///
    /// The fields after `unreadable_state` have their default value if the writer is an earlier release.
    #[cfg(any(test, feature = "storage"))]
    fn from_fields(fields: &Fields) -> Option<Health> {
        let mut reader = FieldReader::new(fields);
        let typed_ready: Option<Result<(), NotReady>> = reader.read();
        let ready_text: Option<Result<(), String>> = reader.read();
        let ready = match typed_ready {
            Some(ready) => ready,
            // This release does not know the variant.
            None => ready_text?.map_err(NotReady::Other),
        };
        Some(Health {
            ready,
            unreadable_state: reader.read()?,
            apply_lag: reader.read().unwrap_or_default(),
            state_bytes: reader.read().unwrap_or_default(),
            is_state_near_limit: reader.read().unwrap_or_default(),
            state_bytes_fetched: reader.read().unwrap_or_default(),
            state_bytes_sent: reader.read().unwrap_or_default(),
            problems: reader
                .read::<Vec<Fields>>()
                .unwrap_or_default()
                .iter()
                .filter_map(decode_problem)
                .collect(),
            write_time: reader.read().unwrap_or_default(),
            pending_joins: reader.read().unwrap_or_default(),
            integrity: reader.read().unwrap_or_default(),
            unfitness: reader.read().unwrap_or_default(),
            priority: reader.read().unwrap_or_default(),
            lineage: reader.read().unwrap_or_default(),
            database: reader.read().unwrap_or_default(),
            vitals: reader.read().and_then(|vitals_fields| Vitals::from_fields(&vitals_fields)),
        })
    }
}

/// Decodes a problem from its value, or from its text if this release does not know the variant.
#[cfg(any(test, feature = "storage"))]
fn decode_problem(fields: &Fields) -> Option<Problem> {
    let mut reader = FieldReader::new(fields);
    if let Some(problem) = reader.read() {
        return Some(problem);
    }
    let text = reader.read()?;
    Some(Problem::Other(text))
}

impl Vitals {
    fn to_fields(&self) -> Fields {
        Fields::default()
            .with(&self.release)
            .with(&self.wall_clock)
            .with(&self.requests_per_second)
            .with(&self.commit_p99)
            .with(&self.read_p99)
            .with(&self.produce_p99)
            .with(&self.sync_p99)
            .with(&self.disk_used_bytes)
            .with(&self.disk_free_bytes)
            .with(&self.is_disk_full)
            .with(&self.certificate_expires)
            .with(&self.certificate_error)
            .with(&self.caller_expires)
            .with(&self.duplicate_id)
            .with(&self.raft_violation)
            .with(&self.uptime)
    }

    /// Reverses [`to_fields`](Vitals::to_fields), and must read the fields in the same order.
    #[cfg(any(test, feature = "storage"))]
    fn from_fields(fields: &Fields) -> Option<Vitals> {
        let mut reader = FieldReader::new(fields);
        Some(Vitals {
            release: reader.read()?,
            wall_clock: reader.read()?,
            requests_per_second: reader.read()?,
            commit_p99: reader.read()?,
            read_p99: reader.read()?,
            produce_p99: reader.read()?,
            sync_p99: reader.read()?,
            disk_used_bytes: reader.read()?,
            disk_free_bytes: reader.read()?,
            is_disk_full: reader.read()?,
            certificate_expires: reader.read()?,
            certificate_error: reader.read()?,
            caller_expires: reader.read()?,
            duplicate_id: reader.read()?,
            raft_violation: reader.read()?,
            uptime: reader.read()?,
        })
    }
}

#[cfg(feature = "driver-core")]
impl Reply {
    /// Appends the vitals as the last field, if this is the reply to a request for the health.
    pub(crate) fn add_vitals(&mut self, vitals: &Vitals) {
        if let Some((status, fields)) = self.decode_node_reply::<(MachineStatus, Fields)>()
            && let Reply::Answer { answer, .. } = self
        {
            *answer = super::envelope::encode(&(status, fields.with(&vitals.to_fields())));
        }
    }
}

#[cfg(test)]
mod tests {
    use core::time::Duration;

    use super::*;
    use crate::node::{Integrity, Unfitness};

    #[test]
    fn an_unknown_field_does_not_hide_the_others() {
        let fields = Fields::default().with(&200_u32).with(&true);
        let fields: Fields = codec::decode(&codec::encode(&fields)).unwrap();
        let mut reader = FieldReader::new(&fields);
        assert_eq!(reader.read::<Problem>(), None);
        assert_eq!(reader.read(), Some(true));
        assert_eq!(reader.read::<bool>(), None);
    }

    #[test]
    fn unknown_not_ready_reason_is_decoded_as_text() {
        let health = Health {
            ready: Err(NotReady::Behind(3)),
            unreadable_state: Some(LogIndex::new(7)),
            apply_lag: Duration::from_secs(2),
            state_bytes: 9,
            is_state_near_limit: true,
            state_bytes_fetched: Some(5),
            state_bytes_sent: 6,
            problems: vec![Problem::DiskSlow(Duration::from_secs(1))],
            write_time: Duration::from_secs(1),
            pending_joins: Vec::new(),
            integrity: Integrity { damaged_batches: 4, ..Integrity::default() },
            unfitness: Some(Unfitness::Behind),
            priority: 3,
            lineage: "ab.1.2".parse().ok(),
            database: Some(Default::default()),
            vitals: Some(Vitals {
                release: "0.1.5".to_owned(),
                wall_clock: Some(1),
                commit_p99: Some(Duration::from_secs(2)),
                sync_p99: Some(Duration::from_secs(3)),
                disk_free_bytes: Some(4),
                caller_expires: Some(("shop.client".to_owned(), 5)),
                ..Vitals::default()
            }),
        };
        assert_eq!(Health::from_fields(&health.to_fields()), Some(health));
        let reason = Err::<(), u32>(200);
        let text = Err::<(), &str>("it is busy");
        let later = Fields::default().with(&reason).with(&text).with(&None::<LogIndex>);
        assert_eq!(Health::from_fields(&later).unwrap().ready, Err(NotReady::Other("it is busy".into())));
    }
}
