//! Builds the parts of a node, and recovers them from its durable state.
//!
//! *Formation* is the protocol that bootstraps (*founds*) or joins a cluster. [`Durable::standing`] is its persisted state.
//! `cx.gate` collects the node's disk writes, and holds back the messages that depend on them.

use crate::application::state_machine::StateMachine;
use crate::base::id::BootId;
use crate::base::rng::Seed;
use crate::base::time::Instant;
use crate::formation::{Formation, FormationState, Founding};
use crate::node::context::Context;
use crate::node::parts::node_core::Core;
use crate::node::parts::state::NodeParts;
use crate::node::{Config, Durable, StartError, recovery, upgrades};
use crate::raft::{BIRTH, Raft, Recovered, RecoveryError};

/// Checks the configuration and the durable state, and builds the parts. [`Core::recover`] follows.
pub(in crate::node) fn build_parts(
    bootstrap_policy: Founding,
    config: Config,
    seed: Seed,
    durable: &Durable,
    state_machine: &dyn StateMachine,
    now: Instant,
) -> Result<(Context, NodeParts), StartError> {
    let config = config.into_validated()?;
    if let Some(gossip) = &config.gossip {
        let empty_metadata = Vec::new();
        gossip.swim_config(config.id, durable.boot, empty_metadata).validate()?;
    }
    let boot = next_boot_id(durable, seed);
    if durable.standing == FormationState::Removed {
        return Err(StartError::Removed);
    }
    if let Some(superseded) = durable.superseded() {
        return Err(superseded.into());
    }
    let formation = start_formation(&config, bootstrap_policy, durable.standing.clone(), seed, now)?;
    let mut state = NodeParts::start(&config, &durable.logs, &durable.entries, state_machine.rules(), now);
    let database = state_machine.stored().map(|stored| stored.handle().clone());
    if let Some(database) = &database {
        database.check_directory()?;
    }
    if formation.is_bootstrapping() && !config.peers.is_empty() {
        state.binary_versions.hash_initial_state(state_machine)?;
    }
    let mut cx = Context::new(config, seed, boot, formation, now);
    cx.has_database = database.is_some();
    cx.jobs.database = database;
    // Partition records that share their files with Raft entries count towards the next snapshot, which frees them.
    cx.bytes_since_snapshot = durable.logs.room().awaiting_snapshot;
    Ok((cx, state))
}

impl Core<'_> {
    /// Resumes from the durable state. A member also restores its snapshot and starts Raft.
    pub(in crate::node) fn recover(&mut self, durable: Durable) -> Result<(), StartError> {
        let is_only_voter = Core::is_only_voter(&self.cx.config, &durable);
        if durable.standing == FormationState::Damaged {
            self.cx.gate.add_initial_formation_state(FormationState::Damaged);
        }
        let is_member = durable.standing.cluster().is_some();
        if is_member {
            let snapshot = durable.snapshot.ok_or(StartError::SnapshotMissing)?;
            self.recover_member(Recovered {
                snapshot,
                hard_state: durable.hard_state,
                entries: durable.entries,
            })?;
        }
        self.check_database(is_only_voter)?;
        self.read_initial_timer_deadline()?;
        self.parts.join.update_links_and_announcements(&mut self.cx);
        Ok(())
    }

    fn recover_member(&mut self, recovered: Recovered) -> Result<(), StartError> {
        // A cluster that has never had a leader is still new: it has only the initial snapshot, whose position is `BIRTH`.
        let is_new_cluster = recovered.snapshot.at == BIRTH && recovered.entries.is_empty();
        self.cx.bootstrapped_at = is_new_cluster.then_some(self.cx.now);
        let supported_versions = &self.parts.binary_versions.own;
        // This checks that the binary can replay the log, and completes a forced recovery if an operator has prepared one.
        let recovered = recovery::complete_if_planned(
            &mut self.cx,
            self.state_machine_host.state_machine_mut(),
            supported_versions,
            recovered,
        )?;
        self.restore_at_start(recovered.snapshot.clone())?;
        upgrades::features::check_level_supported(&self.cx)?;
        self.start_raft(recovered)?;
        let raft = self.cx.raft.as_mut().expect("Raft has just started");
        // The previous process may have promised a leader not to vote for a while, on which that leader's lease relies.
        raft.renew_promise_after_restart();
        Ok(())
    }

    pub(super) fn start_raft(&mut self, recovered: Recovered) -> Result<(), RecoveryError> {
        // The state machine's initial state is needed only to bootstrap a cluster.
        self.state_machine_host.forget_initial_state();
        self.cx.access.track_entries(&recovered.entries);
        self.parts.sightings.load_coexisting_members(&recovered.entries);
        self.cx.gate.log_end = match recovered.entries.last() {
            Some(last_entry) => last_entry.at,
            None => recovered.snapshot.at,
        };
        let cx = &mut self.cx;
        let raft = Raft::start(
            cx.config.id,
            cx.boot,
            &cx.config.timing,
            cx.config.flow,
            cx.seed,
            recovered,
            cx.now,
        )?;
        let raft = cx.raft.insert(raft);
        if cx.driver.runs_executor {
            // The executor, which calls the state machine, pulls committed entries at its own pace. So Raft must not push them.
            raft.disable_commit_outputs();
        }
        self.parts.for_each_part(|part| part.handle_raft_started(&mut self.cx));
        Ok(())
    }
}

fn start_formation(
    config: &Config,
    bootstrap_policy: Founding,
    formation_state: FormationState,
    seed: Seed,
    now: Instant,
) -> Result<Formation, StartError> {
    // A node that may not bootstrap abandons a bootstrap that an earlier process has begun.
    let abandons_bootstrap = bootstrap_policy == Founding::Never && formation_state.is_bootstrapping();
    let formation_state = if abandons_bootstrap { FormationState::Fresh } else { formation_state };
    let address = config.address.clone();
    let peers = config.peers.clone();
    let is_fresh = formation_state == FormationState::Fresh;
    let may_bootstrap_when_fresh = bootstrap_policy == Founding::Unrestricted;
    if is_fresh && !may_bootstrap_when_fresh && peers.is_empty() {
        // The node can neither bootstrap a cluster nor find one to join.
        return Err(StartError::NoFoundingRecord);
    }
    let mut formation = Formation::start(config.id, address, peers, formation_state, seed, now)
        .with_bootstrap_policy(bootstrap_policy);
    let dns_cache_time = config.limits.address_cache_time;
    let is_address_check_enabled = !dns_cache_time.is_zero();
    if is_address_check_enabled {
        // Before it bootstraps alone, the node must reach itself at its advertised address.
        formation = formation.proving_address(dns_cache_time);
    }
    // Before it bootstraps, the node waits this long for an existing cluster to contact it.
    Ok(formation.listening_for(config.limits.founding_delay))
}

/// Returns the ID of this start, which is normally the previous one plus 1.
///
/// A node that has lost the previous ID to disk damage draws one at random. It must never reuse an ID, because the IDs of its
/// reads and calls contain it.
fn next_boot_id(durable: &Durable, seed: Seed) -> BootId {
    let is_damaged = durable.standing == FormationState::Damaged;
    let has_previous_id = durable.boot != BootId::default();
    if is_damaged && !has_previous_id {
        // The ID is between 2⁶¹ and 2⁶². Counting from 1 never reaches that range, and later starts can count on from it.
        let random_62_bits = seed.stream("boot after damage", 0).draw() >> 2;
        return BootId::new(random_62_bits | (1 << 61));
    }
    durable.boot.next()
}
