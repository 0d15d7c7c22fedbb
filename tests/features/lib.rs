//! Unifies the Cargo features of the binaries and the tests. The manifest has the details.
