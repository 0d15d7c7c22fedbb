//! The feature levels, and the behaviors that each one turns on.
//!
//! Each behavior has a constant of its own, which is the lowest level that has it. The code for lower levels stays, because old
//! logs must replay as they were executed. Each public constant is re-exported by the module that implements it.

/// Feature level of empty metadata, before any command has raised it.
pub const FEATURE_LEVEL_FIRST: u16 = 1;

/// Highest feature level that this version of the library supports.
///
/// # What each level adds
///
/// | Level | First release | Adds |
/// |---|---|---|
/// | 1 | 0.1.0 | Raft, sessions, single-key commands, membership changes and partitions. |
/// | 2 | 0.1.0 | Followers forward several commands to the leader in one message. |
/// | 3 | 0.1.1 | Sessions are leases: they own keys, also expire in an idle cluster, and notify the state machine of their end. |
/// | | | The key-value store has transactions, ranges and watches. Locks, elections, semaphores, barriers, service discovery and consumer groups build on these. |
/// | | | The leader can answer queries under a lease (`raft.lease_reads`). |
/// | 4 | 0.1.2 | Nodes can join with a token, and clients can end their sessions. |
/// | | | The key-value store counts the changes of each key (`Client::version`). Changes outside its range never invalidate a watch. |
/// | | | State machines have a name and versions, and nodes compare their results to detect divergence. |
/// | 5 | 0.1.3 | State machines have timers, and nodes compare states above 256 KiB. |
/// | | | Transfers of records are pipelined. Clients can write opaque batches and delete records. |
/// | | | A repeated `join` can correct the address or `--replace`, and a replacement stays pending for as long as the old member is missing. |
/// | | | Clients can be restricted and revoked, sessions have owners, and state machines learn the caller of a command. The leader checks the proof of a join token, so `join` must be of 0.1.3 or later, too. |
/// | 6 | 0.1.4 | The hash by which nodes compare their states names its encoding. |
/// | | | The cluster has a lineage: an ID and a generation, which changes with each recovery or restore. |
/// | | | A producer's batch fences its earlier ones, and deduplication survives a deletion. |
/// | | | A copy of a database's rows includes the version of the state machine that wrote them. |
/// | | | A suspended member keeps its role as a voter or a standby. |
/// | | | Grants can be exact, and can be changed one by one. Operators can end sessions, and restricted clients have a quota of them. |
/// | 7 | 0.1.5 | The hash of a state distinguishes different content from the same content in a different order. |
/// | | | A topic's replication factor can change, and a topic can be created while a minority of its nodes is inactive. |
/// | | | A new cluster records the size of its hash ring. |
/// | | | A grant can allow a client only to produce. |
///
/// A cluster lacks the features of the levels above its own. It also differs from the manual in the following ways.
///
/// # Below level 7
///
/// - A diverged node becomes unready only if the results of its commands differ. If only its state does, it raises the
///   alarm.
/// - The members remember only in memory that a later generation of the cluster has run at the same time. If all of them
///   restart, a recovered copy of a member that is down halts them.
/// - Only QUIC names the lineage of a sender. With a custom driver, a node can mistake the messages of a test system for those of
///   the member with its ID.
/// - A topic keeps its replication factor, and is created only on active nodes.
/// - A node of an earlier release reports no sizes, so a move from or to it can start although the target has no room.
///
/// # Below level 6
///
/// - The cluster has no lineage. Lost nodes that return after a recovery or a restore do not stop, and clients do not
///   notice another cluster with the same name and CA.
/// - The cluster forgets the role of a suspended member. When the member returns, its `raft.learner` setting applies
///   again. If it stays away, a standby may not replace it: run `member promote` and `member remove`.
/// - A record with an unknown outcome can be written after later records of its producer.
/// - If a client deletes a batch that its producer still retries, and the leader restarts or changes, the batch can be
///   written again.
/// - A producer sends a refused batch again after each pause, unless the metadata shows too few in-sync replicas.
/// - A search by time can skip records if a leader's clock was more than a minute behind an earlier timestamp.
/// - A node of an earlier release reports a deletion before it is on its disk, so a power loss can undo it.
/// - `Database::clear_as` and `insert_as` get the version of the receiver's snapshot, which is too low if a version was
///   activated since. Switch a database to `CopyMethod::File` only after all nodes run 0.1.4.
/// - Restricting a client ends the leases that it opened below level 5. Raise the level to 6 first, where such a lease
///   gets its owner at the next renewal. If the restriction comes before that, the client can use the lease, but cannot
///   end it early.
/// - Nodes that have switched a snapshot format to `Cbor` compare no states until they restart from a snapshot in CBOR.
///   Any other change of the format is reported as a divergence.
/// - A copy of a database's rows does not include its cluster time, so a recovery can continue at an earlier time than
///   those rows have seen.
///
/// # Below level 5
///
/// - The creation and modification index of each key are 0 until the first transaction, so that transaction can miss a
///   concurrent write. To avoid this, run an empty transaction before the first read.
/// - A `put` of the key of a lock's holder releases the lock like a deletion, and the holder is notified in the same
///   way.
/// - A typed command may be nested up to 262,144 levels deep, so that the entries of earlier releases keep their
///   results.
/// - `context.caller` is `None`.
/// - The cluster has no ID, and neither have the positions of its consumers. Any cluster may accept such a position,
///   which then gains the ID of that cluster.
/// - Producers and consumers send one request for each partition, and only QUIC limits their bytes in flight.
/// - A producer has one batch of a partition in flight. With a slow follower in the ISR, the commit times of its
///   batches add up, and a record can exceed its timeout.
/// - A consumer stops if the record just before its position is damaged. Read the record at the `OFFSET` after the lost
///   records with `consume --from`, and reset the group to `OFFSET` + 1.
///
/// # Below level 4
///
/// - An ended or dropped lease lasts until it expires.
/// - A full session table evicts the session that would expire first. Below level 3, it holds only 16,384 sessions.
/// - A range over all keys includes those under `rivven/`, such as locks.
pub const FEATURE_LEVEL: u16 = 7;

// Level 2

/// Forwarded proposals may share a message.
pub(crate) const BATCHED_FORWARDS: u16 = 2;

// Level 3

/// Lowest feature level at which sessions are leases.
pub const LEASES: u16 = 3;
/// Lowest feature level at which the key-value store supports transactions.
pub const TRANSACTIONS: u16 = 3;
/// All voters uphold the leader's lease, so the leader can answer queries under it.
pub(crate) const LEASE_READS: u16 = 3;
/// Any client may raise the cluster to this level. Higher levels need an operator.
pub(crate) const CLIENT_RAISABLE_LEVEL_MAX: u16 = 3;

// Level 4

/// Lowest feature level at which clients can end sessions, and a full session table rejects new sessions.
pub const SESSIONS_END: u16 = 4;
/// Lowest feature level at which system keys are hidden from other ranges, and each key has a version counter.
pub const SYSTEM_KEYS: u16 = 4;
/// All members understand the entries that admit a node with a join token.
pub(crate) const JOIN_TOKENS: u16 = 4;
/// The log records the name and the active version of the state machine.
pub(crate) const MACHINE_VERSIONS: u16 = 4;
/// Nodes compare their results to detect divergence.
pub(crate) const DIVERGENCE_CHECKS: u16 = 4;
/// All nodes understand `Rejection::DiskFull`.
pub(crate) const DISK_FULL_REJECTION: u16 = 4;
/// No session is evicted, so a leader may answer a committed renewal before it has applied it.
pub(crate) const RENEWAL_BEFORE_APPLY: u16 = 4;

// Level 5

/// Lowest feature level at which a state machine has timers, and large states are compared.
pub const TIMERS: u16 = 5;
/// Lowest feature level at which the store records when each key was created and modified, even before its first transaction.
///
/// From this level on, a system key also stays attached to its session when it is overwritten.
pub const INDEXES: u16 = 5;
/// Lowest feature level with permissions and revocations, and at which a state machine learns the caller of a command.
pub const ACCESS_CONTROL: u16 = 5;
/// Lowest feature level with exchanges, which are requests for many partitions at once, and with opaque batches.
pub const EXCHANGES: u16 = 5;
/// All nodes hash their states at the same log entry, however large the states are.
pub(crate) const STATE_AUDITS: u16 = 5;
/// The leader appends the cluster time to the log, so that queries on its followers can read it.
pub(crate) const TIME_ANNOUNCEMENTS: u16 = 5;
/// A system key stays attached to its session when it is overwritten.
pub(crate) const OVERWRITE_KEEPS_SESSION: u16 = 5;
/// The nesting of a typed command is limited.
pub(crate) const COMMAND_DEPTH_LIMIT: u16 = 5;
/// The admission of a joining node can be corrected, and its expiry postponed.
pub(crate) const ADMISSION_UPDATES: u16 = 5;
/// The cluster has an ID.
pub(crate) const CLUSTER_ID: u16 = 5;
/// A follower accepts several responses to one fetch.
pub(crate) const PIPELINED_FETCHES: u16 = 5;

// Level 6

/// Lowest feature level with exact grants, changes of single grants, quotas of sessions, and sessions that operators end.
pub const ACCESS_CHANGES: u16 = 6;
/// Lowest feature level at which a batch fences the earlier ones of its producer, and exchanges have the variants of `Question`
/// that follow `Delete`.
pub const FENCING: u16 = 6;
/// A replica remembers the producers of deleted batches, so that deduplication survives a deletion.
pub(crate) const PRODUCER_TOMBSTONES: u16 = 6;
/// The cluster has a lineage, which distinguishes it from its own recoveries and restores.
pub(crate) const LINEAGE: u16 = 6;
/// A restricted client has a quota of sessions.
pub(crate) const SESSION_QUOTAS: u16 = 6;
/// A session without an owner gets one at its next renewal.
pub(crate) const SESSION_ADOPTION: u16 = 6;
/// A scan at a past index in a transaction undoes all later changes that the history retains, even if compaction has dropped
/// other changes of the same log entry.
pub(crate) const EXACT_SCANS: u16 = 6;
/// All nodes understand a request for a state transfer that names a `CopyMethod`.
pub(crate) const COPY_METHODS: u16 = 6;
/// A suspended member stays in the directory of members.
pub(crate) const SUSPENDED_IN_DIRECTORY: u16 = 6;
/// The hash of a state names its encoding.
pub(crate) const HASH_ENCODING: u16 = 6;

// Level 7

/// The hash of a state has a part that does not depend on the order of the content.
pub(crate) const CONTENT_HASH: u16 = 7;
/// A grant can allow a client only to produce.
pub(crate) const PRODUCE_GRANTS: u16 = 7;
/// The log records which later generations of the cluster, such as test copies, have run at the same time as its members.
pub(crate) const COEXISTING_GENERATIONS: u16 = 7;
/// An encoded message can name the lineage of its sender.
pub(crate) const MESSAGE_LINEAGE: u16 = 7;
/// The replication factor of a topic can change.
pub(crate) const REPLICATION_FACTOR_CHANGES: u16 = 7;
/// A minority of the replicas of a new partition can be on inactive nodes.
pub(crate) const INACTIVE_REPLICAS: u16 = 7;
/// A draining node gets no new replica.
pub(crate) const DRAIN_BLOCKS_REPLICAS: u16 = 7;
/// A node reports the sizes of its disk and its replicas to the controller.
pub(crate) const DISK_REPORTS: u16 = 7;
/// A cluster can choose the number of virtual nodes on its hash ring, which is then final.
pub(crate) const CONFIGURABLE_RING_SIZE: u16 = 7;
