//! `token`: creates, lists and revokes join tokens, and signs the certificates of joining nodes.

use std::path::{Path, PathBuf};
use std::time::Duration;

use rivven_cluster::quic::{Authority, Client, TokenStatus};
use tokio::time::sleep;

use crate::connection::{ConnectionOptions, format_ids};
use crate::output::{Failure, print_json};
use crate::values;

/// Maximum lifetime of a token, in seconds.
const TTL_SECONDS_MAX: u64 = 366 * 24 * 3600;
const SIGNING_INTERVAL: Duration = Duration::from_millis(500);

/// Create, list and revoke join tokens.
///
/// These commands need an operator certificate. Without --operator, they use `operator.pem` next to the configuration
/// file if it exists.
#[derive(clap::Args)]
pub struct Options {
    #[command(subcommand)]
    action: Action,
}

#[derive(clap::Subcommand)]
enum Action {
    /// Create and print a token. Anyone who has it can add a full member.
    Create {
        #[command(flatten)]
        connection: ConnectionOptions,
        /// Number of nodes that can join with the token.
        #[arg(long, default_value_t = 1, value_parser = clap::value_parser!(u32).range(1..=10_000))]
        uses: u32,
        /// Time until the token expires, at most `366d`.
        #[arg(long, default_value = "1h", value_parser = values::seconds::<u64, 1, TTL_SECONDS_MAX>, value_name = "TIME")]
        ttl: u64,
    },
    /// List the tokens, without their secrets.
    List {
        #[command(flatten)]
        connection: ConnectionOptions,
        /// Print JSON.
        #[arg(long)]
        json: bool,
    },
    /// Revoke a token. Nodes that have already joined with it remain members.
    Revoke {
        #[command(flatten)]
        connection: ConnectionOptions,
        /// ID of the token, from `token list`.
        id: String,
    },
    /// Sign the certificates of waiting nodes, for a cluster in which no node has the CA key.
    Sign {
        #[command(flatten)]
        connection: ConnectionOptions,
        /// Directory that contains ca.pem and ca.key.
        #[arg(long, value_name = "DIR")]
        authority: PathBuf,
        /// Keep signing until interrupted, with the CA that is in the directory at the time.
        #[arg(long)]
        follow: bool,
    },
}

pub async fn token(Options { action }: &Options) -> Result<(), Failure> {
    let (Action::Create { connection, .. }
    | Action::List { connection, .. }
    | Action::Revoke { connection, .. }
    | Action::Sign { connection, .. }) = action;
    let client = connection.for_administration().client()?;
    match action {
        Action::Create { uses, ttl, .. } => {
            println!("{}", client.create_token(*uses, Duration::from_secs(*ttl)).await?)
        }
        Action::List { json: true, .. } => print_json(&client.tokens().await?)?,
        Action::List { json: false, .. } => {
            let tokens = client.tokens().await?;
            println!("id        seconds left  uses left  nodes");
            for TokenStatus { id, seconds_left, uses_left, admitted: admitted_nodes, .. } in tokens {
                println!("{id}  {seconds_left:>12}  {uses_left:>9}  {}", format_ids(&admitted_nodes));
            }
        }
        Action::Revoke { id, .. } => {
            client.revoke_token(id).await?;
            // The user may have given the whole token instead of its ID.
            let id =
                id.parse().map_or_else(|_| id.clone(), |token: rivven_cluster::quic::JoinToken| token.id());
            println!("revoked token {id}");
            let admitted_nodes = client
                .tokens()
                .await?
                .into_iter()
                .filter(|token| token.id == id)
                .flat_map(|token| token.admitted);
            let admitted_nodes: Vec<_> = admitted_nodes.collect();
            for join in
                client.pending_joins().await?.iter().filter(|join| admitted_nodes.contains(&join.node))
            {
                eprintln!("{join}; to keep it out, run `member cancel {}`", join.node);
            }
        }
        Action::Sign { authority, follow, .. } => sign(&client, authority, *follow).await?,
    }
    if matches!(action, Action::List { .. }) {
        // A node of an earlier release cannot tell.
        for id in client.stale_tokens().await.unwrap_or_default() {
            eprintln!(
                "note: token {id} is for a CA that is no longer trusted, so no node can join with it; create another one"
            );
        }
    }
    client.close();
    Ok(())
}

async fn sign(client: &Client, authority_dir: &Path, is_following: bool) -> Result<(), Failure> {
    // A wrong path ends the command. Later, the files may be in the middle of their replacement.
    Authority::read(authority_dir)?;
    let mut last_reported_error = String::new();
    loop {
        let attempt = async { client.sign_pending_joins(&Authority::read(authority_dir)?).await };
        match attempt.await {
            Ok(signed_nodes) if signed_nodes.is_empty() && !is_following => {
                println!("no joining node is waiting for a certificate")
            }
            Ok(signed_nodes) => {
                last_reported_error.clear();
                for node in signed_nodes.iter() {
                    println!("signed the certificate of node {node}");
                }
            }
            Err(error) if is_following => {
                if last_reported_error != error.to_string() {
                    last_reported_error = error.to_string();
                    eprintln!("cannot sign, retrying: {error}");
                }
            }
            Err(error) => return Err(error.into()),
        }
        if !is_following {
            return Ok(());
        }
        sleep(SIGNING_INTERVAL).await;
    }
}
