//! The name and the versions of a state machine.
//!
//! Replicas stay identical only if they all apply a command in the same way. A new binary may apply the same log
//! differently, even if it only fixes a bug. The log therefore records which version is active at each index. See
//! `docs/develop/versioning.md`.
//!
//! [`Rules`] are the name and the versions that a binary supports, and [`RulesInForce`] are the name and the version that are
//! active in a cluster. [`OtherRules`] is the error for a mismatch between the two.

use core::ops::RangeInclusive;

use serde::{Deserialize, Serialize};

/// The lowest version of a state machine. It is active until the log activates another.
pub(super) const FIRST_VERSION: u16 = 1;

/// The name of a state machine, and the range of its versions that a binary supports.
///
/// The name keeps a node with a different state machine out of the cluster. The versions make rolling upgrades safe:
/// the leader activates the next version with a log entry once every member supports it, so all nodes switch at the
/// same index. The state machine selects its behavior by [`Context::version`](crate::state_machine::Context::version).
/// Names and versions need feature level 4. See `docs/develop/versioning.md`.
///
/// The default has no name and supports only version 1.
#[derive(Clone, Debug, Deserialize, Eq, PartialEq, Serialize)]
pub struct Rules {
    /// Empty if the state machine has no name.
    name: String,
    /// Oldest supported version.
    oldest: u16,
    /// Latest supported version.
    latest: u16,
    /// Previous name of the same state machine.
    former: Option<String>,
}

impl Default for Rules {
    fn default() -> Rules {
        let no_name = String::new();
        Rules::new(no_name, FIRST_VERSION..=FIRST_VERSION)
    }
}

impl Rules {
    /// Declares the name of a state machine and the versions that this binary supports. Versions start at 1.
    ///
    /// All nodes of a cluster must use the same name. To change it later, use [`formerly`](Rules::formerly).
    #[must_use]
    pub fn new(name: impl Into<String>, versions: RangeInclusive<u16>) -> Rules {
        // An invalid range is corrected: version 0 does not exist, and at least one version is supported.
        let oldest = u16::max(*versions.start(), FIRST_VERSION);
        let latest = u16::max(*versions.end(), oldest);
        Rules { name: name.into(), oldest, latest, former: None }
    }

    /// Declares a previous name of the state machine, so that this binary can take over a cluster that uses it.
    ///
    /// To add your own state machine to a cluster that runs the key-value store, pass
    /// [`KeyValue::NAME`](crate::kv::KeyValue::NAME).
    #[must_use]
    pub fn formerly(mut self, name: impl Into<String>) -> Rules {
        self.former = Some(name.into());
        self
    }

    /// Returns the name of the state machine, or `None` if it has no name.
    #[must_use]
    pub fn name(&self) -> Option<&str> {
        if self.name.is_empty() { None } else { Some(&self.name) }
    }

    /// Returns the versions that this binary supports.
    #[must_use]
    pub fn versions(&self) -> RangeInclusive<u16> {
        self.oldest..=self.latest
    }

    /// Checks that this binary supports the active state machine and version of a cluster.
    ///
    /// # Errors
    ///
    /// Returns [`OtherRules`] if the name differs or the version is not supported.
    pub fn check(&self, active: &RulesInForce) -> Result<(), OtherRules> {
        let RulesInForce { name, version } = active;
        if !self.has_or_had_name(name) {
            return Err(OtherRules::Name { cluster: name.clone(), own: self.name.clone() });
        }
        if !self.versions().contains(version) {
            return Err(OtherRules::Version {
                name: name.clone(),
                version: *version,
                oldest: self.oldest,
                latest: self.latest,
            });
        }
        Ok(())
    }

    fn has_or_had_name(&self, name: &str) -> bool {
        self.name == name || self.former.as_deref() == Some(name)
    }

    /// Returns whether two binaries run the same state machine, in any version. An empty name matches every name.
    pub(crate) fn is_same_state_machine(&self, other: &Rules) -> bool {
        let is_either_unnamed = self.name.is_empty() || other.name.is_empty();
        is_either_unnamed || self.has_or_had_name(&other.name) || other.has_or_had_name(&self.name)
    }

    /// Checks that this binary can replay a command that was logged while `active` was the active version.
    ///
    /// `active` is `None` if the log had activated no version yet.
    pub(crate) fn check_replay(&self, active: Option<&RulesInForce>) -> Result<(), OtherRules> {
        let version = match active {
            Some(active) => active.version,
            None => FIRST_VERSION,
        };
        if self.versions().contains(&version) {
            return Ok(());
        }
        Err(OtherRules::Earlier { name: self.name.clone(), version, oldest: self.oldest })
    }

    /// Returns whether this binary has a later version or a new name to activate.
    pub(crate) fn is_ahead_of(&self, active: Option<&RulesInForce>) -> bool {
        if self.name.is_empty() {
            // A state machine without a name has no versions.
            return false;
        }
        match active {
            Some(active) => active.name != self.name || active.version < self.latest,
            None => true,
        }
    }

    /// Returns whether `next` has the current name of this binary and a version that it supports.
    pub(crate) fn can_activate(&self, next: &RulesInForce) -> bool {
        self.name == next.name && self.check(next).is_ok()
    }

    /// Returns the version that a leader with this binary activates next, and whether all members support it.
    ///
    /// * `active` is `None` if the log has activated no version yet.
    /// * `member_rules` has the rules of each member's binary, or `None` for a member that has not reported them.
    /// * `is_new_cluster` means that the cluster has not applied any command yet.
    pub(crate) fn next_version(
        &self,
        active: Option<&RulesInForce>,
        member_rules: &[Option<&Rules>],
        is_new_cluster: bool,
    ) -> NextVersion {
        if !self.is_ahead_of(active) {
            return NextVersion::None;
        }
        let version = match active {
            // A new cluster can skip the versions that some member no longer supports.
            None if is_new_cluster => {
                let mut oldest_common_version = self.oldest;
                for reported_rules in member_rules.iter().flatten() {
                    oldest_common_version = oldest_common_version.max(reported_rules.oldest);
                }
                oldest_common_version
            }
            // The earlier commands were applied with the first version, so the log records that version before any other.
            None => FIRST_VERSION,
            // A new name is activated first, with the same version.
            Some(active) if active.name != self.name => active.version,
            Some(active) => active.version + 1,
        };
        let next = RulesInForce::new(self.name.clone(), version);
        let is_supported_by_all =
            member_rules.iter().all(|reported| reported.is_some_and(|rules| rules.can_activate(&next)));
        if is_supported_by_all { NextVersion::Ready(next) } else { NextVersion::Unsupported(next) }
    }
}

/// The next version for a leader to activate.
#[derive(Clone, Debug, Eq, PartialEq)]
pub(crate) enum NextVersion {
    /// There is nothing to activate: the leader's latest version is active, or the state machine has no name.
    None,
    /// This version is next, but not all members are known to support it.
    Unsupported(RulesInForce),
    /// This version is next, and all members support it.
    Ready(RulesInForce),
}

/// The active state machine and version of a cluster, as recorded in the log.
#[derive(Clone, Debug, Deserialize, Eq, PartialEq, Serialize)]
#[non_exhaustive]
pub struct RulesInForce {
    /// Name of the state machine.
    pub name: String,
    /// Version with which all nodes apply commands.
    pub version: u16,
}

impl RulesInForce {
    /// Creates the value from a name and a version.
    #[must_use]
    pub fn new(name: impl Into<String>, version: u16) -> RulesInForce {
        RulesInForce { name: name.into(), version }
    }
}

/// The error that this binary does not support the cluster's state machine or its version.
///
/// The data directory is unchanged, and a compatible binary can start from it.
#[derive(Clone, Debug, Deserialize, Eq, PartialEq, Serialize, thiserror::Error)]
#[non_exhaustive]
pub enum OtherRules {
    /// The cluster runs a different state machine.
    #[error("the cluster runs the state machine {cluster:?}, but this binary runs {}: start a binary with the cluster's state machine",
        describe_name(.own))]
    Name {
        /// Name of the cluster's state machine.
        cluster: String,
        /// Name of this binary's state machine. It is empty if the state machine has no name.
        own: String,
    },
    /// This binary does not support the active version.
    #[error("the cluster runs version {version} of {name:?}, but this binary supports {}: start a binary that supports version {version}",
        describe_range(*.oldest, *.latest))]
    Version {
        /// Name of the state machine.
        name: String,
        /// The active version.
        version: u16,
        /// Oldest version that this binary supports.
        oldest: u16,
        /// Latest version that this binary supports.
        latest: u16,
    },
    /// The log contains commands of an old version that this binary cannot replay.
    #[error(
        "this node must replay commands of version {version}, but this binary supports {name:?} only from version {oldest}: start the previous binary, take a snapshot (`rivven-cluster snapshot`), and then start this binary again"
    )]
    Earlier {
        /// Name of the state machine.
        name: String,
        /// Version of the commands.
        version: u16,
        /// Oldest version that this binary supports.
        oldest: u16,
    },
}

impl OtherRules {
    /// Creates the error for a binary whose state machine differs from the cluster's.
    pub(crate) fn name_mismatch(cluster: &Rules, binary: &Rules) -> OtherRules {
        OtherRules::Name { cluster: cluster.name.clone(), own: binary.name.clone() }
    }
}

fn describe_name(name: &str) -> String {
    if name.is_empty() { "one without a name".to_owned() } else { format!("{name:?}") }
}

fn describe_range(oldest: u16, latest: u16) -> String {
    if oldest == latest { format!("only version {latest}") } else { format!("versions {oldest} to {latest}") }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn store(version: u16) -> RulesInForce {
        RulesInForce::new("store", version)
    }

    #[test]
    fn binary_accepts_only_supported_versions_of_its_own_state_machine() {
        let binary = Rules::new("store", 2..=3);
        assert_eq!([2, 3].map(|version| binary.check(&store(version))), [Ok(()), Ok(())]);
        let errors = [store(1), store(4), RulesInForce::new("shop", 2)].map(|active| binary.check(&active));
        let reasons = errors.map(|error| error.unwrap_err().to_string());
        assert!(reasons[0].contains("version 1 of \"store\", but this binary supports versions 2 to 3"));
        assert!(reasons[1].contains("version 4 of \"store\""));
        assert!(reasons[2].contains("the state machine \"shop\", but this binary runs \"store\""));
        let nameless = Rules::default().check(&store(1)).unwrap_err().to_string();
        assert!(nameless.contains("this binary runs one without a name"), "{nameless}");
    }

    #[test]
    fn the_version_rises_by_one_when_all_members_support_the_next() {
        let old = Rules::new("store", 1..=1);
        let new = Rules::new("store", 1..=3);
        let active = store(1);
        let next = |member_rules: &[Option<&Rules>]| new.next_version(Some(&active), member_rules, false);
        assert_eq!(next(&[Some(&new), Some(&new)]), NextVersion::Ready(store(2)));
        assert_eq!(next(&[Some(&new), Some(&old)]), NextVersion::Unsupported(store(2)));
        assert_eq!(next(&[Some(&new), None]), NextVersion::Unsupported(store(2)));
        assert_eq!(old.next_version(Some(&active), &[Some(&new), Some(&old)], false), NextVersion::None);
        assert_eq!(Rules::default().next_version(None, &[], true), NextVersion::None);
    }

    #[test]
    fn new_cluster_starts_at_the_oldest_version_that_all_members_support() {
        let early = Rules::new("store", 1..=3);
        let late = Rules::new("store", 2..=3);
        let next = |member_rules: &[Option<&Rules>], is_new_cluster| {
            early.next_version(None, member_rules, is_new_cluster)
        };
        assert_eq!(next(&[Some(&early), Some(&late)], true), NextVersion::Ready(store(2)));
        let other = Rules::new("store", 1..=1);
        assert_eq!(next(&[Some(&other), Some(&late)], true), NextVersion::Unsupported(store(2)));
        assert_eq!(
            next(&[Some(&early)], false),
            NextVersion::Ready(store(1)),
            "earlier commands were executed by version 1"
        );
    }

    #[test]
    fn a_state_machine_can_be_renamed() {
        let old = Rules::new("map", 1..=2);
        let new = Rules::new("shop", 2..=2).formerly("map");
        let active = RulesInForce::new("map", 2);
        assert_eq!(new.check(&active), Ok(()));
        assert!(old.is_same_state_machine(&new) && new.is_same_state_machine(&old));
        assert_eq!(
            new.next_version(Some(&active), &[Some(&new), Some(&old)], false),
            NextVersion::Unsupported(RulesInForce::new("shop", 2))
        );
        assert_eq!(
            new.next_version(Some(&active), &[Some(&new)], false),
            NextVersion::Ready(RulesInForce::new("shop", 2))
        );
        assert!(!old.is_same_state_machine(&Rules::new("store", 1..=2)));
        assert!(old.is_same_state_machine(&Rules::default()));
    }
}
