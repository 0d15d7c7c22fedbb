//! One id, several processes: a member's own past, a clone of its machine, and a clock that was set back.

use core::ops::Range;

use super::*;
use crate::base::primitives::{to_u64, to_usize};

/// Lets members talk over a network without latency, and returns what each told its application.
///
/// A member is found by its address. As in production, the transport refuses a peer that shows our own certificate, and
/// reports one that we look for.
fn talk(members: &mut [Swim], millis: Range<u64>) -> Vec<(usize, Event)> {
    let mut asked = Vec::new();
    let mut told = Vec::new();
    for now in millis.step_by(20).map(at) {
        for swim in members.iter_mut() {
            swim.handle_timeout(now);
        }
        while let Some((turn, output)) =
            (0..members.len()).find_map(|turn| Some((turn, members[turn].poll()?)))
        {
            let from = members[turn].id();
            let via = members[turn].record().address;
            let find = |to: Target| members.iter().position(|swim| swim.record().address == to.address);
            match output {
                Output::Event(event) => told.push((turn, event)),
                Output::Resolve(name) => {
                    let addresses = vec![name.as_str().parse().unwrap()];
                    members[turn].handle(now, Input::Resolved { name, addresses });
                }
                Output::Datagram { to, bytes } => {
                    if let Some(other) = find(to).filter(|other| members[*other].id() != from) {
                        members[other].handle(now, Input::Datagram { from, via, bytes });
                    }
                }
                Output::Ask { call, to, question } => match find(to) {
                    Some(other) if members[other].id() != from => {
                        asked.push((turn, call));
                        let call = CallId(to_u64(asked.len()));
                        members[other].handle(now, Input::Asked { call, from, question });
                    }
                    Some(_) if to.id == Some(from) => {
                        members[turn].handle(now, Input::Answered { call, from, answer: Answer::Pong });
                    }
                    Some(_) | None => members[turn].handle(now, Input::Unanswered { call }),
                },
                Output::Answer { call, answer } => {
                    let (requester, call) = asked[to_usize(call.0) - 1];
                    members[requester].handle(now, Input::Answered { call, from, answer });
                }
            }
        }
    }
    for swim in members.iter() {
        swim.assert_invariants();
    }
    told
}

/// Member `id` at `place`, started so many seconds after the others; it asks member 1 to let it in.
fn joiner(id: u64, boot: u32, place: u64, later: i32) -> Swim {
    let wall = WallSeconds(WALL.0.checked_add_signed(later).unwrap());
    let seeds = vec![address(1).to_string().parse().unwrap()];
    let config = Config { seeds, ..Config::new(node(id), cluster(), address(place), boot) };
    let start = Start { wall, remembered: None, seed: Seed::new(place) };
    Swim::start(config, start, Instant::ORIGIN).unwrap()
}

#[test]
fn a_member_whose_clock_was_set_back_is_seen_again_after_a_crash_and_after_a_clean_stop() {
    for stops_cleanly in [false, true] {
        for set_back in [0, 1, 600, 80_000] {
            let mut first = member(2);
            if stops_cleanly {
                hears(&mut first, 10, 2, &[Update::Left { id: node(2), epoch: epoch(1) }]);
                assert_eq!(state(&first, 2), Some(State::Left));
            }
            let mut members = [first, joiner(2, 2, 2, -set_back)];
            talk(&mut members, 20..5_000);
            let seen = members[0].member(node(2)).unwrap();
            let case = format!("set back by {set_back} s, after a clean stop: {stops_cleanly}");
            assert_eq!((seen.state, seen.record.boot), (State::Alive, 2), "{case}");
            assert_eq!(members[0].stats().id_conflicts + members[1].stats().id_conflicts, 0, "{case}");
        }
    }
}

#[test]
fn forged_leave_cannot_push_epoch_beyond_plausible_limit() {
    let mut swim = member(3);
    for _ in 0..100_000 {
        swim.start_later_generation(swim.record().epoch);
    }
    assert!(swim.record().epoch.is_plausible(false, None, WALL));
}

#[test]
fn cloned_host_is_reported_and_newer_process_stays() {
    // Both count their starts from the same disk, so both have the same boot number.
    for (boot, later) in [(5, 7), (5, 1), (6, 7), (4, 7)] {
        let mut members = [member(1), joiner(3, 5, 3, 0), joiner(3, boot, 4, later)];
        let told = talk(&mut members, 20..60_000);
        let case = format!("boot number {boot}, started {later} s later");
        assert!(told.iter().any(|(_, event)| *event == Event::IdConflict(node(3))), "{case}: {told:?}");
        let lives = members.each_ref().map(Swim::lifecycle);
        assert_eq!(lives, [Lifecycle::Active, Lifecycle::Fenced, Lifecycle::Active], "{case}");
        let seen = members[0].member(node(3)).unwrap();
        assert_eq!((seen.state, seen.record.address), (State::Alive, address(4)), "{case}");
    }
}

#[test]
fn clone_with_same_id_and_address_is_reported() {
    let mut swim = member(3);
    let mut reported_after = None;
    for second in 0..60_u64 {
        let duplicate = Record { epoch: swim.record().epoch.next(), ..record(1, 0) };
        pass(&mut swim, second * 1000 + 1);
        let outputs =
            hears(&mut swim, second * 1000 + 2, 2, &[Update::Alive { record: duplicate, metadata: None }]);
        if events(&outputs).contains(&Event::IdConflict(node(1))) {
            reported_after.get_or_insert(second);
        }
    }
    assert!(reported_after.is_some_and(|seconds| seconds <= 10), "{reported_after:?}");
}

#[test]
fn several_records_from_earlier_runs_are_not_a_conflict() {
    let mut swim = member(5);
    for (second, incarnation) in [(1, 3), (3, 40), (7, 500)] {
        let past = Record { boot: 99, ..record(1, incarnation) };
        let outputs = hears(&mut swim, second * 1000, 2, &[Update::Alive { record: past, metadata: None }]);
        assert_eq!(swim.record().epoch, epoch(incarnation + 1));
        assert!(!events(&outputs).contains(&Event::IdConflict(node(1))), "after {second} s");
    }
    assert_eq!(swim.stats().id_conflicts, 0);
}

#[test]
fn a_member_that_is_started_twice_in_one_second_is_no_conflict() {
    let mut swim = member(3);
    let again = Record { boot: 2, ..record(2, 0) };
    let outputs = hears(&mut swim, 10, 3, &[Update::Alive { record: again, metadata: None }]);
    assert_eq!(events(&outputs), []);
}

#[test]
fn a_member_that_moves_is_found_at_its_new_address() {
    let mut members = [member(1), joiner(2, 1, 2, 0)];
    talk(&mut members, 20..2_000);
    members[1].relocate(at(2_000), address(9));
    let told = talk(&mut members, 2_000..4_000);
    assert!(told.contains(&(0, Event::AddressChanged(node(2)))), "{told:?}");
    assert_eq!(members[0].member(node(2)).unwrap().record.address, address(9));
}
