//! The keys and encodings that the workloads write and the checkers recognize.

use bytes::Bytes;
use rivven_cluster::kv::Transaction;
use rivven_cluster::partition::records;
use rivven_cluster::partition::records::{OpaqueBatch, Record};
use rivven_cluster::wire::codec;

use super::ticket::Ticket;

/// Prefix of the coordination workload's keys, except those of its locks and other recipes.
///
/// It is short, because after a compaction the store remembers only the first 16 bytes of each changed key.
pub(crate) const KEY_PREFIX: &str = "app/";

/// Longest lifetime of a session of the coordination workload, in seconds.
pub const SESSION_LIFETIME_SECONDS_MAX: u64 = 3;

/// First byte of a transaction in the log.
const TRANSACTION_TAG: u8 = 0xc1;

/// Key of the transactions that read an earlier revision. Their outcome depends on compaction, so the checkers' model of the
/// store skips them.
pub(crate) const UNMODELLED_KEY: &str = "atomic key";

/// Format ID of the [`OpaqueBatch`]es that the producers write. Their payload is ordinary encoded records.
pub(crate) const OPAQUE_FORMAT: u8 = 7;

/// Name of the consumer group.
pub(crate) const GROUP_NAME: &str = "workers";

/// Returns whether a command is a transaction of the coordination workload that the checkers' model executes.
pub fn is_modelled_transaction(command: &[u8]) -> bool {
    if command.first() != Some(&TRANSACTION_TAG) {
        return false;
    }
    // The command of an application's client begins with a ticket, whose first byte may equal the tag.
    let has_ticket = Ticket::unwrap(command).is_some();
    let mentions_unmodelled_key =
        || command.windows(UNMODELLED_KEY.len()).any(|window| window == UNMODELLED_KEY.as_bytes());
    !has_ticket && !mentions_unmodelled_key()
}

/// Returns whether a key of the store belongs to one of the accounts that the transactions modify.
pub(crate) fn is_account_key(key: &[u8]) -> bool {
    key.strip_prefix(KEY_PREFIX.as_bytes()).is_some_and(|rest| rest.starts_with(b"account "))
}

/// Decodes a command, if it [is a modelled transaction](is_modelled_transaction).
pub fn decode_transaction(command: &[u8]) -> Option<Transaction> {
    if !is_modelled_transaction(command) {
        return None;
    }
    let (_tag, body) = command.split_first()?;
    codec::decode(body).ok()
}

/// The producer of a record, and the sequence number that it has given the record.
pub(crate) struct Origin {
    pub(crate) producer: u64,
    pub(crate) sequence: u64,
}

/// Returns a record value that names its [`Origin`]. The producer may append padding.
pub(crate) fn value_with_origin(producer: u64, sequence: u64) -> Vec<u8> {
    format!("record {producer}/{sequence} ").into_bytes()
}

/// Parses a value that begins with a [`value_with_origin`].
pub(crate) fn origin_of(value: &[u8]) -> Option<Origin> {
    let after_prefix = value.strip_prefix(b"record ")?;
    let first_word = after_prefix.split(|byte| *byte == b' ').next()?;
    let (producer, sequence) = str::from_utf8(first_word).ok()?.split_once('/')?;
    Some(Origin { producer: producer.parse().ok()?, sequence: sequence.parse().ok()? })
}

/// Decodes the records of a batch, which may be wrapped in an [`OpaqueBatch`].
pub(crate) fn decode_records(bytes: &Bytes, record_count: u32) -> Option<Vec<Record>> {
    let encoded = match OpaqueBatch::decode(bytes).ok()? {
        Some(opaque_batch) => opaque_batch.bytes,
        None => bytes.clone(),
    };
    records::decode(&encoded, record_count).ok()
}

#[cfg(test)]
mod tests {
    use rivven_cluster::kv::Operation;

    use super::*;

    #[test]
    fn transactions_differ_from_commands_with_tickets() {
        let transaction = Transaction::new().then(Operation::hold("rivven/lock/1/a/1", "alone"));
        assert_eq!(decode_transaction(&transaction.encode()), Some(transaction.clone()));
        assert_eq!(decode_transaction(&Transaction::new().encode()), Some(Transaction::new()));
        let ticket = Ticket { client: u64::from(TRANSACTION_TAG), operation: 1 };
        assert_eq!(decode_transaction(&ticket.wrap(&transaction.encode())), None);
    }
}
