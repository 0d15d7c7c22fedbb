//! `session`: lists and ends the sessions of clients.
//!
//! A *place* is a session's entry in the queue of a lock, election, semaphore, barrier or service.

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
        #[arg(value_name = "NAME|ID", value_parser = parse_selector)]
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
        #[arg(value_name = "NAME|ID", value_parser = parse_selector)]
        selector: SessionSelector,
        /// Release the locks and keys at once. A holder that still runs can then work beside the next one.
        #[arg(long = "unsafe")]
        is_unsafe: bool,
    },
}

/// Parses the ID of a session, which is a log index, or the name of an owner.
fn parse_selector(text: &str) -> Result<SessionSelector, String> {
    if let Ok(id) = text.parse() {
        return Ok(SessionSelector::Id(LogIndex::new(id)));
    }
    text.parse().map(SessionSelector::Of).map_err(|error| format!("{error}; or the ID of a session"))
}

/// Runs the `session` command.
pub async fn session(options: &Options) -> Result<(), Failure> {
    let action = &options.action;
    let (Action::List { connection, .. } | Action::End { connection, .. }) = action;
    let client = connection.for_administration().connect()?;
    match action {
        Action::List { selector, json, .. } => {
            let sessions = client.sessions(selector.unwrap_or(SessionSelector::All)).await?;
            if *json {
                print_json(&sessions.iter().map(session_to_json).collect::<Vec<_>>())?;
            } else {
                println!("{:>10}  {:<24} {:>8} {:>8}  state", "session", "owner", "ttl (s)", "left (s)");
                for session in &sessions {
                    print_session(session);
                }
            }
        }
        Action::End { selector, is_unsafe, .. } => end_sessions(&client, *selector, *is_unsafe).await?,
    }
    client.close();
    Ok(())
}

async fn end_sessions(client: &Client, selector: SessionSelector, is_unsafe: bool) -> Result<(), Failure> {
    let release = if is_unsafe { Release::UnsafeImmediate } else { Release::AtExpiry };
    let ended_ids = client.end_sessions(selector, release).await?;
    let ended_text = match &ended_ids[..] {
        [] => return Err(Failure("no open session has this name or ID: see `session list`".to_owned())),
        [id] => format!("session {id}"),
        _ => format!("{} sessions", ended_ids.len()),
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
    // The details are aligned with the owner column.
    let indent = " ".repeat(12);
    if let Some(description) = &session.description {
        println!("{indent}{}", String::from_utf8_lossy(description).escape_debug());
    }
    for place in &session.places {
        let waiting_note = if place.is_waiting { " (waiting)" } else { "" };
        println!("{indent}{} {:?}{waiting_note}", queue_kind(place), place.name);
    }
    for key in &session.keys {
        println!("{indent}key {:?}", String::from_utf8_lossy(key));
    }
}

fn session_to_json(session: &SessionStatus) -> Value {
    let places: Vec<_> = session.places.iter().map(place_to_json).collect();
    let keys: Vec<_> = session.keys.iter().map(|key| String::from_utf8_lossy(key)).collect();
    json!({
        "id": session.id.value(),
        "owner": session.owner.as_ref().map(Principal::to_string),
        "ttl_ms": session.lifetime.as_millis(),
        "remaining_ms": session.remaining.as_millis(),
        "ended": session.is_ended,
        "description": session.description.as_deref().map(String::from_utf8_lossy),
        "locks": places,
        "keys": keys,
    })
}

fn place_to_json(place: &SessionPlace) -> Value {
    json!({ "kind": queue_kind(place), "name": place.name, "waiting": place.is_waiting })
}

/// Returns a word such as `lock` or `election`.
fn queue_kind(place: &SessionPlace) -> String {
    format!("{:?}", place.queue).to_lowercase()
}
