//! Fills in the settings that depend on the path of the configuration file, or on the host.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::path::Path;

use super::file::{AddressSource, AppliedDefaults, NodeFile, NodeFileError};
use super::settings::{Settings, TlsPaths};
use crate::base::id::PeerName;
use crate::quic::own_address;

/// Default directory of the certificates, next to the configuration file. `rivven-cluster certs` writes its files.
const CERTS_DIR: &str = "certs";

impl Settings {
    /// Sets the data directory, the certificates and the advertised address, unless the file at `path` has them.
    ///
    /// The advertised address is the wildcard bind address until it is [derived](NodeFile::derive_address).
    pub(super) fn apply_defaults(&mut self, path: &Path) -> AppliedDefaults {
        let node = self.node_id;
        self.data_dir.get_or_insert_with(|| path.with_file_name(format!("data-{node}")));
        let certs_dir = self.tls.is_none().then(|| path.with_file_name(CERTS_DIR));
        if let Some(certs_dir) = &certs_dir {
            let cert = certs_dir.join(format!("node-{node}.pem"));
            let key = certs_dir.join(format!("node-{node}.key"));
            self.tls = Some(TlsPaths { ca: certs_dir.join("ca.pem"), cert, key });
        }
        let address_source =
            if self.advertise_address.is_some() { AddressSource::Configured } else { AddressSource::Derived };
        self.advertise_address.get_or_insert_with(|| peer_name_of(self.bind_address));
        AppliedDefaults { address_source, certs_dir }
    }

    /// Returns an error message if the file relies on the default certificates, and some of them do not exist.
    pub(super) fn missing_certificates(&self, applied_defaults: &AppliedDefaults) -> Option<String> {
        let certs_dir = applied_defaults.certs_dir.as_ref()?;
        let tls = self.tls.as_ref()?;
        let missing_paths: Vec<String> = [&tls.ca, &tls.cert, &tls.key]
            .into_iter()
            .filter(|path| !path.exists())
            .map(|path| path.display().to_string())
            .collect();
        if missing_paths.is_empty() {
            return None;
        }
        // The suggested command has a placeholder if the file names no cluster.
        let name = self.name.as_ref().map_or("NAME", |name| name.as_str());
        Some(format!(
            "cluster.tls: missing, and there is no {}: run `rivven-cluster certs --cluster {name} --out {}` on one host, and \
             copy each node's files to the others",
            missing_paths.join(", "),
            certs_dir.display()
        ))
    }
}

impl NodeFile {
    /// Stores `peers`, and replaces the wildcard advertised address with the one at which they reach this node.
    ///
    /// This blocks for DNS lookups.
    pub(super) fn derive_address(&mut self, peers: BTreeSet<PeerName>) {
        let bind_address = self.settings.bind_address;
        // All nodes may share one list of peers, which then includes this node.
        self.settings.peers =
            peers.into_iter().filter(|peer| !own_address::leads_to_own_socket(peer, bind_address)).collect();
        let member_addresses =
            if self.runnable.data_dir.exists() { self.remembered_addresses() } else { Vec::new() };
        match own_address::derive(bind_address, &self.settings.peers, &member_addresses) {
            Ok(address) => {
                self.runnable.advertise_address = peer_name_of(address);
                self.settings.advertise_address = Some(peer_name_of(address));
            }
            Err(reason) => self.applied_defaults.address_source = AddressSource::Underivable(reason),
        }
    }

    /// Returns the address that the node advertises.
    ///
    /// # Errors
    ///
    /// [`NodeFileError::NoOwnAddress`] if the file has none, and none could be derived. `runnable` then has a wildcard.
    pub fn own_address(&self) -> Result<&PeerName, NodeFileError> {
        let address = &self.runnable.advertise_address;
        // The application may have replaced the wildcard since the file was read.
        if let AddressSource::Underivable(reason) = &self.applied_defaults.address_source
            && *address == peer_name_of(self.settings.bind_address)
        {
            return Err(NodeFileError::NoOwnAddress(reason.to_string()));
        }
        Ok(address)
    }
}

fn peer_name_of(address: SocketAddr) -> PeerName {
    // The scope ID of an IPv6 address means nothing to other hosts.
    let unscoped_address = SocketAddr::new(address.ip(), address.port());
    unscoped_address.to_string().parse().expect("an IP address with a port is a valid name")
}
