//! Detects that the key of a lock holder was deleted.
//!
//! The key normally lasts as long as its session. However, a client can delete it by mistake, or the cluster
//! can be restored from a backup that lacks it. Below feature level [`INDEXES`](crate::kv::INDEXES), a plain write also
//! detaches the key from its session, and the other participants then ignore it.

use bytes::Bytes;

use super::outcome::{ClientError, decode};
use super::place::is_queue_entry;
use super::watch::WatchPosition;
use crate::application::kv::{Changes, Entry, Page, Query, Range, Refusal, Scan};
use crate::base::id::LogIndex;

/// Watches the key of a lock holder, and detects its deletion.
///
/// In a loop, run the [`query`](Holding::query) and pass its answer to [`answered`](Holding::answered).
#[derive(Clone, Debug)]
#[doc(alias = "LockWatcher")]
pub struct Holding {
    key: Bytes,
    token: LogIndex,
    /// `None` if the key has to be read.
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

    /// Handles the answer of a node that had applied the log up to `applied`, and returns whether it contained anything
    /// new.
    ///
    /// # Errors
    ///
    /// Returns [`ClientError::LeaseLost`] if the key is gone, and [`ClientError::Answer`] if the answer cannot be
    /// decoded.
    pub fn answered(&mut self, applied: LogIndex, answer: &[u8]) -> Result<bool, ClientError> {
        let Some(watch) = &mut self.watch else {
            let page: Page = decode(answer)?;
            let is_own_entry = |entry: &Entry| entry.created == self.token && is_queue_entry(entry);
            if !page.entries.iter().any(|(_, entry)| is_own_entry(entry)) {
                return Err(ClientError::LeaseLost);
            }
            self.watch = Some(WatchPosition::new(Range::key(self.key.clone()), page.at));
            return Ok(true);
        };
        match watch.answered(applied, answer) {
            Ok(Changes { changes, .. }) => {
                let is_still_held =
                    changes.iter().all(|change| change.after.as_ref().is_some_and(is_queue_entry));
                if is_still_held { Ok(!changes.is_empty()) } else { Err(ClientError::LeaseLost) }
            }
            Err(ClientError::Refused(Refusal::Compacted(_))) => {
                self.watch = None;
                Ok(true)
            }
            Err(error) => Err(error),
        }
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
