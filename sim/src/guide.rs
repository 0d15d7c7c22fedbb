//! After this guide you can run your own state machine, store, protocol or QUIC program in the simulator, and you know
//! which faults and rules it tests a cluster with.
//!
//! | you want to | read |
//! |---|---|
//! | find a failing seed, and its cause | [simulating](rivven_cluster::guide::simulating), with all commands |
//! | simulate your own protocol | [`protocol`], a tutorial of 15 minutes |
//! | simulate your own QUIC program | [`quic`](crate::quic) and `examples/quic_echo.rs` |
//! | simulate your own state machine or store | the next two sections |
//! | know what the simulator tests | the sections from [clients](#clients) on |
//! | change the simulator | [the source folders](#the-source-folders) |
//!
//! # Simulate your own state machine
//!
//! An [`Application`](crate::workload::app::Application) consists of a state machine and a workload. The simulator
//! needs nothing else: it sends your commands through real elections, crashes and torn writes, and the checkers compare
//! every answer with the log. This is `examples/bank.rs`, which runs as a test of the documentation:
//!
#![doc = "```"]
#![doc = include_str!("../examples/bank.rs")]
#![doc = "```"]
//!
//! If your commands read and write registers, implement
//! [`Application::register`](crate::workload::app::Application::register). It makes the files of `--history` easy to
//! read. For every eighth seed, the simulator also searches the history for a linearization without trusting the log.
//!
//! To shrink your own failing scenario, call [`shrink`](crate::search::shrink::shrink) with a closure that plays it.
//!
//! # Simulate your own store
//!
//! [`storage_suite!`](crate::storage_suite!) tests any [`Storage`](rivven_cluster::driver::Storage) against its
//! contract, with crashes at every write, failed syncs and flipped bits. Run your store on a
//! [`SimFolder`](crate::storage::folder::SimFolder) or a [`Device`](crate::storage::block_device::Device). They lose
//! data as Linux does: the writes of a killed process stay in the [page cache](crate::storage::page_cache), where the
//! next process sees them, and a failed sync does not write them to the disk.
//!
//! # Two worlds
//!
//! A [`Scenario`](crate::scenario::Scenario) defines a run: a seed, a shape (the size, speed and load of the cluster),
//! and a plan of faults, each with its time and its target. Both worlds play the same plans with the same checkers:
//!
//! | | pure | turmoil |
//! |---|---|---|
//! | production code | the [`Node`](rivven_cluster::node::Node)s alone | driver, quinn, rustls, client |
//! | simulated | everything else | the UDP socket, the disk, the clock |
//! | messages | lost, repeated, reordered, damaged, misdelivered, forged | UDP datagrams below QUIC |
//! | disks | 75 % segment log, 6 % redb, 19 % whole batches | 90 % segment log, 10 % redb |
//! | use it for | many seeds | bugs between the node and the network |
//!
//! Every fault draws from its own random streams ([`choice`](crate::runtime::choice)), so removing one does not change
//! the others.
//!
//! # Clients
//!
//! Every second client uses a session: it repeats a command under the same number until it has an answer, and the
//! cluster must not execute the command twice. Every third client mostly sends queries, always to the same node. It
//! detects a deposed leader that does not know its successor, because the answers of such a leader are outdated. Each
//! answer to a query names the log index of the state that it comes from. So the checkers treat it like the answer to a
//! command at that index.
//!
//! In a third of the seeds, leaders answer queries under a lease. The clocks of these nodes drift only as far as leases
//! tolerate. The rule `read-leases` forbids that another node is elected during a lease. So a lease that is too long is
//! noticed even if no client reads an outdated answer.
//!
//! # Clients
//!
//! All clients follow the rules of the production client: in the turmoil world they are that client, in the pure world the
//! [state machines](rivven_cluster::client) in it. They have several commands of a session in flight, cancel some requests at
//! any moment, and pause now and then. A third of them have a node in their process. Some faults cut the clients off
//! from one node, or one node from the others but not from the clients.
//!
//! Once a quorum is healed, each request must be answered within the client's patience. It begins
//! [`service_bound`](crate::scenario::shape::Shape::service_bound) later at the earliest, which is 5 to 17 s.
//!
//! # Topics and administrators
//!
//! In two seeds of three the nodes have partitions. Then an [admin workload](crate::workload::admin) constantly
//! creates, extends and deletes topics, drains nodes, executes plans, elects leaders, moves replicas and changes
//! weights. It reads the metadata of any node, which may be outdated. So some of its commands are too late or invalid,
//! and the cluster must handle them.
//!
//! The checkers require that equal logs give equal metadata, that a leader epoch has only one leader, and that a fenced
//! node is not in sync. After the faults have ended, all nodes must be active again, all replicas must be in sync, and
//! no plan may be unfinished.
//!
//! # Records
//!
//! [Producers and consumers](crate::workload::records) use these partitions. In the pure world they know what one of the nodes
//! knows, and their requests end with its process. In the turmoil world they have a copy of the metadata. The
//! admin workload decides whether a topic keeps all records, or limits their age or size. A producer repeats a batch,
//! to the node that it believes to be the leader, until the batch is acknowledged.
//!
//! A checker follows the log of each replica:
//!
//! - Records below the high watermark of a leader never change, and every later leader has them.
//! - No batch is in the log twice.
//! - All records that were acknowledged or read are in the log.
//! - At the end, every replica in sync has all records.
//!
//! It stops checking a partition after an operator has elected a leader that may lack records, and after the partition
//! has lost as many disks as hold the acknowledged records.
//!
//! # Locks, transactions and watches
//!
//! In about a fifth of the seeds, [more clients](crate::workload::coordination) use the built-in key-value map to
//! coordinate programs. They hold locks with sessions, and some of them go silent while they have one. Others change
//! several keys in a transaction, or watch keys. In the turmoil world they use the production client.
//!
//! The checkers read the committed log themselves, with a second, simpler implementation of sessions and transactions:
//!
//! - `leases`: a session ends when it was not used for its lifetime, and the state machines learn of it. In a healthy
//!   cluster that does not take longer, even if no client sends a command.
//! - `mutual-exclusion`: a lock has one holder at a time, and the fencing tokens grow. If all clocks run evenly, a
//!   client also knows in time that it has lost a lock.
//! - `transactions`: each answer follows from the log, whose order respects real time.
//! - `watches`: a client gets each change of its keys once and in order, whichever nodes answer.
//!
//! These rules are not checked after a forced recovery or a restore, since the sessions and locks of that time may be
//! lost.
//!
//! # Faults and requirements
//!
//! [`Fault`](crate::faults::Fault) lists all kinds. Each seed uses a random subset of them, in bursts with pauses
//! between them. Then a random quorum is healed, and must serve every client while the rest is still broken. Finally
//! everything is healed, and all nodes must catch up. A fault counts only if it had an effect. A sweep of 500 seeds or
//! more fails if a kind had no effect, or if a rare branch of the code was not reached.
//!
//! The two quiet phases end when the cluster serves its clients again, after a second at the earliest. The times in the
//! scenario are limits. Only long runs keep the whole phases, for relapses.
//!
//! Some faults have requirements of their own:
//!
//! | fault | requirement |
//! |---|---|
//! | a damaged disk | it is set aside, and its node is a member again at the end |
//! | a wiped disk | its node is rejected |
//! | a disk that returns to an old state | no node panics, and no store returns invented data |
//!
//! Nodes with such disks are always a minority, even if operators remove voters. Raft cannot survive a disk that
//! returns to a state before a promise, so nothing else is checked then. A sweep reports the number of such runs.
//!
//! - **Newcomers.** Some seeds have nodes that start later and know only one address. They must be members at the end,
//!   unless that address belongs to a lost node.
//! - **Operators** remove and demote members and transfer the leadership. The checkers read the committed membership
//!   from the log, and check every commit against it.
//! - **Gossip.** In two runs of three the nodes gossip, over paths that fail at the same times. No member may return to
//!   older knowledge of another one, and at the end all running members must see each other. Suspicions in between are
//!   not checked, because nothing depends on them.
//!
//! # Operations on the whole cluster
//!
//! One [kind of run](crate::scenario::kind) has one of these operations. They run the production code of the commands
//! on the simulated disks. A sweep prints how often each had an effect. `--only KIND` skips all seeds without it.
//!
//! | kind | what happens | requirement |
//! |---|---|---|
//! | `recovery` | all nodes but one are lost; it is recovered, and new nodes join | it serves all that it held |
//! | `restore` | a node is backed up; all nodes are lost; the backup is restored | it serves all that the backup held |
//! | `founder-emptied` | the only founder starts with an empty disk and its first configuration | no second cluster |
//! | `founder-damaged` | the same with a damaged disk | it joins its cluster again |
//! | `two-names` | some configurations list peers under other names than the peers use | all find each other |
//! | `relocation` | all nodes stop, and start at new addresses | all find each other |
//! | `joint-removal` | several voters are removed in one change, often with the leader | the change succeeds |
//! | `clone` | a stopped machine is copied, and both copies run (pure world) | no node panics |
//! | `reassignments` | partitions are moved, moved elsewhere and moved back without a pause | needed copies stay |
//! | `wall-clock` | wall clocks are wrong by minutes to years for seconds (pure world) | no young record is deleted |
//!
//! Some rules are only for these operations:
//!
//! - `one-cluster`: no two clusters with the same name acknowledge writes.
//! - `session-ids` and `fencing-tokens`: no value is issued twice, and after a recovery none is lower than before.
//! - `complete-copies`: a reassignment that is started, replaced or cancelled leaves `min_in_sync` complete copies, if
//!   there were that many.
//! - `survivor`: a node that continues alone leads each partition of which it has data.
//!
//! After a recovery, the other rules continue with the committed entries and records that the remaining node held. The
//! rest is lost and is not required.
//!
//! # Membership alone
//!
//! SWIM membership also has its own world, [`swim`](crate::swim), because its promises show only in clusters that are
//! too large for whole nodes. `rivven-sim swim --members N` compares the production machines with theory.
//!
//! `--chaos SEEDS` tests a few members with random faults, and checks every step. The faults are crashes, restarts
//! without memory, pauses, partitions, loss, leaving members, swapped addresses, and members that corrupt their own
//! datagrams. In one seed of eight, a machine is cloned. In another one of eight, dozens of members are split into
//! halves. After a short split, no member may be declared dead. After a long one, each half considers the other one
//! dead, and they must find each other again. `--long` adds hours of loss and the experiment of the Lifeguard paper.
//!
//! # Membership compared with foca
//!
//! `cargo bench -p rivven-sim --bench swim_peers -- 10 100 1000` compares our SWIM with foca 2. Both have the same kind
//! of loop, latencies, period, timeout, number of indirect probes and gossip, and foca has a codec written by hand. To
//! measure single rows, add their names after the sizes (`quiet`, `datagram`, …). The values are from one of two cores,
//! so only their ratios matter. Compare only values of one row:
//!
//! | | n | ours | foca |
//! |---|---|---|---|
//! | CPU per member and quiet period, with the loop, us | 10 / 100 / 1000 | 1.00 / 1.27 / 2.60 | 2.40 / 3.63 / 10.50 |
//! | bytes per member and quiet period | 10 / 100 / 1000 | 102 / 102 / 102 | **84** / 123 / 123 |
//! | CPU per datagram without updates, us | 10 / 100 / 1000 | 0.29 / 0.25 / 0.32 | 0.61 / 0.54 / 1.23 |
//! | the same with 10 known updates | 100 / 1000 | 0.99 / 1.18 | 1.27 / 6.11 |
//! | the same with 40 known updates | 100 / 1000 | 3.16 / 3.69 | 4.37 / 23.02 |
//! | with new updates; n are queued | 10 / 1000 / 10,000 | 0.89 / 9.61 / 10.28 | **0.51** / **5.40** / 60.44 |
//! | heap per known member, bytes | 10 / 100 / 1000 | 59 / 47 / 53 | 183 / **45** / **26** |
//! | a ping without and with ten updates, bytes | | 51 / 291 | **38** / **228** |
//! | until all know of a crash, periods, median of 400 (with 1000 members, of 20) | 10 / 100 / 1000 | 6.1 / 10.4 / 14.9 | **6.0** / **10.3** / **14.5** |
//! | the same, longest | 10 / 100 / 1000 | 9.3 / 16.1 / 17.9 | 19.1 / 89.1 / 19.1 |
//! | until a newcomer knows all, s | 10 / 100 / 1000 | 0.05 / 0.05 / 0.05 | 0.05 / 60 / not in 600 |
//! | until one cluster after a minute in halves, s | 10 / 100 / 1000 | 0.75 / 1.85 / 1.7 | 1.9 / 62 / not in 600 |
//! | healthy members declared dead meanwhile | 10 / 100 / 1000 | 0 / 0 / 0 | 0 / 2 / 44,953 |
//! | false deaths per node-hour at 5, 10, 20, 30 % loss | 100 | 0 / 0 / 0 / 0 | 0.002 / 0.034 / 1.05 / 0.36 |
//!
//! Bold values are those where foca is better:
//!
//! - Memory, from a hundred members on, and the size of a datagram. The guide of rivven-cluster has the reasons, in the
//!   chapter on membership.
//! - CPU time for a datagram with new updates, unless very many are queued.
//! - The median time until all know of a crash, by one to three percent.
//!
//! With 10,000 members, load, detection, dissemination, joining and merging were measured, and all results are as
//! expected. The merge (`--only merge`) takes half an hour on one core and 20 GB, because each of 10,000 members
//! suspects 5000 others at a time. After a minute in halves, the cluster was one again after 4.05 s, and no healthy
//! member was declared dead. This may still happen if the partition ends in the same second in which the timeout of a
//! mass suspicion expires.
//!
//! # One partition alone
//!
//! Replication also has its own world, [`replicas`](crate::replicas): one partition on five nodes, with the production
//! metadata and replicas. Everything else is random. Messages are lost, repeated or arrive much later, and nodes miss
//! versions of the metadata. Processes crash and lose unsynced data, and disks are replaced. Leaders are elected, the
//! partition moves, and its topic is reconfigured. After each step, every replica that may be elected must have all
//! committed records on its disk.
//!
//! `rivven-sim replicas --seeds N` plays it, and `--narrate --seed S` prints one seed step by step. The
//! [scenarios](crate::replicas::scenarios) are known failures of such systems, each as a plan with a name.
//! `--scenario NAME` plays one, and `--scenario list` prints all names.
//!
//! # The threads of a store
//!
//! In the pure world, a store carries out one operation after the other. In production, a thread writes batches, another
//! one saves snapshots, and a third one creates files. So `rivven-sim stores` plays the segment log alone, [with all of its
//! threads](crate::storage::threads). A seed decides at each call of the file system which thread goes on, and when the
//! power fails.
//!
//! # Consumer groups, and load
//!
//! `rivven-sim groups` plays the members of [one consumer group](crate::groups). `rivven-sim load` plays
//! [three nodes under load](crate::load), with rules about how long things may take.
//!
//! # Earlier releases
//!
//! `rivven-sim releases` builds [nodes of earlier releases](crate::releases) from the history of the repository. They take
//! part in the pure world until they are upgraded, one after the other, on the disks that they have written. All rules hold,
//! as far as such a node shows its state. Its disk is sound while it runs.
//!
//! # Which fault finds which bug
//!
//! A mutant is a known bug from `sim/mutants.toml`, which the simulator must find. `rivven-sim mutants --ablate` hunts
//! each mutant again without each kind of fault in its shrunk plan. Other kinds are not needed, since the shrunk plan
//! fails without them. It prints which mutants are not found without each kind.
//!
//! # The source folders
//!
//! | in `sim/src` | contains |
//! |---|---|
//! | [`scenario`](crate::scenario), [`faults`](crate::faults) | the shape of a run; its plan of faults |
//! | [`world`](crate::world) | the pure world and the turmoil world |
//! | [`workload`](crate::workload) | clients of all kinds, producers, consumers and administrators |
//! | [`checkers`](crate::checkers) | the rules, one per file |
//! | [`runtime`](crate::runtime), [`storage`](crate::storage) | event queue, clocks and random choices; disks |
//! | [`observe`](crate::observe), [`report`](crate::report) | trace, coverage and recordings; the picture of a run |
//! | [`search`](crate::search) | `sweep`, `shrink`, `inevitable` and `explore` |
//! | [`protocol`](crate::protocol), [`quic`](crate::quic) | your own protocols; your own QUIC programs |
//! | [`replicas`](crate::replicas), [`swim`](crate::swim) | one partition alone; membership alone |
//! | [`flight`](crate::flight), [`releases`](crate::releases) | recordings of nodes in production; nodes of earlier releases |
//! | `cli` | the commands of `rivven-sim` |

pub mod protocol {
    #![doc = include_str!("guide/protocol.md")]
    #![doc = "```no_run"]
    #![doc = include_str!("../examples/register.rs")]
    #![doc = "```"]
    #![doc = include_str!("guide/protocol_run.md")]
}
