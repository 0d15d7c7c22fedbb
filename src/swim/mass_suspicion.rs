//! Mass suspicion: many simultaneous suspects indicate a network failure rather than crashes.
//!
//! A mass suspicion begins when more than 5% of all members, or more than half of one zone (failure domain), are
//! suspects. The application is notified. Until the mass suspicion ends, no member that is suspected for a failed probe
//! is declared dead, even if others report its death. It lasts for the maximum suspicion timeout, which gives a switch
//! time to restart before the cluster begins to rebuild itself. If more than 5% of the members were already silent in a
//! [roll call](super::roll_call), the time of their silence counts toward that timeout.
//!
//! All suspects share one deadline, including those that are suspected after the mass suspicion began. If these late
//! suspects had an ordinary timeout, they would be declared dead first. Each member has different late suspects, so
//! together the members would soon report all suspects dead. If each suspect had a long timeout of its own, they would
//! be declared dead one by one, some of them after the network has recovered.
//!
//! If the number of suspects has fallen back to its initial value when a new suspicion begins, the thresholds are
//! checked again, and the mass suspicion ends or restarts. If a suspect responds shortly before the deadline, the
//! network is recovering, and the deadline is extended once, by the minimum suspicion timeout.

use core::time::Duration;

use super::state::MassSuspicion;
use super::{Event, Swim};
use crate::base::time::Instant;

/// A mass suspicion needs more suspects than this, however small the cluster or the zone is.
pub(super) const MASS_SUSPICION_THRESHOLD_MIN: usize = 3;

impl MassSuspicion {
    /// Postpones the deadline after this process was paused for `stall`, because answers may have been missed.
    pub(super) fn postpone_deadline(&mut self, stall: Duration) {
        self.until = self.until.map(|until| until + stall);
    }
}

impl Swim {
    /// Begins, continues or ends a mass suspicion, just before a member in `zone` is suspected for not answering.
    ///
    /// Returns the deadline of the mass suspicion, if there is one.
    pub(super) fn update_mass_suspicion(&mut self, zone: u16) -> Option<Instant> {
        // The counts include the new suspect, which is not in `suspicions` yet.
        let suspect_count = self.suspicions.len() + 1;
        if let Some(until) = self.mass_suspicion.until {
            let has_grown = suspect_count > self.mass_suspicion.initial_suspect_count;
            if self.now < until && has_grown {
                // `damped` counts the suspicions that join a mass suspicion.
                self.stats.damped += 1;
                return Some(until);
            }
            self.mass_suspicion = MassSuspicion::default();
        }
        let suspects_in_zone = self.suspicions.count_in_zone(zone) + 1;
        let threshold = self.mass_suspicion_threshold();
        let is_zone_unreachable = suspects_in_zone > MASS_SUSPICION_THRESHOLD_MIN
            && suspects_in_zone * 2 > self.table.zone_size(zone);
        if suspect_count <= threshold && !is_zone_unreachable {
            return None;
        }
        let timing = &self.config.timing;
        let cluster_size = self.table.cluster_size();
        let silent_for =
            self.protocol_period() * self.roll_call.rounds_since_silent_count_exceeded(threshold);
        let remaining_timeout = timing.max_suspicion_timeout(cluster_size).saturating_sub(silent_for);
        let until = self.now + remaining_timeout.max(timing.min_suspicion_timeout(cluster_size));
        self.mass_suspicion =
            MassSuspicion { until: Some(until), initial_suspect_count: suspect_count, is_extended: false };
        self.suspicions.hold_for_mass_suspicion(until);
        self.emit(Event::ZoneUnreachable(zone));
        Some(until)
    }

    /// Returns the number of suspects above which a mass suspicion begins: 5% (a twentieth) of the members.
    pub(super) fn mass_suspicion_threshold(&self) -> usize {
        MASS_SUSPICION_THRESHOLD_MIN.max(self.table.cluster_size() / 20)
    }

    /// Extends a mass suspicion, at most once, when a suspect answers shortly before its deadline.
    ///
    /// Returns whether a mass suspicion is in progress, extended or not.
    pub(super) fn extend_mass_suspicion_on_answer(&mut self) -> bool {
        let Some(until) = self.mass_suspicion.until else { return false };
        if self.now >= until {
            return false;
        }
        let timeout_min = self.config.timing.min_suspicion_timeout(self.table.cluster_size());
        let ends_soon = until < self.now + timeout_min;
        if ends_soon && !self.mass_suspicion.is_extended {
            let extended_until = until + timeout_min;
            self.mass_suspicion.is_extended = true;
            self.mass_suspicion.until = Some(extended_until);
            self.suspicions.hold_for_mass_suspicion(extended_until);
        }
        true
    }
}
