//! The members of a consumer group, with each delivery guarantee of the manual.
//!
//! Members leave and rejoin, crash, and sometimes need longer for their records than a rebalance allows. When the work is
//! over, they continue until the group has processed its backlog.

use core::time::Duration;
use std::sync::Arc;

use rivven_cluster::client::{
    ClientError, GroupFailure, GroupKeys, GroupPositions, GroupRecords, GroupSettings, RecordPosition,
    StartAt,
};
use rivven_cluster::kv::{Operation, Transaction};
use rivven_cluster::node::Caller;
use rivven_cluster::quic::BoxFuture;
use rivven_cluster::rng::Stream;
use rivven_cluster::{Client, GroupConsumer, PartitionManager};
use tokio::time::{Instant, sleep};

use super::admin::FIRST_TOPIC;
use super::coordination::{PREFIX, draw_lifetime};
use super::records::{open_manager, report_records};
use super::stage::{Act, Actor, Phase};
use crate::checkers::{Delivery, Processed};
use crate::observe::coverage::Mark;
use crate::scenario::conditions::Traffic;
use crate::scenario::shape::pick;

/// Name of the group.
pub(crate) const GROUP: &str = "workers";
/// Time that a member has for the records of a partition that it must give up.
const HAND_OVER: Duration = Duration::from_millis(800);

/// A recipe of the manual.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
#[expect(clippy::enum_variant_names, reason = "the terms of the field")]
enum Guarantee {
    /// The next call for records marks the earlier ones as processed.
    AtLeastOnce,
    /// The member commits before it processes.
    AtMostOnce,
    /// The member commits its result together with the position.
    ExactlyOnce,
}

/// What all members of a run have in common.
#[derive(Clone, Copy)]
pub(super) struct Plan {
    guarantee: Guarantee,
    begins_at_end: bool,
}

impl Plan {
    pub(super) fn draw(choices: &mut Stream) -> Plan {
        let guarantee =
            *pick(choices, &[Guarantee::AtLeastOnce, Guarantee::AtMostOnce, Guarantee::ExactlyOnce]);
        Plan { guarantee, begins_at_end: choices.chance(1, 3) }
    }

    /// Returns the program of a member. It starts again after each crash.
    pub(super) fn program(self, actor: Actor) -> BoxFuture<()> {
        Box::pin(async move {
            actor.report(Act::Delivered(Delivery::Expected { begins_at_end: self.begins_at_end }));
            while actor.phase() < Phase::Drained {
                sleep(if actor.is_over() { actor.millis(100, 300) } else { actor.millis(100, 1500) }).await;
                actor.rest(Traffic::Log).await;
                let client = actor.open(Caller::Client);
                if let Some(manager) = open_manager(&actor, &client, Phase::Drained).await {
                    self.take_part(&actor, &client, manager).await;
                }
            }
        })
    }

    async fn take_part(self, actor: &Actor, client: &Client, manager: Arc<PartitionManager>) {
        let name = format!("member {}.{}", actor.number, actor.millis_elapsed());
        let settings = GroupSettings {
            member: name.clone(),
            begins_at_end: self.begins_at_end,
            lifetime: draw_lifetime(actor),
            commit_interval: actor.millis(50, 2500),
            hand_over_within: HAND_OVER,
            ..GroupSettings::default()
        };
        let Ok(mut member) = GroupConsumer::join(Arc::clone(&manager), GROUP, FIRST_TOPIC, settings).await
        else {
            return;
        };
        let mut last: Option<(Instant, RecordPosition)> = None;
        while actor.works_on(Traffic::Log) || actor.is_over() {
            // The next call marks the last records as processed.
            if let Some((_, position)) = last.take().filter(|(taken, _)| taken.elapsed() < HAND_OVER / 8)
                && self.guarantee == Guarantee::AtLeastOnce
            {
                let (member, at) = (name.clone(), actor.moment().last);
                actor.report(Act::Delivered(Delivery::Finished { member, position, at }));
            }
            match actor.before(Phase::Drained, member.next_before_end()).await {
                None => break,
                Some(Ok(Some(records))) => {
                    last = Some((Instant::now(), records.position.clone()));
                    self.process(actor, &mut member, records).await;
                }
                Some(Ok(None) | Err(_)) if actor.phase() == Phase::Drained => break,
                Some(Ok(None) | Err(_)) => sleep(actor.millis(20, 100)).await,
            }
            if actor.fails_one_in(60) {
                // The program crashes: nothing that it still wants to send reaches a node.
                return client.close();
            }
            if !actor.is_over() && actor.one_in(80) {
                break;
            }
            if actor.fails_one_in(30) {
                self.administer(actor, client, &manager).await;
            }
        }
        member.finish();
        if member.close().await.is_ok() {
            actor.reach(Mark::GroupLeft);
        }
    }

    async fn process(self, actor: &Actor, member: &mut GroupConsumer, batch: GroupRecords) {
        let partition = batch.position.partition();
        let Some(offsets) = batch.records.first().map(|first| first.offset..batch.position.offset()) else {
            return;
        };
        report_records(actor, partition, &batch.records);
        if actor.fails_one_in(25) {
            sleep(HAND_OVER * 2).await;
        }
        let committed = match self.guarantee {
            Guarantee::AtLeastOnce => Ok(Processed::AtLeastOnce),
            Guarantee::AtMostOnce => member.commit().await.map(|()| Processed::Once),
            Guarantee::ExactlyOnce => {
                let result =
                    Operation::put(format!("{PREFIX}result"), format!("{partition} {}", offsets.end));
                member.commit_with(Transaction::new().then(result)).await.map(|_| Processed::Once)
            }
        };
        let how = match committed {
            Ok(how) => how,
            Err(GroupFailure::Client(ClientError::Unknown(_) | ClientError::SessionExpired)) => {
                Processed::Perhaps
            }
            Err(_) => return actor.reach(Mark::GroupCommitRejected),
        };
        actor.report(Act::Delivered(Delivery::Processed { partition, offsets, how }));
    }

    /// Inspects the group as an operator does. Rewinds it if its records may come again, or else removes its members.
    async fn administer(self, actor: &Actor, client: &Client, manager: &Arc<PartitionManager>) {
        let positions = GroupPositions::new(Arc::clone(manager), GROUP, FIRST_TOPIC);
        let _ =
            tokio::join!(biased; GroupPositions::list(client), positions.committed(), positions.members());
        if self.guarantee != Guarantee::AtLeastOnce || self.begins_at_end {
            let _ = client.transact(&GroupKeys::new(GROUP, FIRST_TOPIC).fence()).await;
            return;
        }
        if actor.one_in(3) {
            let _ = positions.delete().await;
        } else if let Ok(start) = positions.find(0, StartAt::Earliest).await {
            let _ = positions.store(&[start]).await;
        }
    }
}
