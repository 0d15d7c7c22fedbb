//! Inspecting a data folder works on a read-only disk, and never changes the folder.

use std::collections::BTreeMap;
use std::path::Path;
use std::process::Command;

use crate::partitions_cli::{active, fed};
use crate::support::{Nodes, PROGRAM};

/// Runs `inspect`, `verify` and `backup` on the folder `$1`, and writes the backup to `$2`.
const LOOK: &str = r#"
node="--data-dir $1 --cluster prod --node 1"
"$PROGRAM" inspect $node && "$PROGRAM" verify $node && "$PROGRAM" backup $node --out "$2"
"#;

/// Mounts the folder read-only first, in a separate mount namespace.
const MOUNT: &str = r#"
mount --make-rprivate / && mount --bind "$1" "$1" && mount -o remount,ro,bind "$1" || exit 77
! touch "$1/file" 2> /dev/null || exit 78
"#;

fn stopped_node() -> Nodes {
    let mut nodes = Nodes::prepare("  partitioning: {replication_factor: 1}\n");
    nodes.run_with_peers(1, &[]);
    nodes.until(&["node", "list"], 1, |listed| active(listed) == [1]);
    nodes.shown(&["topic", "create", "orders", "--partitions", "2"], 1);
    fed(&["produce", "orders", "--config", &nodes.config(1)], "tea\ncoffee\n");
    nodes.kill(1);
    nodes
}

fn run(shell: &[&str], script: &str, folder: &Path, out: &Path) -> std::process::Output {
    let mut command = Command::new(shell[0]);
    command.args(&shell[1..]).args(["-c", script, "sh"]).arg(folder).arg(out);
    command.env("PROGRAM", PROGRAM).output().unwrap()
}

fn files(folder: &Path) -> BTreeMap<String, Vec<u8>> {
    let files = std::fs::read_dir(folder).unwrap().map(|file| file.unwrap());
    files.map(|file| (file.file_name().into_string().unwrap(), std::fs::read(file.path()).unwrap())).collect()
}

#[test]
fn inspecting_a_directory_does_not_modify_it() {
    let nodes = stopped_node();
    let data = nodes.data(1);
    std::fs::remove_file(data.join("lock")).unwrap();
    let before = files(&data);
    let looked = run(&["sh"], LOOK, &data, &nodes.folder.path().join("backup"));
    assert!(looked.status.success(), "{looked:?}");
    assert_eq!(files(&data), before);
}

/// Passes without a result on machines that do not allow private mounts.
#[test]
fn directory_on_a_read_only_disk_is_inspected_verified_and_backed_up() {
    let nodes = stopped_node();
    let data = nodes.data(1);
    let script = format!("{MOUNT}{LOOK}");
    let shell = ["unshare", "--mount", "--map-root-user", "sh"];
    let looked = run(&shell, &script, &data, &nodes.folder.path().join("backup"));
    let is_mounted = looked.status.code() != Some(77) && !looked.stderr.starts_with(b"unshare");
    assert!(looked.status.success() || !is_mounted, "{looked:?}");
}
