//! Replaces certificates while a node or a client runs.
//!
//! To *renew* is to hand new credentials to the endpoints. To *reload* is to read the credential files, and renew if they have changed.
//!
//! New connections, dialed or accepted, use the new certificates, and [replace](super::rotation) the established ones.
//! The stored TLS sessions of gossip are discarded, because resuming a session does not check the certificate again.

use core::time::Duration;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, OnceLock, Weak};

use tokio::sync::{Mutex as AsyncMutex, oneshot};
use tokio::time::{Instant, sleep, timeout};

use super::endpoint::ReloadableEndpoint;
use crate::application::access::Principal;
use crate::base::primitives::lock;
use crate::node::Vitals;
use crate::quic::{Credentials, CredentialsError, EndpointError, Identity};

/// Replaces the credentials of a running node or client, without a restart.
///
/// Get one from the `certificate_reloader` method of a [`RaftNode`](crate::RaftNode), a [`Client`](crate::Client) or a
/// [`SwimNode`](crate::SwimNode). Traffic moves to connections with the new certificate, and requests in flight
/// complete on the old ones.
/// Clones control the same endpoints.
#[derive(Clone, Default)]
pub struct CertificateReloader {
    endpoints: Arc<EndpointList>,
    /// The `endpoints` of the reloader of a node's built-in client, once there is one. This reloader renews them, too.
    client_endpoints: Arc<OnceLock<Arc<EndpointList>>>,
    /// The files that [`follow`](Self::follow) polls. The reference can be upgraded only while `follow` runs.
    watched_files: Arc<Mutex<Weak<AsyncMutex<WatchedFiles>>>>,
    /// Why the last attempt to load the watched files has failed. `None` after a success.
    last_error: Arc<Mutex<Option<String>>>,
}

/// Maximum time for which a client whose certificate was refused waits for its files to be read again.
const RELOAD_NOW_TIMEOUT: Duration = Duration::from_secs(1);
/// Delay before invalid files are read again. The first read may have come between the updates of a certificate and its key.
const REREAD_DELAY: Duration = Duration::from_millis(100);

/// Files that are reloaded when they change.
struct WatchedFiles {
    files: CredentialFiles,
    /// The credentials that are in use.
    current_credentials: Credentials,
    /// Start time of the last reload that has finished.
    last_reload_started_at: Instant,
}

type EndpointList = Mutex<Vec<ReloadableEndpoint>>;

/// The reason why a [`CertificateReloader`] rejected new credentials. The previous ones stay in use.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
#[doc(alias = "ReloadError")]
pub enum RenewalError {
    /// The new credentials cannot be read.
    #[error(transparent)]
    Credentials(#[from] CredentialsError),
    /// TLS does not accept the new credentials.
    #[error(transparent)]
    Endpoint(#[from] EndpointError),
    /// The new certificate has a different [`Identity`].
    #[error(
        "the new certificate is for {found}, but this is {expected}: use a certificate with the same identity"
    )]
    OtherIdentity {
        /// Holder that the new certificate names.
        found: Box<Identity>,
        /// Holder of the current certificate.
        expected: Box<Identity>,
    },
    /// The new certificate has a different [`Principal`], which would not own the client's open sessions.
    #[error(
        "the new certificate is for {found}, but this is {expected}: use a certificate with the same name, or restart"
    )]
    OtherName {
        /// Name in the new certificate.
        found: Box<Principal>,
        /// Name in the current certificate.
        expected: Box<Principal>,
    },
}

/// Paths of the PEM files that contain the credentials of a node or a client.
#[derive(Clone, Debug)]
pub struct CredentialFiles {
    /// Certificate of the cluster's certificate authority (CA).
    pub authority: PathBuf,
    /// Certificate of the node or client.
    pub certificate: PathBuf,
    /// Private key of the node or client.
    pub key: PathBuf,
}

impl CredentialFiles {
    /// Returns the paths for one file that contains the CAs, the certificate and the key.
    #[must_use]
    pub fn single(path: &Path) -> CredentialFiles {
        CredentialFiles { authority: path.to_owned(), certificate: path.to_owned(), key: path.to_owned() }
    }

    /// Reads the credentials from the files.
    ///
    /// # Errors
    ///
    /// Fails like [`Credentials::read`].
    pub fn read(&self) -> Result<Credentials, CredentialsError> {
        Credentials::read(&self.authority, &self.certificate, &self.key)
    }
}

/// Reads the credentials on a new thread. Returns `None` if the system cannot start one.
///
/// `spawn_blocking` would not do: a runtime waits for such tasks when it is dropped, which is forever if a read hangs.
async fn read_on_thread(files: CredentialFiles) -> Option<Result<Credentials, CredentialsError>> {
    let (sender, receiver) = oneshot::channel();
    let thread_builder = std::thread::Builder::new().name("rivven certificates".to_owned());
    let read_and_send = move || {
        let _ = sender.send(files.read());
    };
    thread_builder.spawn(read_and_send).ok()?;
    receiver.await.ok()
}

/// Checks that `credentials` have the identity and the principal of the endpoint's current certificate.
fn check_same_holder(endpoint: &ReloadableEndpoint, credentials: &Credentials) -> Result<(), RenewalError> {
    if credentials.identity() != endpoint.identity() {
        return Err(RenewalError::OtherIdentity {
            found: Box::new(credentials.identity().clone()),
            expected: Box::new(endpoint.identity().clone()),
        });
    }
    // `sender` is the holder of the certificate, as peers see it.
    let found = credentials.sender().principal;
    let expected = endpoint.principal();
    if found != expected {
        return Err(RenewalError::OtherName { found: Box::new(found), expected: Box::new(expected) });
    }
    Ok(())
}

impl CertificateReloader {
    /// Uses these credentials for all new connections.
    ///
    /// # Errors
    ///
    /// Fails if the certificate has a different identity, or if TLS rejects the credentials. The previous credentials
    /// then stay in use.
    #[doc(alias = "reload")]
    pub fn renew(&self, credentials: &Credentials) -> Result<(), RenewalError> {
        let mut own_endpoints = lock(&self.endpoints);
        let mut client_endpoints = self.client_endpoints.get().map(|endpoints| lock(endpoints));
        let mut all_endpoints: Vec<_> = own_endpoints.iter_mut().collect();
        if let Some(client_endpoints) = &mut client_endpoints {
            all_endpoints.extend(client_endpoints.iter_mut());
        }
        for endpoint in &all_endpoints {
            check_same_holder(endpoint, credentials)?;
        }
        for endpoint in &mut all_endpoints {
            endpoint.renew(credentials)?;
        }
        metrics::counter!("rivven_certificates_renewed_total").increment(1);
        Ok(())
    }

    /// Publishes the expiry of the node's certificate as a metric.
    pub(in crate::quic) fn update_expiry_gauge(&self) {
        for endpoint in lock(&self.endpoints).iter() {
            endpoint.update_expiry_gauge();
        }
    }

    /// Fills in the certificate's expiry and the last reload error in the node's health report.
    pub(in crate::quic) fn fill_vitals(&self, vitals: &mut Vitals) {
        // All endpoints have the same credentials.
        vitals.certificate_expires =
            lock(&self.endpoints).first().and_then(|endpoint| endpoint.expiry_unix_secs);
        vitals.certificate_error = lock(&self.last_error).clone();
    }

    /// Polls the files every `interval`, and reloads the credentials when they differ from `current`.
    ///
    /// This never returns, so spawn it as a task. Invalid files are logged once and polled again. The files are read on
    /// a separate thread, so a hung network file system does not block the runtime.
    pub async fn follow(self, files: CredentialFiles, current: Credentials, interval: Duration) {
        let watched_files = Arc::new(AsyncMutex::new(WatchedFiles {
            files,
            current_credentials: current,
            last_reload_started_at: Instant::now(),
        }));
        *lock(&self.watched_files) = Arc::downgrade(&watched_files);
        loop {
            sleep(interval).await;
            let mut locked_files = watched_files.lock().await;
            self.reload(&mut locked_files).await;
        }
    }

    /// Reloads the watched files without waiting for the next poll. Does nothing unless [`follow`](Self::follow) runs.
    ///
    /// A client calls this when a node refuses its certificate, which may have been replaced and then revoked.
    pub(in crate::quic) async fn reload_now(&self) {
        let Some(watched_files) = lock(&self.watched_files).upgrade() else { return };
        let started_at = Instant::now();
        let reload_unless_fresh = async {
            let mut locked_files = watched_files.lock().await;
            let was_read_meanwhile = locked_files.last_reload_started_at > started_at;
            if !was_read_meanwhile {
                self.reload(&mut locked_files).await;
            }
        };
        let _ = timeout(RELOAD_NOW_TIMEOUT, reload_unless_fresh).await;
    }

    /// Reloads the files, and reports the result in the log and the metrics. A failure after a success is retried once.
    async fn reload(&self, watched_files: &mut WatchedFiles) {
        let started_at = Instant::now();
        let mut load_result = self.read_and_renew(watched_files).await;
        let previous_error = lock(&self.last_error).clone();
        if load_result.is_err() && previous_error.is_none() {
            sleep(REREAD_DELAY).await;
            load_result = self.read_and_renew(watched_files).await;
        }
        let error = load_result.err().map(|error| error.to_string());
        metrics::gauge!("rivven_certificates_invalid").set(u8::from(error.is_some()));
        if error != previous_error
            && let Some(error) = &error
        {
            tracing::error!("cannot load the new certificates, so the old ones stay in use: {error}");
        }
        *lock(&self.last_error) = error;
        watched_files.last_reload_started_at = started_at;
    }

    /// Reads the files, and renews the endpoints if the credentials have changed.
    async fn read_and_renew(&self, watched_files: &mut WatchedFiles) -> Result<(), RenewalError> {
        let Some(read_result) = read_on_thread(watched_files.files.clone()).await else {
            // No thread is available. The next poll tries again.
            return Ok(());
        };
        let credentials = read_result?;
        if credentials != watched_files.current_credentials {
            self.renew(&credentials)?;
            tracing::info!("the certificates were renewed");
            watched_files.current_credentials = credentials;
        }
        Ok(())
    }

    pub(in crate::quic) fn add_endpoint(&self, endpoint: ReloadableEndpoint) {
        // Register the counter at 0. Prometheus would miss the first renewal if the counter started at 1.
        metrics::counter!("rivven_certificates_renewed_total").increment(0);
        lock(&self.endpoints).push(endpoint);
    }

    /// Makes this reloader also renew the endpoints of the node's built-in client.
    pub(in crate::quic) fn include_client(&self, client_reloader: &CertificateReloader) {
        self.client_endpoints.get_or_init(|| Arc::clone(&client_reloader.endpoints));
    }

    /// Releases the endpoints, which are about to be closed.
    pub(in crate::quic) fn release_endpoints(&self) {
        lock(&self.endpoints).clear();
    }
}

#[cfg(test)]
mod tests {
    use core::assert_matches;

    use super::*;
    use crate::node::Caller;
    use crate::quic::connection::endpoint::{EndpointRole, open};
    use crate::quic::{Environment, development_authority};

    #[tokio::test]
    async fn certificate_with_another_name_is_rejected() {
        let identity = Identity { caller: Caller::Client, cluster: "demo".parse().unwrap() };
        let own = development_authority().issue(identity.clone()).unwrap();
        let expires = std::time::UNIX_EPOCH + Duration::from_secs(1 << 33);
        let named =
            development_authority().issue_named("shop.client".parse().unwrap(), identity.cluster, expires);
        let environment = Environment::system("127.0.0.1:0".parse().unwrap()).unwrap();
        let reloader = CertificateReloader::default();
        reloader.add_endpoint(open(&environment, &own, &EndpointRole::Client).unwrap().1);
        assert_matches!(reloader.renew(&named.unwrap()), Err(RenewalError::OtherName { .. }));
    }
}
