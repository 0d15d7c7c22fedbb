//! Verifies that an encoded state can be decoded before the node relies on it.
//!
//! A snapshot replaces the log. If the state machine cannot decode it, the node cannot restart, and every other node
//! has the same bug. The node therefore uses a state only after its
//! [`verifier`](crate::state_machine::StateMachine::verifier) decodes it.

use bytes::Bytes;

use crate::application::state_machine::{Decoder, Frozen, RestoreError, Verified, catch_panic};
use crate::cluster_state::ledger::ClusterState;

/// An immutable copy of a state, which another thread can encode.
pub(in crate::node) struct VerifiableCopy {
    pub(in crate::node) state: Frozen,
    /// Checks that the encoded state can be decoded again.
    pub(in crate::node) verifier: Option<Decoder>,
}

/// Encodes a state. Returns the reason if that panics, as serde does for some attributes.
pub(in crate::node) fn encode<T>(encode: impl FnOnce() -> T) -> Result<T, RestoreError> {
    catch_panic(encode).map_err(|panic| RestoreError(format!("encoding the state panicked: {panic}")))
}

/// Checks that the state of the state machine can be decoded again.
pub(in crate::node) fn verify(
    verifier: Option<Decoder>,
    version: u16,
    state: &[u8],
) -> Result<Verified, RestoreError> {
    let Some(verifier) = verifier else { return Ok(Verified::default()) };
    let decoded = catch_panic(|| verifier.decode(version, state).map(|decoded| Verified::of(&decoded)));
    decoded.map_err(|panic| RestoreError(format!("decoding the state panicked: {panic}")))?
}

/// Returns the work that encodes a snapshot of a copy of the state, and reads it back.
pub(in crate::node) fn verified_snapshot_job(
    cluster_state: &ClusterState,
    frozen_copy: Result<VerifiableCopy, RestoreError>,
) -> impl FnOnce() -> Result<Bytes, RestoreError> + Send + 'static + use<> {
    let snapshot = cluster_state.deferred_snapshot();
    let version = cluster_state.version();
    move || {
        let VerifiableCopy { state, verifier } = frozen_copy?;
        let snapshot = encode(|| snapshot(state))?;
        verify(verifier, version, ClusterState::machine_state_in(&snapshot)?)?;
        Ok(snapshot)
    }
}

#[cfg(test)]
mod tests;
