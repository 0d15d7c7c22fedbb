//! The methods through which a world reports to [`Checkers`](super::Checkers), by subject.

mod clients;
mod disks;
mod machines;
mod members;
mod partitions;
mod setup;
mod steps;
mod traffic;
