//! `access`: issues named certificates, restricts clients, and revokes names and certificates.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

use rivven_cluster::access::{Access as Level, CertificateId, Grant, Policy, Principal, Revocation};
use rivven_cluster::config::ClientFile;
use rivven_cluster::id::PeerName;
use rivven_cluster::node::Caller;
use rivven_cluster::quic::{Authority, Client};
use time::OffsetDateTime;
use time::format_description::well_known::Rfc3339;

use crate::access::Access;
use crate::output::{Failure, print_json};
use crate::values;

/// Maximum lifetime of a certificate, in seconds.
const CENTURY: u64 = 100 * 366 * 24 * 3600;

/// Issue named certificates, restrict clients, and revoke access.
///
/// A name is `NAME.client` or `NAME.operator`. Certificates without a name are `client` and `operator`. Except for
/// `issue`, these commands need an operator certificate.
#[derive(clap::Args)]
pub struct Options {
    #[command(subcommand)]
    action: Action,
}

#[derive(clap::Subcommand)]
enum Action {
    /// Write one file with a new certificate, its key, the CAs and the addresses. Pass it to commands as --config.
    Issue {
        #[command(flatten)]
        access: Access,
        #[command(flatten)]
        issue: Issuance,
    },
    /// Restrict a client to these grants, which replace its earlier ones.
    ///
    /// A grant is KIND:PREFIX, where KIND is key, lock, topic, group, custom or all. An empty prefix matches every name.
    /// The grants of `client` also apply to every client that has none of its own.
    Restrict {
        #[command(flatten)]
        access: Access,
        /// Name of the client, such as `shop.client`.
        name: Principal,
        /// Allow reading, such as `key:config/`.
        #[arg(long, value_name = "KIND:PREFIX", value_parser = |text: &str| grants(Level::Read, text))]
        read: Vec<Grants>,
        /// Allow reading and writing, such as `topic:orders`.
        #[arg(long, value_name = "KIND:PREFIX", value_parser = |text: &str| grants(Level::Write, text))]
        write: Vec<Grants>,
        /// Allow nothing.
        #[arg(long, conflicts_with_all = ["read", "write"], required_unless_present_any = ["read", "write"])]
        nothing: bool,
    },
    /// Remove the grants of a client. It then has those of `client`, or else full access.
    Unrestrict {
        #[command(flatten)]
        access: Access,
        /// Name of the client.
        name: Principal,
    },
    /// End the access of a name or a certificate, on open connections, too.
    Revoke {
        #[command(flatten)]
        access: Access,
        #[command(flatten)]
        target: Target,
    },
    /// Withdraw a revocation.
    Reinstate {
        #[command(flatten)]
        access: Access,
        #[command(flatten)]
        target: Target,
    },
    /// List the restrictions and revocations.
    List {
        #[command(flatten)]
        access: Access,
        /// Print JSON.
        #[arg(long)]
        json: bool,
    },
}

#[derive(clap::Args)]
struct Issuance {
    /// Name of the holder, such as `shop.client` or `alice.operator`.
    name: Principal,
    /// Time until the certificate expires.
    #[arg(long, default_value = "90d", value_parser = values::seconds::<u64, 1, CENTURY>, value_name = "TIME")]
    ttl: u64,
    /// File to write or replace. The default is the name with the extension `.pem`.
    #[arg(long, value_name = "FILE", value_parser = values::created())]
    out: Option<PathBuf>,
    /// Directory that contains ca.pem and ca.key. The default is that of the node.
    #[arg(long, value_name = "DIR")]
    authority: Option<PathBuf>,
    /// Addresses at which the holder reaches the nodes, separated by commas. The default is those that --config knows.
    #[arg(long = "address", value_name = "HOST:PORT", value_delimiter = ',')]
    addresses: Vec<PeerName>,
}

#[derive(clap::Args)]
#[group(required = true, multiple = false)]
struct Target {
    /// A name, which stands for all of its certificates, including future ones.
    name: Option<Principal>,
    /// One certificate: its file, or the ID that `access issue` and the audit log print.
    #[arg(long, value_name = "FILE|ID")]
    certificate: Option<PathBuf>,
}

impl Target {
    fn revocation(&self) -> Result<Revocation, Failure> {
        let Some(certificate) = &self.certificate else {
            return Ok(Revocation::Name(self.name.expect("clap requires one of the two")));
        };
        let id = certificate.to_str().and_then(|text| text.parse().ok());
        Ok(Revocation::Certificate(
            id.map_or_else(|| CertificateId::read(certificate).map(|(id, _)| id), Ok)?,
        ))
    }
}

/// The grants of one argument.
#[derive(Clone)]
struct Grants(Vec<Grant>);

fn grants(level: Level, text: &str) -> Result<Grants, String> {
    let (kind, prefix) = text.split_once(':').ok_or("expected KIND:PREFIX, such as key:shop/")?;
    if kind == "all" {
        return Ok(Grants(Grant::all(level, prefix)));
    }
    let resource = kind.parse().map_err(|error| format!("{error}; `all` stands for each of them"))?;
    Ok(Grants(vec![Grant::new(level, resource, prefix)]))
}

pub async fn access(Options { action }: &Options) -> Result<(), Failure> {
    let (Action::Issue { access, .. }
    | Action::Restrict { access, .. }
    | Action::Unrestrict { access, .. }
    | Action::Revoke { access, .. }
    | Action::Reinstate { access, .. }
    | Action::List { access, .. }) = action;
    if let Action::Issue { issue, .. } = action {
        return issue.write(access);
    }
    let client = access.as_operator().client()?;
    match action {
        Action::Restrict { name, read, write, .. } => {
            let grants: Vec<Grant> = read.iter().chain(write).flat_map(|grants| grants.0.clone()).collect();
            for grant in grants.iter() {
                values::note_pattern(grant.prefix.as_ref());
            }
            client.restrict(*name, grants).await?;
            report(&client, name).await?;
        }
        Action::Unrestrict { name, .. } => {
            client.unrestrict(*name).await?;
            report(&client, name).await?;
        }
        Action::Revoke { target, .. } => {
            let revocation = target.revocation()?;
            client.revoke(revocation).await?;
            println!("revoked {revocation}");
        }
        Action::Reinstate { target, .. } => {
            let revocation = target.revocation()?;
            client.reinstate(revocation).await?;
            println!("{revocation} is not revoked");
        }
        Action::List { json, .. } => list(&client.policy().await?, *json)?,
        Action::Issue { .. } => {}
    }
    client.close();
    Ok(())
}

/// Prints the access that a client has now.
async fn report(client: &Client, name: &Principal) -> Result<(), Failure> {
    let policy = client.policy().await?;
    println!("{name}: {}", policy.grants_of(name).map_or_else(|| "full access".to_owned(), listed));
    if let Err(denial) = policy.check_revocations(&rivven_cluster::access::Sender::new(*name, None)) {
        eprintln!("note: {denial}");
    }
    Ok(())
}

fn listed(grants: &[Grant]) -> String {
    let grants: Vec<String> = grants.iter().map(ToString::to_string).collect();
    if grants.is_empty() { "nothing".to_owned() } else { grants.join(", ") }
}

fn list(policy: &Policy, is_json: bool) -> Result<(), Failure> {
    if is_json {
        let clients: BTreeMap<_, _> =
            policy.clients().map(|(name, grants)| (name.to_string(), grants)).collect();
        let (mut names, mut certificates) = (Vec::new(), Vec::new());
        for revocation in policy.revocations() {
            if let Revocation::Certificate(id) = revocation {
                certificates.push(id);
            } else {
                names.push(revocation.to_string());
            }
        }
        return print_json(
            &serde_json::json!({ "clients": clients, "revoked_names": names, "revoked_certificates": certificates }),
        );
    }
    for (name, grants) in policy.clients() {
        println!("{name}: {}", listed(grants));
    }
    let others = policy.grants_of(&Caller::Client.into());
    println!("all other clients: {}", others.map_or_else(|| "full access".to_owned(), listed));
    for revocation in policy.revocations() {
        println!("revoked: {revocation}");
    }
    Ok(())
}

impl Issuance {
    fn write(&self, access: &Access) -> Result<(), Failure> {
        let Issuance { name, ttl, out, authority, addresses } = self;
        if matches!(name.role(), Caller::Node(_)) {
            return Err(Failure("a node gets its certificate with `join`, or with `certs`".to_owned()));
        }
        let cluster = access.cluster()?;
        let folder = authority.clone().or(cluster.node.as_ref().map(|node| node.authority.clone()));
        let folder = folder.filter(|folder| authority.is_some() || Authority::exists(folder));
        let folder = folder.ok_or_else(|| {
            Failure(
                "this host has no CA key; pass the directory with ca.pem and ca.key as --authority"
                    .to_owned(),
            )
        })?;
        let expires = SystemTime::now() + Duration::from_secs(*ttl);
        let cluster_name = cluster.credentials.identity().cluster.clone();
        let credentials = Authority::read(&folder)?.issue_named(*name, cluster_name, expires)?;
        let credentials = credentials.trusted_by(&cluster.credentials).map_err(|error| {
            Failure(format!(
                "{} does not trust the CA in {}: {error}",
                access.config.display(),
                folder.display()
            ))
        })?;
        let path = out.clone().unwrap_or_else(|| format!("{name}.pem").into());
        check_replaceable(&path, name)?;
        let addresses = if addresses.is_empty() { cluster.addresses } else { addresses.clone() };
        let mut file = ClientFile::new(addresses, credentials);
        file.lineage = cluster.lineage;
        file.write(&path)?;
        let (id, until) = (file.credentials.sender().certificate, file.credentials.expires());
        let until = until.and_then(|until| OffsetDateTime::from_unix_timestamp(until.try_into().ok()?).ok());
        println!("created {} for {name}; keep it secret", path.display());
        if let Some(id) = &id {
            println!("certificate  {id}");
        }
        if let Some(until) = until.and_then(|until| until.format(&Rfc3339).ok()) {
            println!("expires      {until}");
        }
        Ok(())
    }
}

/// Refuses to overwrite anything but an earlier file of the same holder.
fn check_replaceable(path: &Path, name: &Principal) -> Result<(), Failure> {
    let is_empty = path.metadata().map_or(true, |found| found.is_file() && found.len() == 0);
    if is_empty || ClientFile::read(path).is_ok_and(|file| file.credentials.sender().principal == *name) {
        return Ok(());
    }
    Err(Failure(format!(
        "{} exists, and is not a file of {name}; choose another one with --out",
        path.display()
    )))
}
