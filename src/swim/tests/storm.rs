//! Too many suspects at once.

use super::*;

/// One of 40, of which ten are suspects since the tenth millisecond.
fn member_in_a_storm() -> (Swim, Vec<Event>) {
    let mut swim = member(40);
    let suspect = |id| Update::Suspect { id: node(id), epoch: epoch(0), accuser: node(40) };
    let mut told = Vec::new();
    for id in 2..12 {
        told.extend(events(&hears(&mut swim, id, 40, &[suspect(id)])));
    }
    (swim, told)
}

fn states(swim: &Swim, of: impl Iterator<Item = u64>) -> Vec<State> {
    of.filter_map(|id| state(swim, id)).collect()
}

/// The longest suspicion among forty, in milliseconds.
const LONGEST: u64 = 38_449;

#[test]
fn mass_suspicion_holds_suspects_for_maximum_timeout() {
    let (mut swim, told) = member_in_a_storm();
    assert_eq!(told.iter().filter(|event| **event == Event::ZoneUnreachable(0)).count(), 1);
    // Neither who confirms it nor who says that they are dead changes that, and those who are late are held, too.
    let late = Update::Suspect { id: node(12), epoch: epoch(0), accuser: node(40) };
    pass(&mut swim, 5_000);
    hears(&mut swim, 5_000, 40, &[late]);
    for by in [38, 39] {
        let confirms = |id| Update::Suspect { id: node(id), epoch: epoch(0), accuser: node(by) };
        hears(&mut swim, 5_001, by, &(2..13).map(confirms).collect::<Vec<_>>());
    }
    let dead = |id| Update::Dead { id: node(id), epoch: epoch(0) };
    hears(&mut swim, 5_002, 39, &(2..13).map(dead).collect::<Vec<_>>());
    pass(&mut swim, LONGEST);
    assert_eq!(states(&swim, 2..13), [State::Suspect; 11]);
    pass(&mut swim, LONGEST + 100);
    assert_eq!(states(&swim, 2..13), [State::Dead; 11], "all at once");
}

#[test]
fn late_response_from_suspect_extends_mass_suspicion() {
    let (mut swim, _) = member_in_a_storm();
    pass(&mut swim, LONGEST - 1_000);
    hears(&mut swim, LONGEST - 1_000, 2, &[]);
    pass(&mut swim, LONGEST + 1_000);
    assert_eq!(states(&swim, 3..12), [State::Suspect; 9]);
    hears(&mut swim, LONGEST + 1_001, 2, &[]);
    pass(&mut swim, LONGEST + 7_000);
    assert_eq!(states(&swim, 3..12), [State::Dead; 9], "but once");
}

#[test]
fn majority_of_a_small_zone_begins_a_mass_suspicion() {
    for (zone_size, is_unreachable) in [(7, true), (8, false)] {
        let mut swim = member(100);
        for id in 101..101 + zone_size {
            swim.introduce(&Record { zone: 1, ..record(id, 0) });
        }
        let suspect = |id| Update::Suspect { id: node(id), epoch: epoch(0), accuser: node(2) };
        let told = events(&hears(&mut swim, 10, 2, &[101, 102, 103, 104].map(suspect)));
        assert_eq!(told.contains(&Event::ZoneUnreachable(1)), is_unreachable, "four of {zone_size}");
    }
}
