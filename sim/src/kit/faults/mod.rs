//! The faults that the simulator injects, the fault plan of a run, and counters of their effects.
//!
//! A fault plan is a list of [`Window`]s, each with a [`Fault`], a start and an end. A fault counts only if it had an
//! effect, such as a dropped message or a lost block. A sweep reports each planned kind of fault that never had an
//! effect, because it tested nothing.

pub(crate) mod bursts;
mod description;
mod effects;
mod fault;
mod kind;
mod network;
mod targeted;

pub use self::bursts::draw_burst_plan;
pub use self::effects::Effects;
/// The name of [`CrashMode`] in earlier releases.
#[doc(hidden)]
pub use self::fault::CrashMode as Cut;
pub use self::fault::{Ailment, CrashMode, Fault, NODES_MAX_LARGE, Substitute, Window};
pub use self::kind::{FaultKind, WorldKind};
pub use self::network::{Damage, Host, NetworkFaults, NetworkOutcome};
pub use self::targeted::{Transition, Victim};
