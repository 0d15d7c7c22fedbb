//! Exports from a node whose database is incomplete or unreadable.

use bytes::Bytes;

use super::data::{ExportRequest, ExportResult};
use crate::application::kv::KeyValue;
use crate::application::state_machine::stored::{
    Database, DatabaseReader, DatabaseResult, JournalChange, MaintenanceInput, Stored, View,
};
use crate::application::state_machine::{Context, QueryContext, Rules};
use crate::base::id::RequestId;
use crate::node::protocol::job::JobResult;
use crate::node::tests::{follower, replies};
use crate::node::{Node, Problem, Rejection, Reply};
use crate::raft::BIRTH;

const BEGIN: ExportRequest = ExportRequest::Begin { includes: BIRTH.index };

/// A database whose rows cannot be read after its first commit.
#[derive(Clone, Default)]
struct Unreadable {
    has_committed: bool,
}

impl Database for Unreadable {
    fn rules(&self) -> Rules {
        Rules::new("unreadable", 1..=1)
    }

    fn apply(&mut self, _context: &Context, _command: &[u8]) -> DatabaseResult<Bytes> {
        Ok(Bytes::new())
    }

    fn insert(&mut self, _key: &[u8], _value: &[u8]) -> DatabaseResult<()> {
        Ok(())
    }

    fn clear(&mut self) -> DatabaseResult<()> {
        Ok(())
    }

    fn commit(&mut self, _journal: &[JournalChange], _sync: bool) -> DatabaseResult<()> {
        self.has_committed = true;
        Ok(())
    }

    fn view(&self) -> DatabaseResult<Box<dyn View>> {
        Ok(Box::new(self.clone()))
    }
}

impl View for Unreadable {
    fn query(&self, _context: &QueryContext, _query: &[u8]) -> DatabaseResult<Bytes> {
        Ok(Bytes::new())
    }

    fn rows(
        &self,
        _after: Option<&[u8]>,
        _visit: &mut dyn FnMut(&[u8], &[u8]) -> bool,
    ) -> DatabaseResult<()> {
        if self.has_committed { Err("bad sector".into()) } else { Ok(()) }
    }

    fn journal(&self, _from: u64) -> DatabaseResult<Option<(u64, Vec<u8>)>> {
        Ok(None)
    }
}

fn ask(node: &mut Node<KeyValue>, request: ExportRequest) {
    node.core.parts.exports.handle_request(&mut node.core.cx, RequestId::new(1), 7, request);
}

fn run_job(node: &mut Node<KeyValue>) -> ExportResult {
    let done = node.core_mut().take_background_work().unwrap().run(&mut || true);
    let JobResult::Exported { result, .. } = done else { panic!("{done:?}") };
    node.core_mut().handle_job_result(done);
    result
}

#[test]
fn export_is_rejected_if_the_node_lacks_its_state_before_or_after_the_view_is_opened() {
    let mut node = follower();
    let busy = [(1, Reply::Rejected(Rejection::Busy))];
    node.core.cx.has_database = true;
    ask(&mut node, BEGIN);
    node.core.cx.lacks_state = true;
    assert_eq!(run_job(&mut node), ExportResult::Opened);
    assert_eq!(replies(node.core.cx.outputs.drain(..).collect()), busy);
    ask(&mut node, BEGIN);
    assert_eq!(replies(node.core.cx.outputs.drain(..).collect()), busy);
    assert!(node.core.cx.jobs.exports.is_empty());
}

#[test]
fn read_error_fails_the_export_and_is_reported_without_halting_the_node() {
    let mut node = follower();
    let stored = Stored::open(Unreadable::default()).unwrap();
    stored
        .handle()
        .maintain(MaintenanceInput { gap_check_last_index: Some(BIRTH.index), ..MaintenanceInput::default() })
        .unwrap();
    node.core.cx.jobs.database = Some(stored.handle().clone());
    ask(&mut node, BEGIN);
    assert_eq!(run_job(&mut node), ExportResult::Opened);
    // The snapshot and the revision precede the rows.
    let part = ExportResult::Fragment { ends_part: true };
    for (number, result) in (0..).zip([part, part, ExportResult::Failed]) {
        ask(&mut node, ExportRequest::Read(number));
        assert_eq!(run_job(&mut node), result);
    }
    let problems: Vec<Problem> = node.core.cx.database.problems().collect();
    assert_eq!(problems, [Problem::DatabaseUnreadable { reader: DatabaseReader::Backup }]);
    assert_eq!(node.halted(), None);
}
