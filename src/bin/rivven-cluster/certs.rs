//! `certs`: creates the CA and the certificates of a cluster in one directory.

use std::fs::Permissions;
use std::os::unix::fs::{MetadataExt as _, PermissionsExt as _};
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

use rivven_cluster::id::ClusterName;
use rivven_cluster::node::Caller;
use rivven_cluster::quic::{Authority, Identity};

use crate::connection::to_node_id;
use crate::output::Failure;

/// Create a CA and certificates for nodes, clients and operators.
///
/// Writes the PEM files `ca.pem`, `ca.key`, `node-1.pem`, `node-1.key` and so on. If the directory already contains a
/// CA, the command reuses it, so you can add nodes later. It overwrites the client and operator files, but earlier
/// certificates stay valid. Keep `ca.key` secret.
///
/// To sign with an intermediate CA of yours, put two files into the directory. `ca.pem` has that CA and those above it,
/// in any order; signatures with P-521, or with ECDSA and SHA-512, do not work with ring. `ca.key` has its unencrypted
/// key in PKCS #8, PKCS #1 or SEC1: Ed25519, P-256, P-384, or RSA with 2048 to 4096 bits. Each new certificate includes
/// the intermediate CAs, and expires no later than they do.
#[derive(clap::Args)]
pub struct Options {
    /// Name of the cluster: 1 to 63 characters from a-z, 0-9 and '-'.
    #[arg(long)]
    cluster: ClusterName,
    /// Output directory; created if it does not exist. A node file without `tls` looks into `certs` beside it.
    #[arg(long, value_name = "DIR", default_value = "certs", value_parser = crate::values::new_path())]
    out: PathBuf,
    /// IDs of the nodes, separated by commas.
    #[arg(long, value_delimiter = ',', default_values_t = [1, 2, 3])]
    nodes: Vec<u64>,
    /// Time until the certificates expire, such as `90d` [default: with the CA]. Repeat the command to renew them.
    #[arg(long, value_parser = crate::values::certificate_ttl, value_name = "TIME")]
    ttl: Option<u64>,
}

pub fn create(options: &Options) -> Result<(), Failure> {
    let directory = &options.out;
    std::fs::create_dir_all(directory)
        .map_err(|error| Failure(format!("cannot create {}: {error}", directory.display())))?;
    let authority = if Authority::exists(directory) {
        reuse_authority(directory, &options.cluster)?
    } else {
        create_authority(directory, &options.cluster)?
    };
    for node in &options.nodes {
        let id = to_node_id(*node)?;
        issue_files(&authority, options, Caller::Node(id), &format!("node-{node}"))?;
    }
    issue_files(&authority, options, Caller::Client, "client")?;
    issue_files(&authority, options, Caller::Operator, "operator")
}

/// Reads the CA in `directory`. Fails if it belongs to another cluster.
fn reuse_authority(directory: &Path, cluster: &ClusterName) -> Result<Authority, Failure> {
    let authority = Authority::read(directory)?;
    if let Some(ca_cluster) = authority.name()
        && ca_cluster != cluster.as_str()
    {
        return Err(Failure(format!(
            "the CA in {} belongs to cluster {ca_cluster:?}, whose client and operator certificates would be \
             overwritten; use another directory for cluster {:?}",
            directory.display(),
            cluster.as_str(),
        )));
    }
    // Makes `ca.key` readable only by its owner.
    Authority::protect(directory)?;
    println!("using the CA in {}", directory.display());
    Ok(authority)
}

/// Generates a CA in `directory`. Fails if one of its two files exists.
fn create_authority(directory: &Path, cluster: &ClusterName) -> Result<Authority, Failure> {
    for name in ["ca.pem", "ca.key"] {
        let path = directory.join(name);
        if path.exists() {
            return Err(Failure(format!(
                "{} would be overwritten by a new CA; put both ca.pem and ca.key there, or use another directory",
                path.display()
            )));
        }
    }
    let authority = Authority::generate(cluster.as_str())?;
    authority.write(directory)?;
    println!("created {} and ca.key; keep ca.key secret", directory.join("ca.pem").display());
    Ok(authority)
}

/// Issues a certificate for the role `caller`, and writes `{file_stem}.pem` and `{file_stem}.key`.
fn issue_files(
    authority: &Authority,
    options: &Options,
    caller: Caller,
    file_stem: &str,
) -> Result<(), Failure> {
    let identity = Identity { caller, cluster: options.cluster.clone() };
    let credentials = match options.ttl {
        Some(ttl_seconds) => {
            let expires_at = SystemTime::now() + Duration::from_secs(ttl_seconds);
            // Unlike `issue`, `issue_named` takes an expiry. The holder's name is just its role.
            authority.issue_named(caller.into(), options.cluster.clone(), expires_at)?
        }
        None => authority.issue(identity.clone())?,
    };
    let certificate_path = options.out.join(file_stem).with_extension("pem");
    let key_path = options.out.join(file_stem).with_extension("key");
    // The new key would inherit the mode of the file that it replaces.
    if is_world_readable(&key_path) {
        std::fs::set_permissions(&key_path, Permissions::from_mode(0o600)).map_err(|error| {
            Failure(format!(
                "every user can read {}, and its mode cannot be changed: {error}",
                key_path.display()
            ))
        })?;
        eprintln!(
            "note: every user could read {}, so it now has mode 0600; share it through its group instead",
            key_path.display()
        );
    }
    credentials.write(&certificate_path, &key_path)?;
    println!("created {} and {}, for {identity}", certificate_path.display(), key_path.display());
    Ok(())
}

/// Returns whether every user may read a file.
pub fn is_world_readable(path: &Path) -> bool {
    const READABLE_BY_OTHERS: u32 = 0o004;
    path.metadata().is_ok_and(|metadata| metadata.is_file() && metadata.mode() & READABLE_BY_OTHERS != 0)
}
