//! Mass suspicion: many simultaneous suspects indicate a network failure rather than crashes.
//!
//! A mass suspicion begins when more than 5% of all members, or more than half of one failure domain, are suspects.
//! While it lasts, no member that is suspected for a failed probe is declared dead, even if others report its death.
//! The application is notified. A mass suspicion lasts for the maximum suspicion timeout, which gives a switch time to
//! restart before the cluster begins to rebuild itself. The time for which that many members have not answered a
//! [roll call](super::roll_call) counts toward it.
//!
//! All suspects share one deadline, including those that are suspected later. Without this protection, late suspects
//! would be declared dead first. Members differ in which suspects are late, so together they would soon report all
//! suspects dead. With individual deadlines, suspects would be declared dead one by one over a long time, some of them
//! after the network has recovered.
//!
//! If a new suspicion finds no more suspects than there were at the beginning, the thresholds are checked again, and
//! the mass suspicion ends or restarts. If a suspect responds shortly before the deadline, the network is recovering,
//! and the deadline is extended once, by the minimum suspicion timeout.

use core::time::Duration;

use super::state::MassSuspicion;
use super::{Event, Swim};
use crate::base::time::Instant;

/// Maximum number of suspects that never counts as a mass suspicion.
pub(super) const MASS_SUSPICION_THRESHOLD_MIN: usize = 3;

impl MassSuspicion {
    /// Postpones the end after a pause of this process, in which answers may have been missed.
    pub(super) fn extend(&mut self, stall: Duration) {
        self.until = self.until.map(|until| until + stall);
    }
}

impl Swim {
    /// Checks for a mass suspicion when another member is about to become a suspect because it did not answer.
    ///
    /// Returns the time before which no such suspect is declared dead, if there is a mass suspicion. The
    /// application is notified when it begins.
    pub(super) fn update_mass_suspicion(&mut self, zone: u16) -> Option<Instant> {
        let suspect_count = self.suspicions.len() + 1;
        if let Some(until) = self.mass_suspicion.until {
            if self.now < until && suspect_count > self.mass_suspicion.initial_suspect_count {
                self.stats.damped += 1;
                return Some(until);
            }
            self.mass_suspicion = MassSuspicion::default();
        }
        let suspects_in_zone = self.suspicions.count_in_zone(zone) + 1;
        let threshold = self.mass_suspicion_threshold();
        let is_zone_unreachable = suspects_in_zone > MASS_SUSPICION_THRESHOLD_MIN
            && suspects_in_zone * 2 > self.table.zone_size(zone);
        if suspect_count > threshold || is_zone_unreachable {
            let timing = &self.config.timing;
            let cluster_size = self.table.cluster_size();
            let elapsed = self.period() * self.roll_call.rounds_since_silent_count_exceeded(threshold);
            let remaining = timing.max_suspicion_timeout(cluster_size).saturating_sub(elapsed);
            let until = self.now + remaining.max(timing.min_suspicion_timeout(cluster_size));
            self.mass_suspicion = MassSuspicion {
                until: Some(until),
                initial_suspect_count: suspect_count,
                is_extended: false,
            };
            self.suspicions.hold_until(until);
            self.emit(Event::ZoneUnreachable(zone));
        }
        self.mass_suspicion.until
    }

    /// Returns the number of suspects that is still normal for a cluster of this size: 5% of its members.
    pub(super) fn mass_suspicion_threshold(&self) -> usize {
        MASS_SUSPICION_THRESHOLD_MIN.max(self.table.cluster_size() / 20)
    }

    /// Handles the answer of a suspect. Returns whether there is a mass suspicion.
    pub(super) fn extend_mass_suspicion_on_answer(&mut self) -> bool {
        let Some(until) = self.mass_suspicion.until.filter(|until| self.now < *until) else { return false };
        let timeout_min = self.config.timing.min_suspicion_timeout(self.table.cluster_size());
        if until < self.now + timeout_min && !self.mass_suspicion.is_extended {
            self.mass_suspicion.is_extended = true;
            self.mass_suspicion.until = Some(until + timeout_min);
            self.suspicions.hold_until(until + timeout_min);
        }
        true
    }
}
