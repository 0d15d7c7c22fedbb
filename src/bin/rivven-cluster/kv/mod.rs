//! `kv`: reads, writes and watches keys in the cluster's key-value store.
//!
//! Keys and values are arbitrary bytes. Plain output prints them unchanged, `--json` replaces invalid UTF-8, and
//! `--base64` prints lossless JSON.

mod format;
mod json;
mod keys;
mod read;
mod watch;
mod write;

use std::ffi::OsString;
use std::path::PathBuf;
use std::process::ExitCode;
use std::time::Duration;

use rivven_cluster::id::LogIndex;
use rivven_cluster::kv::Range;
use rivven_cluster::quic::Client;

use self::format::Format;
pub use self::format::{EXIT_ABSENT, print_bytes, to_bytes};
use self::json::TRANSACTION_HELP;
use self::keys::Keys;
use self::read::Pager;
use crate::confirm::Confirmation;
use crate::connection::ConnectionOptions;
use crate::output::Failure;

/// Read, write and watch keys in the key-value store.
#[derive(clap::Args)]
pub struct Options {
    #[command(subcommand)]
    action: Action,
}

#[derive(clap::Subcommand)]
enum Action {
    /// Print the value of a key, or list the keys with a prefix. Exits with code 3 if there is no such key.
    #[command(override_usage = "rivven-cluster kv get [OPTIONS] <KEY|--prefix <PREFIX>>")]
    Get {
        #[command(flatten)]
        connection: ConnectionOptions,
        #[command(flatten)]
        keys: Keys,
        #[command(flatten)]
        revision: Revision,
        /// Print the value without a trailing newline.
        #[arg(long, conflicts_with_all = ["json", "base64", "prefix"])]
        raw: bool,
        #[command(flatten)]
        format: Format,
    },
    /// Set the value of a key.
    Put {
        #[command(flatten)]
        connection: ConnectionOptions,
        /// The key.
        key: OsString,
        /// The value, or `-` to read it unchanged from standard input.
        #[arg(allow_negative_numbers = true)]
        value: OsString,
        /// Delete the key after this time, from `1s` to `1d`, unless it is set again.
        ///
        /// The key belongs to a new session, which counts against the session limits until then. A leader election can
        /// delay the deletion.
        #[arg(long, value_name = "TIME", value_parser = crate::values::seconds::<u64, 1, 86_400>)]
        ttl: Option<u64>,
        /// Print the log index of the write as JSON.
        #[arg(long)]
        json: bool,
    },
    /// Delete a key or all keys with a prefix, and print the number of deleted keys.
    ///
    /// More than 1,000 keys take several transactions. On a terminal, the command asks before it deletes all keys.
    #[command(override_usage = "rivven-cluster kv delete [OPTIONS] <KEY|--prefix <PREFIX>>")]
    Delete {
        #[command(flatten)]
        connection: ConnectionOptions,
        #[command(flatten)]
        keys: Keys,
        #[command(flatten)]
        confirmation: Confirmation,
        /// Print JSON.
        #[arg(long)]
        json: bool,
    },
    /// List keys in byte order, one per line: key, tab, value.
    #[command(override_usage = "rivven-cluster kv list [OPTIONS] [--prefix <PREFIX>]")]
    // A positional key also counts as a prefix, but the help shows only `--prefix`.
    #[command(mut_arg("key", |key| key.hide(true)))]
    List {
        #[command(flatten)]
        connection: ConnectionOptions,
        #[command(flatten)]
        keys: Option<Keys>,
        #[command(flatten)]
        revision: Revision,
        /// List at most this many keys.
        #[arg(long, value_name = "N", value_parser = clap::builder::RangedU64ValueParser::<usize>::new().range(1..))]
        limit: Option<usize>,
        /// Omit the values.
        #[arg(long)]
        keys_only: bool,
        /// Print only the number of keys.
        #[arg(long, conflicts_with_all = ["keys_only", "limit", "at"])]
        count: bool,
        #[command(flatten)]
        format: Format,
    },
    /// Print the changes to a key or prefix until interrupted.
    ///
    /// Each line has the log index, `put` or `delete`, the key and the value, separated by tabs. A watch that
    /// has started outlasts any outage.
    #[command(override_usage = "rivven-cluster kv watch [OPTIONS] <KEY|--prefix <PREFIX>>")]
    Watch {
        #[command(flatten)]
        connection: ConnectionOptions,
        #[command(flatten)]
        keys: Keys,
        /// Start after this log index [default: at the next change].
        #[arg(long, value_name = "INDEX")]
        after: Option<u64>,
        #[command(flatten)]
        format: Format,
    },
    /// Run an atomic transaction. Exits with code 3 if a condition does not hold.
    #[command(after_help = TRANSACTION_HELP)]
    Txn {
        #[command(flatten)]
        connection: ConnectionOptions,
        /// JSON file with the transaction, or `-` for standard input. With --base64, its keys and values are Base64.
        file: PathBuf,
        #[command(flatten)]
        confirmation: Confirmation,
        #[command(flatten)]
        format: Format,
    },
}

impl Action {
    fn connection(&self) -> &ConnectionOptions {
        match self {
            Action::Get { connection, .. }
            | Action::Put { connection, .. }
            | Action::Delete { connection, .. }
            | Action::List { connection, .. }
            | Action::Watch { connection, .. }
            | Action::Txn { connection, .. } => connection,
        }
    }
}

/// The state of the store that a command reads.
#[derive(clap::Args)]
struct Revision {
    /// Read the keys as they were at this log index [default: now].
    ///
    /// The history is limited, and begins with the cluster's first transaction, deletion or watch.
    #[arg(long, visible_alias = "rev", value_name = "INDEX")]
    at: Option<u64>,
}

impl Revision {
    fn index(&self) -> Option<LogIndex> {
        self.at.map(LogIndex::new)
    }
}

/// Runs the `kv` subcommand.
pub async fn kv(options: &Options) -> Result<ExitCode, Failure> {
    let client = options.action.connection().connect()?;
    let result = execute(&client, &options.action).await;
    client.close();
    result
}

async fn execute(client: &Client, action: &Action) -> Result<ExitCode, Failure> {
    match action {
        Action::Get { keys: Keys::One(key), revision, raw: omits_newline, format, .. } => {
            return read::print_value(client, key, revision.index(), *omits_newline, format).await;
        }
        Action::Get { keys: keys @ Keys::Prefix(prefix), revision, format, .. } => {
            let pager = Pager::open(client, keys.range(), revision.index()).await?;
            let keys_only = false;
            let key_count = read::print_keys(pager, keys_only, format).await?;
            if key_count == 0 {
                eprintln!("error: no key has the prefix {prefix:?}");
                return Ok(ExitCode::from(EXIT_ABSENT));
            }
        }
        Action::Put { key, value, ttl: ttl_seconds, json, .. } => {
            write::put(client, key, value, ttl_seconds.map(Duration::from_secs), *json).await?;
        }
        Action::Delete { keys, confirmation, json, .. } => {
            write::delete(client, keys, confirmation, *json).await?;
        }
        Action::List { keys, revision, limit, keys_only, count: count_only, format, .. } => {
            let range = match keys {
                Some(keys) => keys.prefix_range(),
                None => Range::all(),
            };
            if *count_only {
                // A bare number is valid JSON, so the format does not matter.
                let key_count = client.count(range).await?;
                println!("{key_count}");
            } else {
                let mut pager = Pager::open(client, range, revision.index()).await?;
                if let Some(limit) = limit {
                    pager.set_key_limit(*limit);
                }
                read::print_keys(pager, *keys_only, format).await?;
            }
        }
        Action::Watch { keys, after, format, .. } => {
            watch::watch(client, keys.range(), after.map(LogIndex::new), format).await?;
        }
        Action::Txn { file, confirmation, format, .. } => {
            return write::transact(client, file, confirmation, format).await;
        }
    }
    Ok(ExitCode::SUCCESS)
}
