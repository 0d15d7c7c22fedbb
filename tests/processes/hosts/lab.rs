//! Machines of their own for nodes: network namespaces on one switch, with two name servers.
//!
//! Each machine is a process that waits, in a network and a mount namespace of its own. Everything ends with these processes.

use std::fmt::Write as _;
use std::fs::{self, File};
use std::net::Ipv4Addr;
use std::os::fd::AsFd as _;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Output, Stdio};

use rustix::thread::{LinkNameSpaceType, move_into_link_name_space};

use super::names::{NameServer, Names};
use crate::commands::send_signal;
use crate::support::PROGRAM;
pub use crate::waiting::until;

/// Port of all nodes.
const PORT: u16 = 9093;

/// A process in namespaces of its own, which waits until it is killed.
struct Machine(Child);

impl Machine {
    /// Starts a machine, or says why this one does not allow it.
    fn start() -> Result<Machine, String> {
        let unshare = Command::new("unshare")
            .args(["--net", "--mount", "--propagation", "private", "sh", "-c", "echo; exec sleep 100000"])
            .stdout(Stdio::piped())
            .stderr(Stdio::piped())
            .spawn();
        let mut process = unshare.map_err(|error| format!("there is no program `unshare`: {error}"))?;
        let mut ready = [0];
        let stdout = process.stdout.as_mut().expect("a pipe");
        if std::io::Read::read_exact(stdout, &mut ready).is_err() {
            let output = process.wait_with_output().expect("it has ended");
            return Err(String::from_utf8_lossy(&output.stderr).trim().to_owned());
        }
        Ok(Machine(process))
    }

    /// Returns a command that runs there.
    fn command(&self, program: &str) -> Command {
        let mut command = Command::new("nsenter");
        command.args(["--target", &self.0.id().to_string(), "--net", "--mount", "--", program]);
        command
    }

    fn shell(&self, script: &str) -> Result<(), String> {
        let output = self.command("sh").args(["-ec", script]).output().map_err(|error| error.to_string())?;
        if output.status.success() {
            return Ok(());
        }
        Err(format!("{script}: {}", String::from_utf8_lossy(&output.stderr).trim()))
    }
}

impl Drop for Machine {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

/// The switch, the name servers, and a folder with the certificates of nodes 1 to 4.
pub struct Lab {
    pub folder: tempfile::TempDir,
    pub names: Names,
    /// The first and the second name server, as all machines know them.
    pub name_servers: [NameServer; 2],
    switch: Machine,
}

/// Addresses of the name servers.
const NAME_SERVERS: [Ipv4Addr; 2] = [Ipv4Addr::new(10, 77, 0, 2), Ipv4Addr::new(10, 77, 0, 3)];

impl Lab {
    /// Returns `None` if this machine does not allow namespaces, and prints what is left out.
    pub fn open() -> Option<Lab> {
        let lab = Machine::start().and_then(|switch| {
            let addresses = "ip addr add 10.77.0.2/24 dev br0; ip addr add 10.77.0.3/24 dev br0";
            // Without a MAC address of its own, a bridge takes that of a port. When that machine ends, the others would not reach
            // the name servers until their ARP entries expire.
            let bridge = "ip link add br0 address 02:00:0a:4d:00:02 type bridge";
            switch.shell(&format!("ip link set lo up; {bridge}; {addresses}; ip link set br0 up"))?;
            Ok(switch)
        });
        match lab {
            Ok(switch) => {
                let names = Names::default();
                let name_servers =
                    NAME_SERVERS.map(|address| inside(&switch, || NameServer::start(address, names.clone())));
                let folder = tempfile::tempdir().expect("a folder");
                let out = folder.path().join("certs").display().to_string();
                let certs = rivven()
                    .args(["certs", "--cluster", "demo", "--nodes", "1,2,3,4", "--out", &out])
                    .output();
                assert!(certs.expect("it runs").status.success());
                Some(Lab { folder, names, name_servers, switch })
            }
            Err(reason) => {
                eprintln!("left out: this test needs root and namespaces of the network: {reason}");
                None
            }
        }
    }

    /// Connects a machine with this address to the switch.
    pub fn host(&self, number: u8, last_byte: u8) -> Host {
        let machine = Machine::start().expect("the switch could be started");
        let switch = self.switch.0.id();
        let host = machine.0.id();
        let made = Command::new("ip")
            .args(["link", "add", "up0", "netns", &host.to_string(), "type", "veth"])
            .args(["peer", "name", &format!("port{last_byte}"), "netns", &switch.to_string()])
            .output();
        let made = made.expect("`ip` runs");
        assert!(made.status.success(), "{}", String::from_utf8_lossy(&made.stderr));
        self.switch
            .shell(&format!("ip link set port{last_byte} master br0; ip link set port{last_byte} up"))
            .expect("a port of the switch");
        let files = self.folder.path().join(format!("etc-{last_byte}"));
        fs::create_dir_all(&files).expect("a writable folder");
        let servers = NAME_SERVERS.iter().fold(String::new(), |mut text, server| {
            let _ = writeln!(text, "nameserver {server}");
            text
        });
        let mut mounts = String::new();
        for (name, text) in [
            ("resolv.conf", servers.as_str()),
            ("hosts", "127.0.0.1 localhost\n"),
            ("nsswitch.conf", "hosts: files dns\n"),
        ] {
            fs::write(files.join(name), text).expect("a writable folder");
            let _ = write!(mounts, "mount --bind {}/{name} /etc/{name}; ", files.display());
        }
        machine
            .shell(&format!(
                "{mounts} ip link set lo up; ip addr add 10.77.0.{last_byte}/24 dev up0; ip link set up0 up"
            ))
            .expect("a machine of its own");
        Host {
            number,
            machine,
            folder: self.folder.path().to_owned(),
            data: format!("data-{number}"),
            node: None,
        }
    }
}

/// Does something in the network of a machine, on a thread of its own.
fn inside<T: Send>(machine: &Machine, work: impl FnOnce() -> T + Send) -> T {
    let path = format!("/proc/{}/ns/net", machine.0.id());
    std::thread::scope(|scope| {
        let thread = scope.spawn(|| {
            let network = File::open(path).expect("it runs");
            move_into_link_name_space(network.as_fd(), Some(LinkNameSpaceType::Network))
                .expect("we are root");
            work()
        });
        thread.join().expect("it ends")
    })
}

fn rivven() -> Command {
    Command::new(PROGRAM)
}

/// A machine, with at most one node.
pub struct Host {
    number: u8,
    machine: Machine,
    folder: PathBuf,
    pub data: String,
    node: Option<Child>,
}

impl Host {
    /// Returns a command that runs in the folder `data`, as its working directory.
    fn in_data(&self, arguments: &[&str]) -> Command {
        fs::create_dir_all(self.volume()).expect("a writable folder");
        let mut command = self.machine.command("env");
        command.arg("-C").arg(self.volume()).arg(PROGRAM).args(arguments);
        command
    }

    pub fn volume(&self) -> PathBuf {
        self.folder.join(&self.data)
    }

    /// Runs the program there, with the words of `line`. Returns its output, or its error.
    pub fn exec(&self, line: &str) -> Result<String, String> {
        let done = self.in_data(&Vec::from_iter(line.split_whitespace())).output().expect("it runs");
        let [output, error] = [done.stdout, done.stderr].map(String::from_utf8_lossy_owned);
        if done.status.success() { Ok(output) } else { Err(error) }
    }

    /// Starts the node there, with these arguments.
    pub fn launch(&mut self, arguments: &[&str]) {
        let path = self.folder.join(format!("out-{}", self.number));
        let output = || File::options().create(true).append(true).open(&path).expect("a writable folder");
        self.node = Some(self.in_data(arguments).stdout(output()).stderr(output()).spawn().expect("it runs"));
    }

    /// Returns the answer to a request over HTTP on this machine, if its status is 200.
    pub fn http(&self, port: u16, path: &str) -> Option<String> {
        let mut stream =
            inside(&self.machine, || std::net::TcpStream::connect((Ipv4Addr::LOCALHOST, port))).ok()?;
        std::io::Write::write_all(&mut stream, format!("GET {path} HTTP/1.0\r\n\r\n").as_bytes()).ok()?;
        std::io::read_to_string(stream).ok().filter(|answer| answer.split(' ').nth(1) == Some("200"))
    }

    /// Waits until this node knows exactly these voters, and no learner.
    pub fn has_voters(&self, voters: &[u64]) {
        until(&format!("the voters are {voters:?}"), || {
            let status: serde_json::Value = serde_json::from_str(&self.exec("status --json").ok()?).ok()?;
            (status["raft"]["voters"] == serde_json::json!(voters)
                && status["raft"]["learners"] == serde_json::json!([]))
            .then_some(())
        });
    }

    /// Writes the file of the node, whose name is `nodeN`, with these peers.
    pub fn configure(&self, peers: &[&str]) {
        let Host { number, data, .. } = self;
        let peers: Vec<String> = peers.iter().map(|peer| format!("\"{peer}:{PORT}\"")).collect();
        let text = format!(
            "cluster:\n  node_id: {number}\n  bind_address: \"0.0.0.0:{PORT}\"\n  advertise_address: \"node{number}:{PORT}\"\n  \
             data_dir: {data}\n  tls: {{ ca: certs/ca.pem, cert: certs/node-{number}.pem, key: certs/node-{number}.key }}\n  \
             raft: {{ peers: [{}] }}\n",
            peers.join(", ")
        );
        fs::write(self.config(), text).expect("a writable folder");
    }

    /// Writes a file without an advertised address, a data directory or certificates.
    pub fn configure_briefly(&self, peers: &str) {
        let text = format!(
            "cluster:\n  node_id: {}\n  bind_address: \"0.0.0.0:{PORT}\"\n  raft: {{ peers: [{peers}] }}\n  gossip: {{}}\n  partitioning: {{}}\n",
            self.number
        );
        fs::write(self.config(), text).expect("a writable folder");
    }

    /// Runs a function in the network of this machine.
    pub fn inside<T: Send>(&self, work: impl FnOnce() -> T + Send) -> T {
        inside(&self.machine, work)
    }

    /// Makes commands use the certificates in another folder. The node that runs keeps its own.
    pub fn use_certificates(&self, folder: &str) {
        let text = fs::read_to_string(self.config()).expect("a file");
        fs::write(self.config(), text.replace("certs/", &format!("{folder}/"))).expect("a writable folder");
    }

    fn config(&self) -> PathBuf {
        self.folder.join(format!("node-{}.yaml", self.number))
    }

    /// Starts the node. With `is_read`, its output goes to a file; otherwise nothing reads it.
    pub fn start(&mut self, is_read: bool) {
        let output = || {
            let path = self.folder.join(format!("out-{}", self.number));
            let file = File::options().create(true).append(true).open(path).expect("a writable folder");
            if is_read { Stdio::from(file) } else { Stdio::piped() }
        };
        let mut command = self.machine.command(PROGRAM);
        command.args(["run", "--config"]).arg(self.config()).stdout(output()).stderr(output());
        command.env("RUST_LOG", if is_read { "info" } else { "trace" });
        self.node = Some(command.spawn().expect("it runs"));
    }

    /// Sends a signal to the node, and waits for its end.
    pub fn stop(&mut self, signal: &str) {
        let Some(mut node) = self.node.take() else { return };
        send_signal(node.id(), signal);
        node.wait().expect("it is ours");
    }

    /// Runs a command on this machine, with the file of its node.
    pub fn rivven(&self, arguments: &[&str]) -> Output {
        let mut command = self.machine.command(PROGRAM);
        command.args(arguments).arg("--config").arg(self.config()).output().expect("it runs")
    }

    /// Returns the status of the node, or null.
    pub fn status(&self) -> serde_json::Value {
        serde_json::from_slice(&self.rivven(&["status", "--json", "--timeout", "20"]).stdout)
            .unwrap_or_default()
    }

    /// Waits until the node knows a leader, and returns its number.
    pub fn leader(&self) -> u64 {
        until(&format!("a leader of node {}", self.number), || self.status()["raft"]["leader"].as_u64())
    }

    pub fn shell(&self, script: &str) {
        self.machine.shell(script).expect("it is possible here");
    }

    /// Returns what the node has printed and logged.
    pub fn output(&self) -> String {
        fs::read_to_string(self.folder.join(format!("out-{}", self.number))).unwrap_or_default()
    }
}

impl Drop for Host {
    fn drop(&mut self) {
        if let Some(node) = &mut self.node {
            let _ = node.kill();
            let _ = node.wait();
        }
    }
}

/// Copies all files of a folder, as an operator does it.
pub fn copy(from: &Path, to: &Path) {
    fs::create_dir_all(to).expect("a writable folder");
    for file in fs::read_dir(from).expect("a folder").map(|file| file.expect("readable")) {
        fs::copy(file.path(), to.join(file.file_name())).expect("a writable folder");
    }
}
