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

/// The flags of [`GrantOptions`], by their clap IDs.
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
    fn to_revocation(&self) -> Result<Revocation, Failure> {
        let Some(path_or_id) = &self.certificate else {
            return Ok(Revocation::Name(self.name.expect("clap requires one of the two")));
        };
        let text = path_or_id.to_str().unwrap_or_default().trim();
        if let Ok(id) = text.parse::<CertificateId>() {
            return Ok(Revocation::Certificate(id));
        }
        if looks_like_serial_or_fingerprint(text) && !path_or_id.exists() {
            return Err(Failure(
                "this is neither a file nor the ID of a certificate, which has 32 hexadecimal digits and differs from its \
                 serial number and its fingerprint; pass the file of the certificate"
                    .to_owned(),
            ));
        }
        let (id, _principal) = CertificateId::read(path_or_id)?;
        Ok(Revocation::Certificate(id))
    }
}

/// Returns whether a text has the form in which OpenSSL prints the serial number or the fingerprint of a certificate.
fn looks_like_serial_or_fingerprint(text: &str) -> bool {
    let digits = text.strip_prefix("serial=").or(text.strip_prefix("0x")).unwrap_or(text);
    digits.bytes().all(|byte| byte.is_ascii_hexdigit() || byte == b':')
}

pub async fn access(options: &Options) -> Result<(), Failure> {
    match &options.action {
        Action::Issue { connection, issue } => issue.run(connection).await?,
        Action::Show { connection, json } => show_own_access(connection, *json).await?,
        // With `--nothing`, `grants` is empty.
        Action::Restrict { connection, name, grants, nothing: _ } => {
            let operator = connection.for_administration().connect()?;
            grants.warn_of_mistakes();
            operator.restrict(*name, grants.all_grants()).await?;
            fetch_and_print_access(&operator, name).await?;
            operator.close();
        }
        Action::Grant { connection, edit: GrantEdit { name, grants } } => {
            let operator = connection.for_administration().connect()?;
            grants.warn_of_mistakes();
            operator.grant(*name, grants.all_grants()).await?;
            fetch_and_print_access(&operator, name).await?;
            operator.close();
        }
        Action::Withdraw { connection, edit: GrantEdit { name, grants } } => {
            let operator = connection.for_administration().connect()?;
            withdraw(&operator, name, grants).await?;
            operator.close();
        }
        Action::Unrestrict { connection, name } => {
            let operator = connection.for_administration().connect()?;
            operator.unrestrict(*name).await?;
            fetch_and_print_access(&operator, name).await?;
            operator.close();
        }
        Action::Revoke { connection, target } => {
            let operator = connection.for_administration().connect()?;
            let revocation = target.to_revocation()?;
            operator.revoke(revocation).await?;
            println!("revoked {revocation}");
            warn_if_unseen(&operator, revocation).await;
            operator.close();
        }
        Action::Reinstate { connection, target } => {
            let operator = connection.for_administration().connect()?;
            let revocation = target.to_revocation()?;
            let was_revoked = operator.policy().await?.revocations().any(|existing| *existing == revocation);
            operator.reinstate(revocation).await?;
            println!("{revocation} is not revoked");
            if !was_revoked {
                eprintln!("note: it was not revoked before, either; `access list` shows the revocations");
            }
            operator.close();
        }
        Action::List { connection, json } => {
            let operator = connection.for_administration().connect()?;
            print_policy(&operator.policy().await?, *json)?;
            operator.close();
        }
    }
    Ok(())
}

/// Returns the name `client`, whose grants apply to every client that has none of its own.
fn default_client_name() -> Principal {
    Principal::from(Caller::Client)
}

async fn show_own_access(connection: &ConnectionOptions, json: bool) -> Result<(), Failure> {
    let Sender { principal, certificate, .. } = connection.read_cluster_config()?.credentials.sender();
    let client = connection.connect()?;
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

/// Checks that a client has the grants that are to be withdrawn, because a misspelled grant would leave the real one in place.
fn check_has_grants(policy: &Policy, name: &Principal, grants: &GrantOptions) -> Result<(), Failure> {
    // Only clients have grants.
    if name.role() != Caller::Client {
        return Ok(());
    }
    let listed_grants_of = |name: Principal| {
        policy.clients().find(|(listed_name, _)| **listed_name == name).map(|(_, grants)| grants)
    };
    let Some(current_grants) = listed_grants_of(*name).or_else(|| listed_grants_of(default_client_name()))
    else {
        // The client is unrestricted.
        return Ok(());
    };
    // An argument such as `all:PREFIX` stands for several grants, and counts as missing only if the client has none of them.
    for argument_grants in grants.grants_per_argument() {
        let has_any = argument_grants.iter().any(|grant| current_grants.contains(grant));
        if !has_any {
            let missing_text = describe_grants(Some(argument_grants));
            let current_text = describe_grants(Some(current_grants));
            return Err(Failure(format!(
                "{name} has no grant {missing_text}, so nothing was changed; it has {current_text}"
            )));
        }
    }
    Ok(())
}

/// Removes grants, and prints a note for each one whose access the remaining grants still allow.
async fn withdraw(operator: &Client, name: &Principal, grants: &GrantOptions) -> Result<(), Failure> {
    check_has_grants(&operator.policy().await?, name, grants)?;
    operator.withdraw(*name, grants.all_grants()).await?;
    let policy = fetch_and_print_access(operator, name).await?;
    let is_still_allowed = |grant: &Grant| {
        // A client without a list of grants is unrestricted.
        let Some(remaining_grants) = policy.grants_of(name) else { return true };
        // Checks the access to the key, lock or topic whose name is exactly the withdrawn prefix.
        let permissions = Permissions::new(name, remaining_grants);
        permissions.require_name(grant.access, grant.resource, &grant.prefix).is_ok()
    };
    for grant in grants.all_grants().into_iter().filter(is_still_allowed) {
        let operation = if grant.resource == Resource::Produce {
            "produce to topic".to_owned()
        } else {
            format!("{} {}", grant.access, grant.resource)
        };
        eprintln!("note: another grant still lets {name} {operation} {:?}", grant.prefix);
    }
    Ok(())
}

/// Fetches the policy, prints the access that it gives to `name`, and returns the policy.
async fn fetch_and_print_access(operator: &Client, name: &Principal) -> Result<Policy, Failure> {
    let policy = operator.policy().await?;
    println!("{name}: {}", describe_grants(policy.grants_of(name)));
    // Without a certificate, this finds only a revocation of the name.
    let certificate = None;
    if let Err(denial) = policy.check_revocations(&Sender::new(*name, certificate)) {
        eprintln!("note: {denial}");
    }
    warn_if_unseen(operator, Revocation::Name(*name)).await;
    Ok(policy)
}

/// Warns if no running node has seen a name or certificate. A misspelling would leave the intended holder's access intact.
///
/// `subject` need not be revoked: [`Revocation`] is only the library's type for a name or a certificate.
async fn warn_if_unseen(operator: &Client, subject: Revocation) {
    // The built-in names `client` and `operator` cannot be misspelled.
    if let Revocation::Name(name) = subject
        && (name == default_client_name() || name == Principal::from(Caller::Operator))
    {
        return;
    }
    let advice = if matches!(subject, Revocation::Certificate(_)) {
        "check that this is the ID that `access issue` printed, and not a serial number"
    } else {
        "check its spelling"
    };
    match operator.has_seen(subject).await {
        Ok(true) => {}
        Ok(false) => {
            eprintln!("note: the running nodes have never seen {subject} since they started; {advice}")
        }
        Err(error) => eprintln!("note: cannot tell whether {subject} is in use: {error}"),
    }
}

fn print_policy(policy: &Policy, json: bool) -> Result<(), Failure> {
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
    let default_grants = policy.grants_of(&default_client_name());
    println!("all other clients: {}", describe_grants(default_grants));
    for revocation in policy.revocations() {
        println!("revoked: {revocation}");
    }
    Ok(())
}
