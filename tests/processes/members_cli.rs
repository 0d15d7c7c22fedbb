//! Changes of the membership by the command line, as an operator makes them: real processes, files and signals.

use std::time::{Duration, Instant};

use crate::commands::{send_signal, succeeded, succeeds, with_input};
use crate::support::{Nodes, rivven, text};
use crate::waiting::until;

impl Nodes {
    /// Checks that a command is refused for a client's certificate.
    pub fn assert_needs_operator(&self, arguments: &[&str], node: u64) {
        let client = self.folder.path().join("client").display().to_string();
        let refused = rivven(&[arguments, &["--config", &self.config(node), "--operator", &client]].concat());
        assert_eq!(refused.status.code(), Some(1));
        assert!(text(&refused.stderr).contains("use an operator's"), "{}", text(&refused.stderr));
    }

    /// Waits until node `by` considers node `of` to be in this state.
    fn until_held(&self, by: u64, of: u64, state: &str) {
        self.until(&["status"], by, |status| {
            let mut members = status["gossip"]["members"].as_array().into_iter().flatten();
            members.find(|member| member["node"] == of).is_some_and(|member| member["state"] == state)
        });
    }

    pub fn ends(&mut self, node: u64) -> Option<i32> {
        let status = until("the exit", || self.processes.get_mut(&node)?.try_wait().expect("it is ours"));
        self.processes.remove(&node);
        status.code()
    }
}

fn voters(members: &serde_json::Value) -> Vec<u64> {
    let all = members["members"].as_array().cloned().unwrap_or_default();
    let voters = all.iter().filter(|member| member["part"] == "Voter");
    voters.filter_map(|member| member["node"].as_u64()).collect()
}

#[test]
fn members_join_transfer_leadership_leave_and_the_last_one_recovers() {
    let mut nodes = Nodes::start("");
    nodes.until(&["member", "list"], 1, |members| voters(members) == [1, 2, 3] && members["leader"].is_u64());

    // A fourth node joins. It knows one address.
    nodes.run_with_peers(4, &[2]);
    nodes.until(&["member", "list"], 4, |members| voters(members) == [1, 2, 3, 4]);

    // Only operators may change the membership.
    nodes.assert_needs_operator(&["transfer", "--to", "4"], 1);
    let moved = nodes.operate(&["transfer", "--to", "4"], 1);
    assert_eq!(text(&moved.stdout).trim(), "node 4 leads", "{}", text(&moved.stderr));
    let removed = nodes.operate(&["member", "remove", "3"], 1);
    assert!(removed.status.success(), "{}", text(&removed.stderr));
    assert!(text(&removed.stdout).contains("removed: 3"), "{}", text(&removed.stdout));
    assert_eq!(nodes.ends(3), Some(0), "who was removed ends in order");
    let dead = nodes.operate(&["member", "add", "3", "127.0.0.1:1"], 1);
    assert!(text(&dead.stderr).contains("never used again"), "{}", text(&dead.stderr));

    // A node leaves on its own request, although it leads.
    succeeds(&["leave", "--config", &nodes.config(4)]);
    assert_eq!(nodes.ends(4), Some(0));
    nodes.until(&["member", "list"], 1, |members| voters(members) == [1, 2]);

    // A majority is lost permanently.
    nodes.kill(1);
    let in_use = rivven(&["recover", "--unsafe", "--yes", "--config", &nodes.config(2)]);
    assert!(text(&in_use.stderr).contains("locked by process"), "{}", text(&in_use.stderr));
    nodes.kill(2);
    assert_eq!(
        rivven(&["recover", "--config", &nodes.config(2)]).status.code(),
        Some(2),
        "--unsafe is required"
    );
    let answer = with_input(["recover", "--unsafe", "--config", &nodes.config(2)], b"yes\n");
    assert_eq!(answer.status.code(), Some(1), "that is not the name of the cluster");
    assert!(text(&answer.stdout).contains("NEVER START AGAIN: 1"), "{}", text(&answer.stdout));
    succeeds(&["recover", "--unsafe", "--yes", "--config", &nodes.config(2)]);
    nodes.run(2);
    let alone =
        nodes.until(&["member", "list"], 2, |members| voters(members) == [2] && members["leader"] == 2);
    assert_eq!(alone["removed"], serde_json::json!([1, 3, 4]));
}

#[test]
fn status_shows_alive_dead_and_departed_members() {
    let mut nodes = Nodes::start("");
    for by in 1..=3 {
        for of in 1..=3 {
            nodes.until_held(by, of, "Alive");
        }
    }
    let shown = text(&rivven(&["status", "--config", &nodes.config(1)]).stdout);
    let line = format!("member     node 3 at 127.0.0.1:{}: alive for", nodes.gossip[&3]);
    assert!(shown.contains(&line), "{shown}");

    nodes.kill(3);
    nodes.until_held(1, 3, "Dead");
    nodes.run(3);
    nodes.until_held(1, 3, "Alive");
    nodes.until_held(3, 1, "Alive");

    send_signal(nodes.processes[&2].id(), "-TERM");
    assert_eq!(nodes.ends(2), Some(0));
    nodes.until_held(1, 2, "Left");
    nodes.run(2);
    nodes.until_held(1, 2, "Alive");

    // A fourth node joins. It knows one member, and all members learn of it.
    nodes.run_with_peers(4, &[2]);
    nodes.until_held(3, 4, "Alive");
    nodes.until_held(4, 3, "Alive");
}

#[test]
fn demoted_voter_stays_a_learner_across_leader_changes_and_restarts() {
    let mut nodes = Nodes::start("");
    nodes.until(&["member", "list"], 1, |members| voters(members) == [1, 2, 3] && members["leader"].is_u64());
    succeeded(&nodes.operate(&["member", "demote", "3"], 1));

    // Node 3 is still configured as a voter, and announces that.
    let stays = |nodes: &Nodes| {
        let began = Instant::now();
        while began.elapsed() < Duration::from_secs(2) {
            let members = nodes.until(&["member", "list"], 1, |members| members["leader"].is_u64());
            assert_eq!(voters(&members), [1, 2], "{members}");
            std::thread::sleep(Duration::from_millis(100));
        }
    };
    stays(&nodes);
    let leader = nodes.until(&["member", "list"], 1, |members| members["leader"].is_u64())["leader"]
        .as_u64()
        .expect("a number");
    let other = (3 - leader).to_string();
    succeeded(&nodes.operate(&["transfer", "--to", &other], 1));
    nodes.kill(3);
    nodes.run(3);
    stays(&nodes);

    succeeded(&nodes.operate(&["member", "promote", "3"], 1));
    nodes.until(&["member", "list"], 3, |members| voters(members) == [1, 2, 3]);
}
