//! The progress of a fault that waits for a step of a transition.

/// A targeted fault that waits for its step.
pub(super) struct ArmedFault {
    /// Index of the fault in the plan.
    pub(super) fault_index: usize,
    /// Number of steps that it has let pass.
    pub(super) steps_passed: u64,
}
