//! Detects that the key of a lock holder was deleted.
//!
//! The key normally lasts as long as its session. However, a client can delete it by mistake, or the cluster
//! can be restored from a backup that lacks it. In a cluster below feature level [5](crate::kv::INDEXES), overwriting the key with a
//! non-ephemeral write also detaches it from its session. The waiters then ignore the key, so it counts as deleted.

use bytes::Bytes;

use super::outcome::{ClientError, decode_kv_answer};
use super::place::is_queue_entry;
use super::watch::WatchPosition;
use crate::application::kv::{Changes, Page, Query, Range, Refusal, Scan};
use crate::base::id::LogIndex;

/// Watches the key of a lock holder, and detects its deletion.
///
/// In a loop, run the [`query`](Holding::query) and pass its answer to [`answered`](Holding::answered).
#[derive(Clone, Debug)]
#[doc(alias = "LockWatcher")]
pub struct Holding {
    key: Bytes,
    /// Fencing token: the log index at which the key was created.
    token: LogIndex,
    /// `None` if the changes to watch were compacted, so that the key must be read before the watch can restart.
    watch: Option<WatchPosition>,
}

impl Holding {
    /// Starts to watch a key that was created at the log index `token`.
    #[must_use]
    pub fn new(key: Bytes, token: LogIndex) -> Holding {
        let watch = Some(WatchPosition::new(Range::key(key.clone()), token));
        Holding { key, token, watch }
    }

    /// Returns the next query. A node may delay its answer for a few seconds.
    #[must_use]
    pub fn query(&self) -> Query {
        match &self.watch {
            Some(watch) => watch.query(),
            None => Query::Scan(Scan::of(Range::key(self.key.clone()))),
        }
    }

    /// Handles the answer of a node that had applied the log up to the index `applied`. Returns `false` if the watch has timed out
    /// without a change, and `true` otherwise.
    ///
    /// # Errors
    ///
    /// Returns [`ClientError::LeaseLost`] if the key is gone, and [`ClientError::Answer`] if the answer cannot be
    /// decoded.
    pub fn answered(&mut self, applied: LogIndex, answer: &[u8]) -> Result<bool, ClientError> {
        let Some(watch) = &mut self.watch else {
            self.restart_watch(&decode_kv_answer(answer)?)?;
            return Ok(true);
        };
        match watch.answered(applied, answer) {
            Ok(Changes { changes, .. }) => {
                for change in &changes {
                    let is_still_held = change.after.as_ref().is_some_and(is_queue_entry);
                    if !is_still_held {
                        return Err(ClientError::LeaseLost);
                    }
                }
                Ok(!changes.is_empty())
            }
            Err(ClientError::Refused(Refusal::Compacted(_))) => {
                self.watch = None;
                Ok(true)
            }
            Err(error) => Err(error),
        }
    }

    /// Restarts the watch after the key was read into `page`, unless the key is gone or was created again.
    fn restart_watch(&mut self, page: &Page) -> Result<(), ClientError> {
        let is_still_held =
            page.entries.iter().any(|(_, entry)| entry.created == self.token && is_queue_entry(entry));
        if !is_still_held {
            return Err(ClientError::LeaseLost);
        }
        self.watch = Some(WatchPosition::new(Range::key(self.key.clone()), page.at));
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::application::kv::{KeyValue, Operation, Transaction};
    use crate::application::state_machine::{Context, StateMachine as _};
    use crate::base::features::SYSTEM_KEYS;

    /// Sets the key at index 2, and follows it while these transactions are executed.
    fn follow(changes: &[&Transaction], is_recovered: bool) -> Result<(), ClientError> {
        let put = Transaction::new().then(Operation::hold("k", "mine"));
        let mut map = KeyValue::default();
        let mut holding = Holding::new(Bytes::from("k"), LogIndex::new(2));
        let in_session =
            |index| Context { session: Some(LogIndex::new(1)), ..Context::new(index, SYSTEM_KEYS) };
        let mut index = LogIndex::new(2);
        map.apply_in(&in_session(index), &put.encode());
        for change in changes {
            index = index.next();
            map.apply_in(&in_session(index), &change.encode());
        }
        if is_recovered {
            index = LogIndex::new(1000);
            map.recovered(&Context::new(index, SYSTEM_KEYS));
        }
        while holding.answered(index, &map.query(&holding.query().encode()))? {}
        Ok(())
    }

    #[test]
    fn lock_holder_detects_deletion_of_its_key() {
        let put = &Transaction::new().then(Operation::hold("k", "other"));
        let delete = &Transaction::new().then(Operation::delete("k"));
        assert_eq!(follow(&[], false), Ok(()));
        assert_eq!(follow(&[], true), Ok(()), "the key is still there");
        assert_eq!(follow(&[put], false), Ok(()), "only its value has changed");
        let lost = Err(ClientError::LeaseLost);
        assert_eq!(follow(&[delete], false), lost);
        let plain = &Transaction::new().then(Operation::put("k", "mine"));
        assert_eq!(
            [follow(&[plain], false), follow(&[plain], true)],
            [lost.clone(), lost.clone()],
            "it has no session"
        );
        assert_eq!(follow(&[delete, put], false), lost);
        assert_eq!(follow(&[delete, put], true), lost, "it is the key of another program");
    }
}
