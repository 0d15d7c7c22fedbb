//! Runs the key-value store next to a user's state machine, so that locks, elections and watches work with it.

use core::time::Duration;

use bytes::{BufMut, Bytes};

use super::own::{OWN_COMMAND_PREFIX, OWN_QUERY_PREFIX, own_query, strip_own_command, strip_own_query};
use super::store::KeyValue;
use crate::application::access::Authorizer;
use crate::application::rules::FIRST_VERSION;
use crate::application::state_machine::{
    ApplyError, Context, Decoded, Decoder, Frozen, QueryContext, RestoreError, Rules, StateMachine, Stored,
};
use crate::base::id::LogIndex;
use crate::base::primitives::{to_u64, to_usize};

/// Prefix of a combined snapshot. No snapshot of the store alone begins with it.
const COMBINED_FORMAT_PREFIX: [u8; 2] = [0xff, OWN_COMMAND_PREFIX];
/// Size of the field after that prefix, which holds the length of the store's part.
const LENGTH_FIELD_BYTES: usize = 8;
/// Stands for the unknown index of the last change of a restored state machine. It is later than any index that a watch has seen.
const UNKNOWN_CHANGE_INDEX: LogIndex = LogIndex::new(u64::MAX);
/// An index that no history has compacted, so that `changed_keys` returns `None` for it only if it is not implemented.
const FAR_FUTURE_INDEX: LogIndex = LogIndex::new(u64::MAX / 2);

/// Runs the built-in key-value store next to your own state machine, on the same Raft log.
///
/// Keys, locks, elections, watches and the command line work as they do with [`KeyValue`] alone. Because there is only
/// one log, your commands are ordered with respect to lock operations.
///
/// Commands and queries go to the store unless they are wrapped with [`own_command`](super::own_command) or
/// [`own_query`]. A
/// [typed client](crate::Client::typed) wraps them automatically. The name and the versions are those of your state
/// machine.
///
/// The wrapper changes the snapshot format. To introduce it in an existing cluster, use
/// [`map_since`](WithMap::map_since) or [`machine_since`](WithMap::machine_since).
#[derive(Clone, Debug, Default)]
pub struct WithMap<S> {
    store: KeyValue,
    machine: S,
    /// First version that includes the store.
    map_since: u16,
    /// First version that includes the user's state machine.
    machine_since: u16,
    /// The active version.
    version: u16,
    /// Index of the last call that may have changed the user's state machine.
    last_machine_change_index: LogIndex,
}

/// The first version that has each of the two parts.
#[derive(Clone, Copy)]
struct FirstVersions {
    store: u16,
    machine: u16,
}

/// Part that a command or a query is for.
enum Destination<'a> {
    Store(&'a [u8]),
    Machine(&'a [u8]),
}

impl<'a> Destination<'a> {
    /// Routes a command or a query. If `bytes` have the prefix of the user's state machine, `machine_payload` is the rest.
    fn of(
        first_versions: FirstVersions,
        version: u16,
        bytes: &'a [u8],
        machine_payload: Option<&'a [u8]>,
    ) -> Destination<'a> {
        if version < first_versions.store {
            return Destination::Machine(bytes);
        }
        match machine_payload {
            Some(machine_payload) if version >= first_versions.machine => {
                Destination::Machine(machine_payload)
            }
            Some(_) | None => Destination::Store(bytes),
        }
    }
}

impl<S: StateMachine> WithMap<S> {
    /// Combines `machine` with an empty key-value store.
    #[must_use]
    pub fn new(machine: S) -> WithMap<S> {
        WithMap {
            store: KeyValue::default(),
            machine,
            map_since: FIRST_VERSION,
            machine_since: FIRST_VERSION,
            version: FIRST_VERSION,
            last_machine_change_index: LogIndex::default(),
        }
    }

    /// Enables the store only from `version` on, for a cluster that has run your state machine alone.
    ///
    /// While an earlier [version](Rules) is active, all commands and queries go to your state machine, and snapshots
    /// keep its format.
    #[must_use]
    pub fn map_since(mut self, version: u16) -> WithMap<S> {
        self.map_since = version;
        self
    }

    /// Enables your state machine only from `version` on, for a cluster that has run the key-value store alone.
    ///
    /// Your state machine must declare [`KeyValue::NAME`] as its previous name, with [`Rules::formerly`].
    #[must_use]
    pub fn machine_since(mut self, version: u16) -> WithMap<S> {
        self.machine_since = version;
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

    fn first_versions(&self) -> FirstVersions {
        FirstVersions { store: self.map_since, machine: self.machine_since }
    }

    fn has_store(&self, version: u16) -> bool {
        version >= self.map_since
    }

    fn has_machine(&self, version: u16) -> bool {
        version >= self.machine_since
    }

    /// Returns whether the user's state machine can tell which keys have changed.
    fn machine_reports_changed_keys(&self) -> bool {
        self.machine.changed_keys(FAR_FUTURE_INDEX).is_some()
    }

    fn route<'a>(&self, version: u16, bytes: &'a [u8], machine_payload: Option<&'a [u8]>) -> Destination<'a> {
        Destination::of(self.first_versions(), version, bytes, machine_payload)
    }

    fn route_query<'a>(&self, query: &'a [u8]) -> Destination<'a> {
        self.route(self.version, query, strip_own_query(query))
    }

    /// Calls only the parts that the active version includes. The other one is not in snapshots, so it must not change.
    fn for_active_parts(
        &mut self,
        context: &Context,
        call_store: impl FnOnce(&mut KeyValue),
        call_machine: impl FnOnce(&mut S),
    ) {
        if self.has_store(context.version) {
            call_store(&mut self.store);
        }
        if self.has_machine(context.version) {
            call_machine(&mut self.machine);
        }
    }

    fn has_both_parts(&self, version: u16) -> bool {
        self.has_store(version) && self.has_machine(version)
    }
}

impl<S: StateMachine> StateMachine for WithMap<S> {
    fn rules(&self) -> Rules {
        self.machine.rules()
    }

    fn raised(&mut self, context: &Context) {
        self.version = context.version;
        self.last_machine_change_index = context.index;
        self.for_active_parts(context, |part| part.raised(context), |part| part.raised(context));
    }

    fn apply(&mut self, index: LogIndex, command: &[u8]) -> Bytes {
        self.apply_in(&Context::from_index(index), command)
    }

    fn apply_in(&mut self, context: &Context, command: &[u8]) -> Bytes {
        match self.route(context.version, command, strip_own_command(command)) {
            Destination::Store(command) => self.store.apply_in(context, command),
            Destination::Machine(command) => {
                self.last_machine_change_index = context.index;
                self.machine.apply_in(context, command)
            }
        }
    }

    fn try_apply(&mut self, context: &Context, command: &[u8]) -> Result<Bytes, ApplyError> {
        match self.route(context.version, command, strip_own_command(command)) {
            Destination::Store(command) => self.store.try_apply(context, command),
            Destination::Machine(command) => {
                self.last_machine_change_index = context.index;
                self.machine.try_apply(context, command)
            }
        }
    }

    fn authorizer(&self) -> Authorizer {
        let first_versions = self.first_versions();
        let store_authorizer = self.store.authorizer();
        let machine_authorizer = self.machine.authorizer();
        let store_for_queries = store_authorizer.clone();
        let machine_for_queries = machine_authorizer.clone();
        Authorizer::new(
            move |permissions, bytes| match Destination::of(
                first_versions,
                permissions.version,
                bytes,
                strip_own_command(bytes),
            ) {
                Destination::Store(command) => store_authorizer.command(permissions, command),
                Destination::Machine(command) => machine_authorizer.command(permissions, command),
            },
            move |permissions, bytes| match Destination::of(
                first_versions,
                permissions.version,
                bytes,
                strip_own_query(bytes),
            ) {
                Destination::Store(query) => store_for_queries.query(permissions, query),
                Destination::Machine(query) => machine_for_queries.query(permissions, query),
            },
        )
    }

    fn next_deadline(&self) -> Option<Duration> {
        if self.has_machine(self.version) { self.machine.next_deadline() } else { None }
    }

    fn deadline_reached(&mut self, context: &Context) {
        self.last_machine_change_index = context.index;
        self.for_active_parts(context, |_| {}, |part| part.deadline_reached(context));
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
            |part| part.session_ended(context, session),
            |part| part.session_ended(context, session),
        );
    }

    fn recovered(&mut self, context: &Context) {
        self.for_active_parts(context, |part| part.recovered(context), |part| part.recovered(context));
    }

    fn grows(&self, command: &[u8]) -> bool {
        match self.route(self.version, command, strip_own_command(command)) {
            Destination::Store(command) => self.store.grows(command),
            Destination::Machine(command) => self.machine.grows(command),
        }
    }

    fn waits_for(&self, query: &[u8]) -> Option<Bytes> {
        match self.route_query(query) {
            Destination::Store(query) => self.store.waits_for(query),
            Destination::Machine(query) => {
                let prefix = self.machine.waits_for(query)?;
                if self.machine_reports_changed_keys() {
                    Some(own_query(&prefix))
                } else {
                    // `changed_keys` reports the bare prefix for every change of such a state machine.
                    Some(own_query(&[]))
                }
            }
        }
    }

    fn changed_keys(&self, after: LogIndex) -> Option<Vec<Bytes>> {
        let mut keys = self.store.changed_keys(after)?;
        if self.last_machine_change_index > after {
            match self.machine.changed_keys(after) {
                Some(machine_keys) => keys.extend(machine_keys.iter().map(|key| own_query(key))),
                // The history of the user's state machine does not reach back to `after`.
                None if self.machine_reports_changed_keys() => return None,
                // The state machine reports no keys, so all of its waiting queries wait for the bare prefix.
                None => keys.push(Bytes::from_static(OWN_QUERY_PREFIX)),
            }
        }
        Some(keys)
    }

    fn query_in(&self, context: &QueryContext, query: &[u8]) -> Bytes {
        match self.route_query(query) {
            Destination::Store(query) => self.store.query_in(context, query),
            Destination::Machine(query) => self.machine.query_in(context, query),
        }
    }

    fn freeze_query(&self, context: &QueryContext, query: &[u8]) -> Option<Frozen> {
        match self.route_query(query) {
            Destination::Store(_) => None,
            Destination::Machine(query) => self.machine.freeze_query(context, query),
        }
    }

    fn query(&self, query: &[u8]) -> Bytes {
        match self.route_query(query) {
            Destination::Store(query) => self.store.query(query),
            Destination::Machine(query) => self.machine.query(query),
        }
    }

    fn query_again(&self, query: &[u8], seen: LogIndex) -> Bytes {
        match self.route_query(query) {
            Destination::Store(query) => self.store.query_again(query, seen),
            Destination::Machine(query) => self.machine.query_again(query, seen),
        }
    }

    fn snapshot(&self) -> Bytes {
        self.freeze().write()
    }

    fn is_larger_than(&self, bytes_max: usize) -> Option<bool> {
        let Some(machine_bytes_max) = bytes_max.checked_sub(self.store.snapshot_bytes_min()) else {
            // The store alone is larger.
            return Some(true);
        };
        if self.has_machine(self.version) {
            self.machine.is_larger_than(machine_bytes_max)
        } else {
            Some(false)
        }
    }

    fn freeze(&self) -> Frozen {
        if !self.has_both_parts(self.version) {
            return if self.has_store(self.version) { self.store.freeze() } else { self.machine.freeze() };
        }
        let store = self.store.freeze();
        let machine = self.machine.freeze();
        Frozen::appending(move |buffer| {
            buffer.extend_from_slice(&COMBINED_FORMAT_PREFIX);
            let length_offset = buffer.len();
            buffer.put_bytes(0, LENGTH_FIELD_BYTES);
            store.append_to(buffer);
            let store_length = to_u64(buffer.len() - length_offset - LENGTH_FIELD_BYTES);
            buffer[length_offset..length_offset + LENGTH_FIELD_BYTES]
                .copy_from_slice(&store_length.to_le_bytes());
            machine.append_to(buffer);
        })
    }

    fn restore(&mut self, snapshot: &[u8]) -> Result<(), RestoreError> {
        self.restore_as(FIRST_VERSION, snapshot)
    }

    fn restore_as(&mut self, version: u16, snapshot: &[u8]) -> Result<(), RestoreError> {
        let (store, machine) = split_snapshot(snapshot, self.has_store(version), self.has_machine(version))?;
        if let Some(machine) = machine {
            self.machine.restore_as(version, machine)?;
        }
        if let Some(store) = store {
            self.store = store;
        }
        self.version = version;
        self.last_machine_change_index = UNKNOWN_CHANGE_INDEX;
        Ok(())
    }

    fn decoder(&self) -> Option<Decoder> {
        let decoder = self.machine.decoder()?;
        let map_since = self.map_since;
        let machine_since = self.machine_since;
        Some(Decoder::new(move |version, snapshot| {
            let (store, machine) = split_snapshot(snapshot, version >= map_since, version >= machine_since)?;
            let machine = match machine {
                Some(machine) => Some(decoder.decode(version, machine)?),
                None => None,
            };
            Ok(DecodedParts { version, store, machine })
        }))
    }

    fn verifier(&self) -> Option<Decoder> {
        let verifier = self.machine.verifier()?;
        if !self.has_machine(self.version) {
            return None;
        }
        let has_store = self.has_store(self.version);
        Some(Decoder::new(move |version, snapshot| {
            let machine = if has_store { split_combined(snapshot)?.machine } else { snapshot };
            verifier.decode(version, machine)
        }))
    }

    fn exchange(&mut self, decoded: &mut Decoded) -> bool {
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

/// The parts that exist in the version of a snapshot.
struct DecodedParts {
    version: u16,
    store: Option<KeyValue>,
    machine: Option<Decoded>,
}

/// Splits a snapshot into the decoded store and the bytes of the user's state machine. A part that it lacks is `None`.
fn split_snapshot(
    snapshot: &[u8],
    has_store: bool,
    has_machine: bool,
) -> Result<(Option<KeyValue>, Option<&[u8]>), RestoreError> {
    if !has_store {
        return Ok((None, Some(snapshot)));
    }
    let (store, machine) = if has_machine {
        let parts = split_combined(snapshot)?;
        (parts.store, Some(parts.machine))
    } else {
        (snapshot, None)
    };
    let mut restored_store = KeyValue::default();
    restored_store.restore(store)?;
    Ok((Some(restored_store), machine))
}

/// Returns whether a snapshot refers to a state on disk, of a [`Stored`] alone or inside a [`WithMap`].
pub(crate) fn refers_to_database(snapshot: &[u8]) -> bool {
    Stored::is_snapshot(split_combined(snapshot).map_or(snapshot, |parts| parts.machine))
}

/// The bytes of the store and those of the user's state machine in a combined snapshot.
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
