//! The methods through which a driver reaches a node.

mod inspect;
mod released;
