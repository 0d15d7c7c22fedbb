//! Keeps the gauge of a node's certificate current. Another node of the process sets it to 0 when it stops.

use core::time::Duration;

use crate::application::state_machine::StateMachine;
use crate::base::time::Instant;
use crate::driver::Observer;
use crate::node::Node;
use crate::quic::CertificateReloader;

const EXPORT_INTERVAL: Duration = Duration::from_secs(1);

pub(super) struct ExpiryGauge {
    certificate_reloader: CertificateReloader,
    next_export_at: Instant,
}

impl ExpiryGauge {
    pub(super) fn new(certificate_reloader: CertificateReloader, now: Instant) -> ExpiryGauge {
        ExpiryGauge { certificate_reloader, next_export_at: now + EXPORT_INTERVAL }
    }
}

impl<S: StateMachine> Observer<S> for ExpiryGauge {
    fn settled(&mut self, now: Instant, _node: &Node<S>) {
        if self.next_export_at <= now {
            self.next_export_at = now + EXPORT_INTERVAL;
            self.certificate_reloader.update_expiry_gauge();
        }
    }
}
