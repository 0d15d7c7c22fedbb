//! The keys and encodings that the workloads write and the checkers recognize.

use bytes::Bytes;
use rivven_cluster::kv::Transaction;
use rivven_cluster::partition::records;
use rivven_cluster::partition::records::{OpaqueBatch, Record};
use rivven_cluster::wire::codec;

use super::ticket::Ticket;

/// First part of all keys of this workload, except those of the recipes. It is short, because the store tells the
/// compacted changes of keys apart by their first 16 bytes.
pub(crate) const KEY_PREFIX: &str = "app/";

/// Longest lifetime of a session of these programs, in seconds.
pub const SESSION_LIFETIME_SECONDS_MAX: u64 = 3;

/// First byte of a transaction in the log.
const TRANSACTION_TAG: u8 = 0xc1;

/// Key of the transactions that read the past. Their outcome depends on compaction, so the model leaves them out.
pub(crate) const UNMODELLED_KEY: &str = "atomic key";

/// Format of the opaque batches. Their bytes are encoded records.
pub(crate) const OPAQUE_FORMAT: u8 = 7;

/// Name of the consumer group.
pub(crate) const GROUP_NAME: &str = "workers";

/// Checks whether a command is a transaction of this workload that the model executes.
pub fn is_modelled_transaction(command: &[u8]) -> bool {
    let mentions_unmodelled_key =
        || command.windows(UNMODELLED_KEY.len()).any(|part| part == UNMODELLED_KEY.as_bytes());
    // The command of an application's client has a ticket, whose first byte may look like the tag.
    command.first() == Some(&TRANSACTION_TAG)
        && Ticket::unwrap(command).is_none()
        && !mentions_unmodelled_key()
}

/// Checks whether a key of the store is that of an account.
pub(crate) fn is_account_key(key: &[u8]) -> bool {
    key.strip_prefix(KEY_PREFIX.as_bytes()).is_some_and(|rest| rest.starts_with(b"account "))
}

/// Decodes a command, if it is a transaction of this workload.
pub fn decode_transaction(command: &[u8]) -> Option<Transaction> {
    if !is_modelled_transaction(command) {
        return None;
    }
    codec::decode(command.get(1..)?).ok()
}

/// Returns the start of the value of a record, for a producer that sends its records in the order of their numbers.
pub(crate) fn value_with_origin(producer: u64, sequence: u64) -> Vec<u8> {
    format!("record {producer}/{sequence} ").into_bytes()
}

/// Returns the producer and the number of a record whose value is an [`value_with_origin`].
pub(crate) fn origin_of(value: &[u8]) -> Option<(u64, u64)> {
    let origin = value.strip_prefix(b"record ")?.split(|byte| *byte == b' ').next()?;
    let (producer, sequence) = str::from_utf8(origin).ok()?.split_once('/')?;
    Some((producer.parse().ok()?, sequence.parse().ok()?))
}

/// Decodes the bytes of a batch, whether it is opaque or not.
pub(crate) fn decode_records(bytes: &Bytes, record_count: u32) -> Option<Vec<Record>> {
    let encoded = match OpaqueBatch::decode(bytes).ok()? {
        Some(batch) => batch.bytes,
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
