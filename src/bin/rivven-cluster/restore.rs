//! `restore`: makes a node, or only its data directory, from a backup.

use std::io::{BufReader, Read};
use std::net::SocketAddr;
use std::path::{Path, PathBuf};

use rivven_cluster::access::{CertificateId, Revocation};
use rivven_cluster::config::{NodeFile, NodeFolder, OfflineError, RestoreOptions};
use rivven_cluster::driver::backup::{Backup, BackupError, check_vacant};
use rivven_cluster::driver::{StorageError, SystemFolder};
use rivven_cluster::id::PeerName;
use rivven_cluster::node::{Caller, ForcedRecovery};
use rivven_cluster::quic::{Authority, system_entropy};

use crate::confirm::confirm_by_name;
use crate::offline::open_backup_input;
use crate::output::Failure;
use crate::recover::{NEXT_STEPS, print_recovery_plan, warn_of_split_brain};
use crate::{file, join, values};

/// Restore a backup as a new single-voter cluster.
///
/// In an empty directory or one that `init` has just created, this sets up the whole node: its configuration file, its certificates
/// and its data. With the file of a manually configured node, it restores only the data.
///
/// The node becomes the only voter, and supersedes the cluster of the backup. So the command refuses while a member of the backup
/// answers, unless --independent is given with an address that no member has. It shows what may be lost, and asks for confirmation.
///
/// After a restore has failed, a node without data does not start, because it would bootstrap an empty cluster. Repeat the restore,
/// or use --abandon. A data directory that has data is never changed.
#[derive(clap::Args)]
pub struct Options {
    /// Configuration file of the node [default: $RIVVEN_CONFIG, or rivven/node.yaml].
    ///
    /// Its data directory must be empty or absent; a mount point or symlink works.
    #[arg(long, value_name = "FILE", default_value = file::default_path(), hide_default_value = true)]
    config: PathBuf,
    /// Directory for the node's configuration file, certificates and data [default: that of --config].
    #[arg(long, value_name = "DIR", conflicts_with = "config", value_parser = values::new_path())]
    folder: Option<PathBuf>,
    /// File written by `backup`. `-` is standard input, and needs --yes.
    #[arg(long, value_name = "FILE", requires_if("-", "yes"), required_unless_present = "abandon")]
    from: Option<PathBuf>,
    /// Directory with the cluster's ca.pem and ca.key [default: `authority` next to the configuration file].
    #[arg(long, value_name = "DIR")]
    authority: Option<PathBuf>,
    /// Address at which other hosts reach this node [default: that of the configuration file, or else of the backup].
    #[arg(long, value_parser = join::parse_reachable_address)]
    address: Option<PeerName>,
    /// Serve metrics, /health and /ready at this IP address and port.
    #[arg(long, value_name = "ADDRESS")]
    metrics: Option<SocketAddr>,
    /// Create a cluster with another ID, which can run beside that of the backup, as for a drill.
    #[arg(long)]
    independent: bool,
    /// Accept the loss of writes made after the backup, and split brain if other members still run.
    #[arg(long, required_unless_present = "abandon")]
    r#unsafe: bool,
    /// Do not ask for confirmation.
    #[arg(long)]
    yes: bool,
    /// Discard a restore that has failed or was interrupted, so that the node can start without data.
    #[arg(long, conflicts_with_all = ["from", "authority", "address", "metrics", "independent"])]
    abandon: bool,
}

/// Printed before the confirmation if the cluster of the backup had other members.
const PREFER_RECOVER_ADVICE: &str =
    "Restore a backup only if all nodes are lost. If one survives, run `recover` on it instead.";

pub fn restore(options: &Options) -> Result<(), Failure> {
    let config_path = match &options.folder {
        Some(folder) => folder.join("node.yaml"),
        None => options.config.clone(),
    };
    // `--from` may be omitted only with `--abandon`.
    let Some(backup_path) = &options.from else { return abandon(&config_path) };
    let existing_config = if config_path.exists() { Some(NodeFile::read(&config_path)?) } else { None };
    // Without --yes, the operator can still decline, which must leave the directory unchanged. It is then marked only if
    // the restore fails.
    if options.yes {
        mark_unfinished(options, &config_path, existing_config.as_ref());
    }
    match confirm_and_restore(options, backup_path, &config_path, existing_config.as_ref()) {
        Ok(Outcome::Restored) => Ok(()),
        Ok(Outcome::Declined) => Err(Failure("nothing was changed".to_owned())),
        Err(Failure(reason)) => {
            let Some(data_dir) = mark_unfinished(options, &config_path, existing_config.as_ref()) else {
                return Err(Failure(reason));
            };
            let unfinished_note = StorageError::Unfinished { place: data_dir.display().to_string() };
            Err(Failure(format!("{reason}\n{unfinished_note}")))
        }
    }
}

/// Marks the restore as unfinished, so that the node cannot start without data. Returns the marked data directory, if any.
///
/// Errors are ignored: the restore either reports the same error, or fails with a more useful one.
fn mark_unfinished(
    options: &Options,
    config_path: &Path,
    existing_config: Option<&NodeFile>,
) -> Option<PathBuf> {
    if let Some(node_file) = existing_config {
        let is_marked = node_file.begin_restore().ok()?;
        return is_marked.then(|| node_file.runnable.data_dir.clone());
    }
    // Without a CA, the operator has to run `init` next, which a marker would prevent.
    let has_authority = options.authority.is_some() || config_path.with_file_name("authority").exists();
    if !has_standard_name(config_path) || !has_authority {
        return None;
    }
    let node_folder = open_node_folder(config_path).ok()?;
    let is_marked = node_folder.begin_restore().ok()?;
    is_marked.then(|| config_path.with_file_name("data"))
}

fn abandon(config_path: &Path) -> Result<(), Failure> {
    // A restore that sets up the whole node can fail before it has written the configuration file.
    let has_only_data_dir = has_standard_name(config_path)
        && !config_path.exists()
        && config_path.with_file_name("data").exists();
    let (was_unfinished, data_dir) = if has_only_data_dir {
        (open_node_folder(config_path)?.abandon_restore()?, config_path.with_file_name("data"))
    } else {
        let node_file = file::read_node_file(config_path)?;
        (node_file.abandon_restore()?, node_file.runnable.data_dir)
    };
    let data_dir = data_dir.display();
    if was_unfinished {
        println!(
            "the restore is abandoned, and {data_dir} has no data. A node that starts there can bootstrap an empty cluster if it \
             is fresh from `init`, was set up by hand, or runs with --found"
        );
    } else {
        println!("{data_dir} contains no unfinished restore; nothing was changed");
    }
    Ok(())
}

/// Returns whether the file has the name that [`NodeFolder`] uses. Only then can a whole node be set up next to it.
fn has_standard_name(config_path: &Path) -> bool {
    config_path.ends_with("node.yaml")
}

/// Opens the directory that contains the configuration file.
fn open_node_folder(config_path: &Path) -> Result<NodeFolder, Failure> {
    Ok(NodeFolder::open(config_path.parent().unwrap_or(config_path))?)
}

enum Outcome {
    Restored,
    Declined,
}

fn confirm_and_restore(
    options: &Options,
    backup_path: &Path,
    config_path: &Path,
    existing_config: Option<&NodeFile>,
) -> Result<Outcome, Failure> {
    let to_input_failure =
        |error: &dyn std::fmt::Display| Failure(format!("{}: {error}", backup_path.display()));
    // `Some` if only the data is restored, and the configuration file is kept. `None` if the whole node is set up.
    let kept_config = if options.sets_up_whole_node() { None } else { existing_config };
    let open_backup = || -> Result<_, Failure> {
        let input = BufReader::new(open_backup_input(backup_path).map_err(|error| to_input_failure(&error))?);
        let backup = Backup::read(input).map_err(|error| to_input_failure(&error))?;
        // This binary has no database, so this rejects the backup of a state machine that needs one.
        backup.check_database()?;
        let backup = if options.independent { backup.independent(system_entropy()?) } else { backup };
        match kept_config {
            // The backup takes on the cluster name and node ID of the configuration file.
            Some(node_file) => node_file.adopt_backup(backup).map_err(|error| to_input_failure(&error)),
            None => Ok(backup),
        }
    };
    let backup = open_backup()?;
    let owner = backup.owner().clone(); // The cluster name and the node ID.
    check_preconditions(options, config_path, existing_config, &backup)?;
    let print_plan = |recovery: &ForcedRecovery| -> Result<(), Failure> {
        print_recovery_plan(&owner, recovery)?;
        if !options.independent {
            warn_of_split_brain(&owner, recovery, PREFER_RECOVER_ADVICE);
        }
        Ok(())
    };
    // `survivor` plans the recovery from the beginning of the backup. `preview` reads all of it, and also lists missing records.
    let preliminary_recovery = backup.survivor()?;
    let can_read_twice = backup_path.is_file() && backup_path != Path::new("-");
    if can_read_twice {
        let (recovery, gaps) = open_backup()?.preview().map_err(|error| to_input_failure(&error))?;
        print_plan(&recovery)?;
        for gap in &gaps {
            println!("LOST: {gap}");
        }
    } else {
        print_plan(&preliminary_recovery)?;
        println!("A stream can be read only once, so the records that it lacks are reported at its end.");
    }
    if !options.yes && !confirm_by_name("cluster", owner.cluster.as_str())? {
        return Ok(Outcome::Declined);
    }
    let restore_result = match kept_config {
        Some(node_file) => node_file.restore_backup(backup),
        None => open_node_folder(config_path)?.restore(backup, &options.to_restore_options()),
    };
    let backup_summary = restore_result.map_err(|error| {
        let is_input_error =
            matches!(error, OfflineError::Backup(BackupError::Damaged(_) | BackupError::Io(_)));
        if is_input_error { to_input_failure(&error) } else { error.into() }
    })?;
    println!(
        "node {} is restored up to index {}, as the only voter. {NEXT_STEPS}",
        owner.node, backup_summary.last
    );
    if kept_config.is_some() {
        warn_of_missing_operator_certificate(config_path);
    } else {
        print_new_node(config_path)?;
        warn_of_missing_root_ca(config_path);
    }
    warn_of_revoked_operator(config_path, &preliminary_recovery);
    Ok(Outcome::Restored)
}

fn print_new_node(config_path: &Path) -> Result<(), Failure> {
    let address = NodeFile::read(config_path)?.runnable.advertise_address;
    println!(
        "Its file is {}, and its address {address}. `token create` lets other hosts join it.",
        config_path.display()
    );
    Ok(())
}

fn warn_of_missing_operator_certificate(config_path: &Path) {
    if !file::operator_key_stem(config_path).with_extension("pem").exists() {
        println!(
            "Only its data was restored. `token create` needs an operator certificate (--operator), and the CA key. To set \
             up the whole node, empty the data directory and repeat this with --authority."
        );
    }
}

/// Warns if the restored access policy revokes the default operator. `operator.pem` is normally that operator's certificate.
fn warn_of_revoked_operator(config_path: &Path, recovery: &ForcedRecovery) {
    let Some(policy) = recovery.policy() else { return };
    let operator_revocation = Revocation::Name(Caller::Operator.into());
    if !policy.revocations().any(|revocation| *revocation == operator_revocation) {
        return;
    }
    match CertificateId::read(&file::operator_key_stem(config_path).with_extension("pem")) {
        Ok((_certificate_id, principal)) if principal.name().is_some() => {
            println!("The name `operator` is revoked, so operator.pem is for {principal}.")
        }
        Ok(_) | Err(_) => println!(
            "The name `operator` is revoked, so operator.pem does not work. Use the file of a named operator with --operator, or \
             create one with `access issue`."
        ),
    }
}

/// Warns if the restored node trusts nothing but an intermediate CA.
fn warn_of_missing_root_ca(config_path: &Path) {
    let authority_dir = config_path.with_file_name("authority");
    let trusted_ca_path = config_path.with_file_name("ca.pem");
    let trusts_only_own_ca =
        std::fs::read(&trusted_ca_path).ok() == std::fs::read(authority_dir.join("ca.pem")).ok();
    if trusts_only_own_ca && Authority::read(&authority_dir).is_ok_and(|authority| !authority.has_root()) {
        eprintln!(
            "note: the node trusts only an intermediate CA; if other CAs have issued certificates for this cluster, append \
             their root to {}",
            trusted_ca_path.display()
        );
    }
}

/// Checks what can be checked before the confirmation.
fn check_preconditions(
    options: &Options,
    config_path: &Path,
    existing_config: Option<&NodeFile>,
    backup: &Backup<impl Read>,
) -> Result<(), Failure> {
    let writes_config = existing_config.is_none() || options.sets_up_whole_node();
    if writes_config && !has_standard_name(config_path) {
        let advice = "to set up a whole node, name its directory with --folder; to restore only the data, name the node's \
                      existing file with --config, and omit --authority, --address and --metrics";
        return Err(Failure(format!("{}: {advice}", config_path.display())));
    }
    let can_use_backup_address = !options.independent && backup.address().is_some();
    if existing_config.is_none() && options.address.is_none() && !can_use_backup_address {
        return Err(Failure("the restored node needs an address: pass --address".to_owned()));
    }
    if let Some(node_file) = existing_config
        && node_file.runnable.data_dir.exists()
    {
        // Opens the directory read-only, and fails if it has data.
        check_vacant(&SystemFolder::look(&node_file.runnable.data_dir)?)?;
    }
    Ok(())
}

impl Options {
    /// Returns whether an option asks for more than an existing configuration file provides.
    fn sets_up_whole_node(&self) -> bool {
        self.authority.is_some() || self.address.is_some() || self.metrics.is_some()
    }

    fn to_restore_options(&self) -> RestoreOptions {
        let mut restore_options = RestoreOptions::default();
        restore_options.authority = self.authority.clone();
        restore_options.address = self.address.clone();
        restore_options.node.metrics_address = self.metrics;
        restore_options
    }
}
