//! Fills in the settings that depend on the place of a file, or on its host.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::path::Path;

use super::file::{AppliedDefaults, NodeFile, NodeFileError};
use super::settings::{Settings, TlsPaths};
use crate::base::id::PeerName;
use crate::quic::own_address;

/// Directory beside the file that has the certificates, as `rivven-cluster certs` names them.
const CERTS_DIR: &str = "certs";

impl Settings {
    /// Sets the data directory, the certificates and the advertised address, unless the file at `path` has them. The address
    /// is a wildcard until it is [derived](NodeFile::derive_address).
    pub(super) fn apply_defaults(&mut self, path: &Path) -> AppliedDefaults {
        let node = self.node_id;
        self.data_dir.get_or_insert_with(|| path.with_file_name(format!("data-{node}")));
        let certs_dir = self.tls.is_none().then(|| path.with_file_name(CERTS_DIR));
        if let Some(certs_dir) = &certs_dir {
            let cert = certs_dir.join(format!("node-{node}.pem"));
            let key = certs_dir.join(format!("node-{node}.key"));
            self.tls = Some(TlsPaths { ca: certs_dir.join("ca.pem"), cert, key });
        }
        let address_derivation = self.advertise_address.is_none().then_some(Ok(()));
        self.advertise_address.get_or_insert_with(|| peer_name_of(self.bind_address));
        AppliedDefaults { address_derivation, certs_dir }
    }

    /// Describes the certificates that are not in their default places.
    pub(super) fn missing_certificates(&self, applied_defaults: &AppliedDefaults) -> Option<String> {
        let certs_dir = applied_defaults.certs_dir.as_ref()?;
        let tls = self.tls.as_ref()?;
        let missing = [&tls.ca, &tls.cert, &tls.key].into_iter().filter(|file| !file.exists());
        let missing = Vec::from_iter(missing.map(|file| file.display().to_string()));
        let name = self.name.as_ref().map_or("NAME", |name| name.as_str());
        (!missing.is_empty()).then(|| {
            format!(
                "cluster.tls: missing, and there is no {}: run `rivven-cluster certs --cluster {name} --out {}` on one host, and \
                 copy each node's files to the others",
                missing.join(", "),
                certs_dir.display()
            )
        })
    }
}

impl NodeFile {
    /// Replaces the wildcard, if the file has no advertised address. This blocks for DNS lookups.
    pub(super) fn derive_address(&mut self, peers: BTreeSet<PeerName>) {
        let bind_address = self.settings.bind_address;
        // All nodes may list all nodes.
        self.settings.peers =
            peers.into_iter().filter(|peer| !own_address::is_own(peer, bind_address)).collect();
        let mut member_addresses = Vec::new();
        if self.runnable.data_dir.exists() {
            member_addresses.extend(
                self.remembered_addresses().filter_map(|member| member.as_str().parse::<SocketAddr>().ok()),
            );
        }
        let derived_address = own_address::derive(bind_address, &self.settings.peers, &member_addresses);
        if let Ok(address) = derived_address {
            self.runnable.advertise_address = peer_name_of(address);
            self.settings.advertise_address = Some(peer_name_of(address));
        }
        self.applied_defaults.address_derivation = Some(derived_address.map(drop));
    }

    /// Returns the address that the node advertises.
    ///
    /// # Errors
    ///
    /// [`NodeFileError::NoOwnAddress`] if the file has none, and none could be derived. `runnable` then has a wildcard.
    pub fn own_address(&self) -> Result<&PeerName, NodeFileError> {
        let address = &self.runnable.advertise_address;
        match &self.applied_defaults.address_derivation {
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
