//! An application with its own rustls, which `.ci/outside` builds outside of the workspace. It runs the node of a file.

use rivven_cluster::{KeyValue, RaftNode};
use tokio::signal::unix::{SignalKind, signal};

#[tokio::main]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    let mut terminate = signal(SignalKind::terminate())?;
    let node = RaftNode::from_file(std::env::args().nth(1).ok_or("no file")?, KeyValue::default()).await?;
    #[expect(deprecated, reason = "applications call it, and it panics if two providers are enabled")]
    rustls::ClientConfig::builder()
        .with_root_certificates(rustls::RootCertStore::empty())
        .with_no_client_auth();
    terminate.recv().await;
    Ok(node.shutdown().await?)
}
