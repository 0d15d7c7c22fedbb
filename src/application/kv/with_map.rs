//! Runs the key-value store next to a user's state machine, so that locks, elections and watches work with it.
//!
//! In this file, `store` is the key-value store, which the public API calls the *map*. `machine` is the user's state
//! machine, whose commands and queries the public API calls *own*.

use core::time::Duration;

use bytes::Bytes;

use super::own::{OWN_QUERY_PREFIX, own_query, strip_own_command, strip_own_query};
use super::store::KeyValue;
use crate::application::access::{Authorizer, Permissions};
use crate::application::rules::FIRST_VERSION;
use crate::application::state_machine::{
    ApplyError, Context, Decoded, Decoder, Frozen, QueryContext, RestoreError, Rules, StateMachine, Stored,
};
use crate::base::id::LogIndex;
use crate::base::primitives::{to_u64, to_usize};

/// First bytes of a snapshot with both parts. No snapshot of the store alone begins with them.
///
/// They are followed by the length of the store's snapshot, the store's snapshot, and the machine's snapshot.
const COMBINED_FORMAT_PREFIX: [u8; 2] = [0xff, 0xfe];
/// Size of the field that holds the length of the store's snapshot.
const LENGTH_FIELD_BYTES: usize = size_of::<u64>();
/// Stands for the last change of a restored machine. It is after every index, so waiting queries assume a change.
const UNKNOWN_CHANGE_INDEX: LogIndex = LogIndex::new(u64::MAX);
/// An index that no log reaches, so it is never compacted.
const FAR_FUTURE_INDEX: LogIndex = LogIndex::new(u64::MAX / 2);
/// The key that is reported as changed after every change of a machine that does not implement `changed_keys`.
const ANY_MACHINE_KEY: &[u8] = OWN_QUERY_PREFIX;

/// Runs the built-in key-value store next to your own state machine, on the same Raft log.
///
/// Keys, locks, elections, watches and the command line work as they do with [`KeyValue`] alone. Because there is only
/// one log, your commands are ordered with respect to lock operations.
///
/// Commands and queries go to the store unless they are wrapped with [`own_command`](super::own_command) or
/// [`own_query`]. A [typed client](crate::Client::typed) wraps them automatically. The name and the versions are those
/// of your state machine.
///
/// The wrapper changes the snapshot format. To introduce it in an existing cluster, use
/// [`map_since`](WithMap::map_since) or [`machine_since`](WithMap::machine_since).
#[derive(Clone, Debug)]
pub struct WithMap<S> {
    store: KeyValue,
    machine: S,
    layout: Layout,
    /// The active version of the state machine.
    version: u16,
    /// Index of the last log entry that may have changed `machine`.
    last_machine_change_index: LogIndex,
}

/// Which of the two parts each version of the state machine includes.
#[derive(Clone, Copy, Debug)]
struct Layout {
    /// First version that includes the store.
    store_since: u16,
    /// First version that includes the machine.
    machine_since: u16,
}

/// The part that a command or a query is for, with the bytes to pass to that part.
enum Destination<'a> {
    Store(&'a [u8]),
    Machine(&'a [u8]),
}

impl Layout {
    fn has_store(self, version: u16) -> bool {
        version >= self.store_since
    }

    fn has_machine(self, version: u16) -> bool {
        version >= self.machine_since
    }

    fn route_command(self, version: u16, command: &[u8]) -> Destination<'_> {
        self.route(version, command, strip_own_command)
    }

    fn route_query(self, version: u16, query: &[u8]) -> Destination<'_> {
        self.route(version, query, strip_own_query)
    }

    /// `strip_machine_prefix` returns the payload of a request that is marked for the machine, and otherwise `None`.
    fn route(
        self,
        version: u16,
        request: &[u8],
        strip_machine_prefix: impl FnOnce(&[u8]) -> Option<&[u8]>,
    ) -> Destination<'_> {
        if !self.has_store(version) {
            // The machine runs alone, so its requests are not marked.
            return Destination::Machine(request);
        }
        if self.has_machine(version)
            && let Some(payload) = strip_machine_prefix(request)
        {
            return Destination::Machine(payload);
        }
        Destination::Store(request)
    }
}

impl<S: Default> Default for WithMap<S> {
    fn default() -> WithMap<S> {
        with_empty_store(S::default())
    }
}

impl<S: StateMachine> WithMap<S> {
    /// Combines `machine` with an empty key-value store.
    #[must_use]
    pub fn new(machine: S) -> WithMap<S> {
        with_empty_store(machine)
    }

    /// Enables the store only from `version` on, for a cluster that has run your state machine alone.
    ///
    /// While an earlier [version](Rules) is active, all commands and queries go to your state machine, and snapshots
    /// keep its format.
    #[must_use]
    pub fn map_since(mut self, version: u16) -> WithMap<S> {
        self.layout.store_since = version;
        self
    }

    /// Enables your state machine only from `version` on, for a cluster that has run the key-value store alone.
    ///
    /// Your state machine must declare [`KeyValue::NAME`] as its previous name, with [`Rules::formerly`].
    #[must_use]
    pub fn machine_since(mut self, version: u16) -> WithMap<S> {
        self.layout.machine_since = version;
        self
    }

    /// Returns your state machine.
    #[must_use]
    pub fn machine(&self) -> &S {
        &self.machine
    }

    /// Returns the key-value store.
    #[must_use]
    pub fn map(&self) -> &KeyValue {
        &self.store
    }

    /// Returns whether the machine implements `changed_keys`.
    fn machine_reports_changed_keys(&self) -> bool {
        // `changed_keys` also returns `None` for a compacted index, so ask for one that cannot be compacted.
        self.machine.changed_keys(FAR_FUTURE_INDEX).is_some()
    }

    /// Calls only the parts that the active version includes. An inactive part is not in snapshots, so it must not change.
    fn for_active_parts(
        &mut self,
        context: &Context,
        call_store: impl FnOnce(&mut KeyValue),
        call_machine: impl FnOnce(&mut S),
    ) {
        if self.layout.has_store(context.version) {
            call_store(&mut self.store);
        }
        if self.layout.has_machine(context.version) {
            call_machine(&mut self.machine);
        }
    }
}

impl<S: StateMachine> StateMachine for WithMap<S> {
    fn rules(&self) -> Rules {
        self.machine.rules()
    }

    /// Switches to the version that has become active.
    fn raised(&mut self, context: &Context) {
        self.version = context.version;
        self.last_machine_change_index = context.index;
        self.for_active_parts(context, |store| store.raised(context), |machine| machine.raised(context));
    }

    fn apply(&mut self, index: LogIndex, command: &[u8]) -> Bytes {
        self.apply_in(&Context::from_index(index), command)
    }

    fn apply_in(&mut self, context: &Context, command: &[u8]) -> Bytes {
        match self.layout.route_command(context.version, command) {
            Destination::Store(command) => self.store.apply_in(context, command),
            Destination::Machine(command) => {
                self.last_machine_change_index = context.index;
                self.machine.apply_in(context, command)
            }
        }
    }

    fn try_apply(&mut self, context: &Context, command: &[u8]) -> Result<Bytes, ApplyError> {
        match self.layout.route_command(context.version, command) {
            Destination::Store(command) => self.store.try_apply(context, command),
            Destination::Machine(command) => {
                self.last_machine_change_index = context.index;
                self.machine.try_apply(context, command)
            }
        }
    }

    fn authorizer(&self) -> Authorizer {
        let layout = self.layout;
        let store_authorizer = self.store.authorizer();
        let machine_authorizer = self.machine.authorizer();
        let check_command = {
            let store_authorizer = store_authorizer.clone();
            let machine_authorizer = machine_authorizer.clone();
            move |permissions: &Permissions<'_>, command: &[u8]| {
                let destination = layout.route_command(permissions.version, command);
                match destination {
                    Destination::Store(command) => store_authorizer.command(permissions, command),
                    Destination::Machine(command) => machine_authorizer.command(permissions, command),
                }
            }
        };
        let check_query = move |permissions: &Permissions<'_>, query: &[u8]| {
            let destination = layout.route_query(permissions.version, query);
            match destination {
                Destination::Store(query) => store_authorizer.query(permissions, query),
                Destination::Machine(query) => machine_authorizer.query(permissions, query),
            }
        };
        Authorizer::new(check_command, check_query)
    }

    fn next_deadline(&self) -> Option<Duration> {
        if self.layout.has_machine(self.version) { self.machine.next_deadline() } else { None }
    }

    fn deadline_reached(&mut self, context: &Context) {
        self.last_machine_change_index = context.index;
        if self.layout.has_machine(context.version) {
            self.machine.deadline_reached(context);
        }
    }

    fn runs_inline(&self) -> bool {
        self.machine.runs_inline()
    }

    fn stored(&self) -> Option<&Stored> {
        self.machine.stored()
    }

    fn session_ended(&mut self, context: &Context, session: LogIndex) {
        self.last_machine_change_index = context.index;
        self.for_active_parts(
            context,
            |store| store.session_ended(context, session),
            |machine| machine.session_ended(context, session),
        );
    }

    fn recovered(&mut self, context: &Context) {
        self.for_active_parts(
            context,
            |store| store.recovered(context),
            |machine| machine.recovered(context),
        );
    }

    /// Returns whether a command may enlarge the state.
    fn grows(&self, command: &[u8]) -> bool {
        match self.layout.route_command(self.version, command) {
            Destination::Store(command) => self.store.grows(command),
            Destination::Machine(command) => self.machine.grows(command),
        }
    }

    fn waits_for(&self, query: &[u8]) -> Option<Bytes> {
        match self.layout.route_query(self.version, query) {
            Destination::Store(query) => self.store.waits_for(query),
            Destination::Machine(query) => {
                let key_prefix = self.machine.waits_for(query)?;
                if self.machine_reports_changed_keys() {
                    Some(namespaced_machine_key(&key_prefix))
                } else {
                    Some(Bytes::from_static(ANY_MACHINE_KEY))
                }
            }
        }
    }

    fn changed_keys(&self, after: LogIndex) -> Option<Vec<Bytes>> {
        let mut keys = self.store.changed_keys(after)?;
        if self.last_machine_change_index > after {
            match self.machine.changed_keys(after) {
                Some(machine_keys) => keys.extend(machine_keys.iter().map(|key| namespaced_machine_key(key))),
                // The machine's history does not reach back to `after`.
                None if self.machine_reports_changed_keys() => return None,
                // The machine never reports keys, so wake all queries that wait for it.
                None => keys.push(Bytes::from_static(ANY_MACHINE_KEY)),
            }
        }
        Some(keys)
    }

    fn query_in(&self, context: &QueryContext, query: &[u8]) -> Bytes {
        match self.layout.route_query(self.version, query) {
            Destination::Store(query) => self.store.query_in(context, query),
            Destination::Machine(query) => self.machine.query_in(context, query),
        }
    }

    fn freeze_query(&self, context: &QueryContext, query: &[u8]) -> Option<Frozen> {
        match self.layout.route_query(self.version, query) {
            Destination::Store(_) => None,
            Destination::Machine(query) => self.machine.freeze_query(context, query),
        }
    }

    fn query(&self, query: &[u8]) -> Bytes {
        match self.layout.route_query(self.version, query) {
            Destination::Store(query) => self.store.query(query),
            Destination::Machine(query) => self.machine.query(query),
        }
    }

    fn query_again(&self, query: &[u8], unchanged_until: LogIndex) -> Bytes {
        match self.layout.route_query(self.version, query) {
            Destination::Store(query) => self.store.query_again(query, unchanged_until),
            Destination::Machine(query) => self.machine.query_again(query, unchanged_until),
        }
    }

    fn snapshot(&self) -> Bytes {
        self.freeze().write()
    }

    fn is_larger_than(&self, bytes_max: usize) -> Option<bool> {
        let store_bytes = self.store.snapshot_bytes_min();
        if store_bytes > bytes_max {
            return Some(true);
        }
        if !self.layout.has_machine(self.version) {
            return Some(false);
        }
        self.machine.is_larger_than(bytes_max - store_bytes)
    }

    fn freeze(&self) -> Frozen {
        if !self.layout.has_store(self.version) {
            return self.machine.freeze();
        }
        if !self.layout.has_machine(self.version) {
            return self.store.freeze();
        }
        let frozen_store = self.store.freeze();
        let frozen_machine = self.machine.freeze();
        Frozen::appending(move |buffer| {
            buffer.extend_from_slice(&COMBINED_FORMAT_PREFIX);
            // The length is known only after the store is written, so write a placeholder first.
            let length_offset = buffer.len();
            buffer.extend_from_slice(&[0; LENGTH_FIELD_BYTES]);
            let store_offset = buffer.len();
            frozen_store.append_to(buffer);
            let store_length = to_u64(buffer.len() - store_offset);
            buffer[length_offset..store_offset].copy_from_slice(&store_length.to_le_bytes());
            frozen_machine.append_to(buffer);
        })
    }

    fn restore(&mut self, snapshot: &[u8]) -> Result<(), RestoreError> {
        self.restore_as(FIRST_VERSION, snapshot)
    }

    fn restore_as(&mut self, version: u16, snapshot: &[u8]) -> Result<(), RestoreError> {
        let PartlyDecoded { store, machine_snapshot } = restore_store_part(self.layout, version, snapshot)?;
        if let Some(machine_snapshot) = machine_snapshot {
            self.machine.restore_as(version, machine_snapshot)?;
        }
        if let Some(store) = store {
            self.store = store;
        }
        self.version = version;
        self.last_machine_change_index = UNKNOWN_CHANGE_INDEX;
        Ok(())
    }

    fn decoder(&self) -> Option<Decoder> {
        let machine_decoder = self.machine.decoder()?;
        let layout = self.layout;
        Some(Decoder::new(move |version, snapshot| {
            let PartlyDecoded { store, machine_snapshot } = restore_store_part(layout, version, snapshot)?;
            let machine = match machine_snapshot {
                Some(machine_snapshot) => Some(machine_decoder.decode(version, machine_snapshot)?),
                None => None,
            };
            Ok(DecodedParts { version, store, machine })
        }))
    }

    fn verifier(&self) -> Option<Decoder> {
        let machine_verifier = self.machine.verifier()?;
        if !self.layout.has_machine(self.version) {
            return None;
        }
        let has_store = self.layout.has_store(self.version);
        Some(Decoder::new(move |version, snapshot| {
            let machine_snapshot = if has_store { split_combined(snapshot)?.machine } else { snapshot };
            machine_verifier.decode(version, machine_snapshot)
        }))
    }

    /// Swaps the state with a decoded snapshot. Returns `false`, and changes nothing, if the machine cannot do so.
    fn exchange(&mut self, decoded: &mut Decoded) -> bool {
        // `value` downcasts, and fails for the result of another decoder.
        let Some(DecodedParts { version, store, machine }) = decoded.value() else { return false };
        if let Some(machine) = machine {
            let is_exchanged = self.machine.exchange(machine);
            if !is_exchanged {
                return false;
            }
        }
        if let Some(store) = store {
            core::mem::swap(&mut self.store, store);
        }
        self.version = *version;
        self.last_machine_change_index = UNKNOWN_CHANGE_INDEX;
        true
    }
}

/// Like [`WithMap::new`], but without the bound on `S`, which `Default` lacks.
fn with_empty_store<S>(machine: S) -> WithMap<S> {
    WithMap {
        store: KeyValue::default(),
        machine,
        layout: Layout { store_since: FIRST_VERSION, machine_since: FIRST_VERSION },
        version: FIRST_VERSION,
        last_machine_change_index: LogIndex::default(),
    }
}

/// Prefixes a key of the machine, so that waiting queries do not confuse it with a key of the store.
fn namespaced_machine_key(key: &[u8]) -> Bytes {
    own_query(key)
}

/// A decoded snapshot. A part is `None` if `version` does not include it.
struct DecodedParts {
    version: u16,
    store: Option<KeyValue>,
    machine: Option<Decoded>,
}

/// A snapshot of which only the store is decoded. A part is `None` if the snapshot's version does not include it.
struct PartlyDecoded<'a> {
    store: Option<KeyValue>,
    machine_snapshot: Option<&'a [u8]>,
}

/// Splits a snapshot into its parts, and decodes that of the store.
fn restore_store_part(
    layout: Layout,
    version: u16,
    snapshot: &[u8],
) -> Result<PartlyDecoded<'_>, RestoreError> {
    if !layout.has_store(version) {
        return Ok(PartlyDecoded { store: None, machine_snapshot: Some(snapshot) });
    }
    let mut store = KeyValue::default();
    if !layout.has_machine(version) {
        store.restore(snapshot)?;
        return Ok(PartlyDecoded { store: Some(store), machine_snapshot: None });
    }
    let parts = split_combined(snapshot)?;
    store.restore(parts.store)?;
    Ok(PartlyDecoded { store: Some(store), machine_snapshot: Some(parts.machine) })
}

/// Returns whether a snapshot refers to a database on disk: it is that of a [`Stored`], alone or inside a [`WithMap`].
pub(crate) fn refers_to_database(snapshot: &[u8]) -> bool {
    match split_combined(snapshot) {
        Ok(parts) => Stored::is_snapshot(parts.machine),
        Err(_) => Stored::is_snapshot(snapshot),
    }
}

/// The snapshots of the store and of the machine within a combined snapshot.
struct EncodedParts<'a> {
    store: &'a [u8],
    machine: &'a [u8],
}

fn split_combined(snapshot: &[u8]) -> Result<EncodedParts<'_>, RestoreError> {
    let malformed = || RestoreError("it lacks the key-value store that `WithMap` expects".to_owned());
    let rest = snapshot.strip_prefix(&COMBINED_FORMAT_PREFIX).ok_or_else(malformed)?;
    let (length_field, rest) = rest.split_first_chunk::<LENGTH_FIELD_BYTES>().ok_or_else(malformed)?;
    let store_length = to_usize(u64::from_le_bytes(*length_field));
    let (store, machine) = rest.split_at_checked(store_length).ok_or_else(malformed)?;
    Ok(EncodedParts { store, machine })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::application::kv::own_command;
    use crate::application::kv::{Answer, Command};

    /// Joins all commands.
    #[derive(Clone, Debug, Default, PartialEq)]
    struct Journal(Vec<u8>);

    impl StateMachine for Journal {
        fn rules(&self) -> Rules {
            Rules::new("journal", 1..=2)
        }

        fn apply(&mut self, _index: LogIndex, command: &[u8]) -> Bytes {
            self.0.extend_from_slice(command);
            Bytes::copy_from_slice(&self.0)
        }

        fn query(&self, query: &[u8]) -> Bytes {
            [&self.0, query].concat().into()
        }

        fn session_ended(&mut self, _context: &Context, _session: LogIndex) {
            self.0.push(b'.');
        }

        fn waits_for(&self, _query: &[u8]) -> Option<Bytes> {
            Some("news".into())
        }

        fn snapshot(&self) -> Bytes {
            Bytes::copy_from_slice(&self.0)
        }

        fn restore(&mut self, snapshot: &[u8]) -> Result<(), RestoreError> {
            self.0 = snapshot.to_vec();
            Ok(())
        }
    }

    fn context(index: u64, version: u16) -> Context {
        let mut context = Context::new(LogIndex::new(index), 4);
        context.version = version;
        context
    }

    fn put(key: &str) -> Bytes {
        Command::Put { key: Bytes::copy_from_slice(key.as_bytes()), value: "v".into() }.encode()
    }

    fn value(answer: &[u8]) -> Option<Bytes> {
        match Answer::decode(answer) {
            Ok(Answer::Value(value)) => value,
            other => panic!("{other:?}"),
        }
    }

    #[test]
    fn state_decoded_on_another_thread_equals_a_restored_state() {
        let [mut both, mut copy] = [(); 2].map(|()| WithMap::new(KeyValue::default()));
        both.apply_in(&context(1, 1), &own_command(&put("own")));
        both.apply_in(&context(2, 1), &put("key"));
        let mut decoded = copy.decoder().unwrap().decode(1, &both.snapshot()).unwrap();
        assert!(copy.exchange(&mut decoded));
        assert_eq!((copy.machine(), copy.map()), (both.machine(), both.map()));
    }

    #[test]
    fn default_begins_at_the_first_version() {
        let default = WithMap::<Journal>::default().map_since(FIRST_VERSION);
        assert_eq!(default.snapshot(), WithMap::new(Journal::default()).snapshot());
    }

    #[test]
    fn size_is_the_sum_of_both_parts() {
        let mut both = WithMap::new(KeyValue::default());
        let command = put(&"k".repeat(100));
        both.apply_in(&context(1, 1), &own_command(&command));
        both.apply_in(&context(2, 1), &command);
        assert_eq!(both.is_larger_than(both.map().snapshot_bytes_min() + 1), Some(true));
        assert_eq!(both.is_larger_than(both.snapshot().len()), Some(false));
    }

    #[test]
    fn each_part_gets_its_own_commands_and_queries() {
        let mut both = WithMap::new(Journal::default());
        assert_eq!(both.apply_in(&context(1, 1), &own_command(b"a")), "a");
        both.apply_in(&context(2, 1), &put("key"));
        assert_eq!(both.query(&own_query(b"?")), "a?");
        assert_eq!(value(&both.query(b"key")), Some("v".into()));
        let mut copy = WithMap::new(Journal::default());
        copy.restore_as(FIRST_VERSION, &both.snapshot()).unwrap();
        assert_eq!((copy.machine(), copy.map()), (both.machine(), both.map()));
        assert!(copy.restore_as(FIRST_VERSION, b"else").is_err());
        assert_eq!(copy.machine(), both.machine(), "nothing has changed");
    }

    #[test]
    fn waiting_query_wakes_after_a_command_to_its_own_part() {
        let mut both = WithMap::new(Journal::default());
        let waits = both.waits_for(&own_query(b"")).unwrap();
        let begin = crate::application::kv::Transaction::new().encode();
        for (index, command) in [(1, own_command(b"a")), (2, begin), (3, put("key")), (4, own_command(b"b"))]
        {
            let mut context = context(index, 1);
            context.feature_level = crate::base::features::TRANSACTIONS;
            both.apply_in(&context, &command);
        }
        let wakes = |after| {
            let keys = both.changed_keys(LogIndex::new(after)).unwrap();
            keys.iter().any(|key| key.starts_with(&waits))
        };
        assert_eq!([wakes(2), wakes(3), wakes(4)], [true, true, false]);
    }

    #[test]
    fn key_value_store_can_be_added_in_a_later_version() {
        let mut alone = Journal::default();
        let mut both = WithMap::new(Journal::default()).map_since(2);
        assert_eq!(both.apply_in(&context(1, 1), &put("key")), alone.apply(LogIndex::new(1), &put("key")));
        assert_eq!(both.snapshot(), alone.snapshot(), "members with the earlier program can read it");
        both.raised(&context(2, 2));
        assert_eq!(both.apply_in(&context(3, 2), &put("key")), Answer::Stored.encode());
        let mut copy = WithMap::new(Journal::default()).map_since(2);
        copy.restore_as(2, &both.snapshot()).unwrap();
        assert_eq!(value(&copy.query(b"key")), Some("v".into()));
        copy.restore_as(FIRST_VERSION, &alone.snapshot()).unwrap();
        assert_eq!(copy.machine(), &alone);
    }

    #[test]
    fn user_state_machine_can_be_added_in_a_later_version() {
        let mut alone = KeyValue::default();
        let mut both = WithMap::new(Journal::default()).machine_since(2);
        for command in [put("key"), own_command(b"a")] {
            let context = context(1, 1);
            assert_eq!(both.apply_in(&context, &command), alone.apply_in(&context, &command));
        }
        assert_eq!(both.snapshot(), alone.snapshot());
        both.session_ended(&context(1, 1), LogIndex::new(1));
        assert_eq!(
            both.machine(),
            &Journal::default(),
            "a node that starts from the snapshot knows nothing of it"
        );
        both.raised(&context(2, 2));
        assert_eq!(both.apply_in(&context(3, 2), &own_command(b"a")), "a");
    }
}
