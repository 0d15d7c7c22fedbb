//! `backup`: backs up a running cluster over the network, or a stopped node from its data directory.

use std::io::{self, BufWriter, IsTerminal as _};
use std::path::{Path, PathBuf};
use std::time::Duration;

use rivven_cluster::config::{ClientFile, NodeFile};
use rivven_cluster::driver::backup::{BackupError, BackupFile, OnGap, Report, back_up_with};
use rivven_cluster::driver::{StorageError, SystemFolder};
use rivven_cluster::id::PeerName;
use rivven_cluster::quic::{Client, ClientConfig, CredentialFiles, Environment, OnlineBackupError};

use crate::offline::{DataDirOptions, open};
use crate::output::Failure;
use crate::{file, values};

/// Back up a running cluster, or a stopped node, to one file.
///
/// If the node of the configuration file is running or has no data on this host, or with --addresses or --operator, the backup is
/// taken over the network. It then has all partitions, and every write that was acknowledged before it began. This needs an operator
/// certificate.
///
/// The backup of a stopped node has the cluster state up to the end of that node's log, and only that node's partition replicas.
/// The data directory is not changed.
#[derive(clap::Args)]
pub struct Options {
    #[command(flatten)]
    place: DataDirOptions,
    /// File to create; it must not exist. `-` is standard output.
    #[arg(long, value_name = "FILE", value_parser = |text: &str| Ok::<_, String>(PathBuf::from(text)))]
    out: PathBuf,
    /// Addresses of running members, as host:port [default: those in the configuration file, and those remembered].
    #[arg(long, value_name = "MEMBERS", value_delimiter = ',', conflicts_with = "data_dir")]
    addresses: Vec<PeerName>,
    /// Operator certificate and key, as a path without extension [default: `operator` next to the configuration file].
    ///
    /// With --addresses and a `ca.pem` next to the certificate, no configuration file is needed.
    #[arg(long, value_name = "PATH", conflicts_with = "data_dir")]
    operator: Option<PathBuf>,
    /// Leave out records that are damaged or unavailable, and list them, instead of failing.
    #[arg(long)]
    accept_gaps: bool,
    /// Time for which the cluster or a partition may be unavailable.
    #[arg(long, default_value = "30s", value_parser = values::duration, value_name = "TIME")]
    timeout: Duration,
}

pub async fn backup(options: &Options) -> Result<(), Failure> {
    let out = Some(options.out.as_path()).filter(|path| *path != Path::new("-"));
    if out.is_none() && io::stdout().is_terminal() {
        return Err(Failure(
            "standard output is a terminal: redirect it, and run `kubectl exec` without -t".to_owned(),
        ));
    }
    let on_gap = if options.accept_gaps { OnGap::Continue } else { OnGap::Fail };
    let is_online = options.is_online()?;
    let report =
        if is_online { options.of_cluster(out, on_gap).await? } else { options.of_node(out, on_gap)? };
    let Report { contents, gaps, deleted_topics, .. } = report;
    gaps.iter().for_each(|gap| eprintln!("MISSING: {gap}"));
    deleted_topics
        .iter()
        .for_each(|topic| eprintln!("topic {topic:?} was deleted during the backup, and is not in it"));
    let (owner, last, count, bytes) =
        (contents.owner, contents.last, contents.partitions, contents.record_bytes);
    let (node, cluster) = (owner.node, owner.cluster);
    let summary = if is_online {
        format!(
            "saved cluster {cluster} from node {node}, up to index {last}; {count} partitions with {bytes} bytes of records"
        )
    } else {
        format!(
            "saved node {node} of cluster {cluster}, up to index {last}; {count} replicas with {bytes} bytes of records"
        )
    };
    if out.is_some() {
        println!("{summary}")
    } else {
        eprintln!("{summary}")
    }
    Ok(())
}

impl Options {
    fn is_online(&self) -> Result<bool, Failure> {
        if !self.addresses.is_empty() || self.operator.is_some() {
            return Ok(true);
        }
        let Some(config) = self.place.config() else { return Ok(false) };
        if ClientFile::is_at(config) {
            return Ok(true);
        }
        let data_dir = NodeFile::read(config)?.runnable.data_dir;
        Ok(!data_dir.exists() || matches!(SystemFolder::look(&data_dir), Err(StorageError::InUse { .. })))
    }

    async fn of_cluster(&self, out: Option<&Path>, on_gap: OnGap) -> Result<Report, Failure> {
        let client = self.client()?;
        let report = match out {
            Some(path) => client.back_up_to_file(path, on_gap).await,
            None => client.back_up(&mut tokio::io::stdout(), on_gap).await,
        };
        client.close();
        report.map_err(|error| {
            if let OnlineBackupError::Backup(error) = error { self.explain(error) } else { error.into() }
        })
    }

    fn client(&self) -> Result<Client, Failure> {
        let config = self.place.config().unwrap_or(Path::new(file::DEFAULT));
        let holder = self.operator.clone().unwrap_or_else(|| config.with_file_name("operator"));
        if let Some(path) =
            [self.operator.as_deref(), Some(config)].into_iter().flatten().find(|it| ClientFile::is_at(it))
        {
            let ClientFile { addresses, credentials, .. } = ClientFile::read(path)?;
            let addresses = if self.addresses.is_empty() { addresses } else { self.addresses.clone() };
            return Ok(Client::open(
                &Environment::for_client()?,
                &credentials,
                ClientConfig { addresses, timeout: self.timeout },
            )?);
        }
        let (certificate, key) = (holder.with_added_extension("pem"), holder.with_added_extension("key"));
        if !certificate.exists() {
            return Err(Failure(format!(
                "{} does not exist: the backup of a running cluster needs an operator certificate; pass it with --operator, or \
                 stop the node to back up its data directory",
                certificate.display()
            )));
        }
        let (files, mut addresses) = if self.addresses.is_empty() || config.exists() {
            let node = NodeFile::read(config)?;
            (file::files_of(&holder, &node.runnable.tls), node.addresses())
        } else {
            (CredentialFiles { authority: holder.with_file_name("ca.pem"), certificate, key }, Vec::new())
        };
        if !self.addresses.is_empty() {
            addresses.clone_from(&self.addresses);
        }
        Ok(Client::open(
            &Environment::for_client()?,
            &files.read()?,
            ClientConfig { addresses, timeout: self.timeout },
        )?)
    }

    fn of_node(&self, out: Option<&Path>, on_gap: OnGap) -> Result<Report, Failure> {
        let (path, owner) = self.place.find()?;
        let mut storage = open(&path, &owner)?;
        let written = match out {
            Some(path) => BackupFile::create(path).and_then(|mut file| {
                let report = back_up_with(&mut storage, None, &owner, on_gap, &mut file)?;
                Ok(file.finish().map(|()| report)?)
            }),
            None => back_up_with(&mut storage, None, &owner, on_gap, &mut BufWriter::new(io::stdout())),
        };
        written.map_err(|error| self.explain(error))
    }

    fn explain(&self, error: BackupError) -> Failure {
        let is_of_file = matches!(error, BackupError::Io(_));
        if is_of_file { Failure(format!("{}: {error}", self.out.display())) } else { error.into() }
    }
}
