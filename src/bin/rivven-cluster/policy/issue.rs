//! `access issue`: writes or renews a certificate, and says what it may do.

use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

use rivven_cluster::access::{CertificateId, Principal};
use rivven_cluster::config::ClientFile;
use rivven_cluster::id::PeerName;
use rivven_cluster::node::Caller;
use rivven_cluster::quic::{Authority, Credentials};
use time::OffsetDateTime;
use time::format_description::well_known::Rfc3339;

use super::grants::describe_grants;
use crate::certs::is_world_readable;
use crate::connection::{ClusterConfig, ConnectionOptions};
use crate::output::Failure;
use crate::values;

/// Maximum time for asking the cluster what the certificate may do. The command also works without a running cluster.
const ACCESS_QUERY_TIMEOUT: Duration = Duration::from_secs(2);

#[derive(clap::Args)]
pub struct IssueOptions {
    /// Name of the holder, such as `shop.client` or `alice.operator`. `node-ID` renews the files of the node of --config.
    name: Principal,
    /// Time until the certificate expires, such as `12h`, `90d` or `1y`, even if it replaces one that lasts longer. Repeat the command before then.
    #[arg(long, default_value = "90d", value_parser = values::certificate_ttl, value_name = "TIME")]
    ttl: u64,
    /// File to write or replace. The default is the name with the extension `.pem`.
    #[arg(long, value_name = "FILE", value_parser = values::new_path())]
    out: Option<PathBuf>,
    /// Directory that contains ca.pem and ca.key. The default is that of the node.
    #[arg(long, value_name = "DIR")]
    authority: Option<PathBuf>,
    /// Addresses at which the holder reaches the nodes, separated by commas. The default is those of the replaced file, and those that --config knows.
    #[arg(long = "address", value_name = "HOST:PORT", value_delimiter = ',')]
    addresses: Vec<PeerName>,
}

/// The file that was written, and the certificate that it has replaced.
struct WrittenFile {
    /// The file that holds the new key.
    path: PathBuf,
    /// `None` if there was no readable certificate before.
    replaced_id: Option<CertificateId>,
    replaced_expiry: Option<OffsetDateTime>,
}

impl IssueOptions {
    pub async fn run(&self, connection: &ConnectionOptions) -> Result<(), Failure> {
        let cluster_config = connection.read_cluster_config()?;
        // The holder's name also determines its role.
        let name = self.name;
        let requested_expiry = SystemTime::now() + Duration::from_secs(self.ttl);
        let credentials = self.issue_credentials(connection, &cluster_config, requested_expiry)?;
        // With `--out /dev/stdout`, the report must not end up in the written file.
        let writes_to_stdout = self.out.as_deref().is_some_and(is_standard_output);
        let print_line =
            |line: String| if writes_to_stdout { eprintln!("{line}") } else { println!("{line}") };
        let WrittenFile { path, replaced_id, replaced_expiry } = match name.role() {
            Caller::Node(_) => self.write_node_files(&cluster_config, &credentials)?,
            Caller::Client | Caller::Operator => self.write_client_file(&cluster_config, &credentials)?,
        };
        print_line(format!("created {} for {name}; keep it secret", path.display()));
        if let Some(id) = credentials.sender().certificate {
            print_line(format!("certificate  {id}"));
        }
        let new_expiry = expiry_of(&credentials);
        if let Some(new_expiry) = new_expiry
            && let Ok(expiry_text) = new_expiry.format(&Rfc3339)
        {
            print_line(format!("expires      {expiry_text}"));
        }
        if let Some(id) = replaced_id {
            print_line(format!("replaces     {id}, which works until it expires or is revoked"));
        }
        print_line(format!("access       {}", describe_access(&cluster_config, &credentials).await));
        // A certificate stores whole seconds, so a difference of up to one second is only rounding.
        if let Some(new_expiry) = new_expiry
            && new_expiry + Duration::from_secs(1) < requested_expiry
        {
            eprintln!("note: the certificate expires before --ttl is over, because its CA does");
        }
        if let Some(new_expiry) = new_expiry
            && let Some(replaced_expiry) = replaced_expiry
            && new_expiry < replaced_expiry
        {
            let new_date = new_expiry.date();
            let replaced_date = replaced_expiry.date();
            eprintln!(
                "note: the new certificate expires on {new_date}, earlier than the one that it replaces ({replaced_date}); {name} is locked out \
                 then, unless you repeat this command before, or now with a longer --ttl"
            );
        }
        if is_world_readable(&path) {
            eprintln!("note: {} has kept its mode, which lets every user read the key", path.display());
        }
        Ok(())
    }

    /// Signs a new certificate with the CA of `--authority`, or else with that of the node.
    fn issue_credentials(
        &self,
        connection: &ConnectionOptions,
        cluster_config: &ClusterConfig,
        requested_expiry: SystemTime,
    ) -> Result<Credentials, Failure> {
        let node_ca_directory = match &cluster_config.node_file {
            Some(node_file) if Authority::exists(&node_file.authority) => Some(&node_file.authority),
            Some(_) | None => None,
        };
        let ca_directory = self.authority.as_ref().or(node_ca_directory).ok_or_else(|| {
            Failure(
                "this host has no CA key; pass the directory with ca.pem and ca.key as --authority"
                    .to_owned(),
            )
        })?;
        let cluster_name = cluster_config.credentials.identity().cluster.clone();
        let credentials =
            Authority::read(ca_directory)?.issue_named(self.name, cluster_name, requested_expiry)?;
        // Adopts the CAs that the configuration trusts, and checks that they accept the new certificate.
        credentials.trusted_by(&cluster_config.credentials).map_err(|error| {
            Failure(format!(
                "{} does not trust the CA in {}: {error}; an intermediate CA needs the CAs above it in its ca.pem",
                connection.config.display(),
                ca_directory.display()
            ))
        })
    }

    /// Writes the file of a client or an operator. Overwrites only an earlier file for the same holder and cluster.
    fn write_client_file(
        &self,
        cluster_config: &ClusterConfig,
        credentials: &Credentials,
    ) -> Result<WrittenFile, Failure> {
        let name = self.name;
        let path = self.out.clone().unwrap_or_else(|| format!("{name}.pem").into());
        // Only a regular file is read, because reading a pipe would block.
        let is_nonempty_file = path.metadata().is_ok_and(|metadata| metadata.is_file() && metadata.len() > 0);
        let would_overwrite = is_nonempty_file && !is_standard_output(&path);
        let replaced_file = if !would_overwrite {
            None
        } else if let Ok(file) = ClientFile::read(&path)
            && file.credentials.identity() == credentials.identity()
            && file.credentials.sender().principal == name
        {
            Some(file)
        } else {
            return Err(Failure(format!(
                "{} exists, and is not a file of {name} that `access issue` has written for this cluster; choose another one with --out",
                path.display()
            )));
        };
        let replaced_id = replaced_file.as_ref().and_then(|file| file.credentials.sender().certificate);
        let replaced_expiry = replaced_file.as_ref().and_then(|file| expiry_of(&file.credentials));
        let addresses = if self.addresses.is_empty() {
            let replaced_addresses = replaced_file.map(|file| file.addresses).unwrap_or_default();
            merge_addresses(&replaced_addresses, &cluster_config.addresses)
        } else {
            self.addresses.clone()
        };
        let mut file = ClientFile::new(addresses, credentials.clone());
        // The lineage is the ID and generation of the cluster. With it, the holder refuses the nodes of any other one.
        file.lineage = cluster_config.lineage;
        file.write(&path)?;
        Ok(WrittenFile { path, replaced_id, replaced_expiry })
    }

    /// Replaces the certificate and the key of the node that `--config` describes.
    fn write_node_files(
        &self,
        cluster_config: &ClusterConfig,
        credentials: &Credentials,
    ) -> Result<WrittenFile, Failure> {
        let has_client_file_options = self.out.is_some() || !self.addresses.is_empty();
        // The paths of the files that the node starts with.
        let tls = if let Some(node_file) = &cluster_config.node_file
            && self.name.role() == Caller::Node(node_file.settings.node_id)
            && !has_client_file_options
        {
            &node_file.runnable.tls
        } else {
            return Err(Failure(format!(
                "a node gets its certificate with `join`, or with `certs`; to renew that of {}, pass its file as --config, \
                 without --out and --address",
                self.name
            )));
        };
        // If the certificate and the key have separate files, `Credentials::write` puts nothing else into them, so CAs there would be lost.
        let has_separate_key_file = tls.cert != tls.key;
        let is_ca_file_overwritten = tls.ca == tls.cert || tls.ca == tls.key;
        if has_separate_key_file && is_ca_file_overwritten {
            return Err(Failure(format!(
                "{} would lose its CAs; move them to a file of their own",
                tls.ca.display()
            )));
        }
        let replaced_id = CertificateId::read(&tls.cert).ok().map(|(id, _principal)| id);
        let replaced_credentials = Credentials::read(&tls.ca, &tls.cert, &tls.key).ok();
        let replaced_expiry = replaced_credentials.as_ref().and_then(expiry_of);
        credentials.write(&tls.cert, &tls.key)?;
        Ok(WrittenFile { path: tls.key.clone(), replaced_id, replaced_expiry })
    }
}

/// Adds the configured addresses to those of a replaced file. Prints a note for each one that only the file has.
fn merge_addresses(replaced_addresses: &[PeerName], configured_addresses: &[PeerName]) -> Vec<PeerName> {
    for address in replaced_addresses {
        if !configured_addresses.contains(address) {
            eprintln!(
                "note: the file keeps the address {address}, which --config does not know; --address replaces all"
            );
        }
    }
    let added_addresses = configured_addresses.iter().filter(|address| !replaced_addresses.contains(address));
    replaced_addresses.iter().chain(added_addresses).cloned().collect()
}

fn expiry_of(credentials: &Credentials) -> Option<OffsetDateTime> {
    let unix_seconds = i64::try_from(credentials.expires()?).ok()?;
    OffsetDateTime::from_unix_timestamp(unix_seconds).ok()
}

fn is_standard_output(path: &Path) -> bool {
    let Ok(file) = path.metadata() else { return false };
    let Ok(stdout) = Path::new("/dev/stdout").metadata() else { return false };
    file.dev() == stdout.dev() && file.ino() == stdout.ino()
}

/// Connects with the new certificate, and describes the access that the cluster grants it.
async fn describe_access(cluster_config: &ClusterConfig, credentials: &Credentials) -> String {
    let unrestricted_text = match credentials.identity().caller {
        Caller::Client => "full access to all data, until `access restrict` narrows it",
        Caller::Operator => "full access, including the members, the policy and backups",
        Caller::Node(_) => "full access, as a node",
    };
    let unconfirmed_text = format!(
        "unconfirmed, because no node of 0.1.4 or later has answered; unless `access list` says otherwise, {unrestricted_text}"
    );
    let Ok(client) = cluster_config.open_client(credentials, ACCESS_QUERY_TIMEOUT) else {
        return unconfirmed_text;
    };
    let grants_result = client.own_grants().await;
    client.close();
    match grants_result {
        // Only a restricted caller has a list of grants.
        Ok(None) => unrestricted_text.to_owned(),
        Ok(Some(grants)) => describe_grants(Some(&grants)),
        Err(error) if error.denial().is_some() => {
            eprintln!("note: the cluster does not accept this certificate now: {error}");
            "none".to_owned()
        }
        Err(_) => unconfirmed_text,
    }
}
