//! Named certificates, grants, revocations and the audit log, on real processes.

mod changes;
mod issuing;
mod producing;
mod renewal;

use std::fs::{self, File};
use std::process::{Command, Output, Stdio};
use std::time::{Duration, SystemTime};

use rcgen::{BasicConstraints, CertificateParams, CertifiedIssuer, ExtendedKeyUsagePurpose, IsCa, KeyPair};
use rivven_cluster::Client;
use rivven_cluster::config::ClientFile;

use crate::commands::succeeded;
use crate::partitions_cli::{PARTITIONING, active, fed};
use crate::support::{Nodes, PROGRAM, rivven, text};
use crate::waiting::{retry, until};

/// Nodes whose logs are in files, and commands that run in their directory.
struct Site(Nodes);

impl Site {
    fn start() -> Site {
        let mut site = Site(Nodes::prepare(PARTITIONING));
        for node in 1..=3 {
            site.0.configure(node, &Vec::from_iter((1..=3).filter(|peer| *peer != node)));
            site.spawn(node, &format!("run --config {node}.yaml"));
        }
        site.0.until(&["node", "list"], 1, |listed| active(listed) == [1, 2, 3]);
        crate::partitions_cli::a_new_cluster_has_all_features(&site.0);
        site
    }

    fn command(&self, line: &str) -> Command {
        let mut command = Command::new(PROGRAM);
        command.args(line.split(' ')).current_dir(self.0.folder.path()).env_remove("RUST_LOG");
        command
    }

    /// Starts a process whose output goes to the file with this number.
    fn spawn(&mut self, number: u64, line: &str) {
        let path = self.0.folder.path().join(format!("{number}.log"));
        let log = || File::options().create(true).append(true).open(&path).expect("a writable folder");
        let process = self
            .command(line)
            .env("RUST_LOG", "rivven_cluster::quic=info")
            .stdout(log())
            .stderr(log())
            .spawn()
            .expect("the program runs");
        self.0.processes.insert(number, process);
    }

    fn read(&self, name: &str) -> String {
        fs::read_to_string(self.0.folder.path().join(name)).expect("a file")
    }

    fn write(&self, name: &str, content: &str) {
        fs::write(self.0.folder.path().join(name), content).expect("a writable folder");
    }

    /// Runs a command with the file of a name, or with that of node 1.
    fn run(&self, name: &str, line: &str) -> Output {
        let config = if name == "node" { "1.yaml".to_owned() } else { format!("{name}.pem") };
        let (line, rest) = line.split_at(line.find(" -- ").unwrap_or(line.len()));
        self.command(&format!("{line} --config {config}{rest}"))
            .stdin(Stdio::null())
            .output()
            .expect("it runs")
    }

    fn allows(&self, name: &str, line: &str) -> String {
        let output = self.run(name, line);
        assert!(output.status.success(), "{name}: {line}: {}", text(&output.stderr));
        text(&output.stdout)
    }

    fn refuses(&self, name: &str, line: &str, reason: &str) {
        let output = self.run(name, line);
        let error = text(&output.stderr);
        assert!(!output.status.success() && error.contains(reason), "{name}: {line}: {error}");
    }

    /// Runs a command line as it is, and returns its output.
    fn succeeds(&self, line: &str) -> String {
        succeeded(&self.command(line).output().expect("it runs"))
    }

    /// Runs a command with the file of node 1, and returns what it has written to standard error.
    fn notes(&self, line: &str) -> String {
        let output = self.run("node", line);
        succeeded(&output);
        text(&output.stderr)
    }

    fn client(&self, name: &str) -> Client {
        Client::from_file(self.0.folder.path().join(format!("{name}.pem"))).expect("a client's file")
    }

    fn issue(&self, name: &str) {
        self.allows("node", &format!("access issue {name} --authority ."));
    }

    /// Waits until the output of one of these processes has a line with all of these parts.
    fn logs(&self, numbers: &[u64], parts: &[&str]) {
        retry(|| {
            let all: String = numbers.iter().map(|number| self.read(&format!("{number}.log"))).collect();
            let is_logged = all.lines().any(|line| parts.iter().all(|part| line.contains(part)));
            if is_logged { Ok(()) } else { Err(format!("no line has {parts:?}:\n{all}")) }
        });
    }

    /// Starts a watch as the process with this number, and waits until it has delivered a change.
    fn watch(&mut self, number: u64, name: &str) {
        self.spawn(number, &format!("kv watch --prefix shop/ --after 1 --config {name}.pem"));
        self.allows("node", &format!("kv put shop/seen by-{number}"));
        self.logs(&[number], &[&format!("by-{number}")]);
    }

    /// Writes the file of a client from another CA, and returns the certificate of that CA.
    fn issue_externally(&self, name: &str, ca_lifetime: Duration) -> String {
        let mut params = CertificateParams::default();
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        params.not_after = (SystemTime::now() + ca_lifetime).into();
        params.distinguished_name.push(rcgen::DnType::CommonName, name);
        let ca = CertifiedIssuer::self_signed(params, KeyPair::generate().expect("entropy")).expect("a CA");
        let mut params = CertificateParams::new([format!("{name}.prod.rivven")]).expect("a DNS name");
        params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ClientAuth];
        let key = KeyPair::generate().expect("entropy");
        let own = params.signed_by(&key, &ca).expect("a certificate").pem();
        let addresses = format!("addresses: 127.0.0.1:{}\n", self.0.ports[&1]);
        self.write(
            &format!("{name}.pem"),
            &[addresses, own, key.serialize_pem(), self.read("ca.pem")].concat(),
        );
        ca.pem()
    }
}

#[test]
fn restricted_client_uses_only_its_keys_locks_topics_and_groups() {
    let mut site = Site::start();
    for name in ["shop.client", "other.client", "alice.operator"] {
        site.issue(name);
    }
    site.allows("other.client", "topic create payroll --partitions 1");
    let grants =
        "--write key:shop/ --read key:config/ --write lock:shop- --write topic:orders --write group:shop";
    site.refuses("shop.client", "access restrict shop.client --write all:", "operator");
    site.allows("alice.operator", &format!("access restrict shop.client {grants}"));

    site.allows("shop.client", "topic create orders --partitions 2");
    let file = site.0.folder.path().join("shop.client.pem").display().to_string();
    fed(&["produce", "orders", "--config", &file], "tea\n");
    assert_eq!(site.allows("shop.client", "consume orders --group shop").trim(), "tea");
    for line in
        ["kv put shop/open yes", "kv list config/", "lock shop-stock -- true", "group describe shop orders"]
    {
        site.allows("shop.client", line);
    }
    site.write("txn.json", r#"{"otherwise": [{"put": {"key": "config/a", "value": "b"}}]}"#);
    for (line, missing) in [
        ("kv get secret", "read key \"secret\""),
        ("kv put config/a b", "write key \"config/a\""),
        ("kv txn txn.json", "write key \"config/a\""),
        ("kv list sho", "read key \"sho\""),
        ("kv watch --prefix secret", "read key \"secret\""),
        ("lock deploy -- true", "lock \"deploy\""),
        ("consume payroll", "read topic \"payroll\""),
        ("consume orders --group billing", "group \"billing\""),
        ("topic delete payroll", "write topic \"payroll\""),
        ("topic create mine --partitions 1", "write topic \"mine\""),
    ] {
        site.refuses("shop.client", line, missing);
    }

    site.allows("shop.client", "elect shop-lead -- true");
    site.allows("shop.client", "access list --operator operator");
    site.spawn(10, "lock shop-stock --json --config shop.client.pem -- sleep 1000");
    site.logs(&[10], &["held"]);
    site.allows("alice.operator", "access restrict shop.client --nothing");
    site.logs(&[10], &["lost"]);

    site.allows("other.client", "kv put secret 1");
    site.allows("alice.operator", "access restrict client --nothing");
    site.refuses("other.client", "kv get secret", "other.client may not read");
    site.allows("alice.operator", "access restrict other.client --write all:");
    site.allows("other.client", "kv get secret");

    site.refuses("shop.client", "kv get one\ntwo\x1b[2J", "may not read");
    let nodes = [1, 2, 3];
    site.logs(&nodes, &["WARN", "audit", "shop.client", "127.0.0.1:", "one", "two"]);
    site.logs(&nodes, &["INFO", "audit", "alice.operator", "restrict client to []", "done at index"]);
    site.logs(&nodes, &["INFO", "audit", "other.client", "create topic", "payroll"]);
    assert!(nodes.iter().all(|node| !site.read(&format!("{node}.log")).contains('\x1b')));
}

#[test]
fn client_file_is_read_however_it_was_saved_and_never_quoted() {
    let site = Site(Nodes::prepare(""));
    site.0.configure(1, &[2]);
    site.issue("shop.client");
    let file = site.read("shop.client.pem");
    let path = site.0.folder.path().join("saved.pem");
    let utf16 =
        format!("\u{feff}{file}").replace('\n', "\r\n").encode_utf16().flat_map(u16::to_le_bytes).collect();
    for saved in [utf16, file.replace('\n', "\r").into_bytes(), file.replace('\n', "\n  ").into_bytes()] {
        fs::write(&path, saved).expect("a writable folder");
        assert_eq!(ClientFile::read(&path).expect("a client's file").addresses.len(), 2);
    }
    let key = file.lines().skip_while(|line| !line.contains("PRIVATE")).nth(1).expect("a key");
    for separator in [" ", "\\n"] {
        site.write("saved.pem", &file.replace('\n', separator));
        let error = text(&site.run("saved", "kv get a").stderr);
        assert!(error.contains("PEM") && !error.to_lowercase().contains(&key.to_lowercase()), "{error}");
    }
}

#[test]
fn revocation_ends_open_connections_and_survives_recovery_and_restore() {
    let mut site = Site::start();
    for name in ["shop.client", "alice.operator"] {
        site.issue(name);
    }
    site.watch(10, "shop.client");
    site.allows("alice.operator", "access revoke --certificate shop.client.pem");
    site.logs(&[10], &["is revoked"]);
    site.issue("shop.client");
    site.watch(11, "shop.client");
    site.allows("alice.operator", "access revoke shop.client");
    site.logs(&[11], &["shop.client is revoked"]);

    for own in ["alice.operator", "--certificate alice.operator.pem"] {
        site.refuses("alice.operator", &format!("access revoke {own}"), "your own access");
    }
    site.allows("alice.operator", "access revoke operator");
    site.refuses("node", "access reinstate operator", "operator is revoked");
    for member in ["node-2", "--certificate node-2.pem"] {
        site.refuses("alice.operator", &format!("access revoke {member}"), "member remove 2");
    }
    let policy = site.allows("alice.operator", "access list --json");
    site.allows("alice.operator", "backup --out prod.backup");
    site.allows("node", "snapshot");

    for step in ["recover", "restore --from prod.backup"] {
        for number in Vec::from_iter(site.0.processes.keys().copied()) {
            site.0.kill(number);
        }
        if step != "recover" {
            fs::remove_dir_all(site.0.folder.path().join("data-1")).expect("a directory");
        }
        site.allows("node", &format!("{step} --unsafe --yes"));
        site.0.configure(1, &[]);
        site.spawn(1, "run --config 1.yaml");
        assert_eq!(site.allows("alice.operator", "access list --json"), policy, "{step}");
        site.refuses("node", "kv get shop/seen --operator shop.client.pem", "is revoked");
    }
    let removed = rivven(&["kv", "get", "shop/seen", "--config", &site.0.config(2)]);
    assert!(text(&removed.stderr).contains("node 2 was removed"), "{}", text(&removed.stderr));
    site.allows("alice.operator", "access reinstate shop.client");
    site.allows("shop.client", "kv get shop/seen");
}

#[test]
fn revoked_client_stops_holding_and_waiting_long_before_its_lease_ends() {
    let mut site = Site::start();
    for name in ["shop.client", "alice.operator"] {
        site.issue(name);
    }
    let lock = "lock stock --json --ttl 1h --config shop.client.pem -- sleep 1000";
    site.spawn(10, lock);
    site.logs(&[10], &["held"]);
    site.spawn(11, lock);
    retry(|| {
        let queue = site.allows("node", "lock stock --show");
        if queue.lines().count() > 1 { Ok(()) } else { Err(queue) }
    });
    site.allows("alice.operator", "access revoke shop.client");
    site.logs(&[10], &["\"lost\""]);
    site.logs(&[11], &["shop.client is revoked"]);
    for process in site.0.processes.range_mut(10..).map(|(_, process)| process) {
        assert!(!until("the end of the client", || process.try_wait().expect("a child")).success());
    }
}

#[test]
fn connections_end_when_their_certificate_expires_or_their_ca_is_no_longer_trusted() {
    let mut site = Site::start();
    let own = site.read("ca.pem");
    let dropped = site.issue_externally("dropped.client", Duration::from_secs(3600));
    let ending = site.issue_externally("ending.client", Duration::from_secs(25));
    site.write("ca.pem", &format!("{own}{dropped}{ending}"));
    for node in 1..=3 {
        site.logs(&[node], &["the certificates were renewed"]);
    }
    site.allows("node", "access issue brief.client --ttl 15s --authority .");
    for (number, name) in [(10, "ending.client"), (11, "brief.client"), (12, "dropped.client")] {
        site.watch(number, name);
    }

    site.write("ca.pem", &format!("{own}{ending}"));
    for name in ["dropped.client", "brief.client", "ending.client"] {
        site.logs(&[1, 2, 3], &["audit", "refused", name, "is not accepted"]);
        site.refuses(name, "kv get shop/seen", "certificate");
    }
    // The clock of TLS has whole seconds, so the connections of a watch to other nodes may end a second later.
    std::thread::sleep(Duration::from_secs(2));
    site.allows("node", "kv put shop/seen afterwards");
    assert!((10..=12).all(|number| !site.read(&format!("{number}.log")).contains("afterwards")));
}
