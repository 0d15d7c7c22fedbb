//! `access`: issues named certificates, restricts clients, and revokes names and certificates.

mod grants;
mod issue;

use std::path::PathBuf;

use rivven_cluster::access::{
    CertificateId, Grant, Permissions, Policy, Principal, Resource, Revocation, Sender,
};
use rivven_cluster::node::Caller;
use rivven_cluster::quic::Client;
use rivven_cluster::sorted_map::SortedMap;
use serde_json::json;

use self::grants::{GrantOptions, describe_grants};
use self::issue::IssueOptions;
use crate::connection::ConnectionOptions;
use crate::output::{Failure, print_json};

const GRANT_FLAGS: [&str; 3] = ["read", "write", "produce"];

/// Issue named certificates, restrict clients, and revoke access.
///
/// A name is `NAME.client` or `NAME.operator`. Certificates without a name are `client` and `operator`. Except for
/// `issue` and `show`, these commands need an operator certificate.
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
        connection: ConnectionOptions,
        #[command(flatten)]
        issue: IssueOptions,
    },
    /// Restrict a client to these grants, which replace its earlier ones.
    ///
    /// A grant is KIND:PREFIX or KIND=NAME, where KIND is key, lock, topic, group, custom or all. An empty prefix matches every name.
    /// The grants of `client` also apply to every client that has none of its own.
    Restrict {
        #[command(flatten)]
        connection: ConnectionOptions,
        /// Name of the client, such as `shop.client`.
        name: Principal,
        #[command(flatten)]
        grants: GrantOptions,
        /// Allow nothing.
        #[arg(long, conflicts_with_all = GRANT_FLAGS, required_unless_present_any = GRANT_FLAGS)]
        nothing: bool,
    },
    /// Add grants to those of a restricted client.
    Grant {
        #[command(flatten)]
        connection: ConnectionOptions,
        #[command(flatten)]
        edit: GrantEdit,
    },
    /// Remove single grants of a restricted client.
    Withdraw {
        #[command(flatten)]
        connection: ConnectionOptions,
        #[command(flatten)]
        edit: GrantEdit,
    },
    /// Remove the grants of a client. It then has those of `client`, or else full access.
    Unrestrict {
        #[command(flatten)]
        connection: ConnectionOptions,
        /// Name of the client.
        name: Principal,
    },
    /// End the access of a name or a certificate, on open connections, too.
    Revoke {
        #[command(flatten)]
        connection: ConnectionOptions,
        #[command(flatten)]
        target: RevocationTarget,
    },
    /// Withdraw a revocation.
    Reinstate {
        #[command(flatten)]
        connection: ConnectionOptions,
        #[command(flatten)]
        target: RevocationTarget,
    },
    /// Show the name and the grants of your own certificate.
    Show {
        #[command(flatten)]
        connection: ConnectionOptions,
        /// Print JSON.
        #[arg(long)]
        json: bool,
    },
    /// List the restrictions and revocations.
    List {
        #[command(flatten)]
        connection: ConnectionOptions,
        /// Print JSON.
        #[arg(long)]
        json: bool,
    },
}

#[derive(clap::Args)]
#[command(group = clap::ArgGroup::new("grants").args(GRANT_FLAGS).required(true).multiple(true))]
struct GrantEdit {
    /// Name of the client, such as `shop.client`.
    name: Principal,
    #[command(flatten)]
    grants: GrantOptions,
}

#[derive(clap::Args)]
#[group(required = true, multiple = false)]
struct RevocationTarget {
    /// A name, which stands for all of its certificates, including future ones.
    name: Option<Principal>,
    /// One certificate: its file, or the ID that `access issue` and the audit log print.
    #[arg(long, value_name = "FILE|ID")]
    certificate: Option<PathBuf>,
}

impl RevocationTarget {
    fn revocation(&self) -> Result<Revocation, Failure> {
        let Some(certificate) = &self.certificate else {
            return Ok(Revocation::Name(self.name.expect("clap requires one of the two")));
        };
        let text = certificate.to_str().unwrap_or_default().trim();
        if let Ok(id) = text.parse() {
            return Ok(Revocation::Certificate(id));
        }
        // A serial number or a fingerprint, as OpenSSL prints them, is a likely mistake.
        let digits = text.strip_prefix("serial=").or(text.strip_prefix("0x")).unwrap_or(text);
        if digits.bytes().all(|byte| byte.is_ascii_hexdigit() || byte == b':') && !certificate.exists() {
            return Err(Failure(
                "this is neither a file nor the ID of a certificate, which has 32 hexadecimal digits and differs from its \
                 serial number and its fingerprint; pass the file of the certificate"
                    .to_owned(),
            ));
        }
        let (id, _principal) = CertificateId::read(certificate)?;
        Ok(Revocation::Certificate(id))
    }
}

pub async fn access(Options { action }: &Options) -> Result<(), Failure> {
    let client = match action {
        Action::Issue { connection, issue } => return issue.run(connection).await,
        Action::Show { connection, json } => return show(connection, *json).await,
        Action::Restrict { connection, .. }
        | Action::Grant { connection, .. }
        | Action::Withdraw { connection, .. }
        | Action::Unrestrict { connection, .. }
        | Action::Revoke { connection, .. }
        | Action::Reinstate { connection, .. }
        | Action::List { connection, .. } => connection.for_administration().client()?,
    };
    match action {
        Action::Restrict { name, grants, .. } => {
            grants.warn_of_mistakes();
            client.restrict(*name, grants.all()).await?;
            print_current_access(&client, name).await?;
        }
        Action::Grant { edit: GrantEdit { name, grants }, .. } => {
            grants.warn_of_mistakes();
            client.grant(*name, grants.all()).await?;
            print_current_access(&client, name).await?;
        }
        Action::Withdraw { edit, .. } => withdraw(&client, edit).await?,
        Action::Unrestrict { name, .. } => {
            client.unrestrict(*name).await?;
            print_current_access(&client, name).await?;
        }
        Action::Revoke { target, .. } => {
            let revocation = target.revocation()?;
            client.revoke(revocation).await?;
            println!("revoked {revocation}");
            warn_if_unseen(&client, revocation).await;
        }
        Action::Reinstate { target, .. } => {
            let revocation = target.revocation()?;
            let was_revoked = client.policy().await?.revocations().any(|existing| *existing == revocation);
            client.reinstate(revocation).await?;
            println!("{revocation} is not revoked");
            if !was_revoked {
                eprintln!("note: it was not revoked before, either; `access list` shows the revocations");
            }
        }
        Action::List { json, .. } => list(&client.policy().await?, *json)?,
        // These have returned above.
        Action::Issue { .. } | Action::Show { .. } => {}
    }
    client.close();
    Ok(())
}

async fn show(connection: &ConnectionOptions, json: bool) -> Result<(), Failure> {
    let Sender { principal, certificate, .. } = connection.read_cluster_config()?.credentials.sender();
    let client = connection.client()?;
    let grants = client.own_grants().await?;
    client.close();
    if json {
        return print_json(
            &json!({ "name": principal.to_string(), "certificate": certificate, "grants": grants }),
        );
    }
    println!("{principal}: {}", describe_grants(grants.as_deref()));
    Ok(())
}

/// Removes grants. It fails for one that the client does not have, because a misspelt grant would leave the real one in place.
async fn withdraw(client: &Client, GrantEdit { name, grants }: &GrantEdit) -> Result<(), Failure> {
    let policy = client.policy().await?;
    let listed_grants_of = |name: Principal| {
        policy.clients().find(|(listed_name, _)| **listed_name == name).map(|(_, grants)| grants)
    };
    // A client without grants of its own has those of `client`. An argument such as `all:PREFIX` stands for several grants,
    // and counts as missing only if the client has none of them.
    if name.role() == Caller::Client
        && let Some(current_grants) =
            listed_grants_of(*name).or_else(|| listed_grants_of(Caller::Client.into()))
        && let Some(missing_grants) = grants
            .per_argument()
            .find(|argument| !argument.iter().any(|grant| current_grants.contains(grant)))
    {
        let missing_grants = describe_grants(Some(missing_grants));
        let current_grants = describe_grants(Some(current_grants));
        return Err(Failure(format!(
            "{name} has no grant {missing_grants}, so nothing was changed; it has {current_grants}"
        )));
    }
    client.withdraw(*name, grants.all()).await?;
    let policy = print_current_access(client, name).await?;
    let is_still_allowed = |grant: &Grant| {
        // A client without a list of grants is unrestricted.
        let Some(remaining_grants) = policy.grants_of(name) else { return true };
        Permissions::new(name, remaining_grants)
            .require_name(grant.access, grant.resource, &grant.prefix)
            .is_ok()
    };
    for grant in grants.all().into_iter().filter(is_still_allowed) {
        let action = if grant.resource == Resource::Produce {
            "produce to topic".to_owned()
        } else {
            format!("{} {}", grant.access, grant.resource)
        };
        eprintln!("note: another grant still lets {name} {action} {:?}", grant.prefix);
    }
    Ok(())
}

/// Prints the access that a client has now, and returns the policy.
async fn print_current_access(client: &Client, name: &Principal) -> Result<Policy, Failure> {
    let policy = client.policy().await?;
    println!("{name}: {}", describe_grants(policy.grants_of(name)));
    if let Err(denial) = policy.check_revocations(&Sender::new(*name, None)) {
        eprintln!("note: {denial}");
    }
    warn_if_unseen(client, Revocation::Name(*name)).await;
    Ok(policy)
}

/// Warns if no running node has seen this name or certificate. A misspelling would leave the intended caller's access intact.
async fn warn_if_unseen(client: &Client, subject: Revocation) {
    let is_role =
        [Caller::Client, Caller::Operator].iter().any(|role| subject == Revocation::Name((*role).into()));
    if is_role {
        return;
    }
    let advice = match subject {
        Revocation::Certificate(_) => {
            "check that this is the ID that `access issue` printed, and not a serial number"
        }
        Revocation::Name(_) | _ => "check its spelling",
    };
    match client.has_seen(subject).await {
        Ok(true) => {}
        Ok(false) => {
            eprintln!("note: the running nodes have never seen {subject} since they started; {advice}")
        }
        Err(error) => eprintln!("note: cannot tell whether {subject} is in use: {error}"),
    }
}

fn list(policy: &Policy, json: bool) -> Result<(), Failure> {
    if json {
        let clients: SortedMap<_, _> =
            policy.clients().map(|(name, grants)| (name.to_string(), grants)).collect();
        let mut revoked_names = Vec::new();
        let mut revoked_certificates = Vec::new();
        for revocation in policy.revocations() {
            if let Revocation::Certificate(id) = revocation {
                revoked_certificates.push(id);
            } else {
                revoked_names.push(revocation.to_string());
            }
        }
        return print_json(
            &json!({ "clients": clients, "revoked_names": revoked_names, "revoked_certificates": revoked_certificates }),
        );
    }
    for (name, grants) in policy.clients() {
        println!("{name}: {}", describe_grants(Some(grants)));
    }
    let default_grants = policy.grants_of(&Caller::Client.into());
    println!("all other clients: {}", describe_grants(default_grants));
    for revocation in policy.revocations() {
        println!("revoked: {revocation}");
    }
    Ok(())
}
