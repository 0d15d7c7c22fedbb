//! Released enums keep their variants, and each variant keeps exactly its fields.
#![expect(deprecated, reason = "old names are released, too")]

use rivven_cluster::*;

/// Matches each enum without a wildcard, and each variant without `..`.
macro_rules! exhaustive {
    ($($enum:ty { $($variant:ident $(($($item:tt),*))? $({ $($field:ident),* })?),* $(,)? })*) => {
        $(const _: fn($enum) = |value| {
            type Enum = $enum;
            match value {
                $(Enum::$variant $(($($item),*))? $({ $($field: _),* })? => {})*
            }
        };)*
    };
}

/// Matches each variant of a `#[non_exhaustive]` enum without `..`. The enum may gain variants, but no fields.
macro_rules! non_exhaustive {
    ($($enum:ty { $($variant:ident $(($($item:tt),*))? $({ $($field:ident),* })?),* $(,)? })*) => {
        $(const _: fn($enum) -> bool = |value| {
            type Enum = $enum;
            matches!(value, $(Enum::$variant $(($($item),*))? $({ $($field: _),* })?)|*)
        };)*
    };
}

/// Names the fields of each `#[non_exhaustive]` variant, which may gain fields.
macro_rules! non_exhaustive_variants {
    ($($enum:ty { $($variant:ident { $($field:ident),* }),* $(,)? })*) => {
        $(#[expect(clippy::unneeded_wildcard_pattern, reason = "naming a field shows that it exists")]
        const _: fn($enum) -> bool = |value| {
            type Enum = $enum;
            matches!(value, $(Enum::$variant { $($field: _,)* .. })|*)
        };)*
    };
}

exhaustive! {
    access::Access { Read, Write }
    client::ClientOutput { Done { id, result }, Send { attempt, id, request, to } }
    client::Failure { Lost(_), NotSent(_), Refused(_), TooLarge(_) }
    client::GroupInput {
        Commit(_), Finished, Leave, Partitions(_), Read(_), Scanned(_), Transacted(_), Watched(_),
    }
    client::GroupOutput {
        Committed(_), Continue(_), Ended(_), Scan(_), Start { number, position, token }, Stop(_), Transact(_),
        Watch(_, _),
    }
    client::Next { AtOnce, Done(_), Pause }
    client::ReaderStep { Again, Records(_), Refused(_), Stopped(_, _) }
    client::StartAt { Earliest, Latest, Offset(_) }
    client::Unanswered { Failed(_), Refused(_), TooLate(_), Unknown(_) }
    config::FolderState { DataLost(_), Empty, Ready(_), Removed(_) }
    driver::Completion { Built(_), Read(_, _), Saved(_), Written(_, _) }
    driver::Inbound { Input(_), Request { from, reply_to, request }, Shutdown }
    flight::Payloads { Hashed, Whole }
    flight::Reason { Alarm(_), Asked, Halted(_), Panicked(_) }
    flight::Step { Input(_, _), Output(_), Said(_), Settled, Timeout(_) }
    formation::Addressee { Address(_), Node(_) }
    formation::FormationState {
        Damaged, Formed(_), Fresh, Joined { cluster, token }, Joining { cluster, repairs, token }, Pledged(_),
        Removed,
    }
    formation::Input {
        Identified { name, node }, Message { from, message }, PutOut, Recorded, Refused(_), TakenIn,
    }
    formation::Message { Answer { names, standing }, Greeting { address, names, standing } }
    formation::Output { Record(_), Refused(_), Send { message, to } }
    kv::Answer { Conflict(_), Malformed, Stored, Value(_) }
    kv::Command { CompareAndSet { expected, key, value }, Get { key }, Put { key, value } }
    node::Caller { Client, Node(_), Operator }
    node::Input {
        Gossip(_), Leave, Link { name, state }, Message { from, message }, Read { batches, id },
        ReadFailed { id, reason }, Request { from, id, request }, SnapshotBuilt(_), SnapshotFailed { reason },
        SnapshotSaved, Unreachable(_), WallClock(_), WriteFailed { id, reason }, Written(_),
    }
    node::Job { Background(_), Snapshot(_) }
    node::Lane { Control, Log, Records, Snapshot }
    node::Life { Damaged, Member, New }
    node::LinkState { Down { reason }, Up { node } }
    node::Message {
        Alterations(_), Announce { life, listing, proves }, Beat(_), Dismissed { node }, Formation(_),
        Forward { call, proposal, term }, Forwarded { call, reply }, Forwards { term, wanted },
        Meet { address }, Notice { notice, to, token }, Raft(_), ReadIndex(_), ReadIndexAt { call, index },
        Records(_), Transfer(_),
    }
    node::Notice { Ask { address, leader }, Noted { begins }, Prove(_), Refused(_) }
    node::Output {
        BuildSnapshot, Dial(_), Event(_), Gossip(_), HangUp(_), Read { id, read }, Reply { id, reply },
        SaveSnapshot(_), Send { message, to }, Write(_),
    }
    node::Part { Learner, Outgoing, Voter }
    node::Peer { Address(_), Node(_) }
    node::Reply {
        Answer { answer, applied }, Done { answer, at }, Entries(_), Expired, Explained(_),
        Followed { applied, commands }, HandedOver { leader }, Members(_), Metadata { applied, state },
        Opened { session }, Ordered { answer, at }, Recorded { bytes, path, steps }, Rejected(_), Status(_),
        Told(_), Unknown,
    }
    node::Request {
        AddMember { address, node, votes }, Ask { ask, epoch, partition }, ChangeMembers(_),
        Entries { from, limit }, Explain { node }, FollowMetadata { after }, HandOver { to }, Members,
        Metadata, Propose(_), Query { query }, QueryStale { query }, Record, Status,
    }
    node::Said { Answer(_), Restored(_), State(_) }
    node::SnapshotMessage { Part { bytes, offset, parcel }, Received { at, is_done, term, until } }
    partition::RackPolicy { Ignore, Spread }
    partition::controller::Life { Alive, Dead, Left, Suspect }
    partition::log::What { Append(_), Committed(_), Remove, Restart(_), Trim(_), Truncate(_) }
    partition::metadata::Command {
        AddPartitions { assignments, from, topic }, AlterPartition(_), AlterPartitions(_),
        BeginShutdown { epoch, node, seen }, CancelPlan { plan }, CancelReassignment { epoch, partition },
        ConfigureTopic { min_in_sync, recovery, retention, topic, version },
        CreateTopic { assignments, spec }, DeleteTopic { topic }, DeregisterNode { epoch, node },
        ElectLeader { election, epoch, partition }, FenceNode { epoch, node, reason, seen },
        FinishPlan { plan }, RegisterNode(_), SetDraining { is_draining, node, seen },
        SetFeatureLevel { from, to }, SetShare { node, rack, seen, weight },
        StartReassignment { epoch, partition, target }, SubmitPlan { changes, is_last, part },
        UnfenceNode { applied, epoch, node, seen },
    }
    partition::metadata::Election { Designated(_), Preferred, Unclean(_) }
    partition::metadata::Holding { Complete, Nothing, Partial }
    partition::metadata::NodeState { Active, Fenced, ShuttingDown }
    partition::metadata::Outcome { Changed, Created(_), Each(_), Planned(_), Registered(_), Same }
    partition::metadata::PlanPart { First { last }, Further { from, plan } }
    partition::metadata::Recovery { Balanced, Manual, Unclean }
    partition::planner::PlanNodeState { Keeps, Leaves, Takes }
    partition::planner::Proof { Bounded, Minimal }
    partition::replica::io::Acks { All, Leader, None }
    partition::replica::io::Answer {
        Diverges { end, epoch }, Matches { high_watermark, start }, OutOfRange { start }, Refused(_),
    }
    partition::replica::io::Effect {
        Append(_), Committed(_), Propose(_), Removed(_), Reply { request, result }, Restart(_), Trim(_),
        Truncate(_),
    }
    partition::replica::producers::Sequel { Gap { expected }, Next, Repeats(_) }
    partition::replicas::io::Answer {
        Consumed { batches, high_watermark }, Offsets { end, followers, high_watermark, start },
        Produced { first },
    }
    partition::replicas::io::Message { Fetch(_), Fetched(_) }
    partition::replicas::io::Output {
        Change(_), Propose(_), Read { id, read }, Reply { answer, request }, Send { message, to },
    }
    partition::replicas::io::PartitionRequest { Consume(_), Offsets, Produce(_) }
    payload::Cover { Long(_), Short(_, _) }
    quic::News { Changed(_, _), FetchedAnew(_) }
    quic::RouteBy<'static> { Key(_), Partition(_) }
    raft::Body {
        Append { commit, entries, previous }, AppendAccepted { commit, index },
        AppendRejected { commit, hint, index }, Heartbeat { commit, context },
        HeartbeatResponse { commit, context }, PreVote(_), PreVoteResponse(_), TimeoutNow, Vote(_),
        VoteResponse(_),
    }
    raft::Change { Leave, Steps(_) }
    raft::Content { Change(_), Command(_) }
    raft::Decline { Busy, Change(_), NotLeader }
    raft::Input {
        Applied(_), Change { change, id }, Compact { at, membership, retained }, HandOver(_),
        Install { from, snapshot, term }, Message { from, message }, Note(_), Persisted(_), Propose(_),
        ReadIndex(_), SnapshotSent { arrived, to }, StepDown, Unreachable(_),
    }
    raft::Output {
        Appended { first, ids }, Commit(_), Declined { ids, reason }, Membership(_), Persist(_),
        ReadAt { index, round }, ReadLost { round }, Refused { from, refusal }, Send { after, message },
        SendSnapshot { to }, Standing(_),
    }
    raft::Role { Candidate, Follower, Leader, PreCandidate }
    raft::Step { AddLearner(_), Demote(_), Promote(_), Remove(_), Suspend(_) }
    session::Applied {
        Answered { answer, at, is_new }, Expired, Listed(_, _), Malformed, Metadata(_), Opened(_),
    }
    session::Proposal { Command(_), Metadata(_), Once { command, ticket }, Open { lifetime } }
    swim::Answer {
        Differences { buckets, known }, Exchanged { accused, cards }, Metadata { bytes, version }, Pong,
        Refused, Welcome { cards, known },
    }
    swim::IdConflictPolicy { KeepNewest, KeepOldest, Report }
    swim::Input {
        Answered { answer, call, from }, Asked { call, from, question }, Datagram { bytes, from, via },
        Describe(_), Leave, Met { address, id }, Resolved { addresses, name }, Unanswered { call },
        WallClock(_),
    }
    swim::Kind {
        Ack, ForwardedAck, Gossip, HealAck, HealPing, Nack, Ping, PingReq, VersionMismatch, WrongNode,
    }
    swim::Lifecycle { Active, Fenced, Gone, Idle, Isolated, Joining, Leaving }
    swim::Output {
        Answer { answer, call }, Ask { call, question, to }, Datagram { bytes, to }, Event(_), Resolve(_),
    }
    swim::Question { Digest(_), Exchange { accused, cards, wanted }, Join(_), Metadata, Ping }
    swim::State { Alive, Dead, Left, Suspect }
    wire::Decoded { Frame(_), Incomplete { missing }, Skipped { kind } }
    wire::Frame { Message(_), Reply { id, reply }, Request { id, request } }
}

non_exhaustive! {
    access::DenialKind { Expired, Permission, Revoked, Untrusted }
    access::ParseError { CertificateId, Principal, Resource }
    access::PolicyError {
        FeatureLevel, Full, LevelTooLow(_), Member(_), NotAClient, OwnAccess, TooLarge, Unrestricted,
    }
    access::Resource { Custom, Group, Key, Lock, Topic }
    access::Revocation { Certificate(_), Name(_) }
    client::ClientError {
        Answer(_), AnswerTooLarge { length, limit }, Closed, Conflict(_), LeaseLost, NoMap, NotFree,
        NotUpgraded(_), Refused(_), Rejected(_), SessionExpired, StateUnreadable(_), TooManySessions,
        Unavailable(_), Unknown(_), VersionTooLow { in_force, needed },
    }
    client::ClientInput {
        Answered { attempt, id, outcome }, Ask { id, request, until }, Cancel { id },
        End { id, session, until }, Execute { command, id, session, until },
    }
    client::ConsumeFailure {
        Damaged { error, offset }, Differs { from, had }, Partition(_), Refused(_), TooLate(_),
        Undecodable { format, offset, reason },
    }
    client::Discontinuity { Deleted { had, start }, Differs { from, had }, Replaced }
    client::GroupFailure {
        Client(_), Lookup { number, reason }, Lost, Partition { failure, number }, Topic(_), Unfit,
    }
    client::PartitionError {
        Assign(_), Client(_), Leaderless(_), NoPlan, NodeUnknown(_),
        PartitionUnknown { number, partitions, topic }, Plan(_), Refused(_),
        TopicDiffers { difference, topic }, TopicReplaced(_), TopicUnknown(_),
    }
    client::ProduceFailure { Ended, Partition(_), Refused(_), TooLate(_), Unknown(_) }
    client::Queue { Barrier, Election, Lock, Semaphore, Service }
    client::Rule { Always, First, Participants(_), Permits(_), Shared }
    config::DataState { Damaged(_), Empty, InUse, Member, NotJoined, Removed, Superseded(_), Unusable(_) }
    config::FolderError { Credentials(_), File(_), Invalid(_), Io(_, _), Join(_), Occupied(_, _), Storage(_) }
    config::Joined { Member(_), Unconfirmed(_, _) }
    config::NodeFileError { Credentials(_), DataLost(_), File { path, problem }, Metrics(_, _), Node(_) }
    config::OfflineError {
        AddressOfMember(_), AddressTaken(_), Backup(_), File(_), Folder(_), HasQuorum(_), RefusedByMember(_),
        Search(_), StillRuns(_), Storage(_),
    }
    directory::AddressConflict {
        Local { address, node, other, other_address }, Shared { address, first, second },
    }
    driver::DriverError { Disconnected(_), DiskHung(_), Halted(_), Panicked(_) }
    driver::StorageError {
        Damaged { place, reason, record }, Failed { place, reason }, Foreign { place },
        Format { found, place, supported }, InUse { place }, Open { place, reason },
        OtherOwner { expected, found, place }, Unfinished { place },
    }
    driver::backup::BackupError {
        Damaged(_), Database(_), Exists(_), Format { found }, Gap(_), InProgress(_), Io(_), NeedsDatabase,
        NoBackup, NotEmpty { name, place }, OtherOwner { expected, found }, Start(_), Storage(_),
        Unloadable(_),
    }
    driver::backup::OnGap { Continue, Fail }
    driver::recorder::RecorderError { Nothing, System { error, path } }
    flight::FlightError { Damaged, Malformed(_), NoFlight, OtherVersion { format, version } }
    formation::Refusal {
        Damaged, DiskWiped { peer, theirs }, KnownAsMember { peer }, NotAtItsAddress { address },
        NotTakenIn { peer, reason }, OtherDisk { peer }, OtherVoters { ours, peer, theirs },
        PeerIsSelf { name, node }, PledgedToOthers { found, pledged }, SamePeerTwice { first, node, second },
        TwoClusters { is_older, peer, theirs }, WasRemoved { peer }, WasWiped { theirs },
    }
    id::NameError { Cluster(_), Peer(_) }
    kv::Operation { Delete(_), Put { is_held, key, value }, Scan(_) }
    kv::Outcome { Deleted(_), Put(_), Scanned(_) }
    kv::Query { Count(_), Scan(_), Version(_), Watch { after, range } }
    kv::Refusal {
        Compacted(_), FeatureLevel { level }, Malformed, NoHistory, NoSession, SessionFull, TooManyKeys,
        TooManyOperations,
    }
    kv::Test { Absent, CreatedAt(_), ModifiedAt(_), Present, UnchangedAfter(_), Value(_), Version(_) }
    node::Event {
        AddressConflict(_), Alarm { from, refusal }, Diverged(_), FetchingState(_), FormationRefused(_),
        Formed { voters }, Gossip(_), Halted { reason }, ManySeemGone, Membership(_), MessageDenied { from },
        Metadata { at, deltas }, Problem(_), ProblemEnded(_), QueryFailed { reason },
        QueryPanicked { reason }, RecordsRepaired { from, offsets, partition }, RecordsUnreadable { reason },
        SnapshotPostponed { reason }, SnapshotTooLarge { bytes, limit }, SnapshotUnreadable { reason },
        Standing(_), StateFetched { bytes }, StateMachineBusy { applied, duration },
        StateNearLimit { bytes, limit }, StateUnreadable { at, reason }, TakenIn,
    }
    node::Halt {
        DatabaseFailed { reason }, OtherRules(_), Outdated(_), ReadFailed { reason }, Removed,
        SnapshotFailed { reason }, StateMachineFailed(_), Superseded(_), WriteFailed { id, reason },
    }
    node::JoinStage { Certificate, Replicas, Retirement, Start }
    node::LimitError { LongRack(_), TooShort { found, name }, Zero(_) }
    node::NodeOutput {
        Dial(_), Event(_), Gossip(_), HangUp(_), Job(_), Lineage(_), Policy(_), ReadWallClock,
        Reply { id, reply }, Send { message, to }, Settled, Stop(_), Store(_),
    }
    node::NotReady {
        AwaitsPromotion, AwaitsRebuild, AwaitsUnfencing, Behind(_), DiskFull, DiskHung, Fenced,
        FetchingState { bytes, gap }, Halted(_), NoCluster, NoLeader, Other(_), OutOfSync(_),
        PredecessorVotes(_), ShuttingDown, SnapshotTooLarge { bytes, limit }, SnapshotUnreadable,
        TakingOver(_), Unconfirmed, Unregistered,
    }
    node::Problem { DiskHung(_), DiskSlow(_), NotReady(_), Other(_) }
    node::Rejection {
        Busy, Change(_), Denied(_), DiskFull, Empty, Forbidden, Forgotten, Halted, HandingOver, NoMajority,
        NoPartitions, NoSuccessor, NotCaughtUp(_), NotFormed, NotLeader { address, leader }, NotRecorded(_),
        OnlyCopy(_), QueryPanicked(_), StillLeads, TooLarge { length, limit }, Unconfirmed, Unregistered(_),
        YoungerCluster { member },
    }
    node::StartError {
        Database(_), Flow(_), Gossip(_), InitialState(_), Limit(_), NoFoundingRecord, NoMember, OtherRules(_),
        Outdated(_), Partitioning(_), Recovery(_), Removed, Snapshot(_), SnapshotMissing,
        StateMachineFailed(_), Superseded(_), Timing(_),
    }
    node::Unfitness { Behind, DiskFull, DiskSlow, LacksState, ShuttingDown }
    partition::PlacementVersion { V1 }
    partition::RingError { Empty, Full, Known(_), TooManyPoints { id, points }, Unknown(_), Weightless(_) }
    partition::controller::SettingsError {
        NoInterval, NoMoves, TooHasty { beat_interval, fence_delay }, TooStrict { fence_delay, silence_max },
        Weightless,
    }
    partition::controller::Verdict {
        Away, Barred, Behind, Doubled, Fence(_), Forget, Held(_), Outdated, Register, Relieve, Silent(_),
        Stopping, Unfence, Unknown, Well,
    }
    partition::metadata::Delta {
        FeatureLevel, MayHaveLost(_), Node(_), NodeGone(_), Partition(_), Plan, Topic(_), TopicGone(_),
    }
    partition::metadata::FenceReason { Dead, Disk, Left, New, Operator, Restarted, Silent }
    partition::metadata::Refusal {
        Assignment { number, replicas }, FeatureLevel { current }, IsEligible(_),
        LeaderStale { epoch, leader }, MinInSync { min_in_sync, replicas }, NoNodes, NoPartitions,
        NodeEpochStale { current, node }, NodeHasReplicas { node, replicas },
        NodeIsBehind { applied, node, registered }, NodeIsHere { boot, node }, NodeIsNotActive(_),
        NodeIsNotFenced(_), NodeLacksFeatures { features, level, node }, NodeRecordStale { current, node },
        NodeUnknown(_), NoneInSync, NotEligible(_), NotInSync(_), NotReassigning,
        PartitionCountStale { current }, PartitionEpochStale { current }, PartitionUnknown(_), PlanChange(_),
        PlanIsActive(_), PlanPartStale(_), PlanStale(_), PlanTooLarge, PlanUnknown(_), Target(_),
        TooManyPartitions(_), TopicExists(_), TopicName(_), TopicUnknown(_), TopicVersionStale { current },
        Weightless,
    }
    partition::metadata::Why {
        Altered, Configured, Created, Elected, Fenced(_), Reassigned, ShuttingDown(_), Unclean, Unfenced(_),
    }
    partition::planner::PlanError { Factorless(_), NodeTwice(_), PartitionTwice(_), TooMany, Weightless(_) }
    partition::planner::Unsatisfied {
        Balance { node, replicas, share }, Rack { allowed, node, partition, replicas },
        Replicas { missing, partition },
    }
    partition::planning::AssignError { Plan(_), TooFewNodes { nodes, replicas }, TooMany(_) }
    partition::records::RecordsError { Checksum, Count, Opaque(_) }
    partition::replica::io::FetchRefusal {
        EpochFenced { current }, EpochUnknown { current }, NotLeader, ReplicaUnknown, SessionEnded,
    }
    partition::replica::io::OffsetError { NotAvailable, NotLeader }
    partition::replica::io::ProduceError {
        Deposed { epoch, leader }, NotEnoughReplicas { in_sync, min_in_sync }, NotEnoughReplicasAfterAppend,
        NotLeader { epoch, leader }, TimedOut,
    }
    partition::replicas::io::PartitionRequestError {
        Busy, Denied(_), Deposed, EpochFenced { current }, EpochUnknown { current }, Malformed(_),
        NotAvailable, NotEnoughReplicas { in_sync, min_in_sync }, NotEnoughReplicasAfterAppend,
        NotLeader { address, epoch, leader }, OutOfRange { end, start }, OutOfSequence { expected },
        PartitionUnknown(_), StampWithoutAll, TimedOut, TooLarge { length, limit },
    }
    partition::upkeep::Upkeep { Repair { batches, partition }, Scrub }
    partition::upkeep::UpkeepResult { Declined, Repaired(_), Scrubbed(_) }
    quic::AccessError { Client(_), Refused(_) }
    quic::CloseReason {
        Misplaced(_), Nameless(_), NoLongerTrusted(_), NoRoom(_), NotANode(_), OtherCluster { ours, theirs },
        OwnIdentity, Shutdown, Stalled(_), TooLong(_), TooManyClients(_), Unread(_), Untrusted(_), Wire(_),
    }
    quic::CredentialsError {
        Authority(_), Identity { error, path }, Issue(_), Tls(_), Unreadable { path, reason },
        Unwritable { path, reason },
    }
    quic::EndpointError { Credentials(_), NoAddress, Socket(_) }
    quic::GroupNews { Gained(_), Lost(_), WentOn(_, _) }
    quic::IdentityError { Missing, Nameless(_), Unreadable(_) }
    quic::JoinError { Key, Listen(_, _), Refused(_), Socket(_), TooLate(_), Untrusted(_, _) }
    quic::JoinRefusal {
        Expired(_), FeatureLevel, Forged, Full, KeyUsed(_), NoSuchNode(_), NotCorrectable(_), Revoked(_),
        StillAnswers(_), Unknown(_), UsedUp(_),
    }
    quic::LaunchError {
        NoGossipSocket, OtherIdentity { expected, found }, Start(_), Storage(_), System { error, what },
        Transport(_),
    }
    quic::OnlineBackupError { Backup(_), Client(_), Interrupted { address, reason } }
    quic::RaftNodeError {
        Cancelled, Credentials(_), Driver(_), Endpoint(_), Launch(_), Name(_), NoOperator, NodeIdZero,
        PeerTwice(_), Port { base_port, node }, Stopped, Timing(_),
    }
    quic::RenewalError {
        Credentials(_), Endpoint(_), OtherIdentity { expected, found }, OtherName { expected, found },
    }
    quic::StopObstacle {
        MembershipChanges, NoLeader, Partitions { count, partition, topic }, Quorum { needed, ready },
    }
    quic::SwimNodeError {
        Bind { address, reason }, Config(_), Credentials(_), Endpoint(_), Family { advertised, listening },
        Name(_), NotOurs(_), Stopped, Wildcard(_),
    }
    quic::TokenError { Client(_), Credentials(_), OtherAuthority(_), Refused(_) }
    quic::TransportError { Endpoint(_), NotANode(_) }
    raft::ChangeError {
        Member(_), NoVoters, NotALearner(_), NotAMember(_), NotAVoter(_), NotJoint, Removed(_), Steps,
        TooMany, TooSoon(_), UnderWay,
    }
    raft::FlowError { TooManyAppends(_), UncommittedBelowAppend { append, uncommitted } }
    raft::RecoveryError {
        EndsBelowCommit { commit, last }, Gap { after, found }, Members, NotAMember(_),
        TermBelowLog { last, term },
    }
    raft::Refusal {
        AckBeyondLog, CommitBeyondLog, ContradictsCommitted, Departed, MalformedAppend, MalformedBallot,
        MalformedContext, MalformedSnapshot, Misaddressed, NotFromLeader, PrematureHandOver, PrematureVote,
        SecondLeader, SnapshotBehind, Stranger, TermTooFarAhead, TermZero, VotePromised,
    }
    raft::TimingError {
        EmptyRange(_), HeartbeatTooShort(_), TooFewHeartbeats { election, heartbeat }, TooLong(_),
    }
    session::Release { AtExpiry, UnsafeImmediate }
    session::SessionSelector { All, Id(_), Of(_) }
    state_machine::CopyMethod { File, Rows }
    state_machine::DatabaseError { Failed(_), Format(_), Gap(_), NoDirectory, NotEmpty, Restore(_) }
    state_machine::DatabaseReader { Audit, Backup, Query, Transfer(_) }
    state_machine::OtherRules {
        Earlier { name, oldest, version }, Name { cluster, own }, Version { latest, name, oldest, version },
    }
    state_machine::SnapshotFormat { Bincode, Cbor }
    state_machine::StateGap { Ahead, Behind, Empty, Foreign, Incomplete }
    swim::ConfigError {
        Datagram(_), Metadata(_), ProbeTimeout { period, timeout }, TooMany { count, name }, TooShort(_),
        Zero(_),
    }
    swim::DialFailure { AddressFamily, Expired, OtherAuthority, OtherCluster, OtherProtocol }
    swim::Event {
        AddressChanged(_), BacklogHigh(_), Cleared(_), Converged(_), Dead(_), DialFailed(_, _), Fenced,
        HealthChanged(_), IdConflict(_), Isolated, Joined(_), Left(_), LinkDegraded(_), Reconnected,
        Rejoined(_), Suspected(_), Updated(_), VersionMismatch(_), ZoneUnreachable(_),
    }
    swim::Malformed { Kind, Magic, TooLong, Truncated, Update, Version }
    testing::TestClusterError { Credentials(_), Endpoint(_), PausedClock, System(_) }
    wire::WireError {
        Body { error, kind }, Checksum { expected, found, kind }, Reserved { found }, TooLong { length },
        Version { found },
    }
    wire::codec::CodecError { Malformed(_), Trailing(_) }
}

non_exhaustive_variants! {
    config::Joined { Admitted { is_inspected, kept, node, replaces, silent_voters } }
    kv::Query { Held { from, sessions } }
    node::Event {
        DatabaseAdopted { rows, snapshot }, DatabaseUnreadable { reader, reason }, ReaderDropped { reader },
        Resigning { to, unfitness }, SnapshotRepaired { at }, SnapshotUnrepaired { reason },
    }
    node::Problem {
        DatabaseFull { free_bytes }, DatabaseUnreadable { reader }, FollowerBehind { entries, node },
        GossipBlocked { address, node }, NoRoomForState { missing_bytes }, OtherCluster { lineage, node },
        QuorumAwaitsState { node }, Suspended { node }, Unanswered { address, node },
        Unreachable { address, is_heard, node, reason },
    }
    testing::TestClusterError { Node { error, id }, Size { limit, nodes }, Timeout { waited, what } }
}
