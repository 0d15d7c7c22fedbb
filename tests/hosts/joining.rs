//! Machines with nothing but the program: `init`, `join`, `run`.

use std::fs;
use std::time::Instant;

use crate::lab::{Host, Lab, until};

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
    let ((first, _), (_stranger, of_stranger)) = (founder(&lab, 1), founder(&lab, 2));
    let create =
        |options: &str| until("a token is created", || first.exec(&format!("token create {options}")).ok());
    let [expired, revoked, used] = ["--ttl 1s", "", ""].map(create);
    first.exec(&format!("token revoke {revoked}")).expect("it exists");

    // The key of the authority is on no node. The second attempt takes no second use.
    let (newcomer, join) = (lab.host(3, 13), format!("join node1:9093 --token {used}"));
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
        &first.exec("init --cluster prod --address node1:9093 --folder spare").expect("the same authority"),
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
