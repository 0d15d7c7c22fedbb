//! Keeps the gauge of a node's certificate current. Another node of the process sets it to 0 when it stops.

use core::time::Duration;

use crate::application::state_machine::StateMachine;
use crate::base::time::Instant;
use crate::driver::Observer;
use crate::node::Node;
use crate::quic::CertificateReloader;

const INTERVAL: Duration = Duration::from_secs(1);

pub(super) struct ExpiryGauge {
    certificates: CertificateReloader,
    next_export_at: Instant,
}

impl ExpiryGauge {
    pub(super) fn new(certificates: CertificateReloader, now: Instant) -> ExpiryGauge {
        ExpiryGauge { certificates, next_export_at: now + INTERVAL }
    }
}

impl<S: StateMachine> Observer<S> for ExpiryGauge {
    fn settled(&mut self, now: Instant, _node: &Node<S>) {
        if self.next_export_at <= now {
            self.next_export_at = now + INTERVAL;
            self.certificates.export_expiry();
        }
    }
}
