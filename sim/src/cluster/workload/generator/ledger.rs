//! Calls of the typed clients: the commands, queries and timers of the built-in application.
//!
//! Each result is checked against the *model*, which has one [`State`] for each committed log entry. [`When`] selects the states, and
//! a closure returns whether one of them explains the result, or `None` if the model knows too little about that state.

use core::time::Duration;

use rivven_cluster::client::{ClientError, ClientSession, TypedClient};
use rivven_cluster::node::Rejection;
use rivven_cluster::session::TIMERS;
use rivven_cluster::state_machine::{DatabaseApi, Rules};
use rivven_cluster::{Client, Replicated as _};
use tokio::time::timeout;

use super::caller::{CallResult, RandomCaller, may_have_written};
use crate::cluster::app::ledger::{Command, Ledger, Query};
use crate::cluster::checkers::{Needs, State, When};
use crate::cluster::observe::coverage::Mark;
use crate::cluster::workload::actor::{Actor, Phase};

/// Longest delay of an alarm.
const ALARM_DELAY_MS_MAX: u64 = 1000;
/// The reply to `Query::NextAlarm` while no alarm is set.
const NO_ALARM: u64 = 0;

/// The second release of the ledger, which has all commands.
type LatestLedger = Ledger<2>;

/// Declares the ledger's commands and queries for [`Client::database`], the typed client of a state machine on disk.
struct LedgerApi;

impl DatabaseApi for LedgerApi {
    type Command = Command;
    type Answer = u64;
    type Query = Query;
    type Reply = u64;

    fn api_rules() -> Rules {
        LatestLedger::rules()
    }

    fn needs_version(command: &Command) -> u16 {
        LatestLedger::needs(command)
    }
}

/// Makes one random call. Half of all calls are commands.
pub(super) async fn call(caller: &mut RandomCaller) -> CallResult {
    let RandomCaller { actor, client, .. } = &*caller;
    let ledger = &Client::typed::<LatestLedger>(client);
    match actor.below(12) {
        0..6 => apply(caller).await?,
        6 | 7 => {
            let random_query = actor.with_rng(Query::draw);
            checked_query(actor, ledger, random_query).await?;
        }
        8 | 9 => watch_deposits(actor, ledger).await?,
        10 if actor.has_feature_level(TIMERS) => wait_for_alarm(actor, ledger).await?,
        _ => send_panicking_query(actor, ledger).await,
    }
    Some(())
}

/// Reads the total of all deposits, and waits for it to change.
async fn watch_deposits(actor: &Actor, ledger: &TypedClient<'_, LatestLedger>) -> CallResult {
    // The argument is the total that a watch has already seen. A plain query ignores it.
    let seen_total = checked_query(actor, ledger, Query::Deposited(0)).await?;
    let window = actor.linearization_window();
    let query = Query::Deposited(seen_total);
    let watch = timeout(actor.random_millis(50, 1000), actor.call(TypedClient::watch(ledger, &query)));
    let Ok(result) = actor.until_phase(Phase::WorkOver, watch).await? else {
        // The watch has timed out, which is normal if no client has made a deposit.
        return None;
    };
    let new_total = result.ok()?;
    actor.check_result(new_total != seen_total, new_total);
    actor
        .check_against_model(window, new_total, move |reply, state| is_expected_reply(*reply, &query, state));
    Some(())
}

async fn send_panicking_query(actor: &Actor, ledger: &TypedClient<'_, LatestLedger>) {
    let result = actor.call(ledger.query(&Query::Poison)).await;
    actor.check_result(result.is_err(), &result);
    if matches!(result, Err(ClientError::Rejected(Rejection::QueryPanicked(_)))) {
        actor.record_coverage(Mark::QueryPanicked);
    }
}

/// Applies a random command with either kind of typed client, with or without a session.
async fn apply(caller: &mut RandomCaller) -> CallResult {
    let actor = &caller.actor.clone();
    let client = &caller.client.clone();
    let mut command = actor.with_rng(Command::draw);
    if actor.shape().sets_alarms && actor.one_in(4) {
        command = Command::Alarm(actor.below(ALARM_DELAY_MS_MAX));
    } else if let Command::Deposit(_, amount) = &mut command {
        *amount = caller.next_unique_number().into();
    }
    let session = if actor.one_in(3) { None } else { Some(caller.session().await?) };
    let request = async {
        let uses_in_memory_api = actor.one_in(2);
        match &session {
            None if uses_in_memory_api => client.typed::<LatestLedger>().apply_indexed(&command).await,
            None => Client::database::<LedgerApi>(client).apply_indexed(&command).await,
            Some(session) if uses_in_memory_api => {
                ClientSession::typed::<LatestLedger>(session).apply_indexed(&command).await
            }
            Some(session) => ClientSession::database::<LedgerApi>(session).apply_indexed(&command).await,
        }
    };
    let result = actor.call(request).await;
    if let Err(error) = &result {
        caller.forget_session_if_expired(error);
        // The model cannot check a command whose outcome is unknown.
        if may_have_written(error) {
            return None;
        }
    }
    if let Ok((index, answer)) = result {
        // The model keeps the last command of each state, with its index and its answer.
        let expected = Some((index, command.clone(), answer));
        actor.check_against_model(When::At(index), expected, |expected, state| {
            Some(state.accounts.as_ref()?.last_command == *expected)
        });
    }
    // The amount of a deposit is unique. With `When::Never`, it is a violation if any state has applied the deposit at another
    // index than the acknowledged one.
    if matches!(command, Command::Deposit(..)) {
        actor.check_against_model(When::Never, result, move |result, state| {
            let (index, last_command, _answer) = state.accounts.as_ref()?.last_command.as_ref()?;
            let is_acknowledged_index =
                result.as_ref().is_ok_and(|(acknowledged_index, _)| acknowledged_index == index);
            Some(*last_command == command && !is_acknowledged_index)
        });
    }
    Some(())
}

/// Sends a query, and checks the reply against the model. Returns the reply, or `None` if the call fails.
async fn checked_query(actor: &Actor, ledger: &TypedClient<'_, LatestLedger>, query: Query) -> Option<u64> {
    let window = actor.linearization_window();
    let reply = actor.call(TypedClient::query(ledger, &query)).await.ok()?;
    actor.check_against_model(window, (query, reply), |(query, reply), state| {
        is_expected_reply(*reply, query, state)
    });
    Some(reply)
}

/// Checks that a state of the model explains the reply to a query.
fn is_expected_reply(reply: u64, query: &Query, state: &State) -> Option<bool> {
    let accounts = state.accounts.as_ref()?;
    if !matches!(query, Query::NextAlarm(_)) {
        return Some(accounts.ledger.query(query.clone()) == reply);
    }
    // An alarm may ring late, so the reply may name an overdue one. But it must not skip an alarm that is not due yet.
    let Some(next_deadline) =
        accounts.alarm_deadlines.iter().find(|deadline| **deadline > state.cluster_time)
    else {
        return Some(true);
    };
    Some(reply != NO_ALARM && Duration::from_millis(reply) <= *next_deadline)
}

/// Waits until the next alarm has rung. It must ring even if no client sends a command meanwhile.
async fn wait_for_alarm(actor: &Actor, ledger: &TypedClient<'_, LatestLedger>) -> CallResult {
    let next_deadline_ms = checked_query(actor, ledger, Query::NextAlarm(NO_ALARM)).await?;
    if next_deadline_ms == NO_ALARM {
        return None;
    }
    let query = Query::NextAlarm(next_deadline_ms);
    let began_ns = actor.progress().now_ns;
    let window = actor.linearization_window();
    let watch = timeout(
        Duration::from_millis(ALARM_DELAY_MS_MAX) + actor.call_timeout(),
        actor.call(ledger.watch(&query)),
    );
    match actor.until_phase(Phase::WorkOver, watch).await? {
        Ok(result) => {
            let reply = result.ok()?;
            actor.check_against_model(window, reply, move |reply, state| {
                is_expected_reply(*reply, &query, state)
            });
        }
        Err(_timed_out) => {
            // The timeout counts as a failed call, which is a violation if a quorum was available.
            let failure = Some(format!("the alarm for {next_deadline_ms} ms has not rung"));
            actor.report_call(began_ns, Needs::Quorum, failure);
        }
    }
    Some(())
}
