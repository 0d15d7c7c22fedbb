//! `token`: creates, lists and revokes join tokens, and signs the certificates of joining nodes.

use std::path::{Path, PathBuf};
use std::time::Duration;

use rivven_cluster::quic::{Authority, Client, JoinToken, TokenStatus};
use tokio::time::sleep;

use crate::connection::{ConnectionOptions, format_ids};
use crate::output::{Failure, print_json};
use crate::values;

/// Maximum lifetime of a token, in seconds.
const TTL_SECONDS_MAX: u64 = 366 * 24 * 3600;
/// Interval at which `sign --follow` looks for waiting nodes.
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

pub async fn token(options: &Options) -> Result<(), Failure> {
    let action = &options.action;
    let (Action::Create { connection, .. }
    | Action::List { connection, .. }
    | Action::Revoke { connection, .. }
    | Action::Sign { connection, .. }) = action;
    let client = connection.for_administration().connect()?;
    match action {
        Action::Create { uses, ttl: ttl_seconds, .. } => {
            println!("{}", client.create_token(*uses, Duration::from_secs(*ttl_seconds)).await?)
        }
        Action::List { json, .. } => list(&client, *json).await?,
        Action::Revoke { id: id_or_token, .. } => revoke(&client, id_or_token).await?,
        Action::Sign { authority: authority_dir, follow, .. } => {
            sign(&client, authority_dir, *follow).await?
        }
    }
    client.close();
    Ok(())
}

async fn list(client: &Client, as_json: bool) -> Result<(), Failure> {
    let tokens = client.tokens().await?;
    if as_json {
        print_json(&tokens)?;
    } else {
        println!("id        seconds left  uses left  nodes");
        for TokenStatus { id, seconds_left, uses_left, admitted: admitted_nodes, .. } in tokens {
            println!("{id}  {seconds_left:>12}  {uses_left:>9}  {}", format_ids(&admitted_nodes));
        }
    }
    // Errors are ignored, because nodes of earlier releases do not support this request.
    let stale_token_ids = client.stale_tokens().await.unwrap_or_default();
    for id in stale_token_ids {
        eprintln!(
            "note: token {id} is for a CA that is no longer trusted, so no node can join with it; create another one"
        );
    }
    Ok(())
}

/// Revokes a token, and warns of the nodes that it has admitted and that are still joining.
async fn revoke(client: &Client, id_or_token: &str) -> Result<(), Failure> {
    client.revoke_token(id_or_token).await?;
    let id = match id_or_token.parse::<JoinToken>() {
        Ok(token) => token.id(),
        Err(_) => id_or_token.to_owned(),
    };
    println!("revoked token {id}");
    let tokens = client.tokens().await?;
    let admitted_nodes: Vec<_> =
        tokens.into_iter().filter(|token| token.id == id).flat_map(|token| token.admitted).collect();
    for pending_join in client.pending_joins().await? {
        if admitted_nodes.contains(&pending_join.node) {
            eprintln!("{pending_join}; to keep it out, run `member cancel {}`", pending_join.node);
        }
    }
    Ok(())
}

/// Signs the certificates of waiting nodes: once, or with `--follow` until the process is interrupted.
async fn sign(client: &Client, authority_dir: &Path, is_following: bool) -> Result<(), Failure> {
    // Fails at once on a wrong path. With `--follow`, later errors are retried, because the CA may be in the middle of a rotation.
    Authority::read(authority_dir)?;
    let mut last_reported_error = None;
    loop {
        let read_ca_and_sign = async { client.sign_pending_joins(&Authority::read(authority_dir)?).await };
        match read_ca_and_sign.await {
            Ok(signed_nodes) if signed_nodes.is_empty() && !is_following => {
                println!("no joining node is waiting for a certificate")
            }
            Ok(signed_nodes) => {
                last_reported_error = None;
                for node in signed_nodes.iter() {
                    println!("signed the certificate of node {node}");
                }
            }
            Err(error) if is_following => {
                let message = error.to_string();
                if last_reported_error.as_ref() != Some(&message) {
                    last_reported_error = Some(message);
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
