//! Describes faults in words.

use std::fmt;

use super::Fault;

impl fmt::Display for Fault {
    #[expect(clippy::too_many_lines, reason = "one arm for each kind of fault")]
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Fault::Loss { permille } => write!(f, "{permille} of 1000 messages are lost"),
            Fault::Duplication { permille } => write!(f, "{permille} of 1000 messages arrive twice"),
            Fault::Reordering { permille, most: delay_max_ms } => {
                write!(f, "{permille} of 1000 messages are overtaken, by up to {delay_max_ms} ms")
            }
            Fault::Delay { most: delay_max_ms } => write!(f, "messages are up to {delay_max_ms} ms late"),
            Fault::Clog { from, to } => write!(f, "what node {from} sends to node {to} waits"),
            Fault::Corruption { permille } => write!(f, "{permille} of 1000 messages are corrupted"),
            Fault::Truncation { permille } => write!(f, "{permille} of 1000 messages are cut short"),
            Fault::MtuBlackHole { bytes, node } => {
                write!(f, "node {node} neither sends nor hears messages above {bytes} bytes")
            }
            Fault::Partition { island } => write!(f, "nodes {island:?} are cut off"),
            Fault::OneWay { from, to } => write!(f, "node {to} does not hear node {from}"),
            Fault::Bridge { bridge, left } => {
                write!(f, "nodes {left:?} reach the rest only through node {bridge}")
            }
            Fault::Ring => f.write_str("each node reaches only its two neighbours"),
            Fault::Isolation { node } => write!(f, "node {node} is isolated"),
            Fault::Flapping { first, second, period: period_ms } => {
                write!(f, "nodes {first} and {second} lose and find each other every {period_ms} ms")
            }
            Fault::Unreachable { node } => write!(f, "the clients do not reach node {node}"),
            Fault::Misdelivery { permille } => {
                write!(f, "{permille} of 1000 messages reach a wrong node, too")
            }
            Fault::Forgery { node } => write!(f, "node {node} lies"),
            Fault::PowerLoss { node } => write!(f, "node {node} loses power"),
            Fault::TornWrites { node } => write!(f, "node {node} loses power, its last writes are torn"),
            Fault::ReorderedWrites { node } => {
                write!(f, "node {node} loses power, its last writes are reordered")
            }
            Fault::Restart { node } => write!(f, "node {node} is killed"),
            Fault::DiskWiped { node } => write!(f, "node {node} is killed and its disk emptied"),
            Fault::OldDisk { node, age: age_ms } => write!(f, "node {node} gets its disk of {age_ms} ms ago"),
            Fault::Pause { node } => write!(f, "node {node} is paused"),
            Fault::ClockJump { node, ahead: jump_ms } => {
                write!(f, "the clock of node {node} jumps {jump_ms} ms ahead")
            }
            Fault::ClockDrift { node, ppm } => write!(f, "the clock of node {node} drifts by {ppm} ppm"),
            Fault::SlowSync { node, most: delay_max_ms } => {
                write!(f, "syncs of node {node} take up to {delay_max_ms} ms")
            }
            Fault::FailedSync { node } => write!(f, "a sync of node {node} fails"),
            Fault::FullDisk { node } => write!(f, "the disk of node {node} is full"),
            Fault::ReadErrors { node } => write!(f, "the disk of node {node} cannot be read"),
            Fault::Misdirection { node } => write!(f, "a write of node {node} goes to a wrong place"),
            Fault::BitRot { node } => write!(f, "bits rot on the disk of node {node}"),
            Fault::Removal { node } => write!(f, "an operator removes node {node}"),
            Fault::Demotion { node } => write!(f, "an operator demotes node {node}"),
            Fault::HandOver { node } => write!(f, "an operator wants node {node} to lead"),
            Fault::Recovery { node } => write!(f, "node {node} is the only one left, and is recovered"),
            Fault::Restore { node } => {
                write!(f, "node {node} is backed up, then all nodes are lost, and it is restored")
            }
            Fault::FounderEmptied { node } => write!(f, "the disk of node {node}, the founder, is emptied"),
            Fault::FounderDamaged { node } => write!(f, "the disk of node {node}, the founder, is damaged"),
            Fault::SplitBrain { node } => write!(f, "node {node}, the founder, bootstraps a second cluster"),
            Fault::TwoNames => f.write_str("some nodes are known by two names"),
            Fault::Relocation => f.write_str("all nodes stop, and start at new addresses"),
            Fault::JointRemoval { nodes } => write!(f, "an operator removes nodes {nodes:?} in one change"),
            Fault::Clone { node } => write!(f, "the machine of node {node} is cloned, and both copies run"),
            Fault::Reassignments => {
                f.write_str("an operator begins, replaces and cancels reassignments all the time")
            }
            Fault::WrongProgram { node } => write!(f, "node {node} runs another application"),
            Fault::DiskFills { node } => write!(f, "the files of node {node} cannot grow"),
            Fault::Decay => f.write_str("old records decay on several nodes"),
            Fault::UnreadableState => f.write_str("the application cannot decode its own state"),
            Fault::Ailment { node, what: gray_failure } => write!(f, "node {node} {gray_failure}"),
            Fault::SlowMachine { node, command: command_ms, query: query_max_ms } => {
                write!(
                    f,
                    "the state machine of node {node} takes {command_ms} ms for a command, up to {query_max_ms} ms for a query"
                )
            }
            Fault::Strike { transition, step, victim } => {
                // `Debug` prints the names of the variants, as in "step 2 of the next snapshot costs its leader".
                let text = format!("step {step} of the next {transition:?} costs its {victim:?}");
                f.write_str(&text.to_lowercase())
            }
            Fault::Poison => f.write_str("a command makes the state machine fail"),
            Fault::WrongDatabase { node, by: substitute } => {
                // "empty", "stale" or "foreign".
                let adjective = format!("{substitute:?}").to_lowercase();
                write!(f, "node {node} restarts with a database that is {adjective}")
            }
            Fault::FailingRestore { node } => write!(f, "node {node} cannot restore snapshots"),
            Fault::WrongFounder { node, has_other_program } => {
                let wrong_part = if *has_other_program { "program" } else { "state" };
                write!(f, "node {node} begins with another {wrong_part}")
            }
            Fault::Divergence { node } => write!(f, "node {node} returns wrong results"),
            Fault::RollingRestart => f.write_str("an operator restarts the nodes one by one"),
            Fault::RollingUpgrade => f.write_str("an operator upgrades the nodes one by one"),
            Fault::VolumeReplacement { nodes: hosts } => {
                write!(f, "an operator replaces the volumes of hosts {hosts:?}")
            }
            Fault::ScaleUp => f.write_str("an operator adds a node"),
            Fault::ScaleDown { node: host } => {
                write!(f, "an operator drains and removes the node on host {host}")
            }
            Fault::WallClock { node, ahead: offset_seconds } => {
                let direction = if *offset_seconds < 0 { "behind" } else { "ahead" };
                write!(f, "the wall clock of node {node} is {} s {direction}", offset_seconds.unsigned_abs())
            }
        }
    }
}
