//! What earlier releases wrote and showed still works: their scenario files, and the paths in their guides.

use rivven_sim::scenario::Scenario;
use rivven_sim::world::{Options, run};

#[test]
fn released_scenario_parses_completely_and_runs() {
    let scenario =
        Scenario::parse(include_str!("../../../tests/released/scenario.json")).expect("a scenario");
    assert_eq!((scenario.seed, scenario.shape.nodes, scenario.faults.len()), (12, 8, 74));
    assert_eq!(run(&scenario, Options::default()).violation, None);
}

#[expect(unused_imports, reason = "the compiler checks that the paths exist")]
mod paths_of_the_released_guide {
    use rivven_sim::app::{Application, Call, Ticket};
    use rivven_sim::choice::Choices;
    use rivven_sim::device::Device;
    use rivven_sim::folder::SimFolder;
    use rivven_sim::page_cache::CachedFile;
    use rivven_sim::records::Workload;
    use rivven_sim::shrink::shrink;
    use rivven_sim::steward::draw_command;
    use rivven_sim::storage_suite::reads_back;
}

#[expect(unused_imports, reason = "the compiler checks that the paths exist")]
mod paths_of_the_guide_of_0_1_3 {
    use rivven_sim::cluster::search::shrink::shrink;
    use rivven_sim::kit::faults::{Fault, FaultKind as _};
    use rivven_sim::protocol::{
        Action, Explorer, FaultKind, Instant, Machine, Protocol, RegisterAction, RegisterCall, RequestId,
        Scenario, Setting, Start, Stream, Trace, Verdict, World, explore, main, run,
    };
    use rivven_sim::quic::Network;
    use rivven_sim::scenario::WorldKind;
    use rivven_sim::storage::block_device::Device;
    use rivven_sim::storage::database_suite::{DatabaseRig, commits_are_atomic};
    use rivven_sim::workload::app::{Application, Call, Ticket};
    use rivven_sim::world::pure::World as _;
    use rivven_sim::world::{Report, contain};
    use rivven_sim::{database_suite, storage_suite};
}

#[expect(unused_imports, reason = "the compiler checks that the paths exist")]
mod paths_of_the_guide_of_0_1_4 {
    use rivven_sim::application::{Failure, Host, NoAnswer, Resource, Simulation, Summary, World};
    use rivven_sim::checkers::Exemption;
    use rivven_sim::storage::database_suite::Directory;
    use rivven_sim::storage::folder::{SimFile, SimFolder};
}

/// What a program needs to implement `Rig` on the simulated disks, like the rig that the guide shows.
mod disks_of_the_released_guide {
    use rivven_cluster::rng::Stream;
    use rivven_sim::storage::block_device::{Cut, Device, DiskFaults};
    use rivven_sim::storage::folder::SimFolder;
    use rivven_sim::storage::page_cache::CachedFile;
    #[expect(unused_imports, reason = "the compiler checks that the paths exist")]
    use rivven_sim::storage::suite::{
        agree, keeps_what_a_process_finds, knows_its_owner, makes_nothing_up, reports_a_failed_sync,
        survives_every_cut, survives_its_ends,
    };

    const _: fn(&SimFolder, &mut Stream) = |folder, rng| {
        let copy = SimFolder::of(folder.attach().image());
        copy.settle();
        folder.cut_after(folder.pending(), Cut::Torn, rng);
        folder.cut(Cut::Killed, rng);
        folder.set_disk_faults(DiskFaults {
            fails_next_sync: true,
            drops_pages: true,
            ..folder.disk_faults()
        });
        folder.rot(rng);
    };

    const _: fn(&Device, &mut Stream) = |device, rng| {
        device.settle();
        device.cut(Cut::Lost, rng);
        device.rot(rng);
    };

    const _: fn(&CachedFile) -> [CachedFile; 2] =
        |file| [CachedFile::of(file.seen().clone()), CachedFile::of(file.disk().clone())];
}
