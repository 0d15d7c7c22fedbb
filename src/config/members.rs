//! Remembers the addresses of the members and the lineage of the cluster, so that commands reach that cluster and no other.
//!
//! `node.members` has one address per line, and `node.lineage` the lineage: the ID and generation of the cluster. Both are
//! caches next to `node.yaml`, or in the data directory if that place is read-only. Nothing fails if one is missing or damaged.
//! A node that `join` has set up enters only the cluster with that lineage.
//!
//! In a [`NodeFile`], `settings` are the values as written, and `runnable` has the address and the paths with defaults applied.
#![expect(clippy::disallowed_methods, reason = "this writes the files of a node")]

use std::fs;
use std::io::{self, Write as _};
use std::net::{Ipv4Addr, SocketAddr};
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};

use super::file::NodeFile;
use crate::base::id::PeerName;
use crate::node::{Lineage, Members};
use crate::quic::{Client, LocalAddress};

const MEMBERS_CACHE: &str = "members";
const LINEAGE_CACHE: &str = "lineage";

/// The two places of a cache.
struct CachePaths {
    /// The path of the configuration file, with the name of the cache as its extension.
    next_to_config: PathBuf,
    in_data_dir: PathBuf,
}

impl NodeFile {
    /// Returns the addresses at which a client should look for the cluster: those in the file, followed by those of the
    /// [remembered](Self::remember_members) members.
    #[must_use]
    pub fn addresses(&self) -> Vec<PeerName> {
        let mut addresses = vec![self.runnable.advertise_address.clone()];
        for address in self.settings.peers.iter().cloned().chain(self.remembered_addresses()) {
            if !addresses.contains(&address) {
                addresses.push(address);
            }
        }
        addresses
    }

    /// Returns the cached addresses of the members. Skips a file that is unreadable, and a line that is no address.
    pub(super) fn remembered_addresses(&self) -> Vec<PeerName> {
        let CachePaths { next_to_config: next_to_file, in_data_dir } = self.cache_paths(MEMBERS_CACHE);
        let mut addresses = Vec::new();
        for path in [next_to_file, in_data_dir] {
            let Ok(text) = fs::read_to_string(path) else { continue };
            addresses.extend(text.lines().filter_map(|line| line.trim().parse::<PeerName>().ok()));
        }
        addresses
    }

    /// Returns the lineage of the node's cluster, if the node, `join`, a recovery or a restore has recorded it.
    #[must_use]
    pub fn lineage(&self) -> Option<Lineage> {
        let CachePaths { next_to_config: next_to_file, in_data_dir } = self.cache_paths(LINEAGE_CACHE);
        let read_lineage = |path: &Path| fs::read_to_string(path).ok()?.parse::<Lineage>().ok();
        // A copy in the data directory is the newer one, because a successful write next to the file deletes it.
        read_lineage(&in_data_dir).or_else(|| read_lineage(&next_to_file))
    }

    /// Directs a new client to this node's cluster.
    ///
    /// The client then refuses nodes of another [lineage](Self::lineage). On the node's own host, it also dials the node at
    /// its bind address instead of its advertised address.
    pub fn direct(&self, client: &Client) {
        if let Some(lineage) = self.lineage() {
            client.expect_lineage(lineage);
        }
        let bind_address = self.settings.bind_address;
        let advertised = self.runnable.advertise_address.clone();
        let local_ip =
            if bind_address.ip().is_unspecified() { Ipv4Addr::LOCALHOST.into() } else { bind_address.ip() };
        let local_socket = SocketAddr::new(local_ip, bind_address.port());
        // An existing data directory shows that this is the node's own host.
        if let Ok(listening) = local_socket.to_string().parse::<PeerName>()
            && listening != advertised
            && self.runnable.data_dir.exists()
        {
            client.set_local_address(LocalAddress { node: self.settings.node_id, advertised, listening });
        }
    }

    /// Stores the addresses of the members next to the configuration file, unless they are there already.
    ///
    /// # Errors
    ///
    /// Fails if that directory is not writable.
    pub fn remember_members(&self, members: &Members) -> io::Result<()> {
        write_cache(&self.cache_paths(MEMBERS_CACHE).next_to_config, &address_lines(members))
    }

    /// Stores the addresses of the members for the running node, which can fall back to its data directory.
    pub(super) fn cache_members_with_fallback(&self, members: &Members) -> io::Result<()> {
        self.write_cache_with_fallback(MEMBERS_CACHE, &address_lines(members))
    }

    /// Stores the lineage of the cluster, as after a forced recovery.
    ///
    /// # Errors
    ///
    /// Fails if neither the directory of the configuration file nor the data directory is writable.
    pub fn remember_lineage(&self, lineage: Lineage) -> io::Result<()> {
        self.write_cache_with_fallback(LINEAGE_CACHE, &format!("{lineage}\n"))
    }

    /// Forgets the lineage, because the node begins without the data of that cluster.
    pub(super) fn remove_cached_lineage(&self) {
        self.remove_cache(LINEAGE_CACHE);
    }

    /// Forgets the members and the lineage after a restore or a recovery, and stores the new `lineage` if there is one.
    pub(super) fn reset_member_and_lineage_caches(&self, lineage: Option<Lineage>) {
        self.remove_cache(MEMBERS_CACHE);
        self.remove_cached_lineage();
        if let Some(lineage) = lineage {
            let _ = self.remember_lineage(lineage);
        }
    }

    /// Stores a cache next to the configuration file or, if that fails, in the data directory.
    fn write_cache_with_fallback(&self, cache_name: &str, text: &str) -> io::Result<()> {
        let CachePaths { next_to_config: next_to_file, in_data_dir } = self.cache_paths(cache_name);
        if write_cache(&next_to_file, text).is_err() {
            return write_cache(&in_data_dir, text);
        }
        let _ = fs::remove_file(&in_data_dir);
        Ok(())
    }

    fn remove_cache(&self, cache_name: &str) {
        let CachePaths { next_to_config: next_to_file, in_data_dir } = self.cache_paths(cache_name);
        let _ = fs::remove_file(next_to_file);
        let _ = fs::remove_file(in_data_dir);
    }

    fn cache_paths(&self, cache_name: &str) -> CachePaths {
        CachePaths {
            next_to_config: self.path.with_extension(cache_name),
            in_data_dir: self.runnable.data_dir.join(cache_name),
        }
    }
}

fn address_lines(members: &Members) -> String {
    let addresses = members.members.iter().filter_map(|member| member.address.as_ref());
    addresses.flat_map(|address| [address.as_str(), "\n"]).collect()
}

/// Replaces a file atomically, unless it already has this text.
fn write_cache(path: &Path, text: &str) -> io::Result<()> {
    if fs::read_to_string(path).is_ok_and(|stored| stored == text) {
        return Ok(());
    }
    let directory = path.parent().unwrap_or(path);
    let mut file = tempfile::NamedTempFile::new_in(directory)?;
    file.write_all(text.as_bytes())?;
    file.as_file().set_permissions(fs::Permissions::from_mode(0o644))?;
    file.persist(path)?;
    Ok(())
}
