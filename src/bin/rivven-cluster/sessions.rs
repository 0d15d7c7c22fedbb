//! `session`: lists and ends the sessions of clients.

use rivven_cluster::access::Principal;
use rivven_cluster::client::{SessionPlace, SessionStatus};
use rivven_cluster::id::LogIndex;
use rivven_cluster::quic::Client;
use rivven_cluster::session::{Release, SessionSelector};
use serde_json::{Value, json};

use crate::connection::ConnectionOptions;
use crate::output::{Failure, print_json};

/// List and end sessions, with their locks and ephemeral keys.
///
/// These commands need an operator certificate.
#[derive(clap::Args)]
pub struct Options {
    #[command(subcommand)]
    action: Action,
}

#[derive(clap::Subcommand)]
enum Action {
    /// List sessions, each with its owner, its locks and its keys.
    List {
        #[command(flatten)]
        connection: ConnectionOptions,
        /// Only the sessions of a name, such as `shop.client`, or the one with an ID.
        #[arg(value_name = "NAME|ID", value_parser = selector)]
        selector: Option<SessionSelector>,
        /// Print JSON.
        #[arg(long)]
        json: bool,
    },
    /// End sessions. Their renewals fail at once, and their locks pass on when the rest of their TTL is over.
    ///
    /// The client can open new sessions, unless you revoke it first.
    End {
        #[command(flatten)]
        connection: ConnectionOptions,
        /// All sessions of a name, such as `shop.client`, or the one with an ID.
        #[arg(value_name = "NAME|ID", value_parser = selector)]
        selector: SessionSelector,
        /// Release the locks and keys at once. A holder that still runs can then work beside the next one.
        #[arg(long = "unsafe")]
        is_unsafe: bool,
    },
}

fn selector(text: &str) -> Result<SessionSelector, String> {
    if let Ok(id) = text.parse() {
        return Ok(SessionSelector::Id(LogIndex::new(id)));
    }
    text.parse().map(SessionSelector::Of).map_err(|error| format!("{error}; or the ID of a session"))
}

pub async fn session(Options { action }: &Options) -> Result<(), Failure> {
    let (Action::List { connection, .. } | Action::End { connection, .. }) = action;
    let client = connection.for_administration().client()?;
    match action {
        Action::List { selector, json, .. } => {
            let sessions = client.sessions(selector.unwrap_or(SessionSelector::All)).await?;
            if *json {
                print_json(&Vec::from_iter(sessions.iter().map(to_json)))?;
            } else {
                println!("{:>10}  {:<24} {:>8} {:>8}  state", "session", "owner", "ttl (s)", "left (s)");
                sessions.iter().for_each(print_session);
            }
        }
        Action::End { selector, is_unsafe, .. } => end_sessions(&client, *selector, *is_unsafe).await?,
    }
    client.close();
    Ok(())
}

async fn end_sessions(client: &Client, selector: SessionSelector, is_unsafe: bool) -> Result<(), Failure> {
    let release = if is_unsafe { Release::UnsafeImmediate } else { Release::AtExpiry };
    let ended_text = match &client.end_sessions(selector, release).await?[..] {
        [] => return Err(Failure("no open session has this name or ID: see `session list`".to_owned())),
        [id] => format!("session {id}"),
        session_ids => format!("{} sessions", session_ids.len()),
    };
    if is_unsafe {
        println!("ended {ended_text}; the locks and keys are released");
    } else {
        println!(
            "ended {ended_text}; the locks and keys are released when the TTL is over, which `session list` shows"
        );
    }
    Ok(())
}

fn print_session(session: &SessionStatus) {
    let owner = session.owner.map_or_else(|| "(unknown)".to_owned(), |owner| owner.to_string());
    let ttl_seconds = session.lifetime.as_secs();
    let remaining_seconds = session.remaining.as_secs();
    let state = if session.is_ended { "ended" } else { "open" };
    println!("{:>10}  {owner:<24} {ttl_seconds:>8} {remaining_seconds:>8}  {state}", session.id.value());
    if let Some(description) = &session.description {
        println!("{:12}{}", "", String::from_utf8_lossy(description).escape_debug());
    }
    for queue_entry in &session.places {
        println!(
            "{:12}{} {:?}{}",
            "",
            queue_kind(queue_entry),
            queue_entry.name,
            if queue_entry.is_waiting { " (waiting)" } else { "" }
        );
    }
    for key in &session.keys {
        println!("{:12}key {:?}", "", String::from_utf8_lossy(key));
    }
}

fn to_json(session: &SessionStatus) -> Value {
    let queue_entry = |queue_entry: &SessionPlace| json!({ "kind": queue_kind(queue_entry), "name": queue_entry.name, "waiting": queue_entry.is_waiting });
    json!({
        "id": session.id.value(),
        "owner": session.owner.as_ref().map(Principal::to_string),
        "ttl_ms": session.lifetime.as_millis(),
        "remaining_ms": session.remaining.as_millis(),
        "ended": session.is_ended,
        "description": session.description.as_deref().map(String::from_utf8_lossy),
        "locks": Vec::from_iter(session.places.iter().map(queue_entry)),
        "keys": Vec::from_iter(session.keys.iter().map(|key| String::from_utf8_lossy(key))),
    })
}

fn queue_kind(queue_entry: &SessionPlace) -> String {
    format!("{:?}", queue_entry.queue).to_lowercase()
}
