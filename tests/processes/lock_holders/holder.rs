//! A program that uses the counter under a lock, in a process of its own.

use std::io::Write as _;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use rivven_cluster::client::{Client, ClientConfig, ClientError, LockGuard};
use rivven_cluster::id::PeerName;
use rivven_cluster::quic::{Credentials, Environment};
use rivven_cluster::rng::Stream;
use rivven_cluster::testing::Cable;
use serde::{Deserialize, Serialize};
use tokio::time::{Instant, sleep};

use crate::lock_holders::counter::Counter;
use crate::lock_holders::{POLL, signal};
use crate::support::{PATIENCE, PROGRAM};

/// Lifetime of the leases. It is the shortest one that a session can have.
const LEASE: Duration = Duration::from_secs(1);
/// Time that is longer than the lease, in milliseconds.
const LONG_WORK: u64 = 1500;
const LOCK: &str = "counter";
/// Name of a file in the folder. The next holder that is no script renames it, and stops itself between its read and its write.
pub const PAUSE_ORDER: &str = "pause";
/// New name of that file. The test deletes it before it resumes the holder.
pub const PAUSED: &str = "paused";

/// The test of this program. Its process becomes that of a holder if the variable below describes one.
const TEST: &str = "lock_holders::no_write_is_lost_or_repeated_while_lock_holders_fail";
const HOLDER: &str = "RIVVEN_LOCK_HOLDER";
/// Takes the lock by the command line, again and again. The work is done by a program that a script starts.
const SCRIPT: &str = r#"while :; do
  "$RIVVEN" lock counter --ttl 1s --config "$CONFIG" -- sh -c '"$WORKER" --exact "$WORK" --nocapture & wait'
done"#;

/// A program that adds one to the counter, again and again.
#[derive(Clone, Debug, Deserialize, Serialize)]
pub struct Holder {
    pub number: u64,
    /// Folder with the certificates and the counter.
    pub folder: PathBuf,
    /// Addresses of the cluster's nodes.
    pub addresses: Vec<PeerName>,
    /// Configuration file for the command line, if the program is a script.
    pub script: Option<String>,
}

/// Returns the system's sockets and entropy.
pub fn environment() -> Environment {
    Environment::system(SocketAddr::from(([127, 0, 0, 1], 0))).unwrap()
}

/// Cuts the process of a holder off from the network, or connects it again.
pub fn cut_off(process: &mut Child, is_cut_off: bool) {
    writeln!(process.stdin.as_mut().unwrap(), "{is_cut_off}").unwrap();
}

impl Holder {
    /// Starts this test program again, as the process of this holder.
    pub fn start(&self) -> Child {
        let itself = std::env::current_exe().unwrap();
        let mut command = Command::new(&itself);
        command.args(["--exact", TEST, "--nocapture"]);
        if let Some(config) = &self.script {
            command = Command::new("sh");
            command.args(["-c", SCRIPT]).env("CONFIG", config).env("WORKER", &itself).env("WORK", TEST);
            command.env("RIVVEN", PROGRAM).stderr(Stdio::null());
        }
        command
            .env(HOLDER, serde_json::to_string(self).unwrap())
            .stdin(Stdio::piped())
            .stdout(Stdio::null())
            .spawn()
            .unwrap()
    }

    /// Returns the holder that this process is to run; `None` in the process of the test.
    pub fn of_this_process() -> Option<Holder> {
        let holder = std::env::var(HOLDER).ok()?;
        Some(serde_json::from_str(&holder).unwrap())
    }

    pub fn client(&self, environment: &Environment) -> Client {
        let file = |name| self.folder.join(name);
        let credentials = Credentials::read(&file("ca.pem"), &file("client.pem"), &file("client.key"));
        let config = ClientConfig { addresses: self.addresses.clone(), timeout: PATIENCE };
        Client::open(environment, &credentials.unwrap(), config).unwrap()
    }

    /// Returns the process that has the lock for this holder, or waits for it. `None` between two jobs of a script.
    pub fn locker(&self, process: &Child) -> Option<u32> {
        let id = process.id();
        if self.script.is_none() {
            return Some(id);
        }
        let started = std::fs::read_to_string(format!("/proc/{id}/task/{id}/children")).unwrap_or_default();
        started.split_whitespace().next()?.parse().ok()
    }

    /// Runs the program until the process is killed. As the program that a script starts, adds one to the counter.
    pub async fn run(&self) {
        if let Ok(token) = std::env::var("RIVVEN_FENCING_TOKEN") {
            let counter = Counter::new(&self.folder);
            let token = token.parse().unwrap();
            let mut choices = environment().entropy.stream("work", 0);
            if let Some(value) = counter.read(self.number, token) {
                sleep(Duration::from_millis(choices.between(0, 50))).await;
                counter.write(self.number, token, value + 1);
            }
            return;
        }
        let cable = Cable::default();
        let environment = cable.attach(environment());
        std::thread::spawn(move || follow_orders(&cable));
        let client = self.client(&environment);
        let mut choices = environment.entropy.stream("work", 0);
        loop {
            if let Err(error) = self.add_one(&client, &mut choices).await {
                let is_expected = matches!(
                    error,
                    ClientError::LeaseLost
                        | ClientError::SessionExpired
                        | ClientError::Unavailable(_)
                        | ClientError::Unknown(_)
                );
                assert!(is_expected, "{error}");
            }
        }
    }

    async fn add_one(&self, client: &Client, choices: &mut Stream) -> Result<(), ClientError> {
        let counter = Counter::new(&self.folder);
        let held = client.lock(LOCK, LEASE).await?;
        let Some(value) = access(&held, |token| counter.read(self.number, token)) else { return Ok(()) };
        self.pause_if_ordered().await;
        let millis = if choices.chance(1, 8) { LONG_WORK } else { choices.between(0, 50) };
        sleep(Duration::from_millis(millis)).await;
        if access(&held, |token| counter.write(self.number, token, value + 1)).is_some() {
            return held.release().await;
        }
        // A careless program gets the lock again, but does not read again before it repeats its write.
        drop(held);
        let held = client.lock(LOCK, LEASE).await?;
        let repeated = counter.write(self.number, held.token(), value + 1);
        assert_eq!(repeated, None, "the value was read under an older token");
        held.release().await
    }

    async fn pause_if_ordered(&self) {
        let paused = self.folder.join(PAUSED);
        if std::fs::rename(self.folder.join(PAUSE_ORDER), &paused).is_err() {
            return;
        }
        signal(std::process::id(), "-STOP");
        // The kernel delivers the signal to one thread, and the others keep running until that one is scheduled.
        while paused.exists() {
            sleep(POLL).await;
        }
    }
}

/// Accesses the counter without a look at the lease, like a program that is paused right after it. So the counter may
/// reject the request, but never while the lease certainly lasts: then two programs would have the lock at once.
fn access(held: &LockGuard, request: impl FnOnce(u64) -> Option<u64>) -> Option<u64> {
    let began = Instant::now();
    let remaining = held.lease().remaining().unwrap_or_default();
    let answer = request(held.token());
    let has_ended = began.elapsed() >= remaining;
    assert!(
        answer.is_some() || has_ended,
        "another program has the lock, {remaining:?} before the lease ends"
    );
    answer
}

/// Reads from the test whether this process is cut off. Ends the process if the test has ended.
fn follow_orders(cable: &Cable) {
    for line in std::io::stdin().lines().map_while(Result::ok) {
        cable.set_cut(line == "true");
    }
    std::process::exit(0);
}
