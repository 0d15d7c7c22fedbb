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
    fn with(mut self, value: &impl Serialize) -> Fields {
        self.0.push(codec::encode(value));
        self
    }

    /// Returns a field; `None` if the writer did not have it yet, or used a variant that this version lacks.
    #[cfg(any(test, feature = "storage"))]
    fn field<T: serde::de::DeserializeOwned>(&self, position: usize) -> Option<T> {
        codec::decode(self.0.get(position)?).ok()
    }
}

impl Health {
    /// Decodes the reply to a request for the health; `None` if the node runs an earlier version, or has rejected the request
    /// for a reason that says nothing about its health.
    #[cfg(any(test, feature = "storage"))]
    pub(crate) fn of_reply(reply: &Reply) -> Option<Health> {
        // Earlier releases reject the request until they belong to a cluster.
        if *reply == Reply::Rejected(Rejection::NotFormed) {
            let ready = Err::<(), _>(NotReady::NoCluster);
            // A reader needs the text only if it does not know the reason.
            let no_ready_text = ();
            let unreadable_state = None::<LogIndex>;
            return Health::from_fields(
                &Fields::default().with(&ready).with(&no_ready_text).with(&unreadable_state),
            );
        }
        let (_, fields): (MachineStatus, Fields) = reply.node_answer()?;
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

    /// Reverses [`to_fields`](Health::to_fields), whose order gives each field its number.
    ///
    /// The fields from number 3 on have their default value if the writer is an earlier release.
    #[cfg(any(test, feature = "storage"))]
    fn from_fields(fields: &Fields) -> Option<Health> {
        let ready_from_text = || Some(fields.field::<Result<(), String>>(1)?.map_err(NotReady::Other));
        // A problem has two fields: its value and its text.
        let decode_problem =
            |problem: Fields| problem.field(0).or_else(|| problem.field(1).map(Problem::Other));
        let problems = fields.field::<Vec<Fields>>(8).unwrap_or_default();
        Some(Health {
            ready: fields.field(0).or_else(ready_from_text)?,
            unreadable_state: fields.field(2)?,
            apply_lag: fields.field(3).unwrap_or_default(),
            state_bytes: fields.field(4).unwrap_or_default(),
            is_state_near_limit: fields.field(5).unwrap_or_default(),
            state_bytes_fetched: fields.field(6).unwrap_or_default(),
            state_bytes_sent: fields.field(7).unwrap_or_default(),
            problems: problems.into_iter().filter_map(decode_problem).collect(),
            write_time: fields.field(9).unwrap_or_default(),
            pending_joins: fields.field(10).unwrap_or_default(),
            integrity: fields.field(11).unwrap_or_default(),
            unfitness: fields.field(12).unwrap_or_default(),
            priority: fields.field(13).unwrap_or_default(),
            lineage: fields.field(14).unwrap_or_default(),
            database: fields.field(15).unwrap_or_default(),
            vitals: fields.field(16).and_then(|fields| Vitals::from_fields(&fields)),
        })
    }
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

    #[cfg(any(test, feature = "storage"))]
    fn from_fields(fields: &Fields) -> Option<Vitals> {
        Some(Vitals {
            release: fields.field(0)?,
            wall_clock: fields.field(1)?,
            requests_per_second: fields.field(2)?,
            commit_p99: fields.field(3)?,
            read_p99: fields.field(4)?,
            produce_p99: fields.field(5)?,
            sync_p99: fields.field(6)?,
            disk_used_bytes: fields.field(7)?,
            disk_free_bytes: fields.field(8)?,
            is_disk_full: fields.field(9)?,
            certificate_expires: fields.field(10)?,
            certificate_error: fields.field(11)?,
            caller_expires: fields.field(12)?,
            duplicate_id: fields.field(13)?,
            raft_violation: fields.field(14)?,
            uptime: fields.field(15)?,
        })
    }
}

#[cfg(feature = "driver-core")]
impl Reply {
    /// Adds the vitals to the reply to a request for the health.
    pub(crate) fn add_vitals(&mut self, vitals: &Vitals) {
        if let Some((status, fields)) = self.node_answer::<(MachineStatus, Fields)>()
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
        assert_eq!(fields.field::<Problem>(0), None);
        assert_eq!((fields.field(1), fields.field::<bool>(2)), (Some(true), None));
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
