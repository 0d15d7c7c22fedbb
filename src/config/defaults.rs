//! Fills in the settings that depend on the place of a file, or on its host.

use std::path::{Path, PathBuf};

use super::{Settings, TlsPaths};
use crate::base::id::PeerName;
use crate::quic::own_address;

/// Directory beside the file that has the certificates, as `rivven-cluster certs` names them.
const CERTS: &str = "certs";

/// What [`Settings::complete`] has chosen.
#[derive(Clone, Debug, Default)]
pub(super) struct Completed {
    pub(super) has_derived_address: bool,
    /// The directory of the certificates, if the file names none.
    pub(super) certs: Option<PathBuf>,
}

impl Settings {
    /// Sets the data directory, the certificates and the advertised address, unless the file at `path` has them. This blocks for
    /// DNS lookups. The error describes everything that is missing.
    pub(super) fn complete(&mut self, path: &Path) -> Result<Completed, String> {
        let node = self.node_id;
        self.data_dir.get_or_insert_with(|| path.with_file_name(format!("data-{node}")));
        let certs = self.tls.is_none().then(|| path.with_file_name(CERTS));
        if let Some(certs) = &certs {
            let [cert, key] = ["pem", "key"].map(|extension| certs.join(format!("node-{node}.{extension}")));
            self.tls = Some(TlsPaths { ca: certs.join("ca.pem"), cert, key });
        }
        let completed = Completed { has_derived_address: self.advertise_address.is_none(), certs };
        if completed.has_derived_address {
            let address = own_address::derive(self.bind_address, &self.peers).map_err(|reason| {
                let problem = format!("cluster.advertise_address: missing, and {reason}: specify the host:port that peers connect to");
                Vec::from_iter([problem].into_iter().chain(self.missing_certificates(&completed))).join("\n")
            })?;
            let address: PeerName = address.to_string().parse().expect("a socket address is a valid name");
            // All nodes may list all addresses.
            self.peers.remove(&address);
            self.advertise_address = Some(address);
        }
        Ok(completed)
    }

    /// Describes the certificates that are not in their default places.
    pub(super) fn missing_certificates(&self, completed: &Completed) -> Option<String> {
        let (certs, tls) = completed.certs.as_ref().zip(self.tls.as_ref())?;
        let missing = [&tls.ca, &tls.cert, &tls.key].into_iter().filter(|file| !file.exists());
        let missing = Vec::from_iter(missing.map(|file| file.display().to_string()));
        let name = self.name.as_ref().map_or("NAME", |name| name.as_str());
        (!missing.is_empty()).then(|| {
            format!(
                "cluster.tls: missing, and there is no {}: run `rivven-cluster certs --cluster {name} --out {}` on one host, and \
                 copy each node's files to the others",
                missing.join(", "),
                certs.display()
            )
        })
    }
}
