//! Released structs keep their public fields, and a struct that a program can write as a literal gains none.

use rivven_cluster::*;

use crate::traits::Program;

/// Destructures each struct without `..`.
macro_rules! exhaustive {
    ($($struct:ty { $($field:tt),* $(,)? })*) => {
        $(const _: fn($struct) = |value| {
            type Struct = $struct;
            let Struct { $($field: _),* } = value;
        };)*
    };
}

/// Names the public fields of each struct that is `#[non_exhaustive]` or has a private field. It may gain fields.
macro_rules! non_exhaustive {
    ($($struct:ty { $($field:tt),* $(,)? })*) => {
        $(const _: fn($struct) = |value| {
            $(let _field = &value.$field;)*
        };)*
    };
}

exhaustive! {
    client::Answered { answer, applied }
    client::ClientConfig { addresses, timeout }
    client::Committed { answer, at }
    client::Consumed { offset, record, time }
    client::GroupMember { name, partitions }
    client::GroupRecords { position, records, token }
    client::GroupSettings {
        begins_at_end, commit_interval, hand_over_within, lifetime, member, stops_at_difference,
    }
    client::PartitionSettings { min_in_sync, replication_factor, virtual_nodes }
    client::ProducerSettings { acks, batch_bytes, batch_records, patience, timeout }
    config::ConfigError { key, line, problem }
    config::GossipSettings { bind_port, known_peers, timing, zone }
    config::NodeOptions { metrics_address }
    config::PartitioningSettings { min_in_sync, node, replication_factor, virtual_nodes }
    config::RecorderSettings { bytes, payloads }
    config::Runnable { advertise_address, data_dir, tls }
    config::Settings {
        advertise_address, bind_address, connections, data_dir, gossip, limits, metrics_address, name,
        node_id, partitioning, peers, rack, recorder, timing, tls, votes,
    }
    config::TlsPaths { ca, cert, key }
    description::Description { address }
    directory::Listing { address, token, votes }
    driver::Dropped {}
    driver::Owner { cluster, node }
    driver::Progress { read, segments }
    driver::ReadOnly<Program> { 0 }
    driver::Watched { leadership, members, metadata }
    driver::backup::Contents { last, owner, partitions, record_bytes }
    driver::recorder::Settings { bytes, folder, payloads }
    driver::recorder::Written { bytes, path, steps }
    flight::Difference { found, recorded }
    history::Change<u8> { after, at, before, key }
    history::Compacted { after, kept }
    id::PartitionId { number, topic }
    kv::Changes { changes, until }
    kv::Entry { created, modified, session, value }
    kv::Page { at, entries, next }
    kv::Scan { at, limit, range }
    kv::Transacted { at, is_met, outcomes }
    kv::Transaction { conditions, otherwise, then }
    node::CallId { boot, node, number }
    node::Config { address, flow, gossip, id, limits, partitioning, peers, timing, votes }
    node::Durable { boot, entries, hard_state, logs, snapshot, standing }
    node::ForcedRecovery { batch, commit, last, last_term, members }
    node::Gossip { address, cluster, datagram_max, seeds, timing, zone }
    node::GossipMember { address, epoch, node, since, state }
    node::GossipStatus { health, lifecycle, members, total }
    node::Holdings { complete, missing, partial }
    node::Limits {
        address_cache_time, answer_bytes_per_turn, command_bytes_max, entries_bytes_max, feature_level_max,
        founding_delay, lease_reads, proposals_max, reads_bytes_max, reads_max, replace_after, retained_bytes,
        retained_entries, snapshot_bytes, snapshot_entries, snapshot_part_bytes, snapshot_state_bytes_max,
    }
    node::MemberStatus { address, matched, node, part, silent }
    node::Members { is_joint, leader, members, removed, suspended }
    node::Outdated { level, understood }
    node::Partitioning { features, rack, replicas, settings, weight }
    node::PeerStatus { name, node, state }
    node::RaftStatus { indexes, leader, learners, role, term, voters }
    node::SnapshotMeta { at, checksum, length, membership, term }
    node::Stats {
        appended, applied, early, elections_won, forwarded, held, read_rounds, reads, reads_by_lease, refused,
        rejected, repeated, sent, snapshots_built, snapshots_installed, snapshots_sent, stalled, unknown,
        unreachable, writes,
    }
    node::Status { address, boot, formation, gossip, halted, node, peers, raft, refusal, stats }
    node::WriteBatch { boot, compact, entries, hard_state, id, logs, snapshot, standing }
    partition::Moved { first, from, last, to }
    partition::RingNode { id, rack, weight }
    partition::controller::Explanation {
        fenced_for, flaps, heard, hint, hold, in_sync, is_braking, is_given_up, is_member, leads, node,
        record, replace_after, replicas, topics, verdict,
    }
    partition::controller::Heartbeat { applied, is_leaving, registration }
    partition::controller::Hint { boot, life }
    partition::controller::NodeObservation { hint, is_member, token }
    partition::controller::Review { commands, is_braking }
    partition::controller::Settings {
        beat_interval, calm, fence_delay, limits, plan_patience, replace_after, silence_max, unfence_hold,
        unfence_hold_max,
    }
    partition::log::Change { partition, what }
    partition::log::Entry<u8> { count, epoch, first, length, records, stamp, time }
    partition::log::Read { bytes, from, partition, until }
    partition::log::Room { awaiting_snapshot, lacks_snapshot, missing }
    partition::log::Stored { chunks, end, epochs, high_watermark, partition, producers, start }
    partition::metadata::ActivePlan { changes, id, is_cancelled, is_complete }
    partition::metadata::Alteration {
        epoch, in_sync, is_recovered, leader, leader_epoch, node_epoch, partition, voids_earlier,
    }
    partition::metadata::NodeRecord {
        address, boot, changed, epoch, features, is_draining, is_durable, rack, reason, state, token, weight,
    }
    partition::metadata::Partition {
        doubted, eligible, epoch, in_sync, is_recovering, leader, leader_epoch, reassignment, replicas, why,
    }
    partition::metadata::Reassignment { original, target }
    partition::metadata::Topic { partitions, spec, version }
    partition::metadata::TopicSpec { min_in_sync, name, recovery, replicas, retention }
    partition::metadata::command::Registration {
        address, boot, ended, features, is_durable, known, node, rack, token, weight,
    }
    partition::planner::Certificate {
        leaders_after, leaders_before, moves, moves_bound, proof, replicas_after, replicas_before,
        unsatisfied,
    }
    partition::planner::Change { from, partition, to }
    partition::planner::Placement { factor, key, partition, replicas }
    partition::planner::Plan { certificate, changes }
    partition::planner::PlanNode { burden, capacity, id, rack, standing, weight }
    partition::planner::steps::Limits { per_node, total }
    partition::planner::steps::Now<'static> { adding, in_sync, is_reassigning, leader, min_in_sync, replicas }
    partition::planner::steps::Schedule { done, is_paused, stale, start, under_way, waiting }
    partition::planner::steps::Start { partition, target }
    partition::records::Record { key, value }
    partition::replica::Produce { acks, count, records, request, stamp, time, until }
    partition::replica::Settings { lag_max, proposal_timeout }
    partition::replica::Stats {
        admitted, answers_malformed, answers_stale, cut, led, put_out, restarted, voided,
    }
    partition::replica::Stored { epochs, high_watermark, log }
    partition::replica::io::Batch { count, epoch, first, records, stamp, time }
    partition::replica::io::Fetch { at, knows, last_epoch, leader_epoch, session }
    partition::replica::io::Fetched { answer, fetch }
    partition::replica::io::Stamp { producer, sequence }
    partition::replica::producers::Written { count, first, sequence }
    partition::replicas::Settings {
        answer_bytes, batch_bytes_max, message_bytes, replica, retries_within, tail_bytes,
        unwritten_bytes_max, wait_max, waiting_max,
    }
    partition::replicas::io::Consume { bytes, from, from_anybody, wait }
    partition::replicas::io::Delivery { fetched, partition, records }
    partition::replicas::io::Produce { acks, count, records, stamp, timeout }
    partition::retention::Keep { committed, now, retention, retries_within, wall }
    partition::retention::Retention { bytes, seconds }
    quic::ConnectionLimits {
        callers_bytes_max, client_connections_max, connections_max, frame_timeout, handshakes_max,
        requests_max, requests_per_stream_max,
    }
    quic::CredentialFiles { authority, certificate, key }
    quic::Environment { crypto, entropy, resolver, runtime, socket, wall }
    quic::Followed { applied, commands }
    quic::Identity { caller, cluster }
    quic::MalformedToken {}
    quic::NewTopic { min_in_sync, name, partitions, recovery, replicas, retention }
    quic::NodeBuilder { bind, config, credentials, data_dir, limits, recorder }
    quic::Offsets { end, followers, high_watermark, start }
    quic::Ordered { answer, at }
    quic::Parts<Program, Program> { clock, durable, gossip, seams, storage }
    quic::RaftConfig {
        addresses, base_port, cluster, credentials, data_dir, election_timeout_ms, heartbeat_interval_ms,
        lease_reads, node_id, partitioning, peers, recorder, votes,
    }
    quic::Recorded { bytes, path, steps }
    quic::Route { address, epoch, leader, partition }
    quic::RunningNode { handle, recorder, renewal, task, watched }
    quic::SwimConfig {
        advertise_addr, bind_addr, cluster, credentials, known_peers, metadata, node_id, protocol_period_ms,
        suspect_timeout_ms, timing, zone,
    }
    quic::SystemResolver {}
    quic::TopicChanges { min_in_sync, recovery, retention }
    quic::Written { offset, partition }
    raft::Ballot { commit, last, transfer }
    raft::Entry { at, content }
    raft::Flow { append_bytes_max, appends_in_flight_max, uncommitted_bytes_max }
    raft::HardState { commit, term, vote }
    raft::Indexes { applied, commit, last, persisted }
    raft::Message { body, term, to }
    raft::Persist { entries, hard_state, must_sync, number, snapshot }
    raft::Position { index, term }
    raft::Progress { is_active, matched, node }
    raft::Proposal { command, id }
    raft::Recovered { entries, hard_state, snapshot }
    raft::Snapshot { at, membership, state }
    raft::SoftState { leader, role, term }
    raft::Timing { election_timeout, heartbeat_interval }
    raft::Verdict { commit, granted }
    session::Ordered { answer, at, command, deltas, length }
    session::Ticket { number, oldest, session }
    state_machine::Hashes { answers, state }
    state_machine::RestoreError { 0 }
    swim::CallId { 0 }
    swim::Card { metadata, record }
    swim::Caution { awareness, buddy, confirmation, doubt, stall, stream_ping }
    swim::Config {
        address, boot, caution, cluster, datagram_max, id, id_conflict, members_max, metadata, seeds, timing,
        zone,
    }
    swim::Known { epoch, id, state, word }
    swim::Member { record, since, state }
    swim::Record { address, boot, epoch, id, metadata_hash, metadata_version, zone }
    swim::Start { remembered, seed, wall }
    swim::Stats {
        accusations_passed_on, confirmations, damped, declared_dead, flooding, foreign, forged, forgotten,
        heal_pings, hearsay_goodbyes, id_conflicts, implausible, malformed, misdirected, probes,
        probes_failed, probes_saved, probes_spared, probes_voided, received, refutations, relays_refused,
        sent, sent_bytes, stale_accusations, suspicions, syncs, table_full,
    }
    swim::Target { address, id }
    swim::Timing {
        gossip_fanout, gossip_interval, heal_interval, helpers, period, probe_timeout, recently_dead,
        retention, retransmit, suspicion_alpha, suspicion_beta, suspicion_min, sync_interval,
    }
    time::WallSeconds { 0 }
}

non_exhaustive! {
    access::Grant { access, is_exact, prefix, resource }
    access::Permissions<'static> { caller, grants, session, version }
    access::Sender { certificate, principal }
    client::GroupOptions { poll_interval_max, records_max, settings, stops_at_deletion }
    client::LockPlace { description, holds, is_shared, token }
    client::SessionPlace { is_waiting, name, queue }
    client::SessionStatus { description, id, is_ended, keys, lifetime, owner, places, remaining }
    config::ClientFile { addresses, credentials, lineage }
    config::NodeFile { authority, founds, path, priority, runnable, scrub_rate, settings }
    config::RestoreOptions { address, authority, node }
    driver::Leadership { leader, term }
    driver::Survey { corrected_bits, has_dead_damage, sizes }
    driver::backup::Gap { end, first, partition, reason, topic }
    driver::backup::Report { contents, deleted_topics, gaps, partitions_elsewhere }
    driver::meter::Metric { is_counter, meaning, name, section }
    flight::Flight { image, payloads, reason, steps }
    node::Difference { after, leader, leader_supports, node, supports, until, version }
    node::Health {
        apply_lag, database, integrity, is_state_near_limit, lineage, pending_joins, priority, problems,
        ready, state_bytes, state_bytes_fetched, state_bytes_sent, unfitness, unreadable_state, write_time,
    }
    node::Integrity { damaged_batches, passes, remaining_bytes, repaired_batches, scrub_rate, scrubbed_bytes }
    node::MachineStatus { address_conflicts, applied, difference, in_force, rules, snapshot, waits_for }
    node::PendingJoin { address, node, replaces, stage }
    node::StateMachineFailure { index, is_restoring, message, version }
    node::Superseded { by, witness }
    partition::records::OpaqueBatch { bytes, count, format }
    partition::replica::Extent { durable, end, start }
    partition::replica::View { min_in_sync, partition, retention }
    partition::upkeep::Scrubbed {
        bytes, damaged, ends_pass, has_suspects, is_snapshot_damaged, remaining_bytes, wants_snapshot,
    }
    quic::ClusterHealth { leader, leaderless, members, pending_joins, suspended, under_replicated }
    quic::JoinConfig { address, members, replaces, timeout, token, verifies_address }
    quic::MemberHealth { address, alarms, node, not_ready, part, problems, stop_obstacle }
    quic::Reachability { reachable, unreachable }
    quic::SharedSettings { gossips, partitioning, raft }
    quic::TokenStatus { admitted, id, seconds_left, uses_left }
    quic::Welcome { authorities, certificate, members, node, settings }
    state_machine::Context { caller, feature_level, index, session, time, version }
    state_machine::DatabaseUsage { dropped_readers, free_bytes, journal_bytes, oldest_reader, retained_bytes }
    state_machine::QueryContext { caller, index, seen, time, version }
    state_machine::RulesInForce { name, version }
}
