//! Builds the parts of a node, and recovers them from its durable state.

use crate::application::state_machine::StateMachine;
use crate::base::id::BootId;
use crate::base::rng::Seed;
use crate::base::time::Instant;
use crate::formation::{self, Formation, Founding};
use crate::node::context::Context;
use crate::node::parts::node_core::Core;
use crate::node::parts::state::State;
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
) -> Result<(Context, State), StartError> {
    let config = config.checked()?;
    if let Some(gossip) = &config.gossip {
        gossip.swim_config(config.id, durable.boot, Vec::new()).validate()?;
    }
    let boot = next_boot_id(durable, seed);
    if durable.standing == formation::FormationState::Removed {
        return Err(StartError::Removed);
    }
    if let Some(superseded) = durable.superseded() {
        return Err(superseded.into());
    }
    let formation = start_formation(&config, bootstrap_policy, durable.standing.clone(), seed, now)?;
    let mut state = State::start(&config, &durable.logs, &durable.entries, state_machine.rules(), now);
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
    cx.bytes_since_snapshot = durable.logs.room().awaiting_snapshot;
    Ok((cx, state))
}

impl Core<'_> {
    /// Restores the snapshot of a member and starts its Raft, and checks the database of any node.
    pub(in crate::node) fn recover(&mut self, durable: Durable) -> Result<(), StartError> {
        let is_only_voter = Core::is_only_voter(&self.cx.config, &durable);
        if durable.standing == formation::FormationState::Damaged {
            self.cx.gate.add_initial_formation_state(formation::FormationState::Damaged);
        }
        let is_member = durable.standing.cluster().is_some();
        if is_member {
            let snapshot = durable.snapshot.ok_or(StartError::SnapshotMissing)?;
            let hard_state = durable.hard_state;
            let entries = durable.entries;
            // A cluster that has never had a leader is still new: its log has nothing but the initial snapshot.
            let is_new_cluster = snapshot.at == BIRTH && entries.is_empty();
            self.cx.bootstrapped_at = is_new_cluster.then_some(self.cx.now);
            let recovered = Recovered { snapshot, hard_state, entries };
            let recovered = recovery::complete(
                &mut self.cx,
                self.host.machine_mut(),
                &self.state.binary_versions.own,
                recovered,
            )?;
            self.restore_at_start(recovered.snapshot.clone())?;
            if let Some(outdated) = upgrades::features::outdated(&self.cx) {
                return Err(outdated.into());
            }
            self.start_raft(recovered)?;
            let raft = self.cx.raft.as_mut().expect("Raft has just started");
            // The previous process may have promised a leader not to vote for a while, on which that leader's lease relies.
            raft.keep_earlier_promises();
        }
        self.check_database(is_only_voter)?;
        self.read_initial_deadline()?;
        self.state.join.update_links_and_announcements(&mut self.cx);
        Ok(())
    }

    pub(super) fn start_raft(&mut self, recovered: Recovered) -> Result<(), RecoveryError> {
        self.host.forget_initial_state();
        self.cx.access.track_entries(&recovered.entries);
        self.state.sightings.load_coexistence(&recovered.entries);
        self.cx.gate.log_end =
            recovered.entries.last().map_or(recovered.snapshot.at, |last_entry| last_entry.at);
        let Context { config, boot, seed, now, raft, driver, .. } = &mut self.cx;
        let raft =
            raft.insert(Raft::start(config.id, *boot, &config.timing, config.flow, *seed, recovered, *now)?);
        if driver.runs_executor {
            raft.enable_caller_reads();
        }
        self.state.for_each_part(|part| part.handle_raft_started(&mut self.cx));
        Ok(())
    }
}

fn start_formation(
    config: &Config,
    bootstrap_policy: Founding,
    formation_state: formation::FormationState,
    seed: Seed,
    now: Instant,
) -> Result<Formation, StartError> {
    // A node that may not bootstrap abandons a bootstrap that an earlier process has begun.
    let has_stale_pledge = bootstrap_policy == Founding::Never && formation_state.is_bootstrapping();
    let formation_state = if has_stale_pledge { formation::FormationState::Fresh } else { formation_state };
    let address = config.address.clone();
    let peers = config.peers.clone();
    let is_fresh = formation_state == formation::FormationState::Fresh;
    let may_bootstrap_when_fresh = bootstrap_policy == Founding::Unrestricted;
    if is_fresh && !may_bootstrap_when_fresh && peers.is_empty() {
        return Err(StartError::NoFoundingRecord);
    }
    let formation = Formation::start(config.id, address, peers, formation_state, seed, now)
        .restricted_to(bootstrap_policy);
    let cache_time = config.limits.address_cache_time;
    let formation = if cache_time.is_zero() { formation } else { formation.proving_address(cache_time) };
    Ok(formation.listening_for(config.limits.founding_delay))
}

/// Returns the boot number of this start. A node that has lost its boot numbers draws one that no earlier start can
/// have used, because boot numbers identify its reads and calls for ever.
fn next_boot_id(durable: &Durable, seed: Seed) -> BootId {
    let is_damaged = durable.standing == formation::FormationState::Damaged;
    let has_boot_number = durable.boot != BootId::default();
    if is_damaged && !has_boot_number {
        // The number is between 2⁶¹ and 2⁶². Counting from 1 never reaches that range, and later starts can count on from it.
        let random_62_bits = seed.stream("boot after damage", 0).draw() >> 2;
        return BootId::new(random_62_bits | (1 << 61));
    }
    durable.boot.next()
}
