//! The newcomer's side of the exchange.

use core::time::Duration;
use std::net::SocketAddr;

use quinn::Connection;
use rcgen::{KeyPair, SigningKey as _};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, timeout_at};

use super::{Application, Outcome, Welcome, challenge};
use crate::enrollment::{JoinRefusal, Newcomer};
use crate::id::{NodeId, PeerName};
use crate::quic::connection::endpoint::Environment;
use crate::quic::connection::endpoint::joining::{Applicant, NotConnected};
use crate::quic::tls::token::JoinToken;
use crate::wire::codec;

/// Pause between two attempts.
const PAUSE: Duration = Duration::from_millis(250);
/// Time after which an obstacle is reported, or a refusal is final that may pass: the cluster may be new, or a former member may
/// have stopped a moment ago.
const GRACE: Duration = Duration::from_secs(5);
const ANSWER_BYTES_MAX: usize = 1024 * 1024;

/// How a machine asks to join.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct JoinConfig {
    /// The token.
    pub token: JoinToken,
    /// Addresses of members. A name may stand for several machines, among them this one.
    pub members: Vec<PeerName>,
    /// Address at which the members reach this machine.
    pub address: PeerName,
    /// Member whose disk is lost. One with the same address is replaced in any case.
    pub replaces: Option<NodeId>,
    /// Time for all attempts. One minute by default.
    pub timeout: Duration,
}

/// Reason why a machine has not joined. Another attempt with the same key takes no further use of the token.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum JoinError {
    /// The cluster refuses.
    #[error(transparent)]
    Refused(#[from] JoinRefusal),
    /// The machine at this address is a stranger, or belongs to another cluster.
    #[error(
        "{0} is no node of the cluster that the token names ({1}): check the address, the token and the date of this machine; no secret was sent"
    )]
    Untrusted(SocketAddr, String),
    /// The time was over, for this last reason.
    #[error("{0}")]
    TooLate(String),
    /// The private key is not one of Ed25519 in PEM.
    #[error("the key of the newcomer is no Ed25519 key in PEM: remove it")]
    Key,
    /// The socket cannot be used.
    #[error("cannot use a socket: {0}")]
    Socket(#[from] std::io::Error),
}

impl JoinConfig {
    /// Creates a configuration with the defaults.
    #[must_use]
    pub fn new(token: JoinToken, members: Vec<PeerName>, address: PeerName) -> JoinConfig {
        JoinConfig { token, members, address, replaces: None, timeout: Duration::from_secs(60) }
    }

    /// Gets an ID and a certificate for this private key of Ed25519, in PEM. It writes no file.
    ///
    /// # Errors
    ///
    /// [`JoinError`].
    pub async fn enroll(&self, environment: &Environment, key: &str) -> Result<Welcome, JoinError> {
        let key = KeyPair::from_pem(key).map_err(|_| JoinError::Key)?;
        let applicant = Applicant::open(environment.clone(), self.token.clone())?;
        let (mut obstacle, mut since, mut is_reported) =
            ("no member answers".to_owned(), Instant::now(), false);
        let until = since + self.timeout.min(Duration::from_secs(u32::MAX.into()));
        let mut attempts = 0;
        let result = loop {
            let attempt = async {
                let connection = self.connect(environment, &applicant, &mut attempts).await?;
                exchange(&connection, &self.application(&connection, &key)?).await
            };
            let error = match timeout_at(until, attempt).await {
                Ok(Ok(welcome)) => break Ok(welcome),
                Ok(Err(error)) => error,
                Err(_) => break Err(JoinError::TooLate(obstacle)),
            };
            if obstacle != error.to_string() {
                (obstacle, since, is_reported) = (error.to_string(), Instant::now(), false);
            }
            let may_pass = matches!(
                error,
                JoinError::Refused(
                    JoinRefusal::Unknown(_) | JoinRefusal::StillAnswers(_) | JoinRefusal::FeatureLevel
                )
            );
            let has_lasted = since.elapsed() >= GRACE;
            if !matches!(error, JoinError::TooLate(_)) && (has_lasted || !may_pass) {
                break Err(error);
            }
            if has_lasted && !core::mem::replace(&mut is_reported, true) {
                tracing::warn!("{obstacle}; still trying");
            }
            sleep(PAUSE).await;
        };
        // So the member learns that the connection has ended, and why.
        let _ = timeout_at(Instant::now() + PAUSE, applicant.quinn.wait_idle()).await;
        result
    }

    /// Dials all addresses at once, and returns the first connection. The order changes, so no member is always the first.
    async fn connect(
        &self,
        environment: &Environment,
        applicant: &Applicant,
        attempts: &mut u64,
    ) -> Result<Connection, JoinError> {
        let (mut addresses, mut errors) = (Vec::new(), Vec::new());
        for name in &self.members {
            match environment.resolver.resolve(name).await {
                Ok(found) => addresses.extend(found),
                Err(error) => errors.push(format!("{name}: {error}")),
            }
        }
        let mut order = environment.entropy.stream("members", *attempts);
        addresses.sort_by_cached_key(|_| order.draw());
        let mut dials = JoinSet::new();
        for address in addresses {
            *attempts += 1;
            let (applicant, attempt) = (applicant.clone(), *attempts);
            dials.spawn(async move { (address, applicant.connect(address, attempt).await) });
        }
        let mut stranger = None;
        while let Some(Ok((address, connected))) = dials.join_next().await {
            match connected {
                Ok(connection) => return Ok(connection),
                Err(NotConnected::Untrusted(error)) => {
                    stranger = Some(JoinError::Untrusted(address, error.to_string()))
                }
                Err(NotConnected::Failed(reason)) => errors.push(format!("{address}: {reason}")),
            }
        }
        errors.sort();
        let advice = "start the member, upgrade it if it is of an earlier version, or name another one";
        Err(stranger.unwrap_or_else(|| {
            JoinError::TooLate(format!("no member answers ({}): {advice}", errors.join("; ")))
        }))
    }

    fn application(&self, connection: &Connection, key: &KeyPair) -> Result<Application, JoinError> {
        let own = key.public_key_raw().try_into().map_err(|_| JoinError::Key)?;
        let newcomer = Newcomer {
            token: self.token.public_key(),
            key: own,
            address: self.address.clone(),
            replaces: self.replaces,
        };
        let signed = challenge(connection, &newcomer).ok_or(JoinRefusal::Forged)?;
        let signatures = [
            self.token.key_pair().sign(&signed).as_ref().to_vec(),
            key.sign(&signed).map_err(|_| JoinError::Key)?,
        ];
        Ok(Application { newcomer, signatures })
    }
}

async fn exchange(connection: &Connection, application: &Application) -> Result<Welcome, JoinError> {
    let ask = async {
        let (mut request, mut answer) = connection.open_bi().await.ok()?;
        request.write_all(&codec::encode(application)).await.ok()?;
        request.finish().ok()?;
        codec::decode(&answer.read_to_end(ANSWER_BYTES_MAX).await.ok()?).ok()
    };
    match ask.await {
        Some(Outcome::Welcome(welcome)) => Ok(welcome),
        Some(Outcome::Refused(refusal)) => Err(refusal.into()),
        Some(Outcome::Wait(reason)) => Err(JoinError::TooLate(reason)),
        None => Err(JoinError::TooLate(
            "the member has closed the connection; many machines may be joining".to_owned(),
        )),
    }
}

#[cfg(test)]
#[cfg(feature = "config")]
mod tests {
    use super::*;
    use crate::config::{NodeFolder, NodeOptions};
    use crate::kv::KeyValue;
    use crate::quic::RaftNode;

    #[tokio::test]
    async fn an_application_is_worthless_on_another_connection() {
        let (folder, address) = (tempfile::tempdir().unwrap(), "127.0.0.1:17350");
        let founder = NodeFolder::open(folder.path()).unwrap();
        let token = founder
            .found(&"prod".parse().unwrap(), &address.parse().unwrap(), &NodeOptions::default())
            .unwrap();
        let _node = RaftNode::from_file(founder.file(), KeyValue::default()).await.unwrap();
        let applicant = Applicant::open(Environment::for_client().unwrap(), token.clone()).unwrap();
        let connect =
            async |attempt| applicant.connect(address.parse().unwrap(), attempt).await.ok().unwrap();
        let config = JoinConfig::new(token, Vec::new(), "127.0.0.1:17351".parse().unwrap());
        let key = KeyPair::generate_for(&rcgen::PKCS_ED25519).unwrap();
        let overheard = config.application(&connect(1).await, &key).unwrap();
        let outcome = exchange(&connect(2).await, &overheard).await;
        assert!(matches!(outcome, Err(JoinError::Refused(JoinRefusal::Forged))), "{outcome:?}");
    }
}
