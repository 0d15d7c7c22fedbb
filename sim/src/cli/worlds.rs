//! `component`: the worlds that simulate a single component.

use rivven_sim::components::{
    calls, clusters, damage, databases, disks, groups, inputs, links, load, machines, metadata, nodes,
    placement, raft, records, stores,
};

use super::Status;
use super::component::{Component, SeedArguments};

/// A component world, with its arguments.
#[derive(clap::Subcommand)]
pub enum World {
    /// Test the replication of one partition under random faults.
    Replicas(super::replicas::Arguments),
    /// Test the threads of one node's store under power losses and failed syncs.
    Stores(SeedArguments),
    /// Test one consumer group under random faults.
    Groups(SeedArguments),
    /// Test the latency bounds of three nodes under load.
    Load(SeedArguments),
    /// Test throughput and overhead of records on slow and long links.
    Links(SeedArguments),
    /// Test the client's retries with late, duplicated and arbitrary outcomes.
    Calls(SeedArguments),
    /// Test misconfigured nodes, and clusters that share a name.
    Clusters(SeedArguments),
    /// Test drills, recovered copies and resumed nodes beside a production cluster.
    Drills(SeedArguments),
    /// Test the placement of replicas on racks, and on disks of different sizes.
    Disks(SeedArguments),
    /// Test starts, repairs, salvage and backups of a damaged store.
    Damage(SeedArguments),
    /// Test transfers, recoveries and restores of a state on disk.
    Databases(SeedArguments),
    /// Test generated names, settings, policies and files.
    Inputs(SeedArguments),
    /// Test the replicated state with a generated log, and restores at any index.
    Machines(SeedArguments),
    /// Test the partition metadata and its controller.
    Metadata(SeedArguments),
    /// Test three nodes with small limits under floods and mutated messages.
    Nodes(SeedArguments),
    /// Test the planner, the hash ring and rendezvous hashing.
    Placement(SeedArguments),
    /// Test a Raft group with any input in any role.
    Raft(SeedArguments),
    /// Test one node's replicas with invalid requests and responses.
    Records(SeedArguments),
    /// Try every order of a few events, with three replicas or three SWIM members.
    Explore(super::explore::Arguments),
    /// Compare SWIM membership with theory at any cluster size, or with --seeds, test it under random faults.
    Swim(super::swim::Arguments),
}

/// Runs a world. Passes if all invariants held.
///
/// Some worlds lower [`Component::coverage_seeds_min`], so that a shorter sweep already has to reach all their coverage marks.
pub fn run(world: World) -> Result<Status, String> {
    match world {
        World::Replicas(arguments) => super::replicas::run(&arguments),
        World::Stores(seeds) => seeds.run(&Component::new("stores", &stores::run_seed)),
        World::Load(seeds) => seeds.run(&Component::new("load", &load::run_seed)),
        World::Links(seeds) => seeds.run(&Component::new("links", &links::run_seed)),
        World::Groups(seeds) => seeds.run(&Component::new("groups", &groups::run_seed)),
        World::Calls(seeds) => seeds.run(&Component::new("calls", &calls::run_seed)),
        World::Clusters(seeds) => seeds
            .run(&Component { coverage_seeds_min: 100, ..Component::new("clusters", &clusters::run_seed) }),
        World::Drills(seeds) => seeds.run(&Component {
            coverage_seeds_min: 100,
            ..Component::new("drills", &clusters::drills::run_seed)
        }),
        World::Disks(seeds) => {
            seeds.run(&Component { coverage_seeds_min: 100, ..Component::new("disks", &disks::run_seed) })
        }
        World::Damage(seeds) => seeds.run(&Component::new("damage", &damage::run_seed)),
        World::Databases(seeds) => seeds
            .run(&Component { coverage_seeds_min: 200, ..Component::new("databases", &databases::run_seed) }),
        World::Inputs(seeds) => seeds.run(&Component::new("inputs", &inputs::run_seed)),
        World::Machines(seeds) => seeds.run(&Component::new("machines", &machines::run_seed)),
        World::Metadata(seeds) => seeds.run(&Component::new("metadata", &metadata::run_seed)),
        World::Nodes(seeds) => {
            seeds.run(&Component { coverage_seeds_min: 100, ..Component::new("nodes", &nodes::run_seed) })
        }
        World::Placement(seeds) => seeds.run(&Component::new("placement", &placement::run_seed)),
        World::Raft(seeds) => seeds.run(&Component::new("raft", &raft::run_seed)),
        World::Records(seeds) => seeds.run(&Component::new("records", &records::run_seed)),
        World::Explore(arguments) => super::explore::run(&arguments),
        World::Swim(arguments) => super::swim::run(&arguments),
    }
}
