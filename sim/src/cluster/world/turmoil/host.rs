//! One simulated host: a [`RaftNode`] over the simulated socket, disk and clock.
//!
//! A supervisor restarts the process when it halts, as systemd would. The `site` holds what all hosts share, such as the
//! network and the checkers, and the `roster` says what is installed on each host.

use core::time::Duration;
use std::error::Error;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::{Arc, Mutex};

use rivven_cluster::driver::{DriverError, Watched};
use rivven_cluster::formation::LISTENING_TIME;
use rivven_cluster::node::{Caller, Config, Halt, StartError};
use rivven_cluster::primitives::lock;
use rivven_cluster::quic::{LaunchError, NodeBuilder, RaftNode, RaftNodeError};
use tokio::sync::Notify;

use super::clients::embedded_actor;
use super::recorder::Recorder;
use super::shared::{Installation, Shared, host_name};
use crate::cluster::app::{Application, Recorded};
use crate::cluster::checkers::databases::DatabaseContents;
use crate::cluster::checkers::{Checkers, Exemption, Rule};
use crate::cluster::scenario::conditions::Trial;
use crate::cluster::scenario::shape::GOSSIP_PORT;
use crate::cluster::storage::block_device::CrashMode;
use crate::cluster::workload::default_app::DefaultApp;
use crate::cluster::workload::embedder::Embedder;
use crate::cluster::world::hosts::boxed_disk::with_boxed_disk;
use crate::cluster::world::hosts::clock::sim_millis;
use crate::cluster::world::hosts::hardware::Hardware;
use crate::cluster::world::hosts::probe::Probe;
use crate::cluster::world::hosts::site::PORT;
use crate::cluster::world::identities::CertificateHolder;
use crate::cluster::world::roster::process_key;
use crate::kit::faults::FaultKind;
use crate::reachable;

/// Time within which a node stops after its owner has dropped it. A pause may delay that.
const STOP_TIMEOUT: Duration = Duration::from_secs(10);

/// Why a process has ended.
enum Exit {
    /// A restart may help.
    Failed(String),
    /// It refuses to start on its disk.
    Refused(String),
    /// Its node was removed from the cluster.
    Removed,
    /// It has shut down gracefully.
    ShutDown,
}

/// Runs the processes of a node, one after the other. Never returns: it runs until turmoil crashes the host.
pub(super) async fn run_node(
    shared: Shared,
    host: u64,
    installation: Installation,
) -> Result<(), Box<dyn Error>> {
    let hardware = &installation.hardware;
    let start_delay_millis = lock(&shared.roster).first_start_millis(host).saturating_sub(sim_millis());
    tokio::time::sleep(Duration::from_millis(start_delay_millis)).await;
    let mut rng = shared.site.seed.stream("supervisor", host);
    while lock(&shared.roster).may_start(host) {
        let disk_faults_at_start = lock(&hardware.disk).disk_faults();
        let process = run_process(shared.clone(), host, installation.clone());
        // The gate stops the process during a pause fault.
        let exit = match hardware.pause_gate.wrap(process).await {
            Ok(exit_after_start) => exit_after_start,
            Err(failed_start) => failed_start,
        };
        let disk_faults = disk_faults_at_start.or(lock(&hardware.disk).disk_faults());
        let has_disk_fault = disk_faults.causes_errors();
        match exit {
            Exit::ShutDown => reachable!(lock(&shared.site.coverage), LeftGracefully),
            Exit::Removed => lock(&shared.roster).retire(host),
            Exit::Refused(refusal) if !has_disk_fault => {
                let mut roster = lock(&shared.roster);
                roster.retire(host);
                lock(&shared.site.checkers).on_start_refused(roster.node_id_on(host), &refusal);
            }
            Exit::Failed(failure) | Exit::Refused(failure) => {
                tracing::debug!(host, failure, "the process ended")
            }
        }
        if disk_faults.is_unreadable {
            lock(&shared.site.node_faults).count_effect(host, FaultKind::ReadErrors);
        }
        let stream_key = process_key(host, *lock(&hardware.start_count));
        // The disk treats the end of the process as a kill, which may interrupt its last writes.
        hardware.crash(CrashMode::Killed, shared.site.seed.stream("halt", stream_key));
        let restart_delay = Duration::from_millis(rng.between(100, 1000));
        tokio::time::sleep(restart_delay).await;
    }
    core::future::pending().await
}

/// Returns the configuration with which a node starts at this time.
fn current_config(shared: &Shared, host: u64) -> Config {
    let roster = lock(&shared.roster);
    let dns = *lock(&shared.site.network.dns);
    let feature_level = roster.feature_level_max(host, sim_millis());
    lock(&shared.site.checkers).record_feature_level(roster.node_id_on(host), feature_level);
    let gossip_address = SocketAddr::new(turmoil::lookup(host_name(host)), GOSSIP_PORT);
    let mut config = roster.config(host, feature_level, dns, gossip_address);
    // A node waits for `founding_delay` to hear of an existing cluster before it bootstraps one. Reconnecting takes longer
    // here than in the pure world, which drives sans-IO nodes.
    config.limits.founding_delay = LISTENING_TIME;
    // A node need not wait longer for DNS caches to expire: all hosts have the same DNS server, and no caches.
    config.limits.address_cache_time = LISTENING_TIME;
    config
}

/// Runs one process, and returns why it has ended: as `Err` if it did not start, and otherwise as `Ok`.
async fn run_process(shared: Shared, host: u64, installation: Installation) -> Result<Exit, Exit> {
    let Installation { hardware, certificate_number, stop_signal: stop_signal_slot, embedder_history } =
        installation;
    let node_id = lock(&shared.roster).node_id_on(host);
    *lock(&hardware.start_count) += 1;
    let process_number = *lock(&hardware.start_count);
    let durable_state =
        shared.site.open_disk(host, node_id, &hardware).map_err(|error| Exit::Refused(error.to_string()))?;
    if process_number > 1 {
        lock(&shared.site.counts).restarts += 1;
    }
    let seed = shared.site.seed.child("node", process_key(host, process_number));
    let config = current_config(&shared, host);
    let parts = shared.site.bind_node_parts(host, &hardware, &config, durable_state, seed);
    let mut parts = parts.map_err(|error| Exit::Failed(error.to_string()))?;
    parts.storage.draw_dedicated_runtime(&hardware.pause_gate);
    let certificate_holder = CertificateHolder {
        principal: Caller::Node(config.id).into(),
        certificate: *lock(&certificate_number),
    };
    let enrolled_credentials = lock(&shared.enrolled_credentials).get(&config.id).cloned();
    let credentials =
        enrolled_credentials.unwrap_or_else(|| shared.renewals.current_credentials(certificate_holder));
    let bind_address = SocketAddr::new(turmoil::lookup(host_name(host)), PORT);
    // The path of the data directory is empty, because `parts` has the simulated disk.
    let mut builder = NodeBuilder::new(config, bind_address, PathBuf::new(), credentials);
    if shared.site.shape.has_noisy_neighbor {
        builder.limits = super::neighbor::LIMITS;
    }
    let app_release = lock(&shared.roster).app_release(host, sim_millis());
    let state_machine = open_state_machine(&shared, &hardware, host, app_release)?;
    let probe = Probe::new(host, node_id, shared.site.clone(), shared.app.clone());
    let observers = (probe, Recorder::new(node_id, shared.clone()));
    let open_client_socket = shared.site.client_socket_binder(host, &hardware, seed);
    let operator_credentials = shared.renewals.current_credentials(Caller::Operator);
    let pause_gate = hardware.pause_gate.clone();
    let spawn_driver = move |driver| tokio::spawn(pause_gate.wrap(driver));
    let node = RaftNode::start_simulated(
        builder,
        with_boxed_disk(parts),
        open_client_socket,
        operator_credentials,
        spawn_driver,
        state_machine,
        observers,
    );
    lock(&hardware.disk).database.complete_pending_operations();
    let node = node.map_err(|error| check_and_classify_error(&shared, host, &hardware, error))?;
    let priority = shared.site.shape.priority(node_id);
    // The default is 0.
    if priority != 0 {
        // This fails only if the node has stopped, which `serve` reports.
        node.set_priority(priority).await.ok();
    }
    let watch_channels = node.watched();
    // The installation gets only a weak reference, so the world can tell whether the process still runs.
    let stop_signal = Arc::new(Notify::new());
    *lock(&stop_signal_slot) = Arc::downgrade(&stop_signal);
    let certificate_renewal =
        shared.renewals.keep_renewing(certificate_holder, node.certificate_reloader().clone(), seed);
    // An embedder is an application in the process of the node. It needs the key-value store, which the application has if
    // it `coordinates`.
    let has_embedder = shared.site.shape.has_embedder && shared.app.coordinates();
    let embedder = has_embedder.then(|| {
        Embedder::new(embedded_actor(&shared, host, seed), node.client().clone(), host, embedder_history)
    });
    // Unless the run tests graceful procedures, some owners drop their node instead of shutting it down.
    let should_drop_node =
        shared.site.shape.trial != Some(Trial::Graceful) && seed.stream("shutdown", 0).chance(1, 4);
    let result = serve(node, embedder, &stop_signal, certificate_renewal, should_drop_node).await;
    check_stopped(&shared.site.checkers, host, watch_channels).await;
    Ok(match result {
        Some(Ok(())) => Exit::ShutDown,
        Some(Err(error)) => check_and_classify_error(&shared, host, &hardware, error),
        None => Exit::Failed("its owner has dropped it".to_owned()),
    })
}

/// Runs the application of a process until its node ends.
///
/// At `stop_signal`, it shuts the node down gracefully. If `should_drop_node`, it drops the node instead, and returns
/// `None`.
async fn serve(
    node: RaftNode,
    mut embedder: Option<Embedder>,
    stop_signal: &Notify,
    certificate_renewal: impl Future<Output = ()>,
    should_drop_node: bool,
) -> Option<Result<(), RaftNodeError>> {
    let embedder_work = async {
        match &mut embedder {
            Some(embedder) if node.wait_ready().await.is_ok() => embedder.run_forever().await,
            Some(_) | None => core::future::pending().await,
        }
    };
    tokio::select! {
        biased;
        result = node.stopped() => return Some(result),
        () = stop_signal.notified() => {}
        () = certificate_renewal => unreachable!("it waits for ever"),
        () = embedder_work => unreachable!("it waits for ever"),
    }
    if should_drop_node {
        return None;
    }
    Some(match embedder {
        Some(embedder) => embedder.shut_down(node.shutdown()).await,
        None => node.shutdown().await,
    })
}

/// Opens the state machine of a release on the disk of a host.
fn open_state_machine(
    shared: &Shared,
    hardware: &Hardware,
    host: u64,
    app_release: u16,
) -> Result<Recorded<<DefaultApp as Application>::Machine>, Exit> {
    let database = &mut lock(&hardware.disk).database;
    let open_result = database.open(&shared.app, app_release);
    let node_id = lock(&shared.roster).node_id_on(host);
    let mut checkers = lock(&shared.site.checkers);
    // `open` discards a database that it has only partly created, which leaves the disk empty.
    if open_result.is_err() && database.image().is_empty() {
        checkers.on_database_replaced(node_id);
    }
    let state_machine = match open_result {
        Ok(state_machine) => state_machine,
        Err(error) if database.has_excusing_fault => return Err(Exit::Failed(error)),
        Err(error) => return Err(Exit::Refused(error)),
    };
    match DatabaseContents::of(&state_machine) {
        // The survivor of a forced recovery has yet to apply its log again, so its database cannot be checked.
        Some(_) if checkers.has_recovered_by_force() => checkers.record_exemption(Exemption::UncheckedCopy),
        Some(contents) => checkers.check_database(&shared.app, node_id, &contents),
        None => {}
    }
    let is_recording = true;
    let state_machine =
        Recorded::new(state_machine, is_recording).with_change_recording(shared.has_state_on_disk);
    let state_machine = state_machine.with_default_methods(shared.site.shape.has_default_methods);
    state_machine.update_status(|status| status.is_offloaded = shared.site.shape.offloads);
    Ok(state_machine)
}

/// Checks that a node stops once its [`RaftNode`] is gone, and no longer shows a fencing token.
async fn check_stopped(checkers: &Mutex<Checkers>, host: u64, Watched { mut leadership, .. }: Watched) {
    // The channel closes when the node stops.
    let node_stopped = async { while leadership.changed().await.is_ok() {} };
    let symptom = if tokio::time::timeout(STOP_TIMEOUT, node_stopped).await.is_err() {
        "still runs"
    } else if leadership.borrow().fencing_token().is_some() {
        "still shows a fencing token"
    } else {
        return;
    };
    lock(checkers)
        .record_violation(Rule::Invariant, format!("the node on host {host} {symptom} after its end"));
}

/// Passes the error that has ended a process, or kept it from starting, to the checkers. Returns the kind of exit.
#[expect(clippy::wildcard_enum_match_arm, reason = "no fault explains any other error")]
fn check_and_classify_error(shared: &Shared, host: u64, hardware: &Hardware, error: RaftNodeError) -> Exit {
    let is_database_error_excused =
        shared.has_state_on_disk && lock(&hardware.disk).database.has_excusing_fault;
    let roster = lock(&shared.roster);
    let mut checkers = lock(&shared.site.checkers);
    let message = error.to_string();
    match error {
        RaftNodeError::Launch(LaunchError::Start(error)) => match error {
            StartError::Removed => return Exit::Removed,
            // The supervisor restarts the node until it starts with the later version.
            StartError::Outdated(_) => checkers.on_unsupported_feature_level(roster.node_id_on(host)),
            // The binary does not support the cluster's version of the state machine.
            StartError::OtherRules(_) => checkers.on_unsupported_version(
                roster.node_id_on(host),
                roster.was_app_downgraded(host, sim_millis()),
                &message,
            ),
            StartError::Database(_) | StartError::StateMachineFailed(_) if is_database_error_excused => {}
            _ => return Exit::Refused(message),
        },
        RaftNodeError::Driver(DriverError::Halted(Halt::Removed)) => return Exit::Removed,
        RaftNodeError::Driver(DriverError::Halted(halt))
            if is_database_error_excused || !is_application_failure(&halt) =>
        {
            // The supervisor restarts the node. Only an application failure without a fault is a violation.
        }
        _ => {
            checkers.record_violation(Rule::Invariant, format!("node {}: {message}", roster.node_id_on(host)))
        }
    }
    Exit::Failed(message)
}

fn is_application_failure(halt: &Halt) -> bool {
    matches!(halt, Halt::StateMachineFailed(_) | Halt::DatabaseFailed { .. })
}
