//! Tells a task the lineage of the cluster. A cluster below feature level 6 has none, so the wait may never end.

use tokio::sync::oneshot;

use crate::application::state_machine::StateMachine;
use crate::base::time::Instant;
use crate::driver::Observer;
use crate::node::{Lineage, Node};

/// The observer that sends the lineage once. It has no sender after that, or if no task waits.
pub(super) struct LineageNotifier(pub(super) Option<oneshot::Sender<Lineage>>);

impl<S: StateMachine> Observer<S> for LineageNotifier {
    fn settled(&mut self, _now: Instant, node: &Node<S>) {
        if let Some(lineage) = node.durable_lineage()
            && let Some(sender) = self.0.take()
        {
            let _ = sender.send(lineage);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::application::kv::KeyValue;
    use crate::base::time::WallSeconds;
    use crate::node::tests::cluster::{Cluster, id};

    #[test]
    fn survivor_reports_its_lineage_only_when_that_is_durable() {
        let mut cluster = Cluster::form(vec![KeyValue::default(), KeyValue::default()]);
        cluster.stop(1);
        cluster.stop(2);
        let durable = &mut cluster.disk(1).durable;
        durable.apply(&durable.survive_at(id(1), WallSeconds(200_000_000)).unwrap().batch);
        cluster.start(1, KeyValue::default()).unwrap();
        let drawn = cluster.nodes[&1].lineage().unwrap();

        let (sender, mut reported) = oneshot::channel();
        let mut notifier = LineageNotifier(Some(sender));
        cluster.time_out(1);
        notifier.settled(cluster.now, &cluster.nodes[&1]);
        assert_eq!(reported.try_recv(), Err(oneshot::error::TryRecvError::Empty));
        cluster.settle();
        notifier.settled(cluster.now, &cluster.nodes[&1]);
        assert_eq!(reported.try_recv(), Ok(drawn));
    }
}
