//! Released types keep their methods, their associated constants and their implementations of traits.
#![expect(deprecated, reason = "old names are released, too")]

use core::fmt::{Debug, Display};
use core::future::Ready;
use core::hash::Hash;
use core::ops::{Add, Bound, Deref, Sub};
use core::str::FromStr;
use core::time::Duration;
use std::io;
use std::path::PathBuf;

use bytes::Bytes;
use rivven_cluster::partition::metadata::{Command, Delta, Outcome, Refusal};
use rivven_cluster::*;
use serde::{Deserialize, Serialize};

use crate::any;
use crate::traits::{Program, State};

type ApplyToMetadata = fn(&Command) -> (Result<Outcome, Refusal>, Vec<Delta>);
type Authorize = fn(&access::Permissions<'_>, &[u8]) -> Result<(), access::Denial>;
type DecodeBatch = fn(&partition::records::OpaqueBatch) -> io::Result<Vec<partition::records::Record>>;
type LoadPosition = fn(u32, id::LogIndex) -> Ready<io::Result<Option<client::RecordPosition>>>;
type MachineOfNode = fn(u64) -> Program;
type ServeCommand = fn(State) -> state_machine::DatabaseResult<State>;
type ServeQuery = fn(&State) -> state_machine::DatabaseResult<State>;

/// Names the associated items of each type. A generic method is called with arguments of the listed types, because its
/// name alone is ambiguous; `_` stands for an argument whose type is fixed.
macro_rules! members {
    ($($type:ty { $($name:ident $(::<$generic:ty>)? $(($($argument:ty),*))?),* $(,)? })*) => {
        $(const _: fn() = || {
            $(let _member = <$type>::$name $(::<$generic>)? $(($(any::<$argument>()),*))?;)*
        };)*
    };
}

/// Names the methods of each trait that have a default. `traits.rs` has the required ones.
macro_rules! provided {
    ($($type:ty as $trait:path { $($name:ident $(($($argument:ty),*))?),* $(,)? })*) => {
        $(const _: fn() = || {
            $(let _member = <$type as $trait>::$name $(($(any::<$argument>()),*))?;)*
        };)*
    };
}

/// Requires that the types implement the trait. Derived implementations are not listed.
macro_rules! implementations {
    ($($trait:path { $($type:ty),* $(,)? })*) => {
        $(const _: fn() = || {
            fn implements<T: $trait>() {}
            $(implements::<$type>();)*
        };)*
    };
}

members! {
    access::Authorizer { command, new(Authorize, Authorize), query }
    access::CertificateId { read }
    access::Denial { new(String) }
    access::Grant { all, exact(_, _, String), new(_, _, String) }
    access::Permissions<'static> {
        names, new, prefixes, require(_, _, _, Bytes), require_name(_, _, _, Bytes),
    }
    access::Policy { check_revocations, clients, grants_of, revocations }
    access::Principal { name, role }
    access::Sender { new }
    client::Call { answered, begin, may_have_happened, new, pause }
    client::Client {
        add_member, attach, back_up(_, &mut Vec<u8>, _), back_up_to_file, cancel_join, certificate_reloader,
        change_members, close, cluster_health, compare_and_set(_, Bytes, _, Bytes), count, create_token,
        database::<Program>, delete(_, Bytes), end_sessions, entries, expect_lineage, explain, follow,
        from_file(PathBuf), get(_, Bytes), grant, hand_over, has_seen, health, instances, leader, lease, lock,
        lock_places, machine, members, members_of_any_node, metadata, open, open_session, order, own_grants,
        pending_joins, policy, propose, propose_metadata, put(_, Bytes, Bytes), query, query_local,
        raise_feature_level, raise_feature_level_to, range, record, reinstate, renewal, request, restrict,
        revoke, revoke_token, scan, sessions, shutdown, sign_pending_joins, sign_waiting, snapshot,
        stale_tokens, state_machine_status, status, tokens, transact, transfer_leadership, typed::<State>,
        unrestrict, version(_, Bytes), wait_applied, watch, watch_election, watch_instances, watch_metadata,
        watch_query, with_prefix, with_timeout, withdraw, write_flight,
    }
    client::ClientError { denial }
    client::ClientMachine { new, session }
    client::ClientSession { client, database::<Program>, end, id, propose, renew, transact, typed::<State> }
    client::ConsumeFailure { denial }
    client::Consumed { decode }
    client::Consumer {
        delete_before, find_offset(_, fn(&partition::replica::io::Batch) -> bool), go_on, is_checked,
        new(_, String, _, _), next, next_batches, next_within, offset_at, offset_at_time, offsets, partition,
        position, resume(_, String, _), seek, skip_to_valid,
    }
    client::Group {
        commit_before, finish_before, has_uncommitted, has_work, is_at_end, is_committing, join, partitions,
        put_back, reads, take, take_at_most,
    }
    client::GroupConsumer {
        close, commit, commit_before, commit_with, finish, finish_before, join(_, _, String, _),
        join_with(_, _, String, _), lag, news, next, next_before_end, owns, partitions, subscribe,
    }
    client::GroupFailure { denial, is_temporary }
    client::GroupKeys {
        all_positions, decode_member, decode_position, fence, members, new, parse, position, positions, store,
    }
    client::GroupOptions { with_positions(_, LoadPosition) }
    client::GroupPositions { committed, delete, find, list, members, new(_, _, String), store }
    client::Held { lease, leave, lost, release, set_value(_, Bytes), token }
    client::Holding { answered, new, query }
    client::Lease {
        acquire, barrier, describe(_, Bytes), elect(_, _, Bytes), end, lock, lock_shared, lost, meet,
        register(_, _, Bytes), remaining, session, set_description(_, Bytes), with_patience, with_timeout,
    }
    client::LeaseTime { due, new, patience, until }
    client::Namespace { changes, key, name, new(String), page, range, scan, transacted, transaction, within }
    client::Nodes { new, prefer, set_members, set_own }
    client::Numbers { RENEWAL, answered, begin, end, new, ticket, time }
    client::PartitionCall { answered, begin, deadline, extend, new, not_sent }
    client::PartitionError { denial }
    client::PartitionManager {
        add_partitions, cancel_plan, configure_topic, create_topic, delete_records, delete_topic, explain,
        has_nodes, look(_, fn(&partition::metadata::Metadata)), news, number, open, partition_for, partitions,
        plan, progress, register_format(_, _, DecodeBatch), ring, route, set_draining, start_plan, subscribe,
        wait_for_nodes, with_metadata(_, fn(&partition::metadata::Metadata)),
    }
    client::Place { answered, change, changed, entered, entry, key, leave, new, query, removal, removed }
    client::ProduceFailure { denial }
    client::Producer { new(_, String, _), send, send_batch, send_to }
    client::Queue { prefix }
    client::Reader { answered, is_checked, new, position, request, resume }
    client::RecordPosition { before, cluster, new, offset, partition }
    client::Stamps { ended, new, next }
    client::TypedClient<'static, State> { apply, apply_indexed, query, query_local, watch }
    client::TypedClient<'static, typed::OnDatabase<Program>> {
        apply, apply_indexed, query, query_local, watch,
    }
    client::Watch { after, next }
    client::WatchPosition { after, answered, new, query }
    config::ClientFile { is_at, new, read, write }
    config::Joined { node }
    config::NodeFile {
        abandon_restore, addresses, adopt_backup::<io::Empty>, back_up(_, Program, _), begin_restore,
        check_backup(_, &driver::backup::Backup<io::Empty>), data_state, direct, effective, has_lost_its_data,
        lineage, read, remember_lineage, remember_members, restore(_, Program, _),
        restore_backup(_, driver::backup::Backup<io::Empty>), start(_, Program, Program),
        verify_database(_, Program),
    }
    config::NodeFileError { exit_code, needs_correction }
    config::NodeFolder {
        abandon_restore, as_learner, begin_restore, check_token, confirmed_state, ensure_member, file, found,
        join, open(PathBuf), restore(_, driver::backup::Backup<io::Empty>, _), reusing_authority, state,
        with_rack(_, String),
    }
    config::Settings { credentials, effective, parse, runnable }
    config::TlsPaths { files }
    description::Description { decode, encode }
    directory::Directory { conflict_of, conflicts, find, forget, iter, list }
    driver::Driver<Program, Program, Program, Program, Program> {
        new, run, run_until(_, Ready<()>), with_inputs,
    }
    driver::DriverError { needs_correction }
    driver::Handle { input, request, separate_inputs, shutdown, submit, submit_as }
    driver::Leadership { fencing_token }
    driver::RedbStorage { open, open_backend(redb::backends::InMemoryBackend, _, _) }
    driver::Salvage<Program> { logs, lost_writes, read }
    driver::SegmentStorage<Program> {
        corrected_bits, open, open_sized, resume(_, _, _, fn(_)), resume_sized(_, _, _, _, fn(_)), survey,
        with_index_bytes,
    }
    driver::StartReport { begin, note, read }
    driver::StorageError { needs_correction }
    driver::SystemFolder { claim, look }
    driver::ThreadDisk { start(Program) }
    driver::TokioClock { start }
    driver::backup::Backup<io::Empty> {
        address, at, check_database, for_machine(_, &mut Program), independent, is_independent, open, owner,
        preview, read, restore(_, &mut Program), restore_to(_, &Program, fn(Program) -> _), survivor, verify,
        with_database,
    }
    driver::backup::BackupFile<Program> { finish }
    driver::backup::BackupFile<driver::SystemFolder> { create }
    driver::recorder::Recorder { new }
    driver::recorder::Settings { in_folder }
    driver::recorder::Trigger { write }
    flight::Chunks<flight::Steps> { steps }
    flight::Flight { decode, encode, node, player, times }
    flight::Key { draw }
    flight::Player<Program> { into_node, node, poll, step }
    flight::Ring {
        input, new, output, said(_, &node::Node<Program>), settled(_, &node::Node<Program>), take,
        take_discarded, timeout,
    }
    flight::StandIn { missed, of }
    flight::Tape { into_chunks, node, reason }
    formation::Formation {
        assert_invariants, listening_for, note_member, note_unreached, proves_address, proving_address,
        refusal, standing, start,
    }
    formation::FormationState { cluster }
    formation::Message { standing }
    formation::VoterSet { contains, new, voters }
    history::History<u8> { after, begin, kept, keys_after, record, trim }
    id::BootId { new, next, value }
    id::ClusterId { new, next, value }
    id::ClusterName { as_str }
    id::LeaderEpoch { new, next, value }
    id::LogIndex { new, next, value }
    id::NodeEpoch { new, next, value }
    id::NodeId { new, value }
    id::Offset { new, next, plus, value }
    id::PartitionEpoch { new, next, value }
    id::PeerName { as_str, has_name, host, is_local, port }
    id::ProducerId { new, next, value }
    id::ReadId { new, next, value }
    id::RequestId { new, next, value }
    id::Term { new, next, value }
    id::Token { new, next, value }
    id::TopicId { new, next, value }
    id::WriteId { new, next, value }
    kv::Answer { decode }
    kv::Command { encode }
    kv::KeyValue { NAME }
    kv::Operation { delete(Bytes), get(Bytes), hold(Bytes, Bytes), put(Bytes, Bytes) }
    kv::Query { encode }
    kv::Range { all, between(Bytes, Bytes), contains, key(Bytes), prefix(Bytes), starting_at, within }
    kv::Scan { of }
    kv::Transaction { encode, new, otherwise, then, when(_, Bytes, _) }
    kv::WithMap<Program> { machine, machine_since, map, map_since, new }
    ledger::ClusterState {
        apply(_, _, _, fn(&[u8]) -> Bytes), apply_change, apply_to(_, _, _, &mut Program), directory, id,
        lineage, metadata, metadata_snapshot, policy, restore, rules, sessions, snapshot, time,
    }
    node::BackgroundJob { failed, run, run_while(_, fn() -> bool), uses_state_machine }
    node::Config { new, validate }
    node::Durable {
        address_of, apply, check, metadata, refers_to_database, resume, superseded, survive, survive_at,
    }
    node::ForcedRecovery { holdings, lineage, policy }
    node::Halt { needs_correction }
    node::Health { alarms }
    node::Image { node, restore(_, Program), taken_at }
    node::Input { announced_sender, sender, upkeep_done }
    node::Job { run }
    node::Limits { NAME_CACHE_TIME }
    node::Lineage { cluster, continues }
    node::Message { lane }
    node::Node<Program> {
        accepts_only_deletions, assert_invariants, commands_waiting, first_entry, gossip, halted,
        has_committed_in_its_term, has_left, health, image, indexes, is_in_state_machine, lineage, log_bytes,
        machine_status, membership, metadata, offload, overhear, policy, poll_job, poll_upkeep, read_lease,
        replicas, room_is_back, rules_in_force, sessions, snapshot_bytes_received, standing, start,
        state_machine, status, take_background_job, take_job, take_said,
    }
    node::NodeInput { gossip, leave, link, message, request(_, access::Sender, _), unreachable, wall_clock }
    node::NodeJob { run, run_while(_, fn() -> bool), uses_state_machine }
    node::NodeMachine<Program> { finish, id, new, start }
    node::OpaqueMessage { decode, encode, lane }
    node::OpaqueReply { decode, encode }
    node::OpaqueRequest { decode, encode }
    node::Problem { KINDS, kind, peer }
    node::Reply { bulk }
    node::Request { priority, scrub_rate, snapshot }
    node::StartError { needs_correction }
    node::Status { check_ready }
    node::StoreTask { run::<dyn driver::Storage> }
    partition::HashRing {
        add_node, add_nodes(_, Vec<_>), assign_bounded, diff, get_partition_owner, is_empty, len, new, nodes,
        owner, remove_node, replicas,
    }
    partition::Rendezvous { add, add_node, get_partition_owner, new, owner, remove_node, replicas }
    partition::RingNode { new }
    partition::controller::Controller { explain, hear, interval, note, review, start }
    partition::controller::Settings { validate }
    partition::log::Entry<u8> { batch, end, of, with(_, u8) }
    partition::log::Log<u8> { batches, end, find, high_watermark, is_whole, place, select, start }
    partition::log::Logs<()> { note }
    partition::log::Logs<Bytes> {
        append, apply, begin, change, get, get_mut, iter, map(_, fn(&Bytes)), read, room, stored, with_room,
        with_summaries,
    }
    partition::log::Stored { new, push(_, &partition::log::Entry<u8>), replica }
    partition::metadata::Metadata {
        all_partitions, apply, check, feature_level, judge, last_plan, leaderless, leaderless_count, node,
        nodes, partition, partitions, partitions_lost_with(_, _, fn(id::NodeId) -> bool), partitions_of, plan,
        replay, topic, topic_named, topics,
    }
    partition::metadata::Partition { adding, holding, keeps_everything, min_in_sync }
    partition::metadata::command::Registration { new }
    partition::planner::PlanNode { new }
    partition::planner::steps::Schedule { is_finished }
    partition::records::OpaqueBatch { decode, encode, new(_, _, Bytes) }
    partition::replica::Extent { stored }
    partition::replica::Replica {
        assert_invariants, deadline, epochs, fetch, fetched, followers, handle_timeout, high_watermark,
        latest, leader, leads, log, mark, observe, poll, produce, produced_before, refused, serve,
        serve_again, start, stats, trim, view, written,
    }
    partition::replica::View { of }
    partition::replica::epochs::Epochs { begin, clear, end_of, iter, of_last_record, trim, truncate }
    partition::replica::io::Batch { end }
    partition::replica::producers::Producers { add, clear, judge, note, truncate }
    partition::replica::producers::Written { end }
    partition::replicas::Marks { bytes }
    partition::replicas::Replicas {
        abandon, all, assert_invariants, begin, close_batch, deadline, handle_ask, handle_message,
        handle_read, handle_timeout, is_settled, iter, note_wall_clock, observe, poll, refused, replica,
        session, settle, start, written,
    }
    partition::replicas::io::PartitionRequestError { is_ambiguous }
    partition::retention::Chunks { are_known, begin, clear, latest, push, trim, truncate, were_written_by }
    quic::Authority {
        exists, for_simulation, generate, has_root, issue, issue_files, issue_named, name, protect, read,
        write,
    }
    quic::CertificateReloader { follow, renew }
    quic::ClusterHealth { is_healthy }
    quic::CredentialFiles { read, single }
    quic::Credentials { expires, identity, read, sender, trusted_by, trusting, verify, write }
    quic::Environment { for_client, on, system, with_entropy, with_resolver(_, Program) }
    quic::Identity { of }
    quic::JoinConfig { enroll, new }
    quic::JoinToken { id }
    quic::LaunchError { needs_correction }
    quic::MemoryBudget { MIN, bytes, new }
    quic::NewTopic { new(String, _) }
    quic::NodeBuilder {
        check, new, start(_, Program, Program), start_on(_, quic::Parts<Program, Program>, Program, Program),
        with_memory,
    }
    quic::QuicTransport { certificate_reloader, renewal, start(_, _, Vec<_>, _, _, _), with_gossip }
    quic::RaftNode {
        builder, certificate_reloader, client, client_as, from_file(PathBuf, Program), handle, health, new,
        operator_client, reachability, recorder, renewal, set_priority, shutdown, status, stop, stopped,
        wait_ready, watched, with_memory(_, Program, _), with_state_machine(_, Program),
    }
    quic::RaftNodeBuilder { bind_address, memory, start::<Program> }
    quic::RaftNodeError { exit_code, needs_correction }
    quic::SwimNode {
        address, certificate_reloader, datagrams_dropped, describe, events, id, leave, lifecycle, members,
        metadata, new, renewal, sessions_resumed, set_metadata, stats,
    }
    quic::Welcome { chain }
    raft::Change { demoted, leavers, one, promoted }
    raft::Entry { command, length, of_command(_, Bytes) }
    raft::Flow { validate }
    raft::Image { restore }
    raft::Membership {
        after, contains, has_known, is_joint, is_quorum, is_sound, is_voter, learners, members, of_survivor,
        of_voters(Vec<_>), outgoing, removed, suspended, voters, with_removed,
    }
    raft::Raft {
        admit_snapshot, applied_position, assert_invariants, check_change, committed_entries,
        committed_entries_within, count_refusal, entries_fitting, first_entry, has_committed_in_its_term,
        image, indexes, is_handing_over, is_removal_in_log, log_bytes, membership, progress, refusals,
        standing, start,
    }
    raft::Recovered { check }
    raft::Refusal { ALL, is_alarming }
    raft::Step { node }
    raft::Timing { validate }
    rng::Seed { child, new, stream }
    rng::Stream { behind, below, between, chance, draw, fill, tape_left }
    session::ClusterTime { after, elapsed }
    session::Proposal { command, length, seal }
    session::Sessions { apply(_, _, _, fn(&[u8]) -> Bytes, ApplyToMetadata), count, time }
    session::Ticket { END }
    shared_map::SharedMap<u8, u8> {
        count(_, &u8, _), from(_, Bound<&u8>), get(_, &u8), get_mut(_, &u8), insert, is_empty, iter,
        iter_from, len, remove(_, &u8),
    }
    state_machine::ApplyError { new(String) }
    state_machine::Context { new }
    state_machine::Deadline { has_passed }
    state_machine::Decoded { swap(_, &mut u8), value::<u8> }
    state_machine::Decoder { decode, new(fn(u16, &[u8]) -> Result<u8, state_machine::RestoreError>) }
    state_machine::Frozen { appending(fn(&mut Vec<u8>)), new(fn() -> Bytes), write }
    state_machine::ReceivedFile<'static> { name, rename_to }
    state_machine::Rules { check, formerly(_, String), name, new(String, _), versions }
    state_machine::RulesInForce { new(String, _) }
    state_machine::SnapshotFormat { decode::<u8>, encode(_, &u8) }
    state_machine::Stored {
        directory(_, PathBuf), folder(_, Program), journal_bytes, last_index, open(Program),
        open_with_import(Program, Program, _), query_timeout, release_reserve(PathBuf), reserve_bytes,
        transfer_rate,
    }
    swim::Caution { ALL, NONE }
    swim::Config { new, validate }
    swim::Epoch { at_start, generation, incarnation, is_plausible, new, next, value }
    swim::Kind { of_datagram }
    swim::State { is_live }
    swim::Swim {
        assert_invariants, backlog, health, id, introduce, lifecycle, member, members, membership_hash,
        metadata, record, relocate, size, start, stats, suspicions, table_bytes, work,
    }
    swim::Timing { LAN, LOCAL, WAN, validate }
    testing::TestCluster {
        address, authority, builder, client, crash, data_dir, deploy(_, MachineOfNode), external_client, heal,
        isolate, leader, node, restart, shutdown, start(_, fn() -> Program), stop, take, wait_ready,
    }
    testing::TestClusterBuilder { configure(_, fn(&mut node::Config)), start(_, MachineOfNode) }
    time::Instant { ORIGIN, as_nanos, from_nanos, saturating_since }
    time::WallSeconds { UNKNOWN, from_unix, plus, unix }
    typed::Typed<State> { command, new, query_of, state }
    wire::Frame { encode }
}

provided! {
    Program as driver::Disk { close, regains_room, run, submit_while_idle, upkeep, verify_at_next_start }
    Program as driver::Folder { free_bytes, run, sync_name, wait_for_jobs, write_synced }
    Program as driver::Observer<Program> { input, output, panicked, settled, stopped, timeout }
    Program as driver::Storage {
        detach_saver, finish, read_all, regains_room, tidy, upkeep, verify_at_next_start,
    }
    Program as driver::Transport { close, failed, set_lineage, set_policy }
    Program as payload::Disguise { text }
    Program as state_machine::Database {
        authorizer, clear_as, copy_method, deadline_reached, grows, initialize, insert_as, install_file,
        next_deadline, raised, recovered, reusable_bytes, rules, session_ended, sync_commits, waits,
    }
    Program as state_machine::StateMachine {
        apply_in, authorizer, changed_keys, deadline_reached, decoder, exchange, freeze, freeze_query, grows,
        is_larger_than, next_deadline, query_again, query_in, raised, recorded_hashes, recovered, restore_as,
        rules, runs_inline, session_ended, stored, try_apply, verifier, waits_for,
    }
    Program as state_machine::View { file_length, query_until, read_file, rows_as }
    Program as typed::DatabaseApi {
        decode_command, decode_query, decode_watch, encode_command, encode_query, keeps_waiting,
        needs_version, serve_command(_, _, ServeCommand), serve_query(_, ServeQuery),
    }
    State as typed::Replicated {
        apply_untyped, authorize_command, authorize_query, deadline_reached, is_long_query,
        keys_changed_after, load, max_depth, needs, next_deadline, query_in, raised, restored, rules,
        runs_inline, save, session_ended, snapshot_format, try_apply, waits, watched_prefix,
    }
}

implementations! {
    Add<Duration> { time::Instant }
    AsRef<[u8]> { payload::Cover }
    Clone { quic::Credentials }
    Debug {
        access::Authorizer, access::CertificateId, access::Principal, client::GroupOptions, client::Lease,
        node::Node<Program>, node::NodeJob, quic::Credentials, quic::JoinToken, quic::RaftNode,
        quic::SwimNode, raft::Raft, swim::Swim, testing::TestCluster, testing::TestClusterBuilder,
    }
    Default {
        access::Authorizer, client::GroupOptions, client::GroupSettings, client::PartitionSettings,
        client::ProducerSettings, driver::Meter, node::Limits, node::Partitioning,
        partition::controller::Settings, partition::log::Logs<Bytes>, partition::metadata::Metadata,
        partition::planner::steps::Limits, partition::replica::Settings, partition::replicas::Settings,
        quic::ConnectionLimits, quic::RaftConfig, quic::SwimConfig, raft::Flow, raft::Timing,
        shared_map::SharedMap<u8, u8>, state_machine::Context, state_machine::QueryContext,
        state_machine::Rules, typed::Typed<State>,
    }
    Deref<Target = node::Node<Program>> { node::NodeMachine<Program> }
    Deserialize<'static> { access::CertificateId, access::Grant, shared_map::SharedMap<u8, u8> }
    Display {
        access::Access, access::CertificateId, access::Grant, access::Principal, access::Resource,
        access::Revocation, client::Discontinuity, config::ConfigError, driver::backup::Gap,
        flight::Difference, flight::Reason, formation::VoterSet, id::BootId, id::ClusterId, id::ClusterName,
        id::LeaderEpoch, id::LogIndex, id::NodeEpoch, id::NodeId, id::Offset, id::PartitionEpoch,
        id::PartitionId, id::PeerName, id::ProducerId, id::ReadId, id::RequestId, id::Term, id::Token,
        id::TopicId, id::WriteId, node::Lineage, node::PendingJoin, partition::retention::Retention,
        quic::Identity, quic::JoinToken, raft::Role, swim::Epoch, swim::Lifecycle, swim::State, time::Instant,
    }
    Eq { partition::HashRing, partition::log::Logs<Bytes>, shared_map::SharedMap<u8, u8> }
    From<[u8; 16]> { access::CertificateId }
    From<access::Denial> { node::Rejection }
    From<client::Failure> { client::ClientError }
    From<client::GroupSettings> { client::GroupOptions }
    From<client::PartitionError> { client::GroupFailure }
    From<client::Unanswered> { client::ConsumeFailure }
    From<formation::VoterSet> { Vec<id::NodeId> }
    From<id::ClusterName> { String }
    From<id::PeerName> { String }
    From<io::Error> { quic::OnlineBackupError, state_machine::ApplyError }
    From<node::Caller> { access::Principal, access::Sender }
    From<node::Message> { node::OpaqueMessage }
    From<node::OpaqueMessage> { node::Message }
    From<node::OpaqueReply> { node::Reply }
    From<node::OpaqueRequest> { node::Request }
    From<node::Reply> { node::OpaqueReply }
    From<node::Request> { node::OpaqueRequest }
    From<partition::replica::io::ProduceError> { partition::replicas::io::PartitionRequestError }
    FromIterator<(u8, u8)> { shared_map::SharedMap<u8, u8> }
    FromStr {
        access::CertificateId, access::Principal, access::Resource, id::ClusterName, id::PeerName,
        node::Lineage, quic::JoinToken,
    }
    Hash { partition::replica::Replica }
    Iterator { flight::Chunks<flight::Steps>, flight::Steps }
    PartialEq {
        partition::HashRing, partition::log::Logs<Bytes>, quic::Credentials, shared_map::SharedMap<u8, u8>,
    }
    Serialize {
        access::CertificateId, access::Grant, partition::metadata::Metadata, shared_map::SharedMap<u8, u8>,
    }
    Sub<Duration> { time::Instant }
    TryFrom<String> { id::ClusterName, id::PeerName }
    TryFrom<Vec<id::NodeId>> { formation::VoterSet }
    driver::Clock { driver::TokioClock }
    driver::Disk { driver::ThreadDisk }
    driver::FileBytes { <driver::SystemFolder as driver::Folder>::File, driver::ReadOnlyFile<Program> }
    driver::Folder { driver::ReadOnly<Program>, driver::SystemFolder }
    driver::Observer<Program> {
        (), (Program, Program), Option<Program>, driver::Meter, driver::Watcher, driver::recorder::Recorder,
    }
    driver::Storage {
        driver::RedbStorage, driver::Salvage<Program>, driver::SegmentStorage<Program>, node::MemoryStorage,
    }
    driver::Transport { quic::QuicTransport }
    io::Write { driver::backup::BackupFile<Program> }
    machine::Machine {
        client::ClientMachine, client::Group, formation::Formation, node::Node<Program>,
        node::NodeMachine<Program>, raft::Raft, swim::Swim,
    }
    quic::Resolver { quic::SystemResolver }
    state_machine::StateMachine {
        flight::StandIn, kv::KeyValue, kv::WithMap<Program>, state_machine::Stored, typed::Typed<State>,
    }
}
