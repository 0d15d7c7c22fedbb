//! The flight recorder: keeps a node's latest inputs in a [`Ring`], and writes them to a file on request or after a
//! fault.
//!
//! Such a file is a flight recording, which the simulator can replay. It is encoded and written on a separate thread,
//! unless the node has stopped. Writing a recording empties the ring, so the next one starts where this one ended.

use core::time::Duration;
use std::io::{self, Write as _};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard};

use tokio::sync::oneshot;

use super::{Handle, Observer};
use crate::application::state_machine::StateMachine;
use crate::base::primitives::lock;
use crate::base::time::Instant;
use crate::flight::{Key, Payloads, Reason, Ring, Tape};
use crate::node::{Caller, Event, Halt, Input, Node, Output, Request, StateMachineFailure};

/// Maximum number of recordings in a directory. The oldest ones are removed.
const RECORDINGS_MAX: usize = 8;
/// Minimum time between two recordings that are caused by an alarm, that is, by a peer's violation of the Raft protocol.
const ALARM_RECORDING_INTERVAL: Duration = Duration::from_secs(600);
/// File name extension of recordings.
const EXTENSION: &str = ".flight";

/// Settings of a recorder.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct Settings {
    /// Directory for the recordings. It is created when the first one is written.
    pub folder: PathBuf,
    /// Approximate memory limit in bytes, for the recorded steps and for snapshots that only the recording still needs.
    ///
    /// The ring also holds two copies of the node's state, from which a replay starts. They are not counted, and share
    /// memory with the node until its data changes.
    pub bytes: usize,
    /// Whether user data is written as it is, or replaced by hashes.
    pub payloads: Payloads,
}

impl Settings {
    /// Returns settings with a ring of 32 MiB and hashed payloads.
    #[must_use]
    pub fn in_folder(folder: PathBuf) -> Settings {
        Settings { folder, bytes: 32 * 1024 * 1024, payloads: Payloads::default() }
    }
}

/// A flight recording that was written to a file.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct Written {
    /// Path of the file.
    pub path: PathBuf,
    /// Number of recorded steps, such as inputs, timeouts and outputs.
    pub steps: usize,
    /// Length of the file in bytes.
    pub bytes: u64,
}

/// Reason why no flight recording was written. The node and the recorder keep running.
#[derive(Clone, Debug, Eq, PartialEq, thiserror::Error)]
#[non_exhaustive]
pub enum RecorderError {
    /// The file cannot be written. Free disk space, or fix the permissions.
    #[error("the recording cannot be written to {path}: {error}")]
    System {
        /// Directory for the recordings.
        path: PathBuf,
        /// The underlying error.
        error: String,
    },
    /// There is nothing to write: the node has stopped, or has just started.
    #[error("there is nothing to record: the node has stopped, or has just started")]
    Nothing,
}

/// Sender for the result of a requested recording.
type RecordingSender = oneshot::Sender<Result<Written, RecorderError>>;

/// A recording that is due, and the callers that wait for it.
struct PendingRecording {
    reason: Reason,
    waiters: Vec<RecordingSender>,
}

/// A cloneable handle that requests flight recordings from a [`Recorder`].
#[derive(Clone)]
pub struct Trigger {
    shared: Arc<Shared>,
    node_handle: Handle,
}

/// The state that a recorder shares with its triggers and with the thread that writes a recording.
#[derive(Default)]
struct Shared {
    /// Whether `waiters` may be non-empty. It saves the recorder from locking the list after every step of the node.
    has_waiters: AtomicBool,
    waiters: Mutex<Vec<RecordingSender>>,
    /// Whether a recording is being written. There is only one at a time.
    is_writing: AtomicBool,
    /// Whether the recorder was dropped.
    is_closed: AtomicBool,
}

impl Shared {
    fn lock_waiters(&self) -> MutexGuard<'_, Vec<RecordingSender>> {
        lock(&self.waiters)
    }
}

impl Trigger {
    /// Writes everything recorded so far to a file.
    ///
    /// # Errors
    ///
    /// [`RecorderError`] if it cannot be written, or the node has stopped.
    pub async fn write(&self) -> Result<Written, RecorderError> {
        let (sender, receiver) = oneshot::channel();
        self.shared.lock_waiters().push(sender);
        self.shared.has_waiters.store(true, Ordering::Release);
        if self.shared.is_closed.load(Ordering::Acquire) {
            // No recorder is left to answer. Dropping the senders fails their requests, including this one.
            self.shared.lock_waiters().clear();
        }
        // Any request wakes the driver: an idle one would not check for requested recordings.
        let _ = self.node_handle.request(Caller::Operator, Request::Status).await;
        receiver.await.unwrap_or(Err(RecorderError::Nothing))
    }
}

/// An [`Observer`] that records a node's inputs and outputs, and writes them to a file on request or after a fault.
pub struct Recorder {
    ring: Ring,
    settings: Settings,
    shared: Arc<Shared>,
    /// Description of an alarm for which a recording is yet to be written.
    pending_alarm: Option<String>,
    /// Time of the last alarm that has caused a recording.
    last_recorded_alarm_at: Option<Instant>,
}

impl Recorder {
    /// Creates a recorder, and the trigger that requests recordings from it.
    ///
    /// Payloads are hashed with `hash_key`, which must be unpredictable. A recording with hashed payloads never contains the
    /// key.
    #[must_use]
    pub fn new(settings: Settings, handle: Handle, hash_key: Key) -> (Recorder, Trigger) {
        let shared = Arc::<Shared>::default();
        let trigger = Trigger { shared: Arc::clone(&shared), node_handle: handle };
        let ring = Ring::new(settings.bytes, settings.payloads, hash_key);
        (Recorder { ring, settings, shared, pending_alarm: None, last_recorded_alarm_at: None }, trigger)
    }

    fn on_alarm(&mut self, now: Instant, description: String) {
        if let Some(recorded_at) = self.last_recorded_alarm_at
            && now.saturating_since(recorded_at) < ALARM_RECORDING_INTERVAL
        {
            return;
        }
        self.pending_alarm = Some(description);
        self.last_recorded_alarm_at = Some(now);
    }

    /// Takes the next recording to write. Returns `None` if none is due, or if another one is being written.
    fn take_pending_recording(&mut self) -> Option<PendingRecording> {
        if self.shared.is_writing.load(Ordering::Acquire) {
            return None;
        }
        if let Some(description) = self.pending_alarm.take() {
            return Some(PendingRecording { reason: Reason::Alarm(description), waiters: Vec::new() });
        }
        let had_waiters = self.shared.has_waiters.swap(false, Ordering::Acquire);
        if !had_waiters {
            return None;
        }
        let waiters = core::mem::take(&mut *self.shared.lock_waiters());
        Some(PendingRecording { reason: Reason::Asked, waiters })
    }

    /// Writes the recorded steps to a file on a separate thread.
    fn write_in_background(&mut self, reason: Reason, waiters: Vec<RecordingSender>) {
        let settings = self.settings.clone();
        let shared = Arc::clone(&self.shared);
        shared.is_writing.store(true, Ordering::Release);
        let tape = self.ring.take(reason);
        let write_and_reply = move || {
            let result = match tape {
                Some(tape) => save_and_log(&settings, tape),
                None => Err(RecorderError::Nothing),
            };
            shared.is_writing.store(false, Ordering::Release);
            for waiter in waiters {
                let _ = waiter.send(result.clone());
            }
        };
        if std::thread::Builder::new().name("flight".to_owned()).spawn(write_and_reply).is_err() {
            // The closure is dropped with its senders, so the waiting requests fail.
            self.shared.is_writing.store(false, Ordering::Release);
        }
    }

    /// Frees the data that the ring has discarded. It may hold a whole snapshot, so another thread does this.
    fn free_discarded(&mut self) {
        if let Some(discarded) = self.ring.take_discarded() {
            // If the thread cannot start, the data is dropped here with the closure.
            let _ = std::thread::Builder::new().name("rivven free".to_owned()).spawn(|| drop(discarded));
        }
    }

    /// Writes the recorded steps to a file on the current thread, because the node has halted or panicked.
    fn write_final_recording(&mut self, reason: Reason) {
        if let Some(tape) = self.ring.take(reason) {
            let _ = save_and_log(&self.settings, tape);
        }
    }
}

/// Fails all waiting requests.
impl Drop for Recorder {
    fn drop(&mut self) {
        self.shared.is_closed.store(true, Ordering::Release);
        self.shared.lock_waiters().clear();
    }
}

impl<S: StateMachine> Observer<S> for Recorder {
    fn input(&mut self, now: Instant, input: &Input) {
        self.ring.input(now, input);
    }

    fn timeout(&mut self, now: Instant) {
        self.ring.timeout(now);
    }

    fn output(&mut self, now: Instant, output: &Output) {
        if let Output::Event(Event::Alarm { from, refusal }) = output {
            self.on_alarm(now, format!("node {from} violated the Raft protocol: {refusal:?}"));
        }
        self.ring.output(output);
    }

    /// Writes a recording if one is due, now that the driver has drained all outputs of the node.
    fn settled(&mut self, _now: Instant, node: &Node<S>) {
        self.ring.settled(node);
        self.free_discarded();
        if let Some(halt) = node.halted() {
            self.write_final_recording(Reason::Halted(describe_halt(halt.clone(), self.settings.payloads)));
        } else if let Some(PendingRecording { reason, waiters }) = self.take_pending_recording() {
            self.write_in_background(reason, waiters);
            // The ring is empty now. A second call of `settled` starts the next recording in it.
            self.ring.settled(node);
        }
    }

    fn panicked(&mut self, _now: Instant, message: &str, node: &Node<S>) {
        // `said` records the values that the state machine returned before the panic.
        self.ring.said(node);
        // A panic message of the state machine may quote user data.
        let may_include_message = !node.is_in_state_machine() || self.settings.payloads == Payloads::Whole;
        let message =
            if may_include_message { message } else { "in its state machine, whose message is omitted" };
        self.write_final_recording(Reason::Panicked(message.to_owned()));
    }
}

/// Describes a halt for a recording. With hashed payloads, it omits the errors of the state machine and of its database,
/// which may quote user data.
fn describe_halt(mut halt: Halt, payloads: Payloads) -> String {
    if payloads != Payloads::Hashed {
        return halt.to_string();
    }
    if let Halt::StateMachineFailed(StateMachineFailure { message, .. })
    | Halt::DatabaseFailed { reason: message } = &mut halt
    {
        "its message is omitted".clone_into(message);
    }
    halt.to_string()
}

/// Writes the steps that were taken from the ring to a file, and logs the result.
fn save_and_log(settings: &Settings, tape: Tape) -> Result<Written, RecorderError> {
    let reason = tape.reason().to_string();
    match save(&settings.folder, tape) {
        Ok(written) => {
            tracing::warn!("{} steps were recorded in {}: {reason}", written.steps, written.path.display());
            Ok(written)
        }
        Err(error) => {
            let error = RecorderError::System { path: settings.folder.clone(), error: error.to_string() };
            tracing::error!("{error}");
            Err(error)
        }
    }
}

/// Saves a recording under a unique name, readable by its owner only, and removes old recordings.
#[expect(
    clippy::disallowed_types,
    clippy::disallowed_methods,
    reason = "a recording is a file, named by the clock"
)]
fn save(directory: &Path, tape: Tape) -> io::Result<Written> {
    use std::fs;
    use std::os::unix::fs::OpenOptionsExt as _;
    use std::time::{SystemTime, UNIX_EPOCH};

    fs::create_dir_all(directory)?;
    let since_epoch = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    // The timestamp is zero-padded, so that it sorts as text.
    let name = format!("node{}-{:013}{EXTENSION}", tape.node(), since_epoch.as_millis());
    let path = directory.join(&name);
    let partial_path = directory.join(format!("{name}.partial"));
    let write_file = || -> io::Result<Written> {
        let mut file =
            fs::OpenOptions::new().write(true).create(true).truncate(true).mode(0o600).open(&partial_path)?;
        let mut chunks = tape.into_chunks();
        for chunk in &mut chunks {
            file.write_all(&chunk)?;
        }
        file.sync_all()?;
        fs::rename(&partial_path, &path)?;
        Ok(Written { path, steps: chunks.steps(), bytes: file.metadata()?.len() })
    };
    let written = write_file().inspect_err(|_| {
        // A partial recording is useless, and takes space that may be scarce.
        let _ = fs::remove_file(&partial_path);
    })?;
    let paths = fs::read_dir(directory)?.filter_map(Result::ok).map(|entry| entry.path());
    let mut recordings: Vec<PathBuf> = paths.filter(|path| is_recording(path)).collect();
    // Oldest first, by the timestamp that ends each name. The new recording comes last, even if the clock was set back.
    recordings.sort_by_cached_key(|recording| {
        let is_new = *recording == written.path;
        let timestamp = recording.to_string_lossy().rsplit('-').next().map(str::to_owned);
        (is_new, timestamp)
    });
    let surplus_count = recordings.len().saturating_sub(RECORDINGS_MAX);
    for old_recording in recordings.into_iter().take(surplus_count) {
        fs::remove_file(old_recording)?;
    }
    Ok(written)
}

fn is_recording(path: &Path) -> bool {
    path.to_string_lossy().ends_with(EXTENSION)
}

#[cfg(test)]
mod tests {
    #![expect(clippy::disallowed_methods, reason = "recordings are files")]

    use std::fs;
    use std::panic::{AssertUnwindSafe, catch_unwind};

    use bytes::Bytes;
    use tempfile::TempDir;

    use super::*;
    use crate::application::state_machine::{Frozen, RestoreError};
    use crate::base::id::LogIndex;
    use crate::base::rng::Seed;
    use crate::flight::Flight;
    use crate::node::Limits;
    use crate::node::tests::cluster::{Cluster, id};
    use crate::raft::Refusal;

    const SECRET: &str = "user data";

    /// A state machine whose panics quote user data.
    #[derive(PartialEq)]
    enum Panics {
        InApply,
        InSnapshot,
    }

    impl StateMachine for Panics {
        fn apply(&mut self, _: LogIndex, _: &[u8]) -> Bytes {
            panic!("{SECRET}")
        }

        fn query(&self, _: &[u8]) -> Bytes {
            Bytes::new()
        }

        fn snapshot(&self) -> Bytes {
            assert!(*self != Panics::InSnapshot, "{SECRET}");
            Bytes::new()
        }

        fn freeze(&self) -> Frozen {
            Frozen::new(Bytes::new)
        }

        fn restore(&mut self, _: &[u8]) -> Result<(), RestoreError> {
            Ok(())
        }
    }

    /// Returns a recorder that has an image of node 1.
    fn record(cluster: &Cluster<Panics>, payloads: Payloads) -> (Recorder, Trigger, TempDir) {
        let folder = tempfile::tempdir().unwrap();
        let settings = Settings { payloads, ..Settings::in_folder(folder.path().to_owned()) };
        let key = Key::draw(&mut Seed::new(1).stream("key", 0));
        let (mut recorder, trigger) = Recorder::new(settings, crate::driver::inbox().0, key);
        recorder.settled(cluster.now, &cluster.nodes[&1]);
        (recorder, trigger, folder)
    }

    fn reason_in(folder: &TempDir) -> String {
        let file = fs::read_dir(folder).unwrap().next().unwrap().unwrap();
        Flight::decode(&fs::read(file.path()).unwrap()).unwrap().reason.to_string()
    }

    #[test]
    fn hashed_recording_omits_the_error_of_a_command() {
        for payloads in [Payloads::Hashed, Payloads::Whole] {
            let mut cluster = Cluster::form(vec![Panics::InApply]);
            let (mut recorder, _, folder) = record(&cluster, payloads);
            cluster.propose(&"command".into(), 1);
            recorder.settled(cluster.now, &cluster.nodes[&1]);
            assert_eq!(reason_in(&folder).contains(SECRET), payloads == Payloads::Whole);
        }
    }

    #[test]
    fn hashed_recording_omits_the_error_of_a_database() {
        let halt = Halt::DatabaseFailed { reason: SECRET.to_owned() };
        assert!(!describe_halt(halt, Payloads::Hashed).contains(SECRET));
    }

    #[test]
    fn hashed_recording_omits_only_the_panics_of_the_state_machine() {
        for (machine, payloads, is_quoted) in [
            (Panics::InSnapshot, Payloads::Hashed, false),
            (Panics::InSnapshot, Payloads::Whole, true),
            (Panics::InApply, Payloads::Hashed, true),
        ] {
            let mut cluster = Cluster::new(2, Limits::default(), ());
            cluster.start(1, machine).unwrap();
            cluster.pass(Duration::from_secs(1));
            let (recorder, _, folder) = record(&cluster, payloads);
            cluster.start(2, Panics::InApply).unwrap();
            let _ = catch_unwind(AssertUnwindSafe(|| cluster.pass(Duration::from_secs(10))));
            Some(recorder).panicked(cluster.now, SECRET, &cluster.nodes[&1]);
            assert_eq!(reason_in(&folder).contains(SECRET), is_quoted);
        }
    }

    #[test]
    fn alarms_are_rate_limited_and_wait_for_the_previous_recording() {
        let (mut recorder, ..) = record(&Cluster::form(vec![Panics::InApply]), Payloads::Hashed);
        let alarm = Output::Event(Event::Alarm { from: id(2), refusal: Refusal::Stranger });
        for (seconds, is_writing, is_due) in
            [(0, true, false), (1, false, true), (599, false, false), (600, false, true)]
        {
            recorder.shared.is_writing.store(is_writing, Ordering::Release);
            Observer::<Panics>::output(&mut recorder, Instant::ORIGIN + Duration::from_secs(seconds), &alarm);
            assert_eq!(recorder.take_pending_recording().is_some(), is_due, "after {seconds} s");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn request_to_a_stopped_recorder_fails() {
        let (recorder, trigger, _) = record(&Cluster::form(vec![Panics::InApply]), Payloads::Hashed);
        drop(recorder);
        assert_eq!(
            tokio::time::timeout(ALARM_RECORDING_INTERVAL, trigger.write()).await,
            Ok(Err(RecorderError::Nothing))
        );
    }

    #[test]
    fn oldest_recording_is_removed_despite_other_node_ids_and_clock_steps() {
        for first in [0, 9_000_000_000_000_u64] {
            let (mut recorder, _, folder) = record(&Cluster::form(vec![Panics::InApply]), Payloads::Hashed);
            let path = |number: u64| {
                folder.path().join(format!("node{}-{:013}{EXTENSION}", 9 + number, first + number))
            };
            let earlier: Vec<_> = (0..).take(RECORDINGS_MAX).map(path).collect();
            for path in &earlier {
                fs::write(path, "").unwrap();
            }
            let written = save(folder.path(), recorder.ring.take(Reason::Asked).unwrap()).unwrap();
            assert!(written.path.exists());
            assert_eq!(Vec::from_iter(earlier.iter().filter(|path| !path.exists())), [&earlier[0]]);
        }
    }
}
