//! What the simulator finds, and what it promises about itself. `flight` is a separate program, because real time passes in it.

mod cli;
mod conformance;
mod determinism;
mod exhaustive;
mod gate;
mod protocol;
mod quic;
mod released;
mod releases;
mod replicas;
mod seeds;
mod storage;
mod swim;
mod upgrades;
mod worlds;

/// As in the program.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;
