//! `access issue`: writes or renews a certificate, and says what it may do.

use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

use rivven_cluster::access::{CertificateId, Principal};
use rivven_cluster::config::{ClientFile, NodeFile};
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

/// What is known of the certificate that a file had before.
struct ReplacedCertificate {
    id: Option<CertificateId>,
    /// Expiry in seconds since the Unix epoch.
    expires: Option<u64>,
}

impl IssueOptions {
    pub async fn run(&self, connection: &ConnectionOptions) -> Result<(), Failure> {
        let cluster_config = connection.read_cluster_config()?;
        let name = self.name;
        let requested_expiry = SystemTime::now() + Duration::from_secs(self.ttl);
        let credentials = self.issue(connection, &cluster_config, requested_expiry)?;
        let writes_to_stdout = self.out.as_deref().is_some_and(is_standard_output);
        let print_line =
            |line: String| if writes_to_stdout { eprintln!("{line}") } else { println!("{line}") };
        let (path, replaced_certificate) = match name.role() {
            Caller::Node(_) => self.write_node_files(&cluster_config, &credentials)?,
            Caller::Client | Caller::Operator => self.write_client_file(&cluster_config, &credentials)?,
        };
        print_line(format!("created {} for {name}; keep it secret", path.display()));
        if let Some(id) = credentials.sender().certificate {
            print_line(format!("certificate  {id}"));
        }
        let actual_expiry = to_date_time(credentials.expires());
        if let Some(actual_expiry) =
            actual_expiry.and_then(|actual_expiry| actual_expiry.format(&Rfc3339).ok())
        {
            print_line(format!("expires      {actual_expiry}"));
        }
        if let Some(id) = replaced_certificate.id {
            print_line(format!("replaces     {id}, which works until it expires or is revoked"));
        }
        print_line(format!("access       {}", describe_access(&cluster_config, &credentials).await));
        // A certificate stores whole seconds, so a difference of up to one second is only rounding.
        if actual_expiry
            .is_some_and(|actual_expiry| actual_expiry + Duration::from_secs(1) < requested_expiry)
        {
            eprintln!("note: the certificate expires before --ttl is over, because its CA does");
        }
        if let Some(new_expiry) = actual_expiry
            && let Some(old_expiry) = to_date_time(replaced_certificate.expires)
            && new_expiry < old_expiry
        {
            let new_expiry = new_expiry.date();
            let old_expiry = old_expiry.date();
            eprintln!(
                "note: the new certificate expires on {new_expiry}, earlier than the one that it replaces ({old_expiry}); {name} is locked out \
                 then, unless you repeat this command before, or now with a longer --ttl"
            );
        }
        if is_world_readable(&path) {
            eprintln!("note: {} has kept its mode, which lets every user read the key", path.display());
        }
        Ok(())
    }

    fn issue(
        &self,
        connection: &ConnectionOptions,
        cluster_config: &ClusterConfig,
        requested_expiry: SystemTime,
    ) -> Result<Credentials, Failure> {
        let node_ca_directory = match &cluster_config.node_file {
            Some(node) if Authority::exists(&node.authority) => Some(&node.authority),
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
        credentials.trusted_by(&cluster_config.credentials).map_err(|error| {
            Failure(format!(
                "{} does not trust the CA in {}: {error}; an intermediate CA needs the CAs above it in its ca.pem",
                connection.config.display(),
                ca_directory.display()
            ))
        })
    }

    /// Writes the file of a client or an operator. Returns its path, and the certificate that it had before.
    fn write_client_file(
        &self,
        cluster_config: &ClusterConfig,
        credentials: &Credentials,
    ) -> Result<(PathBuf, ReplacedCertificate), Failure> {
        let name = self.name;
        let path = self.out.clone().unwrap_or_else(|| format!("{name}.pem").into());
        // Reading a pipe would block.
        let is_nonempty_file = path.metadata().is_ok_and(|metadata| metadata.is_file() && metadata.len() > 0);
        let has_content = is_nonempty_file && !is_standard_output(&path);
        let previous_file = if has_content { ClientFile::read(&path).ok() } else { None };
        let previous_file =
            previous_file.filter(|file| file.credentials.identity() == credentials.identity());
        let previous_sender = previous_file.as_ref().map(|file| file.credentials.sender());
        if has_content && previous_sender.is_none_or(|holder| holder.principal != name) {
            return Err(Failure(format!(
                "{} exists, and is not a file of {name} that `access issue` has written for this cluster; choose another one with --out",
                path.display()
            )));
        }
        let expires = previous_file.as_ref().and_then(|file| file.credentials.expires());
        let mut addresses = self.addresses.clone();
        if addresses.is_empty() {
            addresses = previous_file.map(|file| file.addresses).unwrap_or_default();
            for kept_address in addresses.iter().filter(|address| !cluster_config.addresses.contains(address))
            {
                eprintln!(
                    "note: the file keeps the address {kept_address}, which --config does not know; --address replaces all"
                );
            }
            let added_addresses: Vec<_> = cluster_config
                .addresses
                .iter()
                .filter(|address| !addresses.contains(address))
                .cloned()
                .collect();
            addresses.extend(added_addresses);
        }
        let mut file = ClientFile::new(addresses, credentials.clone());
        file.lineage = cluster_config.lineage;
        file.write(&path)?;
        Ok((path, ReplacedCertificate { id: previous_sender.and_then(|holder| holder.certificate), expires }))
    }

    /// Replaces the certificate and the key of a node. Returns the path of the key, and the previous certificate.
    fn write_node_files(
        &self,
        cluster_config: &ClusterConfig,
        credentials: &Credentials,
    ) -> Result<(PathBuf, ReplacedCertificate), Failure> {
        let is_renewal = |node: &&NodeFile| {
            Caller::Node(node.settings.node_id) == self.name.role()
                && self.out.is_none()
                && self.addresses.is_empty()
        };
        let Some(node) = cluster_config.node_file.as_ref().filter(is_renewal) else {
            return Err(Failure(format!(
                "a node gets its certificate with `join`, or with `certs`; to renew that of {}, pass its file as --config, \
                 without --out and --address",
                self.name
            )));
        };
        let tls = &node.runnable.tls;
        // With separate files for the certificate and the key, writing them would overwrite CAs that share one of the files.
        if tls.cert != tls.key && [&tls.cert, &tls.key].contains(&&tls.ca) {
            return Err(Failure(format!(
                "{} would lose its CAs; move them to a file of their own",
                tls.ca.display()
            )));
        }
        let id = CertificateId::read(&tls.cert).ok().map(|(id, _)| id);
        let expires = Credentials::read(&tls.ca, &tls.cert, &tls.key)
            .ok()
            .and_then(|old_credentials| old_credentials.expires());
        credentials.write(&tls.cert, &tls.key)?;
        Ok((tls.key.clone(), ReplacedCertificate { id, expires }))
    }
}

fn to_date_time(unix_seconds: Option<u64>) -> Option<OffsetDateTime> {
    OffsetDateTime::from_unix_timestamp(unix_seconds?.try_into().ok()?).ok()
}

fn is_standard_output(path: &Path) -> bool {
    let file_id_of = |path: &Path| path.metadata().ok().map(|metadata| (metadata.dev(), metadata.ino()));
    file_id_of(path).is_some_and(|file_id| Some(file_id) == file_id_of(Path::new("/dev/stdout")))
}

/// Asks the cluster, with the new certificate, what that may do.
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
    let grants = client.own_grants().await;
    client.close();
    match grants {
        Ok(None) => unrestricted_text.to_owned(),
        Ok(grants) => describe_grants(grants.as_deref()),
        Err(error) if error.denial().is_some() => {
            eprintln!("note: the cluster does not accept this certificate now: {error}");
            "none".to_owned()
        }
        Err(_) => unconfirmed_text,
    }
}
