//! `backup`: backs up a running cluster over the network, or a stopped node from its data directory.

use std::io::{self, BufWriter, IsTerminal as _};
use std::path::{Path, PathBuf};
use std::pin::Pin;
use std::task::{Context, Poll};
use std::time::Duration;

use rivven_cluster::config::{ClientFile, NodeFile, RENEWAL_INTERVAL};
use rivven_cluster::driver::backup::{BackupError, BackupFile, Contents, OnGap, Report, back_up_with};
use rivven_cluster::driver::{StorageError, SystemFolder};
use rivven_cluster::id::PeerName;
use rivven_cluster::partition::metadata::Metadata;
use rivven_cluster::quic::{Client, ClientConfig, CredentialFiles, Environment, OnlineBackupError};
use tokio::io::AsyncWrite;
use tokio::time::{sleep, timeout};

use crate::offline::{DataDirOptions, open_store};
use crate::output::Failure;
use crate::plural::counted;
use crate::recover::format_partitions;
use crate::waiting::{NOTICE_DELAY, spawn_no_quorum_notice};
use crate::{file, values};

/// Maximum time to wait for a quorum before falling back to the data directory of a stopped node. It covers the election
/// after that node's crash.
const QUORUM_TIMEOUT: Duration = Duration::from_secs(5);

/// Back up a running cluster, or a stopped node, to one file.
///
/// With a quorum, the backup is taken over the network. It then has all partitions, and every write that was acknowledged
/// before it began. The command uses `operator.pem` next to the configuration file, or else the node's certificate.
///
/// If the node of the configuration file is stopped, and no quorum accepts that certificate within 5 s, its data directory is
/// saved instead, with a warning and exit code 0. Without an operator certificate, so it is if the cluster lacks records. That
/// backup has the cluster state up to the end of the node's log, and only the node's partition replicas.
///
/// With --addresses or --operator, the command uses only the network. With --data-dir, it uses only that directory.
#[derive(clap::Args)]
pub struct Options {
    #[command(flatten)]
    data_dir: DataDirOptions,
    /// File to create; it must not exist. `-` is standard output.
    // Unlike clap's parser for paths, this one accepts an empty value, and leaves its error to the backup.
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
    // Throughout this file, an `out_path` of `None` means standard output.
    let out_path = if options.out == Path::new("-") { None } else { Some(options.out.as_path()) };
    if out_path.is_none() && io::stdout().is_terminal() {
        return Err(Failure(
            "standard output is a terminal: redirect it, and run `kubectl exec` without -t".to_owned(),
        ));
    }
    let (source, report) = options.take_backup(out_path).await?;
    for gap in &report.gaps {
        eprintln!("MISSING: {gap}");
    }
    for topic in &report.deleted_topics {
        eprintln!("topic {topic:?} was deleted during the backup, and is not in it");
    }
    let Contents { owner, last: last_index, partitions: partition_count, record_bytes } = &report.contents;
    let node = owner.node;
    let cluster = &owner.cluster;
    let summary = match source {
        Source::Cluster => format!(
            "saved cluster {cluster} from node {node}, up to index {last_index}; {} with {record_bytes} bytes of records",
            counted(partition_count, "partition")
        ),
        Source::StoppedNode => {
            warn_of_missing_writes(&report);
            format!(
                "saved node {node} of cluster {cluster}, up to index {last_index}; {} with {record_bytes} bytes of records",
                counted(partition_count, "replica")
            )
        }
    };
    // The summary must not end up in a backup on standard output.
    if out_path.is_some() {
        println!("{summary}")
    } else {
        eprintln!("{summary}")
    }
    Ok(())
}

fn warn_of_missing_writes(report: &Report) {
    let node = report.contents.owner.node;
    let last_index = report.contents.last;
    eprintln!(
        "warning: this backup has only the data of the stopped node {node}. It lacks any command that the cluster has acknowledged \
         after index {last_index}, and any record that the node's replicas have not received"
    );
    if !report.partitions_elsewhere.is_empty() {
        let partitions = format_partitions(&report.partitions_elsewhere);
        eprintln!("warning: it lacks all records of {partitions}, of which node {node} has no replica");
    }
}

/// Where a backup was taken from.
enum Source {
    Cluster,
    StoppedNode,
}

/// The reason why a backup over the network has failed.
enum OnlineFailure {
    /// The cluster is unreachable, rejects the certificate, or lacks records that the stopped node has. Nothing was written.
    Unavailable(Failure),
    /// Some records cannot be read.
    Incomplete(Failure),
    /// The backup has failed for another reason.
    Other(Failure),
}

impl From<OnlineFailure> for Failure {
    fn from(failure: OnlineFailure) -> Failure {
        let (OnlineFailure::Unavailable(failure)
        | OnlineFailure::Incomplete(failure)
        | OnlineFailure::Other(failure)) = failure;
        failure
    }
}

impl Options {
    /// Backs up the cluster over the network, or falls back to the data directory of a stopped node.
    async fn take_backup(&self, out_path: Option<&Path>) -> Result<(Source, Report), Failure> {
        let Some(config_path) = self.data_dir.config_path() else {
            // `--data-dir` was given.
            return Ok((Source::StoppedNode, self.back_up_stopped_node(out_path)?));
        };
        if let Some(node_file) = self.fallback_node_file(config_path)? {
            match self.back_up_through_other_members(&node_file, out_path).await {
                Ok(report) => return Ok((Source::Cluster, report)),
                Err(OnlineFailure::Other(failure)) => return Err(failure),
                // An incomplete backup does not fall back if it went to standard output, which cannot be rewound. Nor does it with
                // an operator certificate: the operator then decides whether to save the stopped node.
                Err(OnlineFailure::Incomplete(failure))
                    if out_path.is_none() || !self.uses_node_certificate(config_path) =>
                {
                    return Err(Failure(format!("{failure}\n{}", stopped_node_advice(&node_file)?)));
                }
                Err(OnlineFailure::Unavailable(reason) | OnlineFailure::Incomplete(reason))
                    if is_stopped(&node_file) =>
                {
                    eprintln!("warning: cannot back up the cluster over the network: {reason}");
                    return Ok((Source::StoppedNode, self.back_up_stopped_node(out_path)?));
                }
                // The node has started meanwhile, so try the network again, this time including that node.
                Err(OnlineFailure::Unavailable(_) | OnlineFailure::Incomplete(_)) => {}
            }
        }
        let client = self.open_client(&self.addresses)?;
        Ok((Source::Cluster, self.back_up_cluster(&client, out_path).await?))
    }

    /// Returns the configuration of this host's node, if the node is stopped and the options allow a fallback to it.
    fn fallback_node_file(&self, config_path: &Path) -> Result<Option<NodeFile>, Failure> {
        let is_network_only = !self.addresses.is_empty() || self.operator.is_some();
        // A client file, from `access issue`, has a certificate and addresses, but describes no node.
        if is_network_only || ClientFile::is_at(config_path) {
            return Ok(None);
        }
        let node_file = file::read_node_file(config_path)?;
        Ok(is_stopped(&node_file).then_some(node_file))
    }

    /// Backs up the cluster of a stopped node, if its other members have a quorum.
    async fn back_up_through_other_members(
        &self,
        node_file: &NodeFile,
        out_path: Option<&Path>,
    ) -> Result<Report, OnlineFailure> {
        let unavailable = |reason: String| OnlineFailure::Unavailable(Failure(reason));
        let own_address = &node_file.runnable.advertise_address;
        let mut other_addresses = node_file.addresses();
        other_addresses.retain(|address| address != own_address);
        if other_addresses.is_empty() {
            return Err(unavailable("the node is stopped, and knows no other member".to_owned()));
        }
        let client = self.open_client(&other_addresses).map_err(OnlineFailure::Unavailable)?;
        let time_limit = QUORUM_TIMEOUT.min(self.timeout);
        // Reading the metadata is linearizable, so it succeeds only if a leader has a quorum.
        let reason = match timeout(time_limit, client.metadata()).await {
            // On a host without an operator certificate, scripts expect the backup to contain the records of the host's node.
            Ok(Ok((_applied_index, metadata)))
                if self.uses_node_certificate(&node_file.path)
                    && holds_sole_complete_replica(node_file, &metadata) =>
            {
                "only the stopped node has all records of some partitions".to_owned()
            }
            Ok(Ok(_)) => return self.back_up_cluster(&client, out_path).await,
            Ok(Err(error)) => error.to_string(),
            Err(_elapsed) => format!("no quorum answers within {} s", time_limit.as_secs_f64()),
        };
        client.close();
        Err(unavailable(reason))
    }

    async fn back_up_cluster(
        &self,
        client: &Client,
        out_path: Option<&Path>,
    ) -> Result<Report, OnlineFailure> {
        let mut stdout = TrackedStdout { out: tokio::io::stdout(), has_written: false };
        tokio::spawn(report_leaderless_partitions(client.clone()));
        let backup_result = match out_path {
            Some(path) => client.back_up_to_file(path, self.on_gap()).await,
            None => client.back_up(&mut stdout, self.on_gap()).await,
        };
        client.close();
        match backup_result {
            Ok(report) => Ok(report),
            Err(OnlineBackupError::Client(error)) if !stdout.has_written => {
                Err(OnlineFailure::Unavailable(error.into()))
            }
            Err(OnlineBackupError::Backup(gap @ BackupError::Gap(_))) => {
                Err(OnlineFailure::Incomplete(gap.into()))
            }
            Err(OnlineBackupError::Backup(error)) => Err(OnlineFailure::Other(self.failure_with_path(error))),
            Err(error) => Err(OnlineFailure::Other(error.into())),
        }
    }

    fn on_gap(&self) -> OnGap {
        if self.accept_gaps { OnGap::Continue } else { OnGap::Fail }
    }

    /// Returns whether the host has no operator certificate, as after `join`. The node's certificate is then used instead.
    fn uses_node_certificate(&self, config_path: &Path) -> bool {
        self.operator.is_none()
            && config_path.exists()
            && !file::operator_key_stem(config_path).with_added_extension("pem").exists()
    }

    /// Opens a client. It dials `addresses_override`, or the configured addresses if that is empty.
    ///
    /// The certificate comes from the first of these that exists: a client file, the operator's key pair, and the
    /// node's key pair.
    fn open_client(&self, addresses_override: &[PeerName]) -> Result<Client, Failure> {
        let config_path = self.data_dir.config_path().unwrap_or(Path::new(file::default_path()));
        // The path of the operator's certificate and key, without `.pem` and `.key`.
        let key_stem = self.operator.clone().unwrap_or_else(|| file::operator_key_stem(config_path));
        let client_file_path = match self.operator.as_deref() {
            Some(path) if ClientFile::is_at(path) => Some(path),
            _ if ClientFile::is_at(config_path) => Some(config_path),
            _ => None,
        };
        if let Some(path) = client_file_path {
            let ClientFile { addresses, lineage, .. } = file::read_client_file(path)?;
            let addresses =
                if addresses_override.is_empty() { addresses } else { addresses_override.to_vec() };
            let client = self.open_client_with(CredentialFiles::single(path), addresses)?;
            // The lineage identifies the cluster and its generation. The client refuses nodes of any other.
            if let Some(lineage) = lineage {
                client.expect_lineage(lineage);
            }
            return Ok(client);
        }
        let certificate_path = key_stem.with_added_extension("pem");
        let key_path = key_stem.with_added_extension("key");
        let uses_node_certificate = self.uses_node_certificate(config_path);
        if !certificate_path.exists() && !uses_node_certificate {
            return Err(Failure(format!(
                "{} does not exist: the backup of a running cluster needs an operator certificate; pass it with --operator",
                certificate_path.display()
            )));
        }
        // With explicit addresses, a `ca.pem` next to the certificate replaces the configuration file.
        if !addresses_override.is_empty() && !config_path.exists() {
            let files = CredentialFiles {
                authority: key_stem.with_file_name("ca.pem"),
                certificate: certificate_path,
                key: key_path,
            };
            return self.open_client_with(files, addresses_override.to_vec());
        }
        let node_file = file::read_node_file(config_path)?;
        let tls = &node_file.runnable.tls;
        let files = if uses_node_certificate { tls.files() } else { file::credential_files(&key_stem, tls) };
        let addresses =
            if addresses_override.is_empty() { node_file.addresses() } else { addresses_override.to_vec() };
        let client = self.open_client_with(files, addresses)?;
        // Makes the client refuse other lineages, and dial the node of this host where it listens.
        node_file.direct(&client);
        Ok(client)
    }

    fn open_client_with(&self, files: CredentialFiles, addresses: Vec<PeerName>) -> Result<Client, Failure> {
        let credentials = files.read()?;
        let config = ClientConfig { addresses: addresses.clone(), timeout: self.timeout };
        let client = Client::open(&Environment::for_client()?, &credentials, config)?;
        spawn_no_quorum_notice(&client, &addresses, self.timeout);
        // Reloads the certificate if it is renewed during the backup.
        tokio::spawn(client.certificate_reloader().clone().follow(files, credentials, RENEWAL_INTERVAL));
        Ok(client)
    }

    fn back_up_stopped_node(&self, out_path: Option<&Path>) -> Result<Report, Failure> {
        let on_gap = self.on_gap();
        let (data_dir, owner) = self.data_dir.path_and_owner()?;
        let mut storage = open_store(&data_dir, &owner)?;
        // The state machine is needed only if it has its own database, which only the application's binary can read.
        let state_machine = None;
        let backup_result = match out_path {
            Some(path) => BackupFile::create(path).and_then(|mut file| {
                let report = back_up_with(&mut storage, state_machine, &owner, on_gap, &mut file)?;
                file.finish()?;
                Ok(report)
            }),
            None => {
                back_up_with(&mut storage, state_machine, &owner, on_gap, &mut BufWriter::new(io::stdout()))
            }
        };
        backup_result.map_err(|error| self.failure_with_path(error))
    }

    /// Converts an error, and adds the path of the output to an I/O error.
    fn failure_with_path(&self, error: BackupError) -> Failure {
        let is_io_error = matches!(error, BackupError::Io(_));
        if is_io_error { Failure(format!("{}: {error}", self.out.display())) } else { error.into() }
    }
}

/// After [`NOTICE_DELAY`], prints the partitions that delay the backup because they have no leader.
async fn report_leaderless_partitions(client: Client) {
    sleep(NOTICE_DELAY).await;
    let Ok((_applied_index, metadata)) = client.metadata().await else { return };
    let mut partitions = Vec::new();
    for id in metadata.leaderless() {
        if let Some(topic) = metadata.topic(id.topic) {
            partitions.push((topic.spec.name.clone(), id.number));
        }
    }
    if !partitions.is_empty() {
        eprintln!("waiting for a leader of {}", format_partitions(&partitions));
    }
}

/// Says how to save records that only a stopped node has.
fn stopped_node_advice(node_file: &NodeFile) -> Result<String, Failure> {
    let credentials = node_file.settings.credentials(&node_file.path, &node_file.runnable.tls.files())?;
    let id = node_file.settings.node_id;
    let cluster = &credentials.identity().cluster;
    let data_dir = node_file.runnable.data_dir.display();
    Ok(format!(
        "Node {id} is stopped. If it has the missing records, start it, or save it alone with `backup --data-dir {data_dir} \
         --cluster {cluster} --node {id} --out FILE`"
    ))
}

/// Returns whether the node has the only complete replica of some partition.
fn holds_sole_complete_replica(node_file: &NodeFile, metadata: &Metadata) -> bool {
    let is_remaining_node = |_node| true;
    let mut lost_partitions = metadata.partitions_lost_with(node_file.settings.node_id, is_remaining_node);
    lost_partitions.next().is_some()
}

/// Returns whether the data directory of a node exists, and no process uses it.
fn is_stopped(node_file: &NodeFile) -> bool {
    let data_dir = &node_file.runnable.data_dir;
    // `look` opens the directory read-only. The result is dropped at once, so the node can still start.
    data_dir.exists() && !matches!(SystemFolder::look(data_dir), Err(StorageError::InUse { .. }))
}

/// Standard output, with a flag for the first write. After that write, the command cannot fall back to another backup.
struct TrackedStdout {
    out: tokio::io::Stdout,
    has_written: bool,
}

impl AsyncWrite for TrackedStdout {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        self.has_written = true;
        Pin::new(&mut self.out).poll_write(cx, bytes)
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.out).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.out).poll_shutdown(cx)
    }
}
