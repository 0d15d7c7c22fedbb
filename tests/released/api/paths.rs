//! Every released path resolves, and each re-export or alias still names the same type.
#![expect(unused_imports, reason = "the import is the check")]
#![expect(deprecated, reason = "old names are released, too")]

use core::marker::PhantomData;

use bytes::Bytes;
use rivven_cluster::*;

use crate::traits::{Program, State};

/// Imports each module and its items.
macro_rules! paths {
    ($($($module:ident)::+ { $($item:ident),* $(,)? })*) => {
        $(use rivven_cluster::$($module)::+::{self as _, $($item as _),*};)*
    };
}

/// Imports the items at the root of the crate.
macro_rules! root_paths {
    ($($item:ident),* $(,)?) => {
        use rivven_cluster::{$($item as _),*};
    };
}

/// Requires that two paths name one type. The other files list each type under the path on the right.
macro_rules! same_types {
    ($($alias:ty = $type:ty;)*) => {
        $(const _: PhantomData<$alias> = PhantomData::<$type>;)*
    };
}

root_paths! {
    Client, ClientConfig, ClientError, Consumer, GroupConsumer, HashRing, KeyValue, Lease, LockGuard,
    PartitionManager, Producer, RaftConfig, RaftNode, Replicated, StateMachine, SwimConfig, SwimNode, Typed,
    Watch,
}

paths! {
    access {
        ACCESS_CHANGES, ACCESS_CONTROL, Access, Authorizer, CertificateId, Denial, DenialKind, Grant,
        ParseError, Permissions, Policy, PolicyError, Principal, Resource, Revocation, Sender,
    }
    client {
        Answered, Call, Client, ClientConfig, ClientError, ClientInput, ClientMachine, ClientOutput,
        ClientSession, Committed, ConsumeFailure, Consumed, Consumer, Discontinuity, Failure, Followed, Group,
        GroupConsumer, GroupEvent, GroupFailure, GroupInput, GroupKeys, GroupMember, GroupOptions,
        GroupOutput, GroupPositions, GroupRecords, GroupSettings, Held, Holding, Lease, LeaseTime, LockGuard,
        LockPlace, MetadataEvent, Namespace, NewTopic, Next, Nodes, Numbers, Offsets, Ordered, PartitionCall,
        PartitionError, PartitionManager, PartitionSettings, Place, ProduceFailure, Producer,
        ProducerSettings, Queue, RECIPE_PREFIX, Reader, ReaderStep, RecordPosition, Recorded, Route, RouteBy,
        Rule, SessionPlace, SessionStatus, Stamps, StartAt, TokenError, TopicChanges, TypedClient, Unanswered,
        Watch, WatchPosition, Written,
    }
    config {
        ClientFile, ConfigError, DataState, FolderError, FolderState, GossipSettings, Joined, NodeFile,
        NodeFileError, NodeFolder, NodeOptions, OfflineError, PartitioningSettings, RENEWAL_INTERVAL,
        RecorderSettings, RestoreOptions, Runnable, Settings, TlsPaths, check_address, decode, prepare,
    }
    description { Description }
    directory { AddressConflict, Directory, Listing }
    driver {
        AUDIT_TARGET, Clock, Completion, Disk, Driver, DriverError, Dropped, FileBytes, Folder, Handle,
        Inbound, Leadership, Meter, Observer, Owner, PendingInput, PendingUpkeep, Progress, ReadOnly,
        ReadOnlyFile, RedbStorage, ReplyTo, Salvage, SegmentStorage, SnapshotSaver, StartReport, Storage,
        StorageError, Survey, SystemFolder, ThreadDisk, TokioClock, Transport, Watched, Watcher, inbox,
        is_being_quarantined, is_being_set_aside, metrics, open_or_quarantine, open_or_set_aside,
        quarantine_store, redb, run_dedicated, set_aside, watched,
    }
    driver::backup {
        BACKUP_FORMAT, Backup, BackupError, BackupFile, Contents, Gap, OnGap, Report, back_up, back_up_to,
        back_up_with, back_up_with_database, check_restored, check_vacant, verify_database, write_file,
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
    guide::access {}
    guide::backups {}
    guide::configuration {}
    guide::consensus {}
    guide::coordination {}
    guide::damage {}
    guide::driving {}
    guide::embedding {}
    guide::examples {}
    guide::examples::counter {}
    guide::examples::http_service {}
    guide::examples::jobs {}
    guide::examples::one_active {}
    guide::examples::own_loop {}
    guide::examples::store {}
    guide::examples::swim_node {}
    guide::examples::tcp_node {}
    guide::examples::udp_swim {}
    guide::found {}
    guide::fuzzing {}
    guide::gate {}
    guide::idea {}
    guide::joining {}
    guide::kubernetes {}
    guide::limits {}
    guide::membership {}
    guide::metrics {}
    guide::operating {}
    guide::partitions {}
    guide::performance {}
    guide::simulating {}
    guide::state_machine {}
    guide::state_machine_reference {}
    guide::state_on_disk {}
    guide::troubleshooting {}
    guide::upgrading {}
    history { CHANGES_MAX, CHANGE_BYTES_MAX, Change, Compacted, History }
    id {
        BootId, ClusterId, ClusterName, LeaderEpoch, LogIndex, NameError, NodeEpoch, NodeId, Offset,
        PartitionEpoch, PartitionId, PeerName, ProducerId, ReadId, RequestId, Term, Token, TopicId, WriteId,
    }
    kv {
        Answer, Changes, Command, DELETED_MAX, Entry, HELD_MAX, INDEXES, KeyValue, OPERATIONS_MAX, Operation,
        Outcome, Page, Query, Range, Refusal, SCANNED_BYTES_MAX, SCANNED_MAX, SYSTEM_KEYS, SYSTEM_PREFIX,
        Scan, TRANSACTIONS, Test, Transacted, Transaction, WithMap, decode_answer, looks_like_a_query,
        own_command, own_query,
    }
    ledger { ClusterState, Ledger }
    machine { Machine }
    node {
        BackgroundJob, CallId, Caller, Config, Difference, Durable, Event, ForcedRecovery, Gossip,
        GossipMember, GossipStatus, Halt, Health, Holdings, Image, Input, Integrity, Job, JoinStage, Lane,
        Life, LimitError, Limits, Lineage, LineageError, LinkState, MachineStatus, MemberStatus, Members,
        MemoryStorage, Message, Node, NodeInput, NodeJob, NodeMachine, NodeOutput, NotReady, Notice,
        OpaqueMessage, OpaqueReply, OpaqueRequest, Outdated, Output, Owner, Parcel, Part, Partitioning, Peer,
        PeerStatus, PendingJoin, Problem, RaftStatus, Rejection, Reply, Request, Said, SnapshotMessage,
        SnapshotMeta, SnapshotSaver, StartError, StateMachineFailure, Stats, Status, Storage, StorageError,
        StoreTask, Superseded, Survivor, Transfer, Unfitness, WriteBatch,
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
    partition::records {
        OpaqueBatch, Record, RecordsError, checksum, decode, encode, is_sound, length, parts, rewrite,
    }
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
    partition::upkeep { Scrubbed, Upkeep, UpkeepResult }
    payload { Cover, Disguise, disguised }
    proto {}
    proto::client {
        Call, ClientInput, ClientMachine, ClientOutput, Failure, Group, GroupInput, GroupKeys, GroupOutput,
        Holding, LeaseTime, Namespace, Next, Nodes, Numbers, PartitionCall, Place, Queue, Reader, ReaderStep,
        Rule, Stamps, Unanswered, WatchPosition,
    }
    proto::directory { AddressConflict, Directory, Listing }
    proto::flight {
        Chunks, Difference, Digest, FLIGHT_FORMAT, Flight, FlightError, Key, Payloads, Player, Reason, Ring,
        StandIn, Step, Steps, Tape,
    }
    proto::formation {
        Addressee, Formation, FormationState, Input, LISTENING_TIME, Message, NAME_CACHE_TIME, Output,
        Refusal, Standing, VoterSet,
    }
    proto::history { CHANGES_MAX, CHANGE_BYTES_MAX, Change, Compacted, History }
    proto::ledger { ClusterState, Ledger }
    proto::machine { Machine }
    proto::node {
        BackgroundJob, CallId, Caller, Config, Difference, Durable, Event, ForcedRecovery, Gossip,
        GossipMember, GossipStatus, Halt, Health, Holdings, Image, Input, Integrity, Job, JoinStage, Lane,
        Life, LimitError, Limits, Lineage, LineageError, LinkState, MachineStatus, MemberStatus, Members,
        MemoryStorage, Message, Node, NodeInput, NodeJob, NodeMachine, NodeOutput, NotReady, Notice,
        OpaqueMessage, OpaqueReply, OpaqueRequest, Outdated, Output, Owner, Parcel, Part, Partitioning, Peer,
        PeerStatus, PendingJoin, Problem, RaftStatus, Rejection, Reply, Request, Said, SnapshotMessage,
        SnapshotMeta, SnapshotSaver, StartError, StateMachineFailure, Stats, Status, Storage, StorageError,
        StoreTask, Superseded, Survivor, Transfer, Unfitness, WriteBatch,
    }
    proto::partition { HashRing, Moved, PlacementVersion, RackPolicy, Rendezvous, RingError, RingNode }
    proto::partition::controller {
        Beat, Controller, Explanation, Heartbeat, Hint, Life, NodeObservation, Review, Settings,
        SettingsError, Sight, Verdict, schedule,
    }
    proto::partition::hash { PlacementVersion, key, node, partition_of, place, point, score }
    proto::partition::log { Change, Entry, Log, Logs, Read, Room, Stored, What }
    proto::partition::metadata {
        ActivePlan, Alteration, Command, Contradiction, Delta, Election, FEATURE_LEVEL, FEATURE_LEVEL_FIRST,
        FenceReason, Holding, Metadata, NodeRecord, NodeState, Outcome, PARTITIONS_ACCEPTED, PARTITIONS_MAX,
        PLAN_PART, Partition, PlanId, PlanPart, Reassignment, Recovery, Refusal, Topic, TopicSpec, Why,
    }
    proto::partition::metadata::command {
        Alteration, Command, Election, FenceReason, Outcome, PlanId, PlanPart, Refusal, Registration,
    }
    proto::partition::planner {
        Certificate, Change, Placement, Plan, PlanError, PlanNode, PlanNodeState, Proof, Standing,
        Unsatisfied, plan,
    }
    proto::partition::planner::steps { Limits, Now, Schedule, Start, next }
    proto::partition::planning { AssignError, assign, nodes, placements, rebalance }
    proto::partition::records {
        OpaqueBatch, Record, RecordsError, checksum, decode, encode, is_sound, length, parts, rewrite,
    }
    proto::partition::replica { Extent, Mark, Produce, Replica, Settings, Stats, Stored, View }
    proto::partition::replica::epochs { Epochs }
    proto::partition::replica::io {
        Acks, Answer, Batch, Effect, Fetch, FetchRefusal, Fetched, OffsetError, ProduceError, Stamp,
    }
    proto::partition::replica::producers { Producers, Sequel, Written }
    proto::partition::replicas { Marks, Replicas, Settings }
    proto::partition::replicas::io {
        Answer, Ask, AskError, Consume, Delivery, Message, Output, PartitionRequest, PartitionRequestError,
        Produce,
    }
    proto::partition::retention { Chunks, Keep, Retention }
    proto::partition::upkeep { Scrubbed, Upkeep, UpkeepResult }
    proto::raft {
        BIRTH, Ballot, Body, Change, ChangeError, Content, Decline, Entry, Flow, FlowError, HardState, Image,
        Indexes, Input, MEMBERS_MAX, Membership, Message, Output, Persist, Position, Progress, Proposal, Raft,
        ReadyNumber, Recovered, RecoveryError, Refusal, Role, Snapshot, SoftState, Standing, Step, TICK,
        Timing, TimingError, Verdict, admit_first_snapshot,
    }
    proto::rng { Seed, Stream }
    proto::session {
        ANSWERS_MAX, ANSWER_BYTES_MAX, Applied, ClusterTime, ENDED_AT_ONCE, LEASES, LEASES_MAX, LIFETIMES,
        NO_RECORD, Ordered, Proposal, Release, SESSIONS_END, SESSIONS_MAX, SessionSelector, Sessions, TIMERS,
        Ticket, caller_in, command_in, reseal, seal_listing, time_in,
    }
    proto::shared_map { SharedMap }
    proto::swim {
        Answer, CallId, Card, Caution, Config, ConfigError, DialFailure, Epoch, Event, IdConflictPolicy,
        Input, Kind, Known, Lifecycle, METADATA_INLINE_MAX, METADATA_MAX, Malformed, Member, Output, Question,
        Record, Start, State, Stats, Swim, Target, Timing, VERSION, WallSeconds,
    }
    proto::time { Instant, WALL_ORIGIN_UNIX, WallSeconds }
    proto::wire { Decoded, FRAME_BYTES_MAX, Frame, HEADER_BYTES, VERSION, WireError, decode }
    proto::wire::codec {
        CodecError, STATE_BYTES_MAX, VALUE_BYTES_MAX, decode, decode_borrowed, decode_prefix, decode_state,
        encode, encode_into,
    }
    quic {
        AccessError, Answered, Authority, BoxFuture, CertificateReloader, Client, ClientConfig, ClientError,
        ClientSession, CloseReason, ClusterHealth, Committed, ConnectionLimits, ConsumeFailure, Consumed,
        Consumer, CredentialFiles, Credentials, CredentialsError, DATAGRAM_MAX, EndpointError, Environment,
        Followed, GroupConsumer, GroupEvent, GroupFailure, GroupNews, GroupOptions, GroupPositions, HangUp,
        Held, Identity, IdentityError, JoinConfig, JoinError, JoinRefusal, JoinToken, Launch, LaunchError,
        Lease, LockGuard, LockPlace, MalformedToken, MemberHealth, MemoryBudget, MetadataEvent, NewTopic,
        News, NodeBuilder, Offsets, OnlineBackupError, Ordered, PartitionError, PartitionManager,
        PartitionSettings, Parts, ProduceFailure, Producer, ProducerSettings, QuicTransport, RECIPE_PREFIX,
        RaftConfig, RaftNode, RaftNodeBuilder, RaftNodeError, Reachability, Recorded, Renewal, RenewalError,
        Resolver, Route, RouteBy, Running, RunningNode, Seams, SharedSettings, StartAt, StopObstacle,
        SwimConfig, SwimNode, SwimNodeError, SystemResolver, TokenError, TokenStatus, TopicChanges,
        TransportError, TypedClient, Watch, Welcome, Written, development_authority, quinn, rcgen, resolve,
        rustls, system_entropy,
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
        NO_RECORD, Ordered, Proposal, Release, SESSIONS_END, SESSIONS_MAX, SessionSelector, Sessions, TIMERS,
        Ticket, caller_in, command_in, reseal, seal_listing, time_in,
    }
    shared_map { SharedMap }
    state_machine {
        ApplyError, Context, CopyMethod, Database, DatabaseApi, DatabaseError, DatabaseReader, DatabaseResult,
        DatabaseUsage, Deadline, Decoded, Decoder, Frozen, Hashes, History, JournalChange, OnDatabase,
        OtherRules, QueryContext, ReceivedFile, Replicated, RestoreError, Rules, RulesInForce, SharedMap,
        SnapshotFormat, StateGap, StateMachine, Stored, Typed, View,
    }
    swim {
        Answer, CallId, Card, Caution, Config, ConfigError, DialFailure, Epoch, Event, IdConflictPolicy,
        Input, Kind, Known, Lifecycle, METADATA_INLINE_MAX, METADATA_MAX, Malformed, Member, Output, Question,
        Record, Start, State, Stats, Swim, Target, Timing, VERSION, WallSeconds,
    }
    testing { TestCluster, TestClusterBuilder, TestClusterError }
    time { Instant, WALL_ORIGIN_UNIX, WallSeconds }
    typed { DatabaseApi, OnDatabase, Replicated, SnapshotFormat, Typed }
    wire { Decoded, FRAME_BYTES_MAX, Frame, HEADER_BYTES, VERSION, WireError, decode }
    wire::codec {
        CodecError, STATE_BYTES_MAX, VALUE_BYTES_MAX, decode, decode_borrowed, decode_prefix, decode_state,
        encode, encode_into,
    }
}

same_types! {
    Client = client::Client;
    ClientConfig = client::ClientConfig;
    ClientError = client::ClientError;
    Consumer = client::Consumer;
    GroupConsumer = client::GroupConsumer;
    HashRing = partition::HashRing;
    KeyValue = kv::KeyValue;
    Lease = client::Lease;
    LockGuard = client::Held;
    PartitionManager = client::PartitionManager;
    Producer = client::Producer;
    RaftConfig = quic::RaftConfig;
    RaftNode = quic::RaftNode;
    SwimConfig = quic::SwimConfig;
    SwimNode = quic::SwimNode;
    Typed<State> = typed::Typed<State>;
    Watch = client::Watch;
    client::Followed = quic::Followed;
    client::GroupEvent = quic::GroupNews;
    client::LockGuard = client::Held;
    client::MetadataEvent = quic::News;
    client::NewTopic = quic::NewTopic;
    client::Offsets = quic::Offsets;
    client::Ordered = quic::Ordered;
    client::Recorded = quic::Recorded;
    client::Route = quic::Route;
    client::RouteBy<'static> = quic::RouteBy<'static>;
    client::TokenError = quic::TokenError;
    client::TopicChanges = quic::TopicChanges;
    client::Written = quic::Written;
    driver::meter::Meter = driver::Meter;
    driver::watch::Leadership = driver::Leadership;
    driver::watch::Watched = driver::Watched;
    driver::watch::Watcher = driver::Watcher;
    formation::Standing = formation::FormationState;
    ledger::Ledger = ledger::ClusterState;
    node::Owner = driver::Owner;
    node::Parcel = node::SnapshotMeta;
    node::StorageError = driver::StorageError;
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
    proto::client::Call = client::Call;
    proto::client::ClientInput = client::ClientInput;
    proto::client::ClientMachine = client::ClientMachine;
    proto::client::ClientOutput = client::ClientOutput;
    proto::client::Failure = client::Failure;
    proto::client::Group = client::Group;
    proto::client::GroupInput = client::GroupInput;
    proto::client::GroupKeys = client::GroupKeys;
    proto::client::GroupOutput = client::GroupOutput;
    proto::client::Holding = client::Holding;
    proto::client::LeaseTime = client::LeaseTime;
    proto::client::Namespace = client::Namespace;
    proto::client::Next = client::Next;
    proto::client::Nodes = client::Nodes;
    proto::client::Numbers = client::Numbers;
    proto::client::PartitionCall = client::PartitionCall;
    proto::client::Place = client::Place;
    proto::client::Queue = client::Queue;
    proto::client::Reader = client::Reader;
    proto::client::ReaderStep = client::ReaderStep;
    proto::client::Rule = client::Rule;
    proto::client::Stamps = client::Stamps;
    proto::client::Unanswered = client::Unanswered;
    proto::client::WatchPosition = client::WatchPosition;
    proto::directory::AddressConflict = directory::AddressConflict;
    proto::directory::Directory = directory::Directory;
    proto::directory::Listing = directory::Listing;
    proto::flight::Chunks<flight::Steps> = flight::Chunks<flight::Steps>;
    proto::flight::Difference = flight::Difference;
    proto::flight::Digest = flight::Digest;
    proto::flight::Flight = flight::Flight;
    proto::flight::FlightError = flight::FlightError;
    proto::flight::Key = flight::Key;
    proto::flight::Payloads = flight::Payloads;
    proto::flight::Player<Program> = flight::Player<Program>;
    proto::flight::Reason = flight::Reason;
    proto::flight::Ring = flight::Ring;
    proto::flight::StandIn = flight::StandIn;
    proto::flight::Step = flight::Step;
    proto::flight::Steps = flight::Steps;
    proto::flight::Tape = flight::Tape;
    proto::formation::Addressee = formation::Addressee;
    proto::formation::Formation = formation::Formation;
    proto::formation::FormationState = formation::FormationState;
    proto::formation::Input = formation::Input;
    proto::formation::Message = formation::Message;
    proto::formation::Output = formation::Output;
    proto::formation::Refusal = formation::Refusal;
    proto::formation::Standing = formation::FormationState;
    proto::formation::VoterSet = formation::VoterSet;
    proto::history::Change<u8> = history::Change<u8>;
    proto::history::Compacted = history::Compacted;
    proto::history::History<u8> = history::History<u8>;
    proto::ledger::ClusterState = ledger::ClusterState;
    proto::ledger::Ledger = ledger::ClusterState;
    proto::node::BackgroundJob = node::BackgroundJob;
    proto::node::CallId = node::CallId;
    proto::node::Caller = node::Caller;
    proto::node::Config = node::Config;
    proto::node::Difference = node::Difference;
    proto::node::Durable = node::Durable;
    proto::node::Event = node::Event;
    proto::node::ForcedRecovery = node::ForcedRecovery;
    proto::node::Gossip = node::Gossip;
    proto::node::GossipMember = node::GossipMember;
    proto::node::GossipStatus = node::GossipStatus;
    proto::node::Halt = node::Halt;
    proto::node::Health = node::Health;
    proto::node::Holdings = node::Holdings;
    proto::node::Image = node::Image;
    proto::node::Input = node::Input;
    proto::node::Integrity = node::Integrity;
    proto::node::Job = node::Job;
    proto::node::JoinStage = node::JoinStage;
    proto::node::Lane = node::Lane;
    proto::node::Life = node::Life;
    proto::node::LimitError = node::LimitError;
    proto::node::Limits = node::Limits;
    proto::node::Lineage = node::Lineage;
    proto::node::LineageError = node::LineageError;
    proto::node::LinkState = node::LinkState;
    proto::node::MachineStatus = node::MachineStatus;
    proto::node::MemberStatus = node::MemberStatus;
    proto::node::Members = node::Members;
    proto::node::MemoryStorage = node::MemoryStorage;
    proto::node::Message = node::Message;
    proto::node::Node<Program> = node::Node<Program>;
    proto::node::NodeInput = node::NodeInput;
    proto::node::NodeJob = node::NodeJob;
    proto::node::NodeMachine<Program> = node::NodeMachine<Program>;
    proto::node::NodeOutput = node::NodeOutput;
    proto::node::NotReady = node::NotReady;
    proto::node::Notice = node::Notice;
    proto::node::OpaqueMessage = node::OpaqueMessage;
    proto::node::OpaqueReply = node::OpaqueReply;
    proto::node::OpaqueRequest = node::OpaqueRequest;
    proto::node::Outdated = node::Outdated;
    proto::node::Output = node::Output;
    proto::node::Owner = driver::Owner;
    proto::node::Parcel = node::SnapshotMeta;
    proto::node::Part = node::Part;
    proto::node::Partitioning = node::Partitioning;
    proto::node::Peer = node::Peer;
    proto::node::PeerStatus = node::PeerStatus;
    proto::node::PendingJoin = node::PendingJoin;
    proto::node::Problem = node::Problem;
    proto::node::RaftStatus = node::RaftStatus;
    proto::node::Rejection = node::Rejection;
    proto::node::Reply = node::Reply;
    proto::node::Request = node::Request;
    proto::node::Said = node::Said;
    proto::node::SnapshotMessage = node::SnapshotMessage;
    proto::node::SnapshotMeta = node::SnapshotMeta;
    proto::node::StartError = node::StartError;
    proto::node::StateMachineFailure = node::StateMachineFailure;
    proto::node::Stats = node::Stats;
    proto::node::Status = node::Status;
    proto::node::StorageError = driver::StorageError;
    proto::node::StoreTask = node::StoreTask;
    proto::node::Superseded = node::Superseded;
    proto::node::Survivor = node::ForcedRecovery;
    proto::node::Transfer = node::SnapshotMessage;
    proto::node::Unfitness = node::Unfitness;
    proto::node::WriteBatch = node::WriteBatch;
    proto::partition::HashRing = partition::HashRing;
    proto::partition::Moved = partition::Moved;
    proto::partition::PlacementVersion = partition::PlacementVersion;
    proto::partition::RackPolicy = partition::RackPolicy;
    proto::partition::Rendezvous = partition::Rendezvous;
    proto::partition::RingError = partition::RingError;
    proto::partition::RingNode = partition::RingNode;
    proto::partition::controller::Beat = partition::controller::Heartbeat;
    proto::partition::controller::Controller = partition::controller::Controller;
    proto::partition::controller::Explanation = partition::controller::Explanation;
    proto::partition::controller::Heartbeat = partition::controller::Heartbeat;
    proto::partition::controller::Hint = partition::controller::Hint;
    proto::partition::controller::Life = partition::controller::Life;
    proto::partition::controller::NodeObservation = partition::controller::NodeObservation;
    proto::partition::controller::Review = partition::controller::Review;
    proto::partition::controller::Settings = partition::controller::Settings;
    proto::partition::controller::SettingsError = partition::controller::SettingsError;
    proto::partition::controller::Sight = partition::controller::NodeObservation;
    proto::partition::controller::Verdict = partition::controller::Verdict;
    proto::partition::hash::PlacementVersion = partition::PlacementVersion;
    proto::partition::log::Change = partition::log::Change;
    proto::partition::log::Entry<u8> = partition::log::Entry<u8>;
    proto::partition::log::Log<u8> = partition::log::Log<u8>;
    proto::partition::log::Logs<Bytes> = partition::log::Logs<Bytes>;
    proto::partition::log::Read = partition::log::Read;
    proto::partition::log::Room = partition::log::Room;
    proto::partition::log::Stored = partition::log::Stored;
    proto::partition::log::What = partition::log::What;
    proto::partition::metadata::ActivePlan = partition::metadata::ActivePlan;
    proto::partition::metadata::Alteration = partition::metadata::Alteration;
    proto::partition::metadata::Command = partition::metadata::Command;
    proto::partition::metadata::Contradiction = partition::metadata::Contradiction;
    proto::partition::metadata::Delta = partition::metadata::Delta;
    proto::partition::metadata::Election = partition::metadata::Election;
    proto::partition::metadata::FenceReason = partition::metadata::FenceReason;
    proto::partition::metadata::Holding = partition::metadata::Holding;
    proto::partition::metadata::Metadata = partition::metadata::Metadata;
    proto::partition::metadata::NodeRecord = partition::metadata::NodeRecord;
    proto::partition::metadata::NodeState = partition::metadata::NodeState;
    proto::partition::metadata::Outcome = partition::metadata::Outcome;
    proto::partition::metadata::Partition = partition::metadata::Partition;
    proto::partition::metadata::PlanId = id::LogIndex;
    proto::partition::metadata::PlanPart = partition::metadata::PlanPart;
    proto::partition::metadata::Reassignment = partition::metadata::Reassignment;
    proto::partition::metadata::Recovery = partition::metadata::Recovery;
    proto::partition::metadata::Refusal = partition::metadata::Refusal;
    proto::partition::metadata::Topic = partition::metadata::Topic;
    proto::partition::metadata::TopicSpec = partition::metadata::TopicSpec;
    proto::partition::metadata::Why = partition::metadata::Why;
    proto::partition::metadata::command::Alteration = partition::metadata::Alteration;
    proto::partition::metadata::command::Command = partition::metadata::Command;
    proto::partition::metadata::command::Election = partition::metadata::Election;
    proto::partition::metadata::command::FenceReason = partition::metadata::FenceReason;
    proto::partition::metadata::command::Outcome = partition::metadata::Outcome;
    proto::partition::metadata::command::PlanId = id::LogIndex;
    proto::partition::metadata::command::PlanPart = partition::metadata::PlanPart;
    proto::partition::metadata::command::Refusal = partition::metadata::Refusal;
    proto::partition::metadata::command::Registration = partition::metadata::command::Registration;
    proto::partition::planner::Certificate = partition::planner::Certificate;
    proto::partition::planner::Change = partition::planner::Change;
    proto::partition::planner::Placement = partition::planner::Placement;
    proto::partition::planner::Plan = partition::planner::Plan;
    proto::partition::planner::PlanError = partition::planner::PlanError;
    proto::partition::planner::PlanNode = partition::planner::PlanNode;
    proto::partition::planner::PlanNodeState = partition::planner::PlanNodeState;
    proto::partition::planner::Proof = partition::planner::Proof;
    proto::partition::planner::Standing = partition::planner::PlanNodeState;
    proto::partition::planner::Unsatisfied = partition::planner::Unsatisfied;
    proto::partition::planner::steps::Limits = partition::planner::steps::Limits;
    proto::partition::planner::steps::Now<'static> = partition::planner::steps::Now<'static>;
    proto::partition::planner::steps::Schedule = partition::planner::steps::Schedule;
    proto::partition::planner::steps::Start = partition::planner::steps::Start;
    proto::partition::planning::AssignError = partition::planning::AssignError;
    proto::partition::records::OpaqueBatch = partition::records::OpaqueBatch;
    proto::partition::records::Record = partition::records::Record;
    proto::partition::records::RecordsError = partition::records::RecordsError;
    proto::partition::replica::Extent = partition::replica::Extent;
    proto::partition::replica::Mark = partition::replica::Mark;
    proto::partition::replica::Produce = partition::replica::Produce;
    proto::partition::replica::Replica = partition::replica::Replica;
    proto::partition::replica::Settings = partition::replica::Settings;
    proto::partition::replica::Stats = partition::replica::Stats;
    proto::partition::replica::Stored = partition::replica::Stored;
    proto::partition::replica::View = partition::replica::View;
    proto::partition::replica::epochs::Epochs = partition::replica::epochs::Epochs;
    proto::partition::replica::io::Acks = partition::replica::io::Acks;
    proto::partition::replica::io::Answer = partition::replica::io::Answer;
    proto::partition::replica::io::Batch = partition::replica::io::Batch;
    proto::partition::replica::io::Effect = partition::replica::io::Effect;
    proto::partition::replica::io::Fetch = partition::replica::io::Fetch;
    proto::partition::replica::io::FetchRefusal = partition::replica::io::FetchRefusal;
    proto::partition::replica::io::Fetched = partition::replica::io::Fetched;
    proto::partition::replica::io::OffsetError = partition::replica::io::OffsetError;
    proto::partition::replica::io::ProduceError = partition::replica::io::ProduceError;
    proto::partition::replica::io::Stamp = partition::replica::io::Stamp;
    proto::partition::replica::producers::Producers = partition::replica::producers::Producers;
    proto::partition::replica::producers::Sequel = partition::replica::producers::Sequel;
    proto::partition::replica::producers::Written = partition::replica::producers::Written;
    proto::partition::replicas::Marks = partition::replicas::Marks;
    proto::partition::replicas::Replicas = partition::replicas::Replicas;
    proto::partition::replicas::Settings = partition::replicas::Settings;
    proto::partition::replicas::io::Answer = partition::replicas::io::Answer;
    proto::partition::replicas::io::Ask = partition::replicas::io::PartitionRequest;
    proto::partition::replicas::io::AskError = partition::replicas::io::PartitionRequestError;
    proto::partition::replicas::io::Consume = partition::replicas::io::Consume;
    proto::partition::replicas::io::Delivery = partition::replicas::io::Delivery;
    proto::partition::replicas::io::Message = partition::replicas::io::Message;
    proto::partition::replicas::io::Output = partition::replicas::io::Output;
    proto::partition::replicas::io::PartitionRequest = partition::replicas::io::PartitionRequest;
    proto::partition::replicas::io::PartitionRequestError = partition::replicas::io::PartitionRequestError;
    proto::partition::replicas::io::Produce = partition::replicas::io::Produce;
    proto::partition::retention::Chunks = partition::retention::Chunks;
    proto::partition::retention::Keep = partition::retention::Keep;
    proto::partition::retention::Retention = partition::retention::Retention;
    proto::partition::upkeep::Scrubbed = partition::upkeep::Scrubbed;
    proto::partition::upkeep::Upkeep = partition::upkeep::Upkeep;
    proto::partition::upkeep::UpkeepResult = partition::upkeep::UpkeepResult;
    proto::raft::Ballot = raft::Ballot;
    proto::raft::Body = raft::Body;
    proto::raft::Change = raft::Change;
    proto::raft::ChangeError = raft::ChangeError;
    proto::raft::Content = raft::Content;
    proto::raft::Decline = raft::Decline;
    proto::raft::Entry = raft::Entry;
    proto::raft::Flow = raft::Flow;
    proto::raft::FlowError = raft::FlowError;
    proto::raft::HardState = raft::HardState;
    proto::raft::Image = raft::Image;
    proto::raft::Indexes = raft::Indexes;
    proto::raft::Input = raft::Input;
    proto::raft::Membership = raft::Membership;
    proto::raft::Message = raft::Message;
    proto::raft::Output = raft::Output;
    proto::raft::Persist = raft::Persist;
    proto::raft::Position = raft::Position;
    proto::raft::Progress = raft::Progress;
    proto::raft::Proposal = raft::Proposal;
    proto::raft::Raft = raft::Raft;
    proto::raft::ReadyNumber = raft::ReadyNumber;
    proto::raft::Recovered = raft::Recovered;
    proto::raft::RecoveryError = raft::RecoveryError;
    proto::raft::Refusal = raft::Refusal;
    proto::raft::Role = raft::Role;
    proto::raft::Snapshot = raft::Snapshot;
    proto::raft::SoftState = raft::SoftState;
    proto::raft::Standing = raft::SoftState;
    proto::raft::Step = raft::Step;
    proto::raft::Timing = raft::Timing;
    proto::raft::TimingError = raft::TimingError;
    proto::raft::Verdict = raft::Verdict;
    proto::rng::Seed = rng::Seed;
    proto::rng::Stream = rng::Stream;
    proto::session::Applied = session::Applied;
    proto::session::ClusterTime = session::ClusterTime;
    proto::session::Ordered = session::Ordered;
    proto::session::Proposal = session::Proposal;
    proto::session::Release = session::Release;
    proto::session::SessionSelector = session::SessionSelector;
    proto::session::Sessions = session::Sessions;
    proto::session::Ticket = session::Ticket;
    proto::shared_map::SharedMap<u8, u8> = shared_map::SharedMap<u8, u8>;
    proto::swim::Answer = swim::Answer;
    proto::swim::CallId = swim::CallId;
    proto::swim::Card = swim::Card;
    proto::swim::Caution = swim::Caution;
    proto::swim::Config = swim::Config;
    proto::swim::ConfigError = swim::ConfigError;
    proto::swim::DialFailure = swim::DialFailure;
    proto::swim::Epoch = swim::Epoch;
    proto::swim::Event = swim::Event;
    proto::swim::IdConflictPolicy = swim::IdConflictPolicy;
    proto::swim::Input = swim::Input;
    proto::swim::Kind = swim::Kind;
    proto::swim::Known = swim::Known;
    proto::swim::Lifecycle = swim::Lifecycle;
    proto::swim::Malformed = swim::Malformed;
    proto::swim::Member = swim::Member;
    proto::swim::Output = swim::Output;
    proto::swim::Question = swim::Question;
    proto::swim::Record = swim::Record;
    proto::swim::Start = swim::Start;
    proto::swim::State = swim::State;
    proto::swim::Stats = swim::Stats;
    proto::swim::Swim = swim::Swim;
    proto::swim::Target = swim::Target;
    proto::swim::Timing = swim::Timing;
    proto::swim::WallSeconds = time::WallSeconds;
    proto::time::Instant = time::Instant;
    proto::time::WallSeconds = time::WallSeconds;
    proto::wire::Decoded = wire::Decoded;
    proto::wire::Frame = wire::Frame;
    proto::wire::WireError = wire::WireError;
    proto::wire::codec::CodecError = wire::codec::CodecError;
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
    quic::GroupEvent = quic::GroupNews;
    quic::GroupFailure = client::GroupFailure;
    quic::GroupOptions = client::GroupOptions;
    quic::GroupPositions = client::GroupPositions;
    quic::HangUp = quic::CloseReason;
    quic::Held = client::Held;
    quic::Launch = quic::NodeBuilder;
    quic::Lease = client::Lease;
    quic::LockGuard = client::Held;
    quic::LockPlace = client::LockPlace;
    quic::MetadataEvent = quic::News;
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
    state_machine::History<u8> = history::History<u8>;
    state_machine::OnDatabase<Program> = typed::OnDatabase<Program>;
    state_machine::SharedMap<u8, u8> = shared_map::SharedMap<u8, u8>;
    state_machine::Typed<State> = typed::Typed<State>;
    swim::WallSeconds = time::WallSeconds;
    typed::SnapshotFormat = state_machine::SnapshotFormat;
}
