//! After a failed restore, no node bootstraps an empty cluster, and the restore can be repeated or abandoned.

use std::fs;
use std::io::Write as _;
use std::path::{Path, PathBuf};
use std::process::{Command, Output, Stdio};

use crate::commands::{prepare_node, succeeded, succeeds, with_input};
use crate::support::ports::free_address;
use crate::support::{Nodes, PROGRAM, rivven, text};
use crate::waiting::until;

/// The files of a cluster whose only node has stopped, and its backups `whole` and `cut`.
struct Site(Nodes);

impl Site {
    fn new() -> Site {
        let mut nodes = Nodes::prepare("");
        nodes.run_with_peers(1, &[]);
        nodes.until(&["status", "--ready"], 1, |status| status["raft"]["leader"].is_u64());
        nodes.shown(&["kv", "put", "colour", "red"], 1);
        nodes.kill(1);
        let site = Site(nodes);
        site.0.shown(&["backup", "--out", &site.path("whole")], 1);
        let whole = fs::read(site.path("whole")).unwrap();
        fs::write(site.path("cut"), &whole[..whole.len() - 20]).unwrap();
        fs::write(site.path("empty"), "").unwrap();
        site
    }

    fn path(&self, name: &str) -> String {
        self.0.folder.path().join(name).display().to_string()
    }

    /// Runs `init` in a new directory, and returns the path of its configuration file.
    fn init(&self, name: &str, cluster: &str) -> String {
        let address = free_address().to_string();
        succeeds(&["init", "--cluster", cluster, "--address", &address, "--folder", &self.path(name)]);
        self.path(&format!("{name}/node.yaml"))
    }

    fn restore(&self, config: &str, backup: &str, more: &[&str]) -> Output {
        rivven(&[&["restore", "--unsafe", "--config", config, "--from", &self.path(backup)], more].concat())
    }
}

#[track_caller]
fn assert_does_not_start(config: &str) {
    // `check` comes first, because a node that starts would never end.
    for (command, code) in [("check", 1), ("run", 78)] {
        let output = rivven(&[command, "--config", config]);
        let error = text(&output.stderr);
        assert!(output.status.code() == Some(code) && error.contains("restore --abandon"), "{error}");
    }
}

fn files(directory: &Path) -> Vec<(PathBuf, Vec<u8>)> {
    let paths = fs::read_dir(directory).unwrap().map(|entry| entry.unwrap().path());
    let mut files: Vec<_> = paths.map(|path| (path.clone(), fs::read(path).unwrap_or_default())).collect();
    files.sort();
    files
}

#[test]
fn node_does_not_start_after_a_failed_restore_until_one_succeeds() {
    let site = Site::new();
    let foreign = site.init("foreign", "other").replace("node.yaml", "authority");
    let failures: [(&str, &[&str]); 5] = [
        ("cut", &["--yes"]),
        ("cut", &[]),
        ("empty", &["--yes"]),
        ("missing", &["--yes"]),
        ("whole", &["--yes", "--authority", &foreign]),
    ];
    for (number, (backup, options)) in failures.into_iter().enumerate() {
        fs::remove_dir_all(site.path("data-1")).unwrap();
        for config in [site.init(&format!("init-{number}"), "prod"), site.0.config(1)] {
            let error = text(&site.restore(&config, backup, options).stderr);
            assert!(error.contains("restore --abandon"), "{backup} {options:?}: {error}");
            assert_does_not_start(&config);
            succeeded(&site.restore(&config, "whole", &["--yes"]));
            succeeds(&["verify", "--config", &config]);
        }
    }
}

#[test]
fn node_does_not_start_after_a_truncated_stream_or_a_killed_restore() {
    let site = Site::new();
    let truncated = site.init("truncated", "prod");
    let killed = site.init("killed", "prod");
    let restore = ["restore", "--from", "-", "--unsafe", "--yes", "--config"];
    let cut = fs::read(site.path("cut")).unwrap();
    assert!(!with_input([&restore[..], &[&truncated]].concat(), &cut).status.success());

    let mut command = Command::new(PROGRAM);
    let mut process = command.args(restore).arg(&killed).stdin(Stdio::piped()).spawn().unwrap();
    process.stdin.as_mut().unwrap().write_all(&cut[..4]).unwrap();
    until("the marker", || Path::new(&site.path("killed/data/restore.begun")).exists().then_some(()));
    process.kill().unwrap();
    process.wait().unwrap();

    for config in [truncated, killed] {
        assert_does_not_start(&config);
        succeeded(&site.restore(&config, "whole", &["--yes"]));
    }
}

#[test]
fn failed_restore_into_a_new_directory_keeps_init_out_and_can_be_repeated() {
    let site = Site::new();
    let folder = site.path("new");
    let authority = site.path("");
    let address = free_address().to_string();
    let restore = ["restore", "--from", "-", "--unsafe", "--yes", "--authority", &authority];
    let restore = [&restore[..], &["--folder", &folder, "--address", &address]].concat();
    assert!(!with_input(&restore, &fs::read(site.path("cut")).unwrap()).status.success());
    assert!(!Path::new(&folder).join("node.yaml").exists());
    let refused =
        text(&rivven(&["init", "--cluster", "prod", "--address", &address, "--folder", &folder]).stderr);
    assert!(refused.contains("--abandon"), "{refused}");
    assert!(succeeds(&["restore", "--abandon", "--folder", &folder]).contains("is abandoned"));
    succeeded(&with_input(&restore, &fs::read(site.path("whole")).unwrap()));
    succeeds(&["verify", "--config", &site.path("new/node.yaml")]);
}

#[test]
fn init_works_after_a_restore_without_a_ca_and_after_an_abandoned_one() {
    let site = Site::new();
    let restore = |folder: &str, more: &[&str]| {
        let folder = site.path(folder);
        let backup = site.path("cut");
        let restore = ["restore", "--folder", &folder, "--from", &backup, "--unsafe", "--yes"];
        assert!(!rivven(&[&restore, more].concat()).status.success());
    };
    restore("first", &[]);
    site.init("first", "prod");
    restore("second", &["--authority", &site.path("")]);
    succeeds(&["restore", "--abandon", "--folder", &site.path("second")]);
    site.init("second", "prod");
}

#[test]
fn refused_or_declined_restore_changes_nothing() {
    let site = Site::new();
    let config = site.0.config(1);
    let data = PathBuf::from(site.path("data-1"));
    let before = files(&data);
    for backup in ["whole", "cut", "missing"] {
        assert!(!site.restore(&config, backup, &["--yes"]).status.success());
    }
    assert!(succeeds(&["restore", "--abandon", "--config", &config]).contains("nothing was changed"));
    assert!(files(&data) == before);

    fs::remove_dir_all(&data).unwrap();
    assert!(text(&site.restore(&config, "whole", &[]).stderr).contains("nothing was changed"));
    assert!(!data.exists());
}

#[test]
fn abandoned_restore_lets_the_node_start() {
    let (folder, _) = prepare_node("");
    let config = folder.path().join("1.yaml").display().to_string();
    // An unrelated file makes a restore fail, but does not keep a node from starting.
    let notes = folder.path().join("data/readme");
    fs::create_dir(folder.path().join("data")).unwrap();
    fs::write(&notes, "").unwrap();
    assert!(!rivven(&["restore", "--unsafe", "--from", &config, "--config", &config]).status.success());
    assert_does_not_start(&config);
    succeeds(&["restore", "--abandon", "--config", &config]);
    assert!(notes.exists() && !notes.with_file_name("restore.begun").exists());
}
