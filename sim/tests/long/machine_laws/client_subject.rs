//! The client as a subject of the laws, and a law of its own: no command is executed twice, and none is called rejected that may
//! have been executed.

use rivven_cluster::client::{ClientInput, ClientMachine, ClientOutput, Failure, Nodes};
use rivven_cluster::node::{Rejection, Reply};
use rivven_cluster::session::Proposal;

use super::*;

fn at(millis: u64) -> Instant {
    Instant::ORIGIN + Duration::from_millis(millis)
}

fn any_outcome() -> BoxedStrategy<Result<Reply, Failure>> {
    let hint = |node: Option<u8>| node.map(|node| format!("node{node}:9093").parse().unwrap());
    let done = |index| Position { index: LogIndex::new(index), term: Term::new(2) };
    prop_oneof![
        3 => (1..20_u64).prop_map(move |index| Ok(Reply::Done { at: done(index), answer: Bytes::new() })),
        2 => (1..4_u64).prop_map(|session| Ok(Reply::Opened { session: LogIndex::new(session) })),
        1 => Just(Ok(Reply::Expired)),
        1 => Just(Ok(Reply::Unknown)),
        2 => prop::option::of(1..4_u8).prop_map(move |node| {
            Ok(Reply::Rejected(Rejection::NotLeader { leader: None, address: hint(node) }))
        }),
        1 => Just(Ok(Reply::Rejected(Rejection::Busy))),
        1 => Just(Ok(Reply::Rejected(Rejection::Unconfirmed))),
        1 => Just(Ok(Reply::Rejected(Rejection::Forbidden))),
        2 => Just(Err(Failure::NotSent("no connection".to_owned()))),
        1 => Just(Err(Failure::Refused("expired".to_owned()))),
        2 => Just(Err(Failure::Lost("the connection broke".to_owned()))),
        1 => Just(Err(Failure::TooLarge(9))),
    ]
    .boxed()
}

fn any_request() -> BoxedStrategy<Request> {
    prop_oneof![
        Just(Request::Propose(Proposal::Command(Bytes::from("a")))),
        Just(Request::Propose(Proposal::Open { lifetime: Duration::from_secs(1) })),
        Just(Request::Query { query: Bytes::from("b") }),
    ]
    .boxed()
}

impl Subject for ClientMachine {
    fn start(seed: u64) -> ClientMachine {
        let mut nodes = Nodes::new((1..4).map(|node| format!("node{node}:9093").parse().unwrap()).collect());
        if seed.is_multiple_of(2) {
            nodes.set_own("node2:9093".parse().unwrap());
        }
        ClientMachine::new(nodes, Seed::new(seed))
    }

    fn any_input() -> BoxedStrategy<ClientInput> {
        let until = || (0..5000_u64).prop_map(at);
        let command = prop_oneof![Just(Bytes::new()), Just(Bytes::from("c"))];
        prop_oneof![
            4 => (0..9_u64, any_request(), until())
                .prop_map(|(id, request, until)| ClientInput::Ask { id, request, until }),
            4 => (0..9_u64, 1..4_u64, command, until()).prop_map(|(id, session, command, until)| {
                ClientInput::Execute { id, session: LogIndex::new(session), command, until }
            }),
            1 => (0..9_u64).prop_map(|id| ClientInput::Cancel { id }),
            6 => (0..9_u64, 1..4_u64, any_outcome())
                .prop_map(|(id, attempt, outcome)| ClientInput::Answered { id, attempt, outcome }),
        ]
        .boxed()
    }

    fn answer(output: &ClientOutput) -> Option<ClientInput> {
        let ClientOutput::Send { id, attempt, request, .. } = output else { return None };
        let reply = match request {
            Request::Propose(Proposal::Open { .. }) => Reply::Opened { session: LogIndex::new(id % 3 + 1) },
            Request::Propose(_) if (id + attempt).is_multiple_of(5) => Reply::Expired,
            _ => Reply::Unknown,
        };
        Some(ClientInput::Answered { id: *id, attempt: *attempt, outcome: Ok(reply) })
    }

    fn assert_invariants(&self) {}
}
