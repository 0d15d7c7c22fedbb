//! Released types keep their methods, their associated constants and their implementations of traits.
#![expect(deprecated, reason = "old names are released, too")]

use core::fmt::{Debug, Display};
use core::future::Ready;
use core::hash::Hash;
use core::ops::{Add, Bound, Sub};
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
    ($($type:ty as $trait:path { $($name:ident),* $(,)? })*) => {
        $(const _: fn() = || {
            $(let _member = <$type as $trait>::$name;)*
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
    client::Call { answered, begin, may_have_happened, new, pause }
    client::Client {
        add_member, attach, change_members, close, compare_and_set(_, Bytes, _, Bytes), count, create_token,
        delete(_, Bytes), entries, explain, follow, get(_, Bytes), hand_over, instances, leader, lease, lock,
        lock_places, machine, members, metadata, open, open_session, order, propose, put(_, Bytes, Bytes),
        query, raise_feature_level, raise_feature_level_to, range, record, renewal, request, revoke_token,
        scan, sign_waiting, snapshot, status, tokens, transact, typed::<State>, version(_, Bytes), watch,
        watch_election, watch_instances, watch_query, with_prefix,
    }
    client::ClientMachine { new, session }
    client::ClientSession { client, end, id, propose, renew, transact, typed::<State> }
    client::Consumed { decode }
    client::Consumer {
        go_on, is_checked, new(_, String, _, _), next, next_within, offsets, partition, position,
        resume(_, String, _), seek,
    }
    client::Group { has_work, is_at_end, is_committing, join, partitions, take }
    client::GroupConsumer {
        close, commit, commit_with, finish, join(_, _, String, _), news, next, next_before_end, partitions,
    }
    client::GroupFailure { is_temporary }
    client::GroupKeys {
        all_positions, decode_member, decode_position, fence, members, new, parse, position, positions, store,
    }
    client::GroupPositions { committed, delete, find, list, members, new(_, _, String), store }
    client::Held { lease, leave, lost, release, set_value(_, Bytes), token }
    client::Holding { answered, new, query }
    client::Lease {
        acquire, describe(_, Bytes), elect(_, _, Bytes), end, lock, lock_shared, lost, meet,
        register(_, _, Bytes), remaining, session, with_patience,
    }
    client::LeaseTime { due, new, patience, until }
    client::Namespace { changes, key, name, new(String), page, range, scan, transacted, transaction, within }
    client::Nodes { new, prefer, set_own }
    client::Numbers { RENEWAL, answered, begin, end, new, ticket, time }
    client::PartitionCall { answered, begin, new, not_sent }
    client::PartitionManager {
        add_partitions, cancel_plan, configure_topic, create_topic, delete_topic, explain, has_nodes,
        look(_, fn(&partition::metadata::Metadata)), news, number, open, partitions, plan, progress, ring,
        route, set_draining, start_plan,
    }
    client::Place { answered, change, changed, entered, entry, key, leave, new, query, removal, removed }
    client::Producer { new(_, String, _), send, send_to }
    client::Queue { prefix }
    client::Reader { answered, is_checked, new, position, request, resume }
    client::RecordPosition { before, new, offset, partition }
    client::Stamps { ended, new, next }
    client::TypedClient<'static, State> { apply, query, watch }
    client::Watch { after, next }
    client::WatchPosition { after, answered, new, query }
    config::NodeFile { has_lost_its_data, read, start(_, Program, Program) }
    config::NodeFileError { needs_correction }
    config::NodeFolder { file, found, join, open(PathBuf), state }
    config::Settings { credentials, effective, parse, runnable }
    config::TlsPaths { files }
    description::Description { decode, encode }
    directory::Directory { conflict_of, conflicts, find, forget, iter, list }
    driver::Driver<Program, Program, Program, Program, Program> {
        new, run, run_until(_, Ready<()>), with_inputs,
    }
    driver::DriverError { needs_correction }
    driver::Handle { input, request, separate_inputs, shutdown, submit }
    driver::Leadership { fencing_token }
    driver::RedbStorage { open, open_backend(redb::backends::InMemoryBackend, _, _) }
    driver::Salvage<Program> { logs, lost_writes, read }
    driver::SegmentStorage<Program> {
        corrected_bits, open, open_sized, resume(_, _, _, fn(_)), resume_sized(_, _, _, _, fn(_)),
        with_index_bytes,
    }
    driver::StartReport { begin, note, read }
    driver::StorageError { needs_correction }
    driver::SystemFolder { claim, look }
    driver::ThreadDisk { start(Program) }
    driver::TokioClock { start }
    driver::backup::Backup<io::Empty> {
        at, open, restore(_, &mut Program), restore_to(_, &Program, fn(Program) -> _), survivor,
    }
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
        apply(_, _, _, fn(&[u8]) -> Bytes), apply_change, apply_to(_, _, _, &mut Program), directory,
        metadata, metadata_snapshot, restore, rules, sessions, snapshot, time,
    }
    node::BackgroundJob { failed, run }
    node::Config { new, validate }
    node::Durable { apply, check, metadata, survive, survive_at }
    node::ForcedRecovery { holdings }
    node::Halt { needs_correction }
    node::Image { node, restore(_, Program), taken_at }
    node::Job { run }
    node::Limits { NAME_CACHE_TIME }
    node::Message { lane }
    node::Node<Program> {
        accepts_only_deletions, assert_invariants, commands_waiting, first_entry, gossip, halted,
        has_committed_in_its_term, has_left, image, indexes, is_in_state_machine, log_bytes, machine_status,
        membership, metadata, overhear, poll_job, read_lease, replicas, room_is_back, rules_in_force,
        sessions, snapshot_bytes_received, standing, start, state_machine, status, take_background_job,
        take_job, take_said,
    }
    node::Reply { bulk }
    node::Request { snapshot }
    node::StartError { needs_correction }
    node::Status { check_ready }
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
        nodes, partition, partitions, partitions_of, plan, replay, topic, topic_named, topics,
    }
    partition::metadata::Partition { adding, holding, keeps_everything, min_in_sync }
    partition::metadata::command::Registration { new }
    partition::planner::PlanNode { new }
    partition::planner::steps::Schedule { is_finished }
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
    quic::Authority { exists, for_simulation, generate, issue, issue_files, name, protect, read, write }
    quic::CertificateReloader { follow, renew }
    quic::CredentialFiles { read }
    quic::Credentials { expires, identity, read, trusting, verify }
    quic::Environment { for_client, on, system, with_entropy, with_resolver(_, Program) }
    quic::Identity { of }
    quic::JoinConfig { enroll, new }
    quic::JoinToken { id }
    quic::LaunchError { needs_correction }
    quic::NewTopic { new(String, _) }
    quic::NodeBuilder {
        check, new, start(_, Program, Program), start_on(_, quic::Parts<Program, Program>, Program, Program),
    }
    quic::QuicTransport { renewal, start(_, _, Vec<_>, _, _, _), with_gossip }
    quic::RaftNode {
        client, from_file(PathBuf, Program), handle, new, recorder, renewal, shutdown, status, stopped,
        wait_ready, watched, with_state_machine(_, Program),
    }
    quic::SwimNode {
        address, datagrams_dropped, describe, events, id, leave, lifecycle, members, metadata, new, renewal,
        sessions_resumed, stats,
    }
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
    state_machine::Context { new }
    state_machine::Decoded { swap(_, &mut u8), value::<u8> }
    state_machine::Decoder { decode, new(fn(u16, &[u8]) -> Result<u8, state_machine::RestoreError>) }
    state_machine::Frozen { appending(fn(&mut Vec<u8>)), new(fn() -> Bytes), write }
    state_machine::Rules { check, formerly(_, String), name, new(String, _), versions }
    state_machine::RulesInForce { new(String, _) }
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
    time::Instant { ORIGIN, as_nanos, from_nanos, saturating_since }
    time::WallSeconds { UNKNOWN, plus, unix }
    typed::Typed<State> { command, new, query_of, state }
    wire::Frame { encode }
}

provided! {
    Program as driver::Disk { close, regains_room, run, verify_at_next_start }
    Program as driver::Folder { run, sync_name, wait_for_jobs }
    Program as driver::Observer<Program> { input, output, panicked, settled, timeout }
    Program as driver::Storage { detach_saver, finish, regains_room, tidy, verify_at_next_start }
    Program as driver::Transport { close, failed }
    Program as payload::Disguise { text }
    Program as state_machine::StateMachine {
        apply_in, changed_keys, decoder, exchange, freeze, grows, query_again, raised, recorded_hashes,
        recovered, restore_as, rules, session_ended, waits_for,
    }
    State as typed::Replicated { apply_untyped, load, needs, raised, rules, save, session_ended, waits }
}

implementations! {
    Add<Duration> { time::Instant }
    AsRef<[u8]> { payload::Cover }
    Clone { quic::Credentials }
    Debug {
        client::Lease, node::Node<Program>, quic::Credentials, quic::JoinToken, quic::RaftNode,
        quic::SwimNode, raft::Raft, swim::Swim,
    }
    Default {
        client::GroupSettings, client::PartitionSettings, client::ProducerSettings, node::Limits,
        node::Partitioning, partition::controller::Settings, partition::log::Logs<Bytes>,
        partition::metadata::Metadata, partition::planner::steps::Limits, partition::replica::Settings,
        partition::replicas::Settings, quic::ConnectionLimits, quic::RaftConfig, quic::SwimConfig, raft::Flow,
        raft::Timing, shared_map::SharedMap<u8, u8>, state_machine::Context, state_machine::Rules,
        typed::Typed<State>,
    }
    Deserialize<'static> { shared_map::SharedMap<u8, u8> }
    Display {
        client::Discontinuity, config::ConfigError, flight::Difference, flight::Reason, formation::VoterSet,
        id::BootId, id::ClusterName, id::LeaderEpoch, id::LogIndex, id::NodeEpoch, id::NodeId, id::Offset,
        id::PartitionEpoch, id::PartitionId, id::PeerName, id::ProducerId, id::ReadId, id::RequestId,
        id::Term, id::Token, id::TopicId, id::WriteId, partition::retention::Retention, quic::Identity,
        quic::JoinToken, raft::Role, swim::Epoch, swim::Lifecycle, swim::State, time::Instant,
    }
    Eq { partition::log::Logs<Bytes>, shared_map::SharedMap<u8, u8> }
    From<client::Failure> { client::ClientError }
    From<client::PartitionError> { client::GroupFailure }
    From<client::Unanswered> { client::ConsumeFailure }
    From<formation::VoterSet> { Vec<id::NodeId> }
    From<id::ClusterName> { String }
    From<id::PeerName> { String }
    From<partition::replica::io::ProduceError> { partition::replicas::io::PartitionRequestError }
    FromIterator<(u8, u8)> { shared_map::SharedMap<u8, u8> }
    FromStr { id::ClusterName, id::PeerName, quic::JoinToken }
    Hash { partition::replica::Replica }
    Iterator { flight::Chunks<flight::Steps>, flight::Steps }
    PartialEq { partition::log::Logs<Bytes>, quic::Credentials, shared_map::SharedMap<u8, u8> }
    Serialize { partition::metadata::Metadata, shared_map::SharedMap<u8, u8> }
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
    driver::Storage { driver::RedbStorage, driver::Salvage<Program>, driver::SegmentStorage<Program> }
    driver::Transport { quic::QuicTransport }
    machine::Machine {
        client::ClientMachine, client::Group, formation::Formation, node::Node<Program>, raft::Raft,
        swim::Swim,
    }
    quic::Resolver { quic::SystemResolver }
    state_machine::StateMachine { flight::StandIn, kv::KeyValue, kv::WithMap<Program>, typed::Typed<State> }
}
