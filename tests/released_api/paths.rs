//! Every released path resolves, and each re-export or alias still names the same type.
#![expect(unused_imports, reason = "the import is the check")]
#![expect(deprecated, reason = "old names are released, too")]

use core::marker::PhantomData;

use rivven_cluster::*;

use crate::traits::State;

/// Imports each module and its items.
macro_rules! paths {
    ($($($module:ident)::+ { $($item:ident),* $(,)? })*) => {
        $(use rivven_cluster::$($module)::+::{self as _, $($item as _),*};)*
    };
}

/// Requires that two paths name one type. The other files list each type under the path on the right.
macro_rules! same_types {
    ($($alias:ty = $type:ty;)*) => {
        $(const _: PhantomData<$alias> = PhantomData::<$type>;)*
    };
}

paths! {
    client {
        Answered, Call, Client, ClientConfig, ClientError, ClientInput, ClientMachine, ClientOutput,
        ClientSession, Committed, ConsumeFailure, Consumed, Consumer, Discontinuity, Failure, Group,
        GroupConsumer, GroupFailure, GroupInput, GroupKeys, GroupMember, GroupOutput, GroupPositions,
        GroupRecords, GroupSettings, Held, Holding, Lease, LeaseTime, LockPlace, Namespace, Next, Nodes,
        Numbers, PartitionCall, PartitionError, PartitionManager, PartitionSettings, Place, ProduceFailure,
        Producer, ProducerSettings, Queue, RECIPE_PREFIX, Reader, ReaderStep, RecordPosition, Rule, Stamps,
        StartAt, TypedClient, Unanswered, Watch, WatchPosition,
    }
    config {
        ConfigError, FolderError, FolderState, GossipSettings, NodeFile, NodeFileError, NodeFolder,
        NodeOptions, PartitioningSettings, RENEWAL_INTERVAL, RecorderSettings, Runnable, Settings, TlsPaths,
        decode, prepare,
    }
    description { Description }
    directory { AddressConflict, Directory, Listing }
    driver {
        Clock, Completion, Disk, Driver, DriverError, Dropped, FileBytes, Folder, Handle, Inbound, Leadership,
        Meter, Observer, Owner, PendingInput, Progress, ReadOnly, ReadOnlyFile, RedbStorage, ReplyTo, Salvage,
        SegmentStorage, SnapshotSaver, StartReport, Storage, StorageError, SystemFolder, ThreadDisk,
        TokioClock, Transport, Watched, Watcher, inbox, is_being_set_aside, metrics, open_or_set_aside, redb,
        set_aside, watched,
    }
    driver::backup {
        BACKUP_FORMAT, Backup, BackupError, Contents, back_up, back_up_to, check_restored, check_vacant,
        write_file,
    }
    driver::meter { Meter, Metric, describe, list }
    driver::recorder { Recorder, RecorderError, Settings, Trigger, Written }
    driver::watch { Leadership, Watched, Watcher, watched }
    effort { UNIT, take }
    flight {
        Chunks, Difference, Digest, FLIGHT_FORMAT, Flight, FlightError, Key, Payloads, Player, Reason, Ring,
        StandIn, Step, Steps, Tape,
    }
    formation {
        Addressee, Formation, FormationState, Input, LISTENING_TIME, Message, NAME_CACHE_TIME, Output,
        Refusal, Standing, VoterSet,
    }
    guide {}
    guide::consensus {}
    guide::coordination {}
    guide::damage {}
    guide::driving {}
    guide::found {}
    guide::gate {}
    guide::idea {}
    guide::joining {}
    guide::limits {}
    guide::membership {}
    guide::operating {}
    guide::partitions {}
    guide::performance {}
    guide::simulating {}
    guide::state_machine {}
    history { CHANGES_MAX, CHANGE_BYTES_MAX, Change, Compacted, History }
    id {
        BootId, ClusterName, LeaderEpoch, LogIndex, NameError, NodeEpoch, NodeId, Offset, PartitionEpoch,
        PartitionId, PeerName, ProducerId, ReadId, RequestId, Term, Token, TopicId, WriteId,
    }
    kv {
        Answer, Changes, Command, DELETED_MAX, Entry, HELD_MAX, KeyValue, OPERATIONS_MAX, Operation, Outcome,
        Page, Query, Range, Refusal, SCANNED_BYTES_MAX, SCANNED_MAX, SYSTEM_KEYS, SYSTEM_PREFIX, Scan,
        TRANSACTIONS, Test, Transacted, Transaction, WithMap, decode_answer, looks_like_a_query, own_command,
        own_query,
    }
    ledger { ClusterState, Ledger }
    machine { Machine }
    node {
        BackgroundJob, CallId, Caller, Config, Difference, Durable, Event, ForcedRecovery, Gossip,
        GossipMember, GossipStatus, Halt, Holdings, Image, Input, Job, Lane, Life, LimitError, Limits,
        LinkState, MachineStatus, MemberStatus, Members, Message, Node, NotReady, Notice, Outdated, Output,
        Parcel, Part, Partitioning, Peer, PeerStatus, RaftStatus, Rejection, Reply, Request, Said,
        SnapshotMessage, SnapshotMeta, StartError, Stats, Status, Survivor, Transfer, WriteBatch,
    }
    partition { HashRing, Moved, PlacementVersion, RackPolicy, Rendezvous, RingError, RingNode }
    partition::controller {
        Beat, Controller, Explanation, Heartbeat, Hint, Life, NodeObservation, Review, Settings,
        SettingsError, Sight, Verdict, schedule,
    }
    partition::hash { PlacementVersion, key, node, partition_of, place, point, score }
    partition::log { Change, Entry, Log, Logs, Read, Room, Stored, What }
    partition::metadata {
        ActivePlan, Alteration, Command, Contradiction, Delta, Election, FEATURE_LEVEL, FEATURE_LEVEL_FIRST,
        FenceReason, Holding, Metadata, NodeRecord, NodeState, Outcome, PARTITIONS_ACCEPTED, PARTITIONS_MAX,
        PLAN_PART, Partition, PlanId, PlanPart, Reassignment, Recovery, Refusal, Topic, TopicSpec, Why,
    }
    partition::metadata::command {
        Alteration, Command, Election, FenceReason, Outcome, PlanId, PlanPart, Refusal, Registration,
    }
    partition::planner {
        Certificate, Change, Placement, Plan, PlanError, PlanNode, PlanNodeState, Proof, Standing,
        Unsatisfied, plan,
    }
    partition::planner::steps { Limits, Now, Schedule, Start, next }
    partition::planning { AssignError, assign, nodes, placements, rebalance }
    partition::records { Record, RecordsError, checksum, decode, encode, is_sound, length, parts, rewrite }
    partition::replica { Extent, Mark, Produce, Replica, Settings, Stats, Stored, View }
    partition::replica::epochs { Epochs }
    partition::replica::io {
        Acks, Answer, Batch, Effect, Fetch, FetchRefusal, Fetched, OffsetError, ProduceError, Stamp,
    }
    partition::replica::producers { Producers, Sequel, Written }
    partition::replicas { Marks, Replicas, Settings }
    partition::replicas::io {
        Answer, Ask, AskError, Consume, Delivery, Message, Output, PartitionRequest, PartitionRequestError,
        Produce,
    }
    partition::retention { Chunks, Keep, Retention }
    payload { Cover, Disguise, disguised }
    quic {
        Answered, Authority, BoxFuture, CertificateReloader, Client, ClientConfig, ClientError, ClientSession,
        CloseReason, Committed, ConnectionLimits, ConsumeFailure, Consumed, Consumer, CredentialFiles,
        Credentials, CredentialsError, DATAGRAM_MAX, EndpointError, Environment, Followed, GroupConsumer,
        GroupFailure, GroupNews, GroupPositions, HangUp, Held, Identity, IdentityError, JoinConfig, JoinError,
        JoinRefusal, JoinToken, Launch, LaunchError, Lease, LockPlace, MalformedToken, NewTopic, News,
        NodeBuilder, Offsets, Ordered, PartitionError, PartitionManager, PartitionSettings, Parts,
        ProduceFailure, Producer, ProducerSettings, QuicTransport, RECIPE_PREFIX, RaftConfig, RaftNode,
        RaftNodeError, Recorded, Renewal, RenewalError, Resolver, Route, RouteBy, Running, RunningNode, Seams,
        SharedSettings, StartAt, SwimConfig, SwimNode, SwimNodeError, SystemResolver, TokenError, TokenStatus,
        TopicChanges, TransportError, TypedClient, Watch, Welcome, Written, development_authority, quinn,
        rcgen, resolve, rustls, system_entropy,
    }
    raft {
        BIRTH, Ballot, Body, Change, ChangeError, Content, Decline, Entry, Flow, FlowError, HardState, Image,
        Indexes, Input, MEMBERS_MAX, Membership, Message, Output, Persist, Position, Progress, Proposal, Raft,
        ReadyNumber, Recovered, RecoveryError, Refusal, Role, Snapshot, SoftState, Standing, Step, TICK,
        Timing, TimingError, Verdict, admit_first_snapshot,
    }
    rng { Seed, Stream }
    session {
        ANSWERS_MAX, ANSWER_BYTES_MAX, Applied, ClusterTime, ENDED_AT_ONCE, LEASES, LEASES_MAX, LIFETIMES,
        NO_RECORD, Ordered, Proposal, SESSIONS_END, SESSIONS_MAX, Sessions, Ticket, command_in, reseal,
        seal_listing, time_in,
    }
    shared_map { SharedMap }
    state_machine {
        Context, Decoded, Decoder, Frozen, Hashes, OtherRules, RestoreError, Rules, RulesInForce,
        StateMachine,
    }
    swim {
        Answer, CallId, Card, Caution, Config, ConfigError, Epoch, Event, IdConflictPolicy, Input, Kind,
        Known, Lifecycle, METADATA_INLINE_MAX, METADATA_MAX, Malformed, Member, Output, Question, Record,
        Start, State, Stats, Swim, Target, Timing, VERSION, WallSeconds,
    }
    time { Instant, WALL_ORIGIN_UNIX, WallSeconds }
    typed { Replicated, Typed }
    wire { Decoded, FRAME_BYTES_MAX, Frame, HEADER_BYTES, VERSION, WireError, decode }
    wire::codec {
        CodecError, STATE_BYTES_MAX, VALUE_BYTES_MAX, decode, decode_borrowed, decode_prefix, decode_state,
        encode, encode_into,
    }
}

same_types! {
    driver::meter::Meter = driver::Meter;
    driver::watch::Leadership = driver::Leadership;
    driver::watch::Watched = driver::Watched;
    driver::watch::Watcher = driver::Watcher;
    formation::Standing = formation::FormationState;
    ledger::Ledger = ledger::ClusterState;
    node::Parcel = node::SnapshotMeta;
    node::Survivor = node::ForcedRecovery;
    node::Transfer = node::SnapshotMessage;
    partition::controller::Beat = partition::controller::Heartbeat;
    partition::controller::Sight = partition::controller::NodeObservation;
    partition::hash::PlacementVersion = partition::PlacementVersion;
    partition::metadata::PlanId = id::LogIndex;
    partition::metadata::command::Alteration = partition::metadata::Alteration;
    partition::metadata::command::Command = partition::metadata::Command;
    partition::metadata::command::Election = partition::metadata::Election;
    partition::metadata::command::FenceReason = partition::metadata::FenceReason;
    partition::metadata::command::Outcome = partition::metadata::Outcome;
    partition::metadata::command::PlanId = id::LogIndex;
    partition::metadata::command::PlanPart = partition::metadata::PlanPart;
    partition::metadata::command::Refusal = partition::metadata::Refusal;
    partition::planner::Standing = partition::planner::PlanNodeState;
    partition::replicas::io::Ask = partition::replicas::io::PartitionRequest;
    partition::replicas::io::AskError = partition::replicas::io::PartitionRequestError;
    quic::Answered = client::Answered;
    quic::Client = client::Client;
    quic::ClientConfig = client::ClientConfig;
    quic::ClientError = client::ClientError;
    quic::ClientSession = client::ClientSession;
    quic::Committed = client::Committed;
    quic::ConsumeFailure = client::ConsumeFailure;
    quic::Consumed = client::Consumed;
    quic::Consumer = client::Consumer;
    quic::GroupConsumer = client::GroupConsumer;
    quic::GroupFailure = client::GroupFailure;
    quic::GroupPositions = client::GroupPositions;
    quic::HangUp = quic::CloseReason;
    quic::Held = client::Held;
    quic::Launch = quic::NodeBuilder;
    quic::Lease = client::Lease;
    quic::LockPlace = client::LockPlace;
    quic::PartitionError = client::PartitionError;
    quic::PartitionManager = client::PartitionManager;
    quic::PartitionSettings = client::PartitionSettings;
    quic::ProduceFailure = client::ProduceFailure;
    quic::Producer = client::Producer;
    quic::ProducerSettings = client::ProducerSettings;
    quic::Renewal = quic::CertificateReloader;
    quic::Running = quic::RunningNode;
    quic::Seams = quic::Environment;
    quic::StartAt = client::StartAt;
    quic::TypedClient<'static, State> = client::TypedClient<'static, State>;
    quic::Watch = client::Watch;
    raft::Standing = raft::SoftState;
    swim::WallSeconds = time::WallSeconds;
}
