//! A member of a consumer group as a subject of the laws. The real key-value store answers its requests.

use rivven_cluster::client::{Consumed, GroupMember, GroupRecords, GroupSettings, RecordPosition};
use rivven_cluster::id::{Offset, PartitionId, TopicId};
use rivven_cluster::kv::{self, Operation, Query, Transaction};
use rivven_cluster::proto::client::{Group, GroupInput, GroupKeys, GroupOutput};
use rivven_cluster::proto::partition::records::Record;
use rivven_cluster::proto::time::WallSeconds;
use rivven_cluster::proto::wire::codec;
use rivven_cluster::state_machine::{Context, StateMachine};
use serde::de::DeserializeOwned;

use super::*;

const SESSION: LogIndex = LogIndex::new(1);
const FEATURE_LEVEL: u16 = rivven_cluster::proto::partition::metadata::FEATURE_LEVEL;

/// A member, and the store that holds its group.
pub struct Member {
    group: Group,
    keys: GroupKeys,
    store: KeyValue,
    index: LogIndex,
    /// Partitions that the member has started to read, with their fencing tokens.
    started: Vec<(u32, LogIndex)>,
}

#[derive(Clone, Debug)]
pub enum Event {
    Input(GroupInput),
    /// The cluster serves a request of the member.
    Serve(GroupOutput),
    /// A record arrives for one of the started partitions, and the application takes the next batch.
    Record(usize),
    /// Another member writes its key.
    Other(Bytes),
}

impl Member {
    fn transact(&mut self, transaction: &Transaction) -> kv::Transacted {
        self.index = self.index.next();
        let mut context = Context::new(self.index, FEATURE_LEVEL);
        context.session = Some(SESSION);
        decode(&self.store.apply_in(&context, &transaction.encode()))
    }

    fn serve(&mut self, request: GroupOutput) -> Option<GroupInput> {
        match request {
            GroupOutput::Transact(transaction) => Some(GroupInput::Transacted(self.transact(&transaction))),
            GroupOutput::Scan(scan) => Some(GroupInput::Scanned(self.query(&Query::Scan(scan)))),
            GroupOutput::Watch(range, after) => {
                let answer = self.store.query(&Query::Watch { range, after }.encode());
                Some(GroupInput::Watched(kv::decode_answer(&answer).unwrap().ok()))
            }
            _ => None,
        }
    }

    fn query<T: DeserializeOwned>(&self, query: &Query) -> T {
        decode(&self.store.query(&query.encode()))
    }

    fn record(&self, choice: usize) -> Option<GroupInput> {
        let (number, token) = self.started[choice.checked_rem(self.started.len())?];
        let record = Record { key: None, value: Bytes::from("value") };
        let records = vec![Consumed { offset: Offset::new(0), record, time: WallSeconds::default() }];
        let position = RecordPosition::new(PartitionId { topic: TopicId::new(1), number }, Offset::new(1));
        Some(GroupInput::Read(GroupRecords { records, position, token }))
    }
}

impl Machine for Member {
    type Input = Event;
    type Output = GroupOutput;

    fn handle(&mut self, now: Instant, event: Event) {
        let input = match event {
            Event::Input(input) => Some(input),
            Event::Serve(request) => self.serve(request),
            Event::Record(choice) => self.record(choice),
            Event::Other(value) => {
                let key = format!("{}group/workers/jobs/other", kv::SYSTEM_PREFIX);
                assert!(self.keys.members().contains(key.as_bytes()));
                assert!(self.transact(&Transaction::new().then(Operation::hold(key, value))).is_met);
                None
            }
        };
        if let Some(input) = input {
            self.group.handle(now, input);
            self.group.take();
        }
    }

    fn handle_timeout(&mut self, now: Instant) {
        self.group.handle_timeout(now);
    }

    fn poll(&mut self) -> Option<GroupOutput> {
        let output = self.group.poll()?;
        if let GroupOutput::Start { number, token, .. } = output {
            self.started.push((number, token));
        }
        Some(output)
    }

    fn deadline(&self) -> Option<Instant> {
        self.group.deadline()
    }
}

impl Subject for Member {
    /// Released drivers of a `Group` may rely on its tolerance.
    const CHECKS_TIME: bool = false;

    /// Starts with a member that owns its partitions, because random steps would rarely get that far.
    fn start(seed: u64) -> Member {
        let keys = GroupKeys::new("workers", "jobs");
        let partitions = u32::try_from(seed % 4).unwrap() + 1;
        let group = Group::join(keys.clone(), SESSION, GroupSettings::default(), partitions, Instant::ORIGIN);
        let mut member =
            Member { group, keys, store: KeyValue::default(), index: SESSION, started: Vec::new() };
        let mut watches = Vec::new();
        while let Some(request) = member.poll() {
            match request {
                GroupOutput::Watch(..) => watches.push(request),
                _ => member.handle(Instant::ORIGIN, Event::Serve(request)),
            }
        }
        assert_eq!(member.group.partitions().count(), usize::try_from(partitions).unwrap());
        for watch in watches {
            member.handle(Instant::ORIGIN, Event::Serve(watch));
        }
        member
    }

    fn any_input() -> BoxedStrategy<Event> {
        let other =
            |partitions| codec::encode(&(1_u8, GroupMember { name: String::new(), partitions })).into();
        let result = Transaction::new().then(Operation::put("result", "1"));
        prop_oneof![
            12 => (0..8_usize).prop_map(Event::Record),
            8 => Just(Event::Input(GroupInput::Finished)),
            4 => Just(Event::Input(GroupInput::Commit(result))),
            4 => prop::collection::btree_set(0..6_u32, 0..3).prop_map(other).prop_map(Event::Other),
            2 => (0..6_u32).prop_map(|count| Event::Input(GroupInput::Partitions(count))),
            2 => Just(Event::Input(GroupInput::Watched(None))),
            1 => prop::collection::vec(any::<u8>(), 0..6).prop_map(|bytes| Event::Other(bytes.into())),
            1 => Just(Event::Input(GroupInput::Leave)),
        ]
        .boxed()
    }

    fn answer(output: &GroupOutput) -> Option<Event> {
        let is_request =
            matches!(output, GroupOutput::Scan(_) | GroupOutput::Watch(..) | GroupOutput::Transact(_));
        is_request.then(|| Event::Serve(output.clone()))
    }

    fn assert_invariants(&self) {
        let is_started = |number| self.started.iter().any(|(started, _)| *started == number);
        assert!(self.group.partitions().all(is_started), "the member reads every partition that it owns");
    }
}

fn decode<T: DeserializeOwned>(answer: &[u8]) -> T {
    kv::decode_answer(answer).unwrap().unwrap()
}
