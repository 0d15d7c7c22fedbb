//! `produce`: writes each line as a record, and reports each line that may be lost.

use std::collections::BTreeSet;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use rivven_cluster::partition::records::{OpaqueBatch, Record};
use rivven_cluster::partition::replica::io::Acks;
use rivven_cluster::quic::{PartitionManager, ProduceFailure, Producer, ProducerSettings, RouteBy, Written};
use tokio::io::{AsyncBufRead, AsyncBufReadExt as _, BufReader};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep_until};

use super::format::{LosslessRecord, Opaque};
use super::stall::{NeededPartitions, STALL_NOTICE_DELAY};
use crate::connection::ConnectionOptions;
use crate::output::Failure;
use crate::plural::{counted, counted_with_verb};

/// Maximum number of lines that are sent but not acknowledged.
const LINES_IN_FLIGHT_MAX: usize = 10_000;
/// Upper limit of [`ProducerSettings::timeout`], the time for which a batch that may have been written is retried.
const PRODUCER_TIMEOUT_MAX: Duration = Duration::from_secs(60);

/// Acknowledgement after which a line counts as written.
#[derive(Clone, Copy, Debug, clap::ValueEnum)]
enum AckLevel {
    /// Do not wait for an acknowledgment.
    None,
    /// Wait until the leader has synced the record.
    Leader,
    /// Wait until every replica in the ISR has synced the record.
    All,
}

/// Write each line of standard input to a topic as a record.
///
/// Exits when the input has ended and all lines are written. A line that fails is reported immediately with its number,
/// and the exit code is then 1. --timeout applies to each line; by default, a line waits without a limit.
#[derive(clap::Args)]
pub struct ProduceOptions {
    #[command(flatten)]
    connection: ConnectionOptions,
    /// Name of the topic.
    topic: String,
    /// Write to this partition [default: chosen by the key, or round-robin without a key].
    #[arg(long)]
    partition: Option<u32>,
    /// Split each line into key and value at the first occurrence of this text.
    ///
    /// `\t` is a tab, `\0` a zero byte, and `\\` a backslash.
    #[arg(long, conflicts_with = "base64", value_parser = parse_separator)]
    key_separator: Option<String>,
    /// Read the output of `consume --base64`. Each record keeps its partition if the topic has it.
    #[arg(long)]
    base64: bool,
    /// Acknowledgment after which a record counts as written.
    #[arg(long, value_enum, default_value = "all")]
    acks: AckLevel,
    /// Like --timeout, but only for each line, and at most 60 seconds.
    #[arg(long, value_parser = crate::values::seconds::<u64, 1, 60>)]
    timeout_s: Option<u64>,
}

/// Parses a separator, and replaces the escape sequences `\t`, `\0` and `\\`.
fn parse_separator(text: &str) -> Result<String, String> {
    if text.is_empty() {
        return Err("the separator must not be empty".to_owned());
    }
    let mut separator = String::new();
    let mut characters = text.chars().peekable();
    while let Some(character) = characters.next() {
        let unescaped = match (character, characters.peek()) {
            ('\\', Some('t')) => '\t',
            ('\\', Some('0')) => '\0',
            ('\\', Some('\\')) => '\\',
            // Any other character, including a backslash, stands for itself.
            _ => {
                separator.push(character);
                continue;
            }
        };
        separator.push(unescaped);
        // Skips the second character of the escape sequence.
        characters.next();
    }
    Ok(separator)
}

impl ProduceOptions {
    fn producer_settings(&self) -> ProducerSettings {
        let acks = match self.acks {
            AckLevel::None => Acks::None,
            AckLevel::Leader => Acks::Leader,
            AckLevel::All => Acks::All,
        };
        let base_settings = ProducerSettings { acks, ..ProducerSettings::default() };
        // `patience` extends `timeout` for a record that has certainly not been written yet.
        match self.timeout_s.map(Duration::from_secs).or(self.connection.timeout) {
            Some(total_timeout) => {
                let timeout = total_timeout.min(PRODUCER_TIMEOUT_MAX);
                ProducerSettings { timeout, patience: total_timeout - timeout, ..base_settings }
            }
            None => ProducerSettings { patience: Duration::MAX, ..base_settings },
        }
    }

    /// Returns the partitions that the writes may wait for, to explain a stall.
    fn needed_partitions<'a>(&'a self, manager: &'a Arc<PartitionManager>) -> NeededPartitions<'a> {
        NeededPartitions { manager, topic: &self.topic, only_partition: self.partition }
    }

    fn warn_of_unused_separator(&self) {
        if let Some(separator) = &self.key_separator {
            eprintln!("no line contains the separator {separator:?}, so no record has a key");
        }
    }

    /// Parses a line of the input. `partition_count` is that of the topic to write to.
    fn parse_line(&self, line: &[u8], partition_count: u32) -> Result<ParsedLine, String> {
        if !self.base64 {
            let record = split_key_and_value(line, self.key_separator.as_deref());
            return Ok(ParsedLine { partition: self.partition, record, opaque: None });
        }
        let lossless_record: LosslessRecord = serde_json::from_slice(line)
            .map_err(|error| format!("not a line that `consume --base64` prints: {error}"))?;
        // The record keeps its original partition only if this topic has a partition of that number.
        let original_partition = lossless_record.partition.filter(|number| *number < partition_count);
        let partition = self.partition.or(original_partition);
        if lossless_record.opaque.is_some() && partition.is_none() {
            return Err("the topic lacks the partition of this opaque batch: use `--partition`".to_owned());
        }
        Ok(ParsedLine { partition, record: lossless_record.decode()?, opaque: lossless_record.opaque })
    }
}

/// What a line of the input asks to write.
struct ParsedLine {
    /// `None` if the producer chooses the partition.
    partition: Option<u32>,
    record: Record,
    /// Set if the value of the record is an *opaque batch*: a whole batch in a format that the cluster does not parse.
    opaque: Option<Opaque>,
}

/// The result of sending a line.
struct SendOutcome {
    line_number: u64,
    result: Result<Written, ProduceFailure>,
}

pub async fn produce(options: &ProduceOptions) -> Result<(), Failure> {
    let (client, manager) = options.connection.open_partition_manager().await?;
    let manager = Arc::new(manager);
    if let Some(partition) = options.partition {
        // Fails if the partition does not exist.
        manager.partition_for(&options.topic, RouteBy::Partition(partition))?;
    }
    let partition_count = manager.partitions(&options.topic)?;
    let producer = Arc::new(Producer::new(manager.clone(), &options.topic, options.producer_settings()));
    let needed_partitions = options.needed_partitions(&manager);
    let mut lines = LineReader { input: BufReader::new(tokio::io::stdin()), partial_line: Vec::new() };
    let mut sends: JoinSet<SendOutcome> = JoinSet::new();
    let mut tally = Tally::default();
    let mut line_number = 0_u64;
    let mut has_input_ended = false;
    let mut read_error = None;
    let mut has_seen_key = false;
    // The sends have stalled if none completes for `STALL_NOTICE_DELAY`. That is reported once, until none is left in flight.
    let mut last_progress_at = Instant::now();
    let mut has_reported_stall = false;
    loop {
        tokio::select! {
            biased;
            Some(join_result) = sends.join_next() => {
                let outcome = join_result?;
                tally.record_result(outcome.line_number, outcome.result.map_err(|failure| failure.to_string()));
                last_progress_at = Instant::now();
            }
            read_result = lines.next_line(), if !has_input_ended && sends.len() < LINES_IN_FLIGHT_MAX => {
                // A read error ends the input, too. It is reported after the sends in flight have completed.
                let Ok(Some(line)) = read_result else {
                    has_input_ended = true;
                    read_error = read_result.err();
                    continue;
                };
                line_number += 1;
                match options.parse_line(&line, partition_count) {
                    Err(reason) => tally.record_result(line_number, Err(reason)),
                    Ok(parsed_line) => {
                        if parsed_line.record.key.is_some() {
                            has_seen_key = true;
                        }
                        if sends.is_empty() {
                            last_progress_at = Instant::now();
                            has_reported_stall = false;
                        }
                        let producer = producer.clone();
                        sends.spawn(async move {
                            SendOutcome { line_number, result: send(&producer, parsed_line).await }
                        });
                    }
                }
            }
            () = sleep_until(last_progress_at + STALL_NOTICE_DELAY), if !has_reported_stall && !sends.is_empty() => {
                has_reported_stall = true;
                eprintln!("waiting for {}", needed_partitions.describe_write_stall());
            }
            else => break,
        }
    }
    if !has_seen_key && line_number > 0 {
        options.warn_of_unused_separator();
    }
    tally.print_summary();
    client.close();
    if let Some(error) = read_error {
        return Err(Failure(format!("cannot read the input after line {line_number}: {error}")));
    }
    tally.ensure_all_written(line_number)
}

async fn send(producer: &Producer, line: ParsedLine) -> Result<Written, ProduceFailure> {
    let ParsedLine { partition, record, opaque } = line;
    match (partition, opaque) {
        (Some(partition), Some(Opaque { format, count: record_count })) => {
            producer.send_batch(partition, OpaqueBatch::new(format, record_count, record.value)).await
        }
        (Some(partition), None) => producer.send_to(partition, record).await,
        // `parse_line` rejects an opaque batch without a partition.
        (None, _) => producer.send(record).await,
    }
}

/// Results of the lines so far.
#[derive(Default)]
struct Tally {
    written_count: u64,
    failed_count: u64,
    used_partitions: BTreeSet<u32>,
}

impl Tally {
    fn print_summary(&self) {
        println!(
            "{} written, to {}",
            counted_with_verb(self.written_count, "record"),
            counted(self.used_partitions.len(), "partition")
        );
    }

    /// Fails if any line has failed. `line_count` is the number of lines in the input.
    fn ensure_all_written(&self, line_count: u64) -> Result<(), Failure> {
        match self.failed_count {
            0 => Ok(()),
            failed_count => Err(Failure(format!(
                "{failed_count} of {} failed, or may not have been written",
                counted(line_count, "line")
            ))),
        }
    }

    /// Counts the result of a line, and prints it if it is a failure.
    fn record_result(&mut self, line_number: u64, result: Result<Written, String>) {
        match result {
            Ok(written) => {
                self.written_count += 1;
                self.used_partitions.insert(written.partition.number);
            }
            Err(reason) => {
                self.failed_count += 1;
                eprintln!("line {line_number}: {reason}");
            }
        }
    }
}

/// Reads lines that need not be UTF-8.
struct LineReader<R> {
    input: R,
    /// Bytes of the next line that were read so far. A cancelled read continues from here.
    partial_line: Vec<u8>,
}

impl<R: AsyncBufRead + Unpin> LineReader<R> {
    /// Returns the next line, without the newline at its end.
    async fn next_line(&mut self) -> io::Result<Option<Vec<u8>>> {
        self.input.read_until(b'\n', &mut self.partial_line).await?;
        let mut line = core::mem::take(&mut self.partial_line);
        if line.is_empty() {
            return Ok(None);
        }
        line.pop_if(|last| *last == b'\n');
        Ok(Some(line))
    }
}

/// Splits a line at the first separator. A line without one becomes a record without a key.
fn split_key_and_value(line: &[u8], separator: Option<&str>) -> Record {
    if let Some(separator) = separator
        && let Some(key_end) = line.windows(separator.len()).position(|window| window == separator.as_bytes())
    {
        let key = Bytes::copy_from_slice(&line[..key_end]);
        let value = Bytes::copy_from_slice(&line[key_end + separator.len()..]);
        return Record { key: Some(key), value };
    }
    Record { key: None, value: Bytes::copy_from_slice(line) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_line_is_its_bytes_without_the_newline() {
        let mut lines = LineReader { input: &b"one\ncaf\xe9\nthree\r\n\nlast"[..], partial_line: Vec::new() };
        let mut all = Vec::new();
        while let Some(line) = lines.next_line().await.unwrap() {
            all.push(line);
        }
        assert_eq!(all, [&b"one"[..], b"caf\xe9", b"three\r", b"", b"last"]);
    }

    #[test]
    fn a_key_ends_at_the_first_separator() {
        let record = split_key_and_value(b"caf\xe9: 1: 2", Some(": "));
        assert_eq!((record.key.as_deref(), &record.value[..]), (Some(&b"caf\xe9"[..]), &b"1: 2"[..]));
        assert_eq!(split_key_and_value(b"none", Some(": ")).key, None);
    }

    #[test]
    fn separator_accepts_backslash_escapes() {
        for (typed, meant) in [
            ("\\t", "\t"),
            ("\\0", "\0"),
            ("\\\\", "\\"),
            ("\\\\t", "\\t"),
            ("\\", "\\"),
            ("\\d", "\\d"),
            (": ", ": "),
        ] {
            assert_eq!(parse_separator(typed).as_deref(), Ok(meant), "{typed}");
        }
        assert!(parse_separator("").is_err());
    }
}
