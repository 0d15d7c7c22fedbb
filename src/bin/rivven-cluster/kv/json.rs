//! Keys, values and transactions as JSON.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use rivven_cluster::history::Change;
use rivven_cluster::id::LogIndex;
use rivven_cluster::kv::{Entry, Operation, Outcome, Range, Scan, Test, Transacted, Transaction};
use serde::{Deserialize, Serialize};

use crate::output::Failure;

/// Describes the form of a [`TransactionDocument`] to users.
pub const TRANSACTION_HELP: &str = r#"The file is a JSON object. All three fields are optional:

  conditions   keys, with one or more tests: "exists" (true or false), "value", or a log index: "created_at",
               "modified_at" or "unchanged_after", or "version", the number of writes to the key
  then         operations if all conditions hold: "put", "delete" and "get"
  otherwise    operations if a condition does not hold

"delete" and "get" take a "key", or a "prefix" for all keys that start with it. For example:

  {
    "conditions": [{"key": "from", "value": "100"}, {"key": "closed", "exists": false}],
    "then": [{"put": {"key": "from", "value": "60"}}, {"put": {"key": "to", "value": "40"}}],
    "otherwise": [{"get": {"key": "from"}}]
  }"#;

/// How keys and values, which are arbitrary bytes, are written as JSON strings.
#[derive(Clone, Copy)]
pub enum Encoding {
    /// As text. Invalid UTF-8 becomes the replacement character.
    Text,
    /// In Base64, so that any bytes survive.
    Base64,
}

/// A transaction, as users write it.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub struct TransactionDocument {
    #[serde(default)]
    conditions: Vec<Condition>,
    #[serde(default)]
    then: Vec<Step>,
    #[serde(default)]
    otherwise: Vec<Step>,
}

/// A key, and the tests that it must pass.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Condition {
    key: String,
    exists: Option<bool>,
    value: Option<String>,
    created_at: Option<LogIndex>,
    modified_at: Option<LogIndex>,
    unchanged_after: Option<LogIndex>,
    version: Option<u64>,
}

/// An [`Operation`], as users write it.
#[derive(Deserialize)]
#[serde(deny_unknown_fields, rename_all = "snake_case")]
enum Step {
    Put { key: String, value: String },
    Delete(Keys),
    Get(Keys),
}

/// A [`Range`], as users write it.
#[derive(Deserialize)]
#[serde(rename_all = "snake_case")]
enum Keys {
    Key(String),
    Prefix(String),
}

impl TransactionDocument {
    /// Parses a transaction. The error has the JSON path of an invalid or unknown field.
    pub fn parse(json: &[u8]) -> Result<TransactionDocument, Failure> {
        let mut deserializer = serde_json::Deserializer::from_slice(json);
        let document = serde_path_to_error::deserialize(&mut deserializer)?;
        // Rejects trailing characters.
        deserializer.end()?;
        Ok(document)
    }

    /// Decodes the keys and values, and returns the transaction to send.
    pub fn into_transaction(self, encoding: Encoding) -> Result<Transaction, Failure> {
        let mut transaction = Transaction::new();
        for condition in self.conditions {
            let key_text = condition.key.clone();
            let (key, tests) = condition.into_key_and_tests(encoding)?;
            if tests.is_empty() {
                return Err(Failure(format!(
                    "the condition for key {key_text:?} has no test: add \"exists\", \"value\" or an index"
                )));
            }
            transaction.conditions.extend(tests.into_iter().map(|test| (key.clone(), test)));
        }
        let to_operations = |steps: Vec<Step>| -> Result<Vec<Operation>, Failure> {
            steps.into_iter().map(|step| step.into_operation(encoding)).collect()
        };
        transaction.then = to_operations(self.then)?;
        transaction.otherwise = to_operations(self.otherwise)?;
        Ok(transaction)
    }
}

impl Condition {
    fn into_key_and_tests(self, encoding: Encoding) -> Result<(Bytes, Vec<Test>), Failure> {
        let value = self.value.map(|value| encoding.decode(value)).transpose()?;
        let tests = [
            self.exists.map(|exists| if exists { Test::Present } else { Test::Absent }),
            value.map(Test::Value),
            self.created_at.map(Test::CreatedAt),
            self.modified_at.map(Test::ModifiedAt),
            self.unchanged_after.map(Test::UnchangedAfter),
            self.version.map(Test::Version),
        ];
        Ok((encoding.decode(self.key)?, tests.into_iter().flatten().collect()))
    }
}

impl Step {
    fn into_operation(self, encoding: Encoding) -> Result<Operation, Failure> {
        Ok(match self {
            Step::Put { key, value } => Operation::put(encoding.decode(key)?, encoding.decode(value)?),
            Step::Delete(keys) => Operation::Delete(keys.into_range(encoding)?),
            Step::Get(keys) => Operation::Scan(Scan::of(keys.into_range(encoding)?)),
        })
    }
}

impl Keys {
    fn into_range(self, encoding: Encoding) -> Result<Range, Failure> {
        Ok(match self {
            Keys::Key(key) => Range::key(encoding.decode(key)?),
            Keys::Prefix(prefix) => Range::prefix(encoding.decode(prefix)?),
        })
    }
}

/// Keys that were read at one index.
#[derive(Serialize)]
pub struct KeyList {
    /// Log index at which the keys were read. A watch can start after it.
    pub at: Option<LogIndex>,
    /// The keys, in order.
    pub keys: Vec<KeyJson>,
}

/// A key and its entry.
#[derive(Serialize)]
pub struct KeyJson {
    key: String,
    #[serde(flatten)]
    stored: EntryJson,
    /// Number of times that the key was set, if the cluster has counted them.
    #[serde(skip_serializing_if = "Option::is_none")]
    version: Option<u64>,
}

impl KeyJson {
    pub fn with_version(self, version: Option<u64>) -> KeyJson {
        KeyJson { version, ..self }
    }

    pub fn without_value(mut self) -> KeyJson {
        self.stored.value = None;
        self
    }
}

/// The entry of a key.
#[derive(Serialize)]
struct EntryJson {
    /// `None` if only keys are wanted.
    #[serde(skip_serializing_if = "Option::is_none")]
    value: Option<String>,
    created: LogIndex,
    modified: LogIndex,
    /// ID of the session that owns the key, if the key is ephemeral.
    session: Option<LogIndex>,
}

/// A change of a key.
#[derive(Serialize)]
pub struct ChangeJson {
    /// Log index of the change.
    at: LogIndex,
    key: String,
    before: Option<EntryJson>,
    after: Option<EntryJson>,
}

/// The result of a transaction.
#[derive(Serialize)]
pub struct TransactionResult {
    /// Whether all conditions held.
    is_met: bool,
    /// Log index of the transaction.
    at: LogIndex,
    outcomes: Vec<OperationResult>,
}

/// The result of an operation, under the name of the operation.
#[derive(Serialize)]
#[serde(rename_all = "snake_case")]
enum OperationResult {
    Put {
        /// The entry that was replaced.
        before: Option<EntryJson>,
    },
    Delete {
        count: u64,
    },
    Get {
        keys: Vec<KeyJson>,
        /// The first key that did not fit into the result.
        next: Option<String>,
    },
}

impl Encoding {
    fn encode(self, bytes: &[u8]) -> String {
        match self {
            Encoding::Text => String::from_utf8_lossy(bytes).into_owned(),
            Encoding::Base64 => STANDARD.encode(bytes),
        }
    }

    fn decode(self, text: String) -> Result<Bytes, Failure> {
        match self {
            Encoding::Text => Ok(text.into()),
            Encoding::Base64 => {
                let decoded = STANDARD.decode(&text).map(Bytes::from);
                decoded.map_err(|error| Failure(format!("{text:?} is not Base64: {error}")))
            }
        }
    }

    pub fn key_json(self, key: &[u8], entry: &Entry) -> KeyJson {
        KeyJson { key: self.encode(key), stored: self.entry_json(entry), version: None }
    }

    pub fn change_json(self, change: &Change<Entry>) -> ChangeJson {
        let to_json = |entry: &Option<Entry>| entry.as_ref().map(|entry| self.entry_json(entry));
        let before = to_json(&change.before);
        let after = to_json(&change.after);
        ChangeJson { at: change.at, key: self.encode(&change.key), before, after }
    }

    /// Fails if the transaction has a kind of outcome that this release does not know.
    pub fn transaction_result(self, transacted: &Transacted) -> Result<TransactionResult, Failure> {
        let mut outcomes = Vec::new();
        for outcome in &transacted.outcomes {
            outcomes.push(self.operation_result(outcome)?);
        }
        Ok(TransactionResult { is_met: transacted.is_met, at: transacted.at, outcomes })
    }

    fn operation_result(self, outcome: &Outcome) -> Result<OperationResult, Failure> {
        Ok(match outcome {
            Outcome::Put(before) => {
                OperationResult::Put { before: before.as_ref().map(|entry| self.entry_json(entry)) }
            }
            Outcome::Deleted(count) => OperationResult::Delete { count: *count },
            Outcome::Scanned(page) => OperationResult::Get {
                keys: page.entries.iter().map(|(key, entry)| self.key_json(key, entry)).collect(),
                next: page.next.as_ref().map(|next_key| self.encode(next_key)),
            },
            _ => {
                return Err(Failure(
                    "the transaction was applied, but this release cannot show its result".to_owned(),
                ));
            }
        })
    }

    fn entry_json(self, entry: &Entry) -> EntryJson {
        let Entry { value, created, modified, session } = entry;
        let value = Some(self.encode(value));
        EntryJson { value, created: *created, modified: *modified, session: *session }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn problem(json: &str, encoding: Encoding) -> String {
        let transaction = TransactionDocument::parse(json.as_bytes())
            .and_then(|document| document.into_transaction(encoding));
        transaction.unwrap_err().to_string()
    }

    #[test]
    fn the_example_in_the_help_is_a_transaction() {
        let example = &TRANSACTION_HELP[TRANSACTION_HELP.find("  {\n").unwrap()..];
        let transaction =
            TransactionDocument::parse(example.as_bytes()).unwrap().into_transaction(Encoding::Text).unwrap();
        let expected = Transaction::new()
            .when("from", Test::Value("100".into()))
            .when("closed", Test::Absent)
            .then(Operation::put("from", "60"))
            .then(Operation::put("to", "40"))
            .otherwise(Operation::get("from"));
        assert_eq!(transaction, expected);
    }

    #[test]
    fn error_names_the_json_path_or_key() {
        let wrong = problem(r#"{"then": [{"put": {"key": "a", "valeu": "1"}}]}"#, Encoding::Text);
        assert!(wrong.starts_with("then[0].put") && wrong.contains("`valeu`"), "{wrong}");
        let wrong = problem(r#"{"conditions": [{"key": "a"}]}"#, Encoding::Text);
        assert!(wrong.contains("key \"a\" has no test"), "{wrong}");
        let wrong = problem(r#"{"then": [{"get": {"key": "a!"}}]}"#, Encoding::Base64);
        assert!(wrong.contains("\"a!\" is not Base64"), "{wrong}");
        let wrong = problem("{} {}", Encoding::Text);
        assert!(wrong.contains("trailing characters"), "{wrong}");
    }
}
