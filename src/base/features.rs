//! The feature levels of the releases.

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
/// | | | The cluster has a lineage. |
/// | | | A producer's batch fences its earlier ones, and deduplication survives a deletion. |
/// | | | A copy of a database's rows names their version. |
/// | | | A suspended member keeps its role as a voter or a standby. |
/// | | | Grants can be exact, and can be changed one by one. Operators can end sessions, and restricted clients have a quota of them. |
/// | 7 | 0.1.5 | The hash of a state tells different content from a different order. |
/// | | | A topic's replication factor can change, and a topic can be created while a minority of its nodes is inactive. |
/// | | | A new cluster records the size of its hash ring. |
/// | | | A client can be granted producing alone. |
///
/// A cluster lacks the features of the levels above its own. It also differs from the manual in the following ways.
///
/// # Below level 7
///
/// - A diverged node becomes unready only if the results of its commands differ. If only its state does, it raises the
///   alarm.
/// - The members remember only in memory that a later generation has run beside them. If all of them restart, a recovered copy
///   of a member that is down halts them.
/// - Only QUIC names the lineage of a sender. With a custom driver, a node can take the messages of a test system for those of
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
