//! Fills in the settings that depend on the place of a file, or on its host.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::path::Path;

use super::file::{AppliedDefaults, NodeFile, NodeFileError};
use super::settings::{Settings, TlsPaths};
use crate::base::id::PeerName;
use crate::quic::own_address;

/// Directory beside the file that has the certificates, as `rivven-cluster certs` names them.
const CERTS: &str = "certs";

impl Settings {
    /// Sets the data directory, the certificates and the advertised address, unless the file at `path` has them. The address
    /// is a wildcard until it is [derived](NodeFile::derive_address).
    pub(super) fn apply_defaults(&mut self, path: &Path) -> AppliedDefaults {
        let node = self.node_id;
        self.data_dir.get_or_insert_with(|| path.with_file_name(format!("data-{node}")));
        let certs = self.tls.is_none().then(|| path.with_file_name(CERTS));
        if let Some(certs) = &certs {
            let cert = certs.join(format!("node-{node}.pem"));
            let key = certs.join(format!("node-{node}.key"));
            self.tls = Some(TlsPaths { ca: certs.join("ca.pem"), cert, key });
        }
        let derivation = self.advertise_address.is_none().then_some(Ok(()));
        self.advertise_address.get_or_insert_with(|| peer_name_of(self.bind_address));
        AppliedDefaults { derivation, certs }
    }

    /// Describes the certificates that are not in their default places.
    pub(super) fn missing_certificates(&self, applied_defaults: &AppliedDefaults) -> Option<String> {
        let certs = applied_defaults.certs.as_ref()?;
        let tls = self.tls.as_ref()?;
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

impl NodeFile {
    /// Replaces the wildcard, if the file has no advertised address. This blocks for DNS lookups.
    pub(super) fn derive_address(&mut self, peers: BTreeSet<PeerName>) {
        let bind = self.settings.bind_address;
        // All nodes may list all nodes.
        self.settings.peers = peers.into_iter().filter(|peer| !own_address::is_own(peer, bind)).collect();
        let mut members = Vec::new();
        if self.runnable.data_dir.exists() {
            members.extend(
                self.remembered_members().filter_map(|member| member.as_str().parse::<SocketAddr>().ok()),
            );
        }
        let derived = own_address::derive(bind, &self.settings.peers, &members);
        if let Ok(address) = derived {
            self.runnable.advertise_address = peer_name_of(address);
            self.settings.advertise_address = Some(peer_name_of(address));
        }
        self.applied_defaults.derivation = Some(derived.map(drop));
    }

    /// Returns the address that the node advertises.
    ///
    /// # Errors
    ///
    /// [`NodeFileError::NoOwnAddress`] if the file has none, and none could be derived. `runnable` then has a wildcard.
    pub fn own_address(&self) -> Result<&PeerName, NodeFileError> {
        let address = &self.runnable.advertise_address;
        match &self.applied_defaults.derivation {
            Some(Err(reason)) if *address == peer_name_of(self.settings.bind_address) => {
                Err(NodeFileError::NoOwnAddress(reason.to_string()))
            }
            Some(_) | None => Ok(address),
        }
    }
}

fn peer_name_of(address: SocketAddr) -> PeerName {
    let address = SocketAddr::new(address.ip(), address.port());
    address.to_string().parse().expect("an IP address with a port is a valid name")
}
