//! Verifies that an encoded state can be decoded before the node relies on it.
//!
//! A snapshot replaces the log. If the state machine cannot decode it, the node cannot restart, and every other node
//! has the same bug. The node therefore uses a state only after its
//! [`verifier`](crate::state_machine::StateMachine::verifier) decodes it.

use bytes::Bytes;

use crate::application::state_machine::{Decoder, Frozen, RestoreError, VerifierReport, catch_panic};
use crate::cluster_state::ledger::ClusterState;

/// An immutable copy of a state, which another thread can encode.
pub(in crate::node) struct VerifiableCopy {
    pub(in crate::node) state: Frozen,
    /// Checks that the encoded state can be decoded again.
    pub(in crate::node) verifier: Option<Decoder>,
}

/// Runs `encode_state`, and turns a panic into an error. Serde panics for some combinations of attributes.
pub(in crate::node) fn catch_encoding_panic<T>(encode_state: impl FnOnce() -> T) -> Result<T, RestoreError> {
    catch_panic(encode_state).map_err(|panic| RestoreError(format!("encoding the state panicked: {panic}")))
}

/// Checks that `encoded_state` can be decoded as `version` of the state machine. Without a verifier, every state passes.
pub(in crate::node) fn verify(
    verifier: Option<Decoder>,
    version: u16,
    encoded_state: &[u8],
) -> Result<VerifierReport, RestoreError> {
    let Some(verifier) = verifier else { return Ok(VerifierReport::default()) };
    let decode = || verifier.decode(version, encoded_state).map(|decoded| VerifierReport::of(&decoded));
    match catch_panic(decode) {
        Ok(decode_result) => decode_result,
        Err(panic) => Err(RestoreError(format!("decoding the state panicked: {panic}"))),
    }
}

/// Returns a job that encodes a snapshot of `cluster_state` and `frozen_copy`, and verifies it.
///
/// If the state machine could not be copied, the job returns that error.
pub(in crate::node) fn verified_snapshot_job(
    cluster_state: &ClusterState,
    frozen_copy: Result<VerifiableCopy, RestoreError>,
) -> impl FnOnce() -> Result<Bytes, RestoreError> + Send + 'static + use<> {
    let build_snapshot = cluster_state.deferred_snapshot();
    let version = cluster_state.active_version();
    move || {
        let VerifiableCopy { state, verifier } = frozen_copy?;
        let snapshot = catch_encoding_panic(|| build_snapshot(state))?;
        let encoded_state = ClusterState::machine_state_in(&snapshot)?;
        verify(verifier, version, encoded_state)?;
        Ok(snapshot)
    }
}

#[cfg(test)]
mod tests;
