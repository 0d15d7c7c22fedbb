//! The observable leadership, with a fencing token for resources outside of the cluster.

use crate::support::{formed, start_node};
use rivven_cluster::driver::{Observer, Watched, Watcher, watched};
use rivven_cluster::id::{Term, WriteId};
use rivven_cluster::kv::KeyValue;
use rivven_cluster::machine::Machine;
use rivven_cluster::node::{Input, Node, Output};
use rivven_cluster::raft::Role;
use rivven_cluster::time::Instant;

/// A single voter, with a disk whose writes complete when the test wants.
struct Alone {
    node: Node<KeyValue>,
    now: Instant,
    watcher: Watcher,
    watched: Watched,
    writing: Option<WriteId>,
}

impl Alone {
    fn start() -> Alone {
        let now = Instant::ORIGIN;
        let node = start_node(1, 1, 7, formed(1), now);
        let (watcher, watched) = watched();
        let mut alone = Alone { node, now, watcher, watched, writing: None };
        alone.settle();
        alone
    }

    fn settle(&mut self) {
        while let Some(output) = self.node.poll() {
            self.watcher_sees(&output);
            if let Output::Write(batch) = output {
                self.writing = Some(batch.id);
            }
        }
        self.watcher.settled(self.now, &self.node);
    }

    fn watcher_sees(&mut self, output: &Output) {
        Observer::<KeyValue>::output(&mut self.watcher, self.now, output);
    }

    fn finish_write(&mut self) -> bool {
        let Some(id) = self.writing.take() else { return false };
        self.node.handle(self.now, Input::Written(id));
        self.settle();
        true
    }

    fn role(&self) -> Role {
        self.node.standing().unwrap().role
    }

    fn token(&self) -> Option<Term> {
        self.watched.leadership.borrow().fencing_token()
    }
}

/// Goal: no crash can give the same token to two leaders. Method: a single voter elects itself while its disk is
/// busy, then the write completes.
#[test]
fn single_voter_exposes_a_fencing_token_only_after_its_term_is_durable() {
    let mut alone = Alone::start();
    while alone.finish_write() {}
    while alone.role() != Role::Leader {
        alone.now = alone.node.deadline().unwrap().max(alone.now);
        alone.node.handle_timeout(alone.now);
        alone.settle();
    }
    assert!(alone.writing.is_some(), "its term is still on its way to the disk");
    assert_eq!(alone.token(), None);
    while alone.finish_write() {}
    let term = alone.node.standing().unwrap().term;
    assert_eq!(alone.token(), Some(term));
    assert_eq!(alone.watched.members.borrow().as_ref().unwrap().voters().len(), 1);
    drop(alone.watcher);
    assert_eq!(alone.watched.leadership.borrow().fencing_token(), None, "who has stopped does not lead");
}
