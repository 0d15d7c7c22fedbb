//! Machines with nothing but the program: `init`, `join`, `run`.

use std::fs;
use std::time::Instant;

use crate::hosts::lab::{Host, Lab, until};

/// Founds a cluster on a new machine. Returns the command that `init` prints for the others.
fn founder(lab: &Lab, number: u8) -> (Host, String) {
    let mut host = lab.host(number, 10 + number);
    lab.names.set(&format!("node{number}"), &[10 + number]);
    let printed = host
        .exec(&format!("init --cluster prod --address node{number}:9093 --metrics 127.0.0.1:9100"))
        .expect("an empty machine");
    host.launch(&["run"]);
    let join = printed
        .lines()
        .filter_map(|line| line.trim().strip_prefix("rivven-cluster "))
        .find(|line| line.starts_with("join"));
    (host, join.expect("it prints the command").to_owned())
}

fn joined(mut host: Host, join: &str, id: u64) -> Host {
    let printed = host.exec(join).expect("a valid token");
    assert!(printed.contains(&format!("this is node {id},")), "{printed}");
    host.launch(&["run"]);
    host
}

#[test]
fn cluster_survives_bootstrap_join_disk_loss_and_removal_across_hosts() {
    let Some(lab) = Lab::open() else { return };
    let began = Instant::now();
    let (first, join) = founder(&lab, 1);
    let [second, mut third] =
        [2, 3].map(|number| joined(lab.host(number, 10 + number), &join, number.into()));
    third.has_voters(&[1, 2, 3]);
    println!("three voters after {:?}", began.elapsed());
    third.exec("kv put colour blue").expect("a cluster");
    until("a topic is created", || second.exec("topic create orders --partitions 4").ok());
    assert!(second.exec(&join).expect("it is repeated").contains("this is node 2,"));
    let fourth = joined(lab.host(4, 14), &join, 4);
    first.has_voters(&[1, 2, 3, 4]);

    third.stop("-KILL");
    fs::remove_dir_all(third.volume().join("rivven/data")).expect("it has data");
    assert!(third.exec("run").expect_err("it has no data").contains("`join` again"));
    let key = fs::read(third.volume().join("rivven/node.key")).expect("a key");
    let printed = third.exec(&join).expect("a valid token");
    assert!(printed.contains("It replaces node 3,"), "{printed}");
    assert_eq!(fs::read(third.volume().join("rivven/former-3/node.key")).ok(), Some(key));
    assert!(first.exec("member list").expect("a leader").contains("replacing node 3"));
    let third = joined(third, &join, 5);
    third.has_voters(&[1, 2, 4, 5]);
    assert_eq!(third.exec("kv get colour").expect("it has the state").trim(), "blue");
    until("the replicas have moved", || {
        let topic: serde_json::Value =
            serde_json::from_str(&first.exec("topic describe orders --json").ok()?).ok()?;
        let is_whole = |partition: &serde_json::Value| {
            partition["in_sync"].as_array().is_some_and(|all| all.len() == 3 && !all.contains(&3.into()))
        };
        topic["partitions"].as_array()?.iter().all(is_whole).then_some(())
    });
    fourth.exec("leave").expect("three are left");
    first.has_voters(&[1, 2, 5]);
}

#[test]
fn invalid_token_is_rejected_with_a_reason_and_counted() {
    let Some(lab) = Lab::open() else { return };
    let (first, _) = founder(&lab, 1);
    let (_stranger, of_stranger) = founder(&lab, 2);
    let create =
        |options: &str| until("a token is created", || first.exec(&format!("token create {options}")).ok());
    let [expired, revoked, used] = ["--ttl 1s", "", ""].map(create);
    first.exec(&format!("token revoke {revoked}")).expect("it exists");

    // The key of the authority is on no node. The second attempt takes no second use.
    let newcomer = lab.host(3, 13);
    let join = format!("join node1:9093 --token {used}");
    fs::create_dir(first.volume().join("spare")).expect("a writable folder");
    fs::rename(first.volume().join("rivven/authority"), first.volume().join("spare/authority"))
        .expect("it is there");
    assert!(
        newcomer.exec(&format!("{join} --timeout 4s")).expect_err("no node signs").contains("`token sign`")
    );
    first.exec("token sign --authority spare/authority").expect("it has the key");
    assert!(newcomer.exec(&join).expect("it is signed").contains("this is node 2,"));

    let token_in = |text: &str| {
        text.split_whitespace().find(|word| word.starts_with("rivven1-")).expect("a token").to_owned()
    };
    let unknown = token_in(
        &first
            .exec("init --cluster prod --address node1:9093 --folder spare --reuse-ca")
            .expect("the same authority"),
    );
    let late = lab.host(4, 14);
    for (token, reason, result) in [
        (&unknown, "is unknown", "unknown"),
        (&expired, "has expired", "expired"),
        (&revoked, "was revoked", "revoked"),
        (&used, "is used up", "used_up"),
        (&token_in(&of_stranger), "no secret was sent", "handshake"),
    ] {
        let refusal = late.exec(&format!("join node1:9093 --token {token}")).expect_err(reason);
        assert!(refusal.contains(reason), "{refusal}");
        let name = format!("rivven_joins_total{{result=\"{result}\"}} ");
        until(&name, || {
            first
                .http(9100, "/metrics")?
                .lines()
                .find_map(|line| line.strip_prefix(&name))
                .filter(|count| *count != "0")
                .map(drop)
        });
    }
    // A second `init` has made another cluster of the same name, and this folder belongs to the first one.
    let refusal = newcomer.exec(&of_stranger).expect_err("it would run the first cluster");
    assert!(refusal.contains("another cluster that is also named prod"), "{refusal}");
    fs::remove_dir_all(newcomer.volume().join("rivven/data")).expect("it has data");
    assert_eq!(newcomer.exec(&of_stranger), Err(refusal), "its id means nothing in the second cluster");
    lab.names.set("node1", &[12]);
    assert!(late.exec(&join).expect_err("a stranger has the name").contains("no secret was sent"));
}

#[test]
fn join_verifies_its_address_can_be_corrected_and_cancelled_and_inherits_settings() {
    let Some(lab) = Lab::open() else { return };
    let (mut first, join) = founder(&lab, 1);
    first.has_voters(&[1]);
    first.stop("-TERM");
    let path = first.volume().join("rivven/node.yaml");
    let text = fs::read_to_string(&path).expect("a file");
    fs::write(path, text + "  limits:\n    command_bytes_max: 2097152\n").expect("a writable folder");
    first.launch(&["run"]);
    // The timeout below has room for the probe of the address, but not for an election before it.
    until("the first token is recorded", || {
        first.exec("token list --json").ok().filter(|listed| listed.contains("uses_left"))
    });

    let mut second = lab.host(2, 12);
    let refusal =
        second.exec(&format!("{join} --address 10.77.0.99:9093 --timeout 3s")).expect_err("no host is there");
    assert!(refusal.contains("10.77.0.99:9093"), "{refusal}");
    second.exec(&format!("{join} --address 10.77.0.99:9093 --no-verify")).expect("it is not checked");
    let corrected = second.exec(&format!("{join} --address 10.77.0.12:9094")).expect("it has not started");
    assert!(corrected.contains("this is node 2, at 10.77.0.12:9094"), "{corrected}");
    assert!(first.exec("member list").expect("a leader").contains("pending: node 2 at 10.77.0.12:9094"));

    first.exec("member cancel 2").expect("it is pending");
    assert!(!first.exec("member list").expect("a leader").contains("pending"));
    assert!(
        second.exec(&format!("{join} --rack b --learner")).expect("a new ID").contains("this is node 3,")
    );
    let settings = second.exec("check").expect("it can run");
    for setting in ["command_bytes_max: 2097152", "learner: true", "rack: "] {
        assert!(settings.contains(setting), "{settings}");
    }
    second.launch(&["run"]);
    until("the learner is ready", || second.exec("status --ready").ok());
    assert!(
        second
            .exec(&format!("{join} --address 10.77.0.12:9095"))
            .expect_err("a member")
            .contains("to move it")
    );
    assert!(first.exec("member cancel 3").expect_err("a member").contains("`member remove`"));

    // The successor of a promoted learner votes, and has the settings of the cluster.
    let _third = joined(lab.host(3, 13), &join, 4);
    until("the promotion", || first.exec("member promote 3").ok());
    first.has_voters(&[1, 3, 4]);
    second.stop("-KILL");
    let path = second.volume().join("rivven/node.yaml");
    let text = fs::read_to_string(&path).expect("a file");
    fs::write(path, text.replace("lease_reads: false", "lease_reads: true")).expect("a writable folder");
    fs::remove_dir_all(second.volume().join("rivven/data")).expect("it has data");
    assert!(second.exec(&join).expect("a valid token").contains("It replaces node 3,"));
    let settings = second.exec("check").expect("it can run");
    assert!(settings.contains("learner: false") && settings.contains("lease_reads: false"), "{settings}");
}

#[test]
fn health_names_a_stopped_node_and_a_closed_gossip_port_from_any_host() {
    let Some(lab) = Lab::open() else { return };
    let (mut first, join) = founder(&lab, 1);
    let [second, third] = [2, 3].map(|number| joined(lab.host(number, 10 + number), &join, number.into()));
    third.has_voters(&[1, 2, 3]);
    until("a healthy cluster", || first.exec("health").ok());
    first.exec("health --can-stop 1").expect("two voters remain");

    first.stop("-TERM");
    until("the first host finds the others", || first.exec("kv put colour blue").ok());
    first.exec("health --can-stop 1").expect("it is stopped already");
    assert!(first.exec("health --can-stop 2").expect_err("no quorum").contains("a quorum needs 2"));
    assert!(first.exec("transfer --to 1").is_err());
    let reports = |host: &Host, text: &str| {
        until(text, || host.exec("status").ok().filter(|status| status.contains(text)));
        assert!(host.output().contains(text), "{}", host.output());
    };
    reports(&second, "node 1 is unreachable at node1:9093");

    first.shell(
        "ip rule add ipproto udp dport 10093 blackhole; ip rule add ipproto udp sport 10093 blackhole",
    );
    first.launch(&["run"]);
    reports(&first, "gossip does not get through");
    let is_raised =
        |line: &str| line.starts_with("rivven_problems{kind=\"gossip_blocked\"}") && !line.ends_with(" 0");
    until("the metric", || first.http(9100, "/metrics").filter(|metrics| metrics.lines().any(is_raised)));
    assert!(second.exec("health").expect_err("a problem").contains("not healthy"));
}

#[test]
fn health_finds_the_leader_although_only_a_node_that_is_cut_off_answers_at_first() {
    let Some(lab) = Lab::open() else { return };
    let (first, join) = founder(&lab, 1);
    let [_second, third] = [2, 3].map(|number| joined(lab.host(number, 10 + number), &join, number.into()));
    third.has_voters(&[1, 2, 3]);
    first.exec("transfer --to 1").expect("a quorum");
    let file = lab.folder.path().join("alice.operator.pem").display().to_string();
    first.exec(&format!("access issue alice.operator --out {file}")).expect("it has the CA key");
    let rules =
        |verb: &str| [11, 12].map(|host| format!("ip rule {verb} to 10.77.0.{host} blackhole")).join("; ");
    third.shell(&rules("add"));
    until("node 3 loses its leader", || third.exec("status --ready").err());

    // The handshakes with the quorum take so long that the client avoids those nodes.
    let operator = lab.host(4, 14);
    operator.shell(&format!("{}; (sleep 0.7; {}) > /dev/null 2>&1 &", rules("add"), rules("del")));
    let view =
        operator.exec(&format!("health --can-stop 3 --config {file}")).expect("the others are a quorum");
    assert!(view.contains("node 1 leads"), "{view}");
}
