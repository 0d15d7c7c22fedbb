//! The cluster's own replicated state: cluster time, sessions, member addresses and partition metadata.
//!
//! Every node has one [`ClusterState`] and applies committed entries to it in log order, as it does with the user's
//! state machine. A snapshot contains the cluster state, followed by the state of the state machine:
//!
//! ```text
//!   length (8 bytes) │ [active version] │ sessions, directory, metadata │ [optional parts] │ state machine
//! ```
//!
//! The active [name and version](crate::state_machine::RulesInForce) of the state machine, called its *rules* in the code, are
//! present once the log has recorded them. The highest bit of the length indicates that. Each optional part is present if
//! it, or a later one, is in use:
//!
//! 1. The join tokens.
//! 2. From feature level 5 on: the ID of the cluster, the access policy and the owners of sessions.
//! 3. From level 6 on: the rest of the [lineage](crate::node::Lineage), and the sessions that are ended or claimed.
//! 4. From level 7 on: the later generations that have run at the same time as this one.
//! 5. The number of virtual nodes on the hash ring, unless it is the default.

mod dry_run;
mod effect;
mod version;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

pub(crate) use self::dry_run::DryRun;
pub(crate) use self::effect::Effect;
use self::effect::{context_of_call, context_without_session};
use self::version::{activate_version, version_of};
use crate::application::access::Policy;
use crate::application::state_machine::{Context, Frozen, RestoreError, RulesInForce, StateMachine};
use crate::base::codec;
use crate::base::features::{CONFIGURABLE_RING_SIZE, LEASES, SUSPENDED_IN_DIRECTORY};
use crate::base::id::{ClusterId, LogIndex, NodeId, PeerName};
use crate::base::primitives::{to_u64, to_usize};
use crate::cluster_state::directory::Directory;
use crate::cluster_state::enrollment::Enrollment;
use crate::cluster_state::lineage::{
    Coexistence, ForcedRecovery, GenerationInfo, Lineage, RecoveryOptions, highest_node_id_of_lost_log,
};
use crate::cluster_state::session::{
    Applied, Call, ClusterTime, ControlEntry, Owners, Sessions, callback_for_commands,
    time_of_directory_or_metadata_entry,
};
use crate::partition::metadata::{Command, Copies, Metadata, Refusal, ShallowMetadata};
use crate::raft::{Change, Entry, Position, Step};

/// Size of the length field at the start of a snapshot, in bytes.
const LENGTH_BYTES: usize = 8;
/// Bit of the length field that is set if the snapshot contains the active version.
const HAS_RULES_BIT: u64 = 1 << 63;

/// Renamed to [`ClusterState`].
#[deprecated(note = "renamed to `ClusterState`")]
pub type Ledger = ClusterState;

/// The replicated state that a node maintains in addition to the user's state machine.
#[derive(Clone, Debug, Default, Deserialize, Eq, PartialEq, Serialize)]
pub struct ClusterState {
    sessions: Sessions,
    /// Addresses of the members.
    directory: Directory,
    /// Topics, partitions, and the nodes that store them.
    metadata: Metadata,
    /// Active name and version of the state machine, once the log has recorded them.
    rules: Option<RulesInForce>,
    /// Join tokens, and the joins that they have admitted.
    enrollment: Enrollment,
    /// ID of the cluster. `None` until the log has recorded one.
    id: Option<ClusterId>,
    /// Access restrictions and revocations.
    policy: Policy,
    /// The current generation (recovery epoch) and how it began, from feature level 6 on.
    #[serde(rename = "descent")]
    generation_info: Option<GenerationInfo>,
    /// Later generations that have run at the same time as this one (split brain).
    coexistence: Coexistence,
    /// Number of virtual nodes on the hash ring, unless it is the default.
    virtual_nodes: Option<u32>,
}

impl ClusterState {
    /// Returns the latest cluster time in the log.
    #[must_use]
    pub fn time(&self) -> ClusterTime {
        self.sessions.time()
    }

    /// Returns the number of open sessions.
    #[must_use]
    pub fn sessions(&self) -> usize {
        self.sessions.count()
    }

    /// Returns the directory with the addresses of the members.
    #[must_use]
    pub fn directory(&self) -> &Directory {
        &self.directory
    }

    /// Returns the metadata: topics, partitions, and the nodes that store them.
    #[must_use]
    pub fn metadata(&self) -> &Metadata {
        &self.metadata
    }

    /// Returns the active name and version of the state machine, or `None` if the log has not recorded them yet.
    #[must_use]
    pub fn rules(&self) -> Option<&RulesInForce> {
        self.rules.as_ref()
    }

    /// Returns the ID of the cluster, or `None` if it has none yet.
    #[must_use]
    pub fn id(&self) -> Option<ClusterId> {
        self.id
    }

    /// Returns the lineage of the cluster, or `None` below feature level 6.
    #[must_use]
    pub fn lineage(&self) -> Option<Lineage> {
        Some(Lineage::new(self.id?, self.generation_info.as_ref()?.generation))
    }

    pub(crate) fn generation_info(&self) -> Option<&GenerationInfo> {
        self.generation_info.as_ref()
    }

    /// Returns the record of the last forced recovery or restore, if there was one.
    pub(crate) fn forced_recovery(&self) -> Option<&ForcedRecovery> {
        self.generation_info.as_ref()?.forced_recovery.as_ref()
    }

    pub(crate) fn coexistence(&self) -> &Coexistence {
        &self.coexistence
    }

    /// Returns the number of virtual nodes on the hash ring, or `None` if the cluster was bootstrapped with the default.
    pub(crate) fn virtual_nodes(&self) -> Option<u32> {
        self.virtual_nodes
    }

    /// Returns the restrictions and revocations.
    #[must_use]
    pub fn policy(&self) -> &Policy {
        &self.policy
    }

    pub(crate) fn session_table(&self) -> &Sessions {
        &self.sessions
    }

    pub(crate) fn enrollment(&self) -> &Enrollment {
        &self.enrollment
    }

    /// Returns the active version of the state machine.
    pub(crate) fn active_version(&self) -> u16 {
        version_of(self.rules.as_ref())
    }

    /// Encodes the metadata.
    #[must_use]
    pub fn metadata_snapshot(&self) -> Bytes {
        Bytes::from(codec::encode(&self.metadata))
    }

    /// Applies the log entry at `position`, and calls `execute` if it has a new command for the state machine.
    pub fn apply(
        &mut self,
        position: Position,
        entry: &[u8],
        execute: impl FnOnce(&[u8]) -> Bytes,
    ) -> Applied {
        self.apply_with_callback(position, entry, callback_for_commands(execute))
    }

    /// Applies the log entry at `position` to both the cluster state and the state machine.
    ///
    /// # Panics
    ///
    /// Panics if the state machine panics, or returns an [`ApplyError`](crate::state_machine::ApplyError).
    pub fn apply_to(
        &mut self,
        position: Position,
        entry: &[u8],
        state_machine: &mut impl StateMachine,
    ) -> Applied {
        self.apply_to_dyn(position, entry, state_machine)
    }

    pub(crate) fn apply_to_dyn(
        &mut self,
        position: Position,
        entry: &[u8],
        state_machine: &mut dyn StateMachine,
    ) -> Applied {
        let version_before = self.active_version();
        self.apply_with_callback(position, entry, |context, call| {
            let Some(effect) = Effect::of_call(&context, call, version_before) else { return Bytes::new() };
            effect.perform(&context, state_machine).unwrap_or_else(|error| panic!("{error}"))
        })
    }

    /// Returns whether an entry certainly has no effect on the state machine: it has no command for it, and expires no session.
    pub(crate) fn bypasses_state_machine(&self, entry: &Entry) -> bool {
        let Some(entry_bytes) = entry.command() else { return true };
        let Some(entry_time) = time_of_directory_or_metadata_entry(entry_bytes) else { return false };
        let time_after_entry = entry_time.max(self.time());
        self.next_session_expiry().is_none_or(|expires_at| expires_at > time_after_entry)
    }

    /// Applies the entry at `position`, and passes each resulting call of the state machine to `on_call`.
    pub(crate) fn apply_with_callback(
        &mut self,
        position: Position,
        entry: &[u8],
        mut on_call: impl FnMut(Context, Call<'_>) -> Bytes,
    ) -> Applied {
        let metadata = &mut self.metadata;
        let directory = &self.directory;
        let rules = &mut self.rules;
        let feature_level = metadata.feature_level();
        let apply_metadata = |command: &Command| match unsupported_level_refusal(command, metadata, directory)
        {
            Some(refusal) => (Err(refusal), Vec::new()),
            None => metadata.replay(position.index, command),
        };
        let mut replication_factor_change = None;
        let handle_call = |time: ClusterTime, call: Call<'_>| {
            let is_duplicate_activation = !activate_version(rules, call);
            if is_duplicate_activation {
                return Bytes::new();
            }
            if let Call::Control(control) = call {
                match control {
                    ControlEntry::Enroll(change) => self.enrollment.apply(time.elapsed(), change),
                    ControlEntry::Identify(id) => {
                        self.id.get_or_insert(*id);
                    }
                    ControlEntry::BeginLineage(id) => {
                        self.id.get_or_insert(*id);
                        self.generation_info
                            .get_or_insert_with(|| GenerationInfo::starting_at(position.index));
                    }
                    // These members ran at the same time as a later generation (split brain).
                    ControlEntry::Coexisted(generation, members) => {
                        self.coexistence.record(*generation, members.iter().copied());
                    }
                    ControlEntry::SizeRing(virtual_nodes) => {
                        let is_ring_size_final = feature_level >= CONFIGURABLE_RING_SIZE;
                        if !is_ring_size_final {
                            self.virtual_nodes.get_or_insert(*virtual_nodes);
                        }
                    }
                    ControlEntry::Access(change) => self.policy.apply(change),
                    // This change is deferred, because `apply_metadata` borrows the metadata until the entry is applied.
                    ControlEntry::SetFactor(change) => replication_factor_change = Some(*change),
                    // These need no further change of the cluster state.
                    ControlEntry::InForce(_)
                    | ControlEntry::Mark { .. }
                    | ControlEntry::Compare { .. }
                    | ControlEntry::Timer
                    | ControlEntry::Audit
                    | ControlEntry::EndSessions(_)
                    | ControlEntry::Reserved3(_)
                    | ControlEntry::Reserved7(_)
                    | ControlEntry::Reserved8(_)
                    | ControlEntry::Reserved11(_) => {}
                }
            }
            on_call(
                context_of_call(call, position.index, feature_level, version_of(rules.as_ref()), time),
                call,
            )
        };
        let applied =
            self.sessions.apply_with_callback(feature_level, position, entry, handle_call, apply_metadata);
        if let Some(change) = replication_factor_change {
            self.metadata.apply_factor_change(change);
        }
        // A listing is the record of a member in the directory.
        if let Applied::Listed(node, listing) = &applied {
            self.directory.list(*node, listing.clone());
        }
        applied
    }

    /// Returns the time at which the next session expires, for which the leader must append an entry. `None` below feature level
    /// [`LEASES`], where the state machine does not learn of expiries.
    pub(crate) fn next_session_expiry(&self) -> Option<ClusterTime> {
        let expires_at = self.sessions.next_expiry()?;
        if self.metadata.feature_level() < LEASES {
            return None;
        }
        Some(expires_at)
    }

    /// Applies a membership change by deleting the removed members from the directory.
    ///
    /// Below feature level 6, it also deletes the suspended ones.
    pub fn apply_change(&mut self, change: &Change) {
        let Change::Steps(steps) = change else { return };
        for node in change.leavers() {
            let stays_listed = self.lists_suspended_members() && steps.contains(&Step::Suspend(node));
            if !stays_listed {
                self.directory.forget(node);
            }
        }
    }

    /// Returns whether a member stays in the directory when it is suspended.
    pub(crate) fn lists_suspended_members(&self) -> bool {
        self.metadata.feature_level() >= SUSPENDED_IN_DIRECTORY
    }

    /// Begins the next generation in a forced recovery from the node `survivor`, whose log continues at `resume_index`.
    /// [`Self::finish_forced_recovery`] must follow.
    pub(crate) fn begin_generation(
        &mut self,
        resume_index: LogIndex,
        survivor: NodeId,
        options: &RecoveryOptions,
        nonce: u32,
    ) {
        // The operator can make the copy an independent cluster. It gets a new ID, unless its feature level is too low for one.
        let becomes_independent = options.new_id.is_some();
        if becomes_independent && self.id.is_some() {
            self.id = options.new_id;
        }
        let Some(previous_info) = self.generation_info.take() else { return };
        let generation = previous_info.next_generation(resume_index, options, nonce);
        let has_used_join_tokens = self.enrollment != Enrollment::default();
        let had_assigned_ids_before_last_recovery = previous_info
            .forced_recovery
            .as_ref()
            .is_some_and(|forced_recovery| forced_recovery.last_assigned.is_some());
        // A cluster that assigns node IDs must not reuse any that its lost log may have assigned.
        let highest_assigned_id = if has_used_join_tokens || had_assigned_ids_before_last_recovery {
            let highest_enrolled_id = self.enrollment.last;
            [highest_node_id_of_lost_log(resume_index), highest_enrolled_id].into_iter().flatten().max()
        } else {
            None
        };
        let members = self.directory.iter().filter(|(node, _)| options.members.contains(node));
        let former_members = members.map(|(node, listing)| (node, listing.address.clone())).collect();
        let mut forced_recovery = ForcedRecovery::new(
            previous_info.forced_recovery,
            survivor,
            self.time(),
            former_members,
            highest_assigned_id,
        );
        if becomes_independent {
            // An independent cluster does not look for the members of the one that it was copied from.
            forced_recovery.former_members.clear();
        }
        self.generation_info = Some(GenerationInfo {
            generation,
            origin: options.origin,
            forced_recovery: Some(forced_recovery),
        });
        self.coexistence = Coexistence::default();
    }

    /// Removes all members except `survivor`, whose address is `address`, after a forced recovery. The log continues at
    /// `resume_index`.
    ///
    /// Acknowledged commands may have been lost, so all sessions end. Otherwise a client could rely on a lock that is
    /// missing from the log.
    pub(crate) fn finish_forced_recovery(
        &mut self,
        resume_index: LogIndex,
        survivor: NodeId,
        address: &PeerName,
        state_machine: &mut dyn StateMachine,
    ) {
        self.enrollment.discard_tokens_and_admissions();
        self.directory.keep_only(survivor);
        self.metadata.keep_only_survivor(resume_index, survivor, address);
        let feature_level = self.metadata.feature_level();
        let active_version = self.active_version();
        let on_session_end = &mut |time: ClusterTime, call: Call<'_>| {
            if let Call::SessionEnded(session) = call {
                state_machine.session_ended(
                    &context_without_session(resume_index, feature_level, active_version, time),
                    session,
                );
            }
            Bytes::new()
        };
        self.sessions.end_all(feature_level, on_session_end);
        state_machine.recovered(&context_without_session(
            resume_index,
            feature_level,
            active_version,
            self.time(),
        ));
    }

    /// Advances the cluster time to at least `time`. [`Self::finish_forced_recovery`] must follow.
    pub(crate) fn advance_time_to(&mut self, time: ClusterTime) {
        self.sessions.advance_to(time);
    }

    /// Assigns all partitions to the restored node, which has copies of them. [`Self::finish_forced_recovery`] must follow.
    pub(crate) fn adopt_copies(&mut self, copies: &Copies) {
        self.metadata.adopt_restored_replicas(copies);
    }

    /// Encodes the cluster state, followed by the state of the state machine.
    #[must_use]
    pub fn snapshot(&self, machine_state: &[u8]) -> Bytes {
        let optional_parts = OptionalParts {
            enrollment: &self.enrollment,
            id: self.id,
            policy: &self.policy,
            generation_info: self.generation_info.as_ref(),
            coexistence: &self.coexistence,
            virtual_nodes: self.virtual_nodes,
        };
        let append_machine_state = |bytes: &mut Vec<u8>| bytes.extend_from_slice(machine_state);
        encode_snapshot(
            self.rules.as_ref(),
            &self.sessions,
            &self.directory,
            &self.metadata,
            optional_parts,
            append_machine_state,
        )
    }

    /// Captures the current state, and returns a function that later encodes it as [`ClusterState::snapshot`] does.
    /// Capturing is cheap, because the large parts are shared.
    pub(crate) fn deferred_snapshot(&self) -> impl FnOnce(Frozen) -> Bytes + Send + 'static + use<> {
        let sessions = self.sessions.clone();
        let directory = self.directory.clone();
        let rules = self.rules.clone();
        let metadata = self.metadata.shallow_copy();
        let enrollment = self.enrollment.clone();
        let id = self.id;
        let policy = self.policy.clone();
        let generation_info = self.generation_info.clone();
        let coexistence = self.coexistence.clone();
        let virtual_nodes = self.virtual_nodes;
        move |machine_state| {
            let metadata = metadata.into_serializable();
            let optional_parts = OptionalParts {
                enrollment: &enrollment,
                id,
                policy: &policy,
                generation_info: generation_info.as_ref(),
                coexistence: &coexistence,
                virtual_nodes,
            };
            encode_snapshot(rules.as_ref(), &sessions, &directory, &metadata, optional_parts, |bytes| {
                machine_state.append_to(bytes)
            })
        }
    }

    /// Decodes a [`snapshot`](ClusterState::snapshot) into the cluster state and the bytes of the state machine.
    ///
    /// # Errors
    ///
    /// Returns [`RestoreError`] if the snapshot is truncated or cannot be decoded.
    pub fn restore(snapshot: &[u8]) -> Result<(ClusterState, &[u8]), RestoreError> {
        let SnapshotParts { rules, cluster_state_bytes, machine_state } = split_snapshot(snapshot)?;
        let ((session_table, directory, metadata), decoded_bytes) =
            codec::decode_state_prefix(cluster_state_bytes).map_err(to_restore_error)?;
        let mut rest = &cluster_state_bytes[decoded_bytes..];
        // The optional parts follow in the order that the module documentation gives.
        let enrollment = decode_optional(&mut rest, codec::decode_prefix)?;
        let (id, policy, owners) = decode_optional(&mut rest, codec::decode_state_prefix)?;
        let (generation_info, owner_exceptions) = decode_optional(&mut rest, codec::decode_state_prefix)?;
        let coexistence = decode_optional(&mut rest, codec::decode_state_prefix)?;
        let virtual_nodes =
            if rest.is_empty() { None } else { Some(codec::decode_state(rest).map_err(to_restore_error)?) };
        let mut sessions = Sessions::from_snapshot_parts(session_table);
        sessions.owners = Owners::restore(owners, owner_exceptions);
        let restored = ClusterState {
            sessions,
            directory,
            metadata,
            rules,
            enrollment,
            id,
            policy,
            generation_info,
            coexistence,
            virtual_nodes,
        };
        Ok((restored, machine_state))
    }

    /// Returns the state of the state machine in a snapshot, without decoding the rest.
    pub(crate) fn machine_state_in(snapshot: &[u8]) -> Result<&[u8], RestoreError> {
        split_snapshot(snapshot).map(|parts| parts.machine_state)
    }

    /// Returns the name and version that were active when a snapshot was taken, without decoding the rest.
    pub(crate) fn active_rules_in(snapshot: &[u8]) -> Result<Option<RulesInForce>, RestoreError> {
        split_snapshot(snapshot).map(|parts| parts.rules)
    }

    /// Returns a cheap copy of the sessions and the active version, to which entries can be applied without changing this state.
    pub(crate) fn dry_run(&self) -> DryRun {
        let sessions = self.sessions.clone();
        let rules = self.rules.clone();
        DryRun { sessions, rules, feature_level: self.metadata.feature_level() }
    }
}

struct SnapshotParts<'a> {
    /// Active name and version of the state machine.
    rules: Option<RulesInForce>,
    cluster_state_bytes: &'a [u8],
    machine_state: &'a [u8],
}

fn split_snapshot(snapshot: &[u8]) -> Result<SnapshotParts<'_>, RestoreError> {
    let truncated = || RestoreError("it is truncated within the cluster state".to_owned());
    let (header, rest) = snapshot.split_first_chunk::<LENGTH_BYTES>().ok_or_else(truncated)?;
    let length_field = u64::from_le_bytes(*header);
    let has_rules = length_field & HAS_RULES_BIT != 0;
    let length = to_usize(length_field & !HAS_RULES_BIT);
    let (encoded, machine_state) = rest.split_at_checked(length).ok_or_else(truncated)?;
    if !has_rules {
        return Ok(SnapshotParts { rules: None, cluster_state_bytes: encoded, machine_state });
    }
    let (rules, rules_length) = codec::decode_prefix(encoded).map_err(to_restore_error)?;
    Ok(SnapshotParts { rules: Some(rules), cluster_state_bytes: &encoded[rules_length..], machine_state })
}

/// Decodes the next part of the cluster state, and advances `rest` past it. An absent part has its default value.
fn decode_optional<'a, T: Default>(
    rest: &mut &'a [u8],
    decode: impl FnOnce(&'a [u8]) -> Result<(T, usize), codec::CodecError>,
) -> Result<T, RestoreError> {
    if rest.is_empty() {
        return Ok(T::default());
    }
    let (part, decoded_bytes) = decode(rest).map_err(to_restore_error)?;
    *rest = &rest[decoded_bytes..];
    Ok(part)
}

fn to_restore_error(error: codec::CodecError) -> RestoreError {
    RestoreError(error.to_string())
}

/// Encodes a copy of the metadata, as [`ClusterState::metadata_snapshot`] does.
pub(crate) fn encode_metadata(metadata: ShallowMetadata) -> Bytes {
    Bytes::from(codec::encode(&metadata.into_serializable()))
}

/// The parts of the cluster state that a snapshot has only if they, or later ones, are in use.
#[derive(Clone, Copy)]
struct OptionalParts<'a> {
    enrollment: &'a Enrollment,
    id: Option<ClusterId>,
    policy: &'a Policy,
    generation_info: Option<&'a GenerationInfo>,
    coexistence: &'a Coexistence,
    virtual_nodes: Option<u32>,
}

fn encode_snapshot(
    rules: Option<&RulesInForce>,
    sessions: &Sessions,
    directory: &Directory,
    metadata: &impl Serialize,
    optional_parts: OptionalParts<'_>,
    append_machine_state: impl FnOnce(&mut Vec<u8>),
) -> Bytes {
    let OptionalParts { enrollment, id, policy, generation_info, coexistence, virtual_nodes } =
        optional_parts;
    let mut bytes = vec![0; LENGTH_BYTES];
    if let Some(rules) = rules {
        codec::encode_into(rules, &mut bytes);
    }
    codec::encode_into(&(sessions.snapshot_parts(), directory, metadata), &mut bytes);
    let (owners, owner_exceptions) = sessions.owners.snapshot_parts();
    // Parts are identified by their order, so a part must also be written if a later one is.
    let writes_coexistence = !coexistence.is_empty() || virtual_nodes.is_some();
    let writes_generation_info =
        generation_info.is_some() || !owner_exceptions.is_empty() || writes_coexistence;
    let has_id_or_access_state = id.is_some() || !policy.is_empty() || !owners.is_empty();
    if has_id_or_access_state || writes_generation_info {
        codec::encode_into(&(enrollment, id, policy, owners), &mut bytes);
    } else if *enrollment != Enrollment::default() {
        codec::encode_into(enrollment, &mut bytes);
    }
    if writes_generation_info {
        codec::encode_into(&(generation_info, owner_exceptions), &mut bytes);
    }
    if writes_coexistence {
        codec::encode_into(coexistence, &mut bytes);
    }
    if let Some(virtual_nodes) = virtual_nodes {
        codec::encode_into(&virtual_nodes, &mut bytes);
    }
    let length = to_u64(bytes.len() - LENGTH_BYTES);
    let length_field = if rules.is_some() { length | HAS_RULES_BIT } else { length };
    bytes[..LENGTH_BYTES].copy_from_slice(&length_field.to_le_bytes());
    append_machine_state(&mut bytes);
    bytes.into()
}

/// Refuses to raise the feature level while a node in the directory has not registered: it may not support the new
/// level. This includes a node that is about to become a member. A node that is listed later must support the level
/// before it becomes a member.
fn unsupported_level_refusal(
    command: &Command,
    metadata: &Metadata,
    directory: &Directory,
) -> Option<Refusal> {
    let Command::SetFeatureLevel { to: requested_level, .. } = command else { return None };
    let current_level = metadata.feature_level();
    let may_list_suspended_members = current_level >= SUSPENDED_IN_DIRECTORY;
    let raises_level = *requested_level > current_level;
    // A suspended member may have no registration, which must not fail a request that raises nothing: clients before 0.1.3
    // request level 3 for their first lease.
    if may_list_suspended_members && !raises_level {
        return None;
    }
    let (unregistered_node, _) = directory.iter().find(|(node, _)| metadata.node(*node).is_none())?;
    // The node has not reported which level it supports, so `features` is 0.
    Some(Refusal::NodeLacksFeatures { node: unregistered_node, features: 0, level: *requested_level })
}

#[cfg(test)]
mod tests {
    use core::assert_matches;

    use super::*;
    use crate::base::id::{BootId, Term, Token};
    use crate::cluster_state::directory::Listing;
    use crate::cluster_state::lineage::{Generation, Origin};
    use crate::cluster_state::session::seal_listing;
    use crate::partition::metadata::command::Registration;

    #[test]
    fn listing_survives_a_snapshot_and_is_removed_with_its_member() {
        let node = NodeId::new(4).unwrap();
        let listing = Listing { address: "node4:1".parse().unwrap(), token: Token::new(7), votes: true };
        let mut ledger = ClusterState::default();
        let at = Position { index: LogIndex::new(2), term: Term::new(2) };
        let entry = seal_listing(ClusterTime::default(), node, listing.clone());
        let applied = ledger.apply(at, &entry, |_| unreachable!("it is no command"));
        assert_eq!(applied, Applied::Listed(node, listing.clone()));
        let snapshot = ledger.snapshot(b"state");
        let state = Bytes::from_static(b"state");
        let appended = state.clone();
        for frozen in
            [Frozen::new(|| state), Frozen::appending(move |bytes| bytes.extend_from_slice(&appended))]
        {
            assert_eq!(ledger.deferred_snapshot()(frozen), snapshot);
        }
        let (mut restored, state) = ClusterState::restore(&snapshot).unwrap();
        assert_eq!((&restored, state), (&ledger, &b"state"[..]));
        assert_eq!(restored.directory().find(node), Some(&listing));
        restored.apply_change(&Change::one(Step::Remove(node)));
        assert_eq!(restored.directory().find(node), None);
        assert!(ClusterState::restore(&snapshot[1..]).is_err());
    }

    /// State machine that writes down the version of each command, and its own changes.
    #[derive(Default)]
    struct Versions(Vec<u16>);

    impl StateMachine for Versions {
        fn rules(&self) -> crate::application::state_machine::Rules {
            crate::application::state_machine::Rules::new("store", 1..=2)
        }

        fn apply(&mut self, _index: LogIndex, _command: &[u8]) -> Bytes {
            unreachable!("nodes call apply_in")
        }

        fn apply_in(&mut self, context: &Context, _command: &[u8]) -> Bytes {
            self.0.push(context.version);
            Bytes::new()
        }

        fn raised(&mut self, context: &Context) {
            self.0.push(100 * context.version);
        }

        fn query(&self, _query: &[u8]) -> Bytes {
            Bytes::new()
        }

        fn snapshot(&self) -> Bytes {
            Bytes::new()
        }

        fn restore(&mut self, _snapshot: &[u8]) -> Result<(), RestoreError> {
            Ok(())
        }
    }

    #[test]
    fn command_is_applied_with_the_active_version_even_after_a_snapshot() {
        let mut state = ClusterState::default();
        let mut machine = Versions::default();
        let mut at = Position { index: LogIndex::new(1), term: Term::new(2) };
        let command =
            crate::cluster_state::session::Proposal::Command("x".into()).seal(ClusterTime::default());
        let raise = |version| {
            ControlEntry::InForce(RulesInForce::new("store", version)).encode_at(ClusterTime::default())
        };
        for entry in [&command, &raise(1), &command, &raise(2), &raise(2), &command, &raise(1)] {
            at.index = at.index.next();
            state.apply_to(at, entry, &mut machine);
            let snapshot = state.snapshot(b"state");
            let (restored, rest) = ClusterState::restore(&snapshot).unwrap();
            assert_eq!((&restored, rest), (&state, &b"state"[..]));
            state = restored;
        }
        assert_eq!(machine.0, [1, 1, 200, 2]);
        let rules = ClusterState::active_rules_in(&state.snapshot(b"state"));
        assert_eq!(rules, Ok(Some(RulesInForce::new("store", 2))));
    }

    #[test]
    fn the_feature_level_is_not_raised_while_a_listed_node_has_not_registered() {
        let node = NodeId::new(4).unwrap();
        let listing = Listing { address: "node4:1".parse().unwrap(), token: Token::new(7), votes: true };
        let mut ledger = ClusterState::default();
        let mut at = Position { index: LogIndex::new(2), term: Term::new(2) };
        let entry = seal_listing(ClusterTime::default(), node, listing);
        ledger.apply(at, &entry, |_| unreachable!("it is no command"));
        at.index = at.index.next();
        let raise = Command::SetFeatureLevel { from: 1, to: 2 };
        let entry =
            crate::cluster_state::session::Proposal::Metadata(Box::new(raise)).seal(ClusterTime::default());
        let applied = ledger.apply(at, &entry, |_| unreachable!("it is for the metadata"));
        let refusal = Refusal::NodeLacksFeatures { node, features: 0, level: 2 };
        assert_matches!(applied, Applied::Metadata(ordered) if ordered.answer == Err(refusal));
        assert_eq!(ledger.metadata().feature_level(), 1);
    }

    #[test]
    fn unregistered_node_blocks_only_a_higher_level_from_level_6() {
        let [registered, suspended] = [1, 2].map(|id| NodeId::new(id).unwrap());
        let address: PeerName = "node:1".parse().unwrap();
        let mut directory = Directory::default();
        directory.list(suspended, Listing { address: address.clone(), token: Token::new(7), votes: true });
        let raise = |to| Command::SetFeatureLevel { from: 1, to };
        for (feature_level, to, is_refused) in [(5, 3, true), (6, 3, false), (6, 6, false), (6, 7, true)] {
            let node = Registration::new(registered, Token::default(), BootId::new(1), address.clone());
            let register = Command::RegisterNode(Registration { features: feature_level, ..node });
            let mut metadata = Metadata::default();
            for (index, command) in (1..).zip([register, raise(feature_level)]) {
                metadata.replay(LogIndex::new(index), &command).0.unwrap();
            }
            let refusal = unsupported_level_refusal(&raise(to), &metadata, &directory);
            assert_eq!(refusal.is_some(), is_refused, "from {feature_level} to {to}");
        }
    }

    #[test]
    fn cluster_with_a_new_id_does_not_search_for_the_members_of_the_original() {
        let [survivor, lost] = [1, 2].map(|id| NodeId::new(id).unwrap());
        let [original, copy] = [7, 8].map(ClusterId::new);
        for (new_id, id, searched) in [(None, original, 1), (Some(copy), copy, 0)] {
            let generation_info = Some(GenerationInfo::starting_at(LogIndex::new(2)));
            let mut state = ClusterState { id: Some(original), generation_info, ..ClusterState::default() };
            let listing = Listing { address: "node2:1".parse().unwrap(), token: Token::new(7), votes: true };
            state.directory.list(lost, listing);
            let after = Generation::default();
            let members = vec![survivor, lost];
            let options = RecoveryOptions { origin: Origin::Restore, new_id, after, members };
            state.begin_generation(LogIndex::new(9), survivor, &options, 0);
            assert_eq!(state.id(), Some(id));
            assert_eq!(
                state.forced_recovery().unwrap().addresses_to_dial(survivor, state.time()).count(),
                searched
            );
        }
    }
}
