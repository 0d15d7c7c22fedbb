//! The StatefulSet of the examples, with this test as the kubelet: new addresses, volumes, the Secret, signals and probes.

use std::collections::BTreeMap;
use std::fs;

use serde_json::Value;

use crate::lab::{Host, Lab, until};

struct Kubelet {
    pods: BTreeMap<u8, (Host, u8)>,
    lab: Lab,
    container: Value,
    last_address: u8,
}

impl Kubelet {
    /// Starts a pod at a new address, with the volume of its ordinal.
    fn start(&mut self, ordinal: u8) {
        self.last_address += 1;
        let (mut pod, name) = (self.lab.host(ordinal, self.last_address), format!("rivven-{ordinal}"));
        self.lab.names.set(&format!("{name}.rivven"), &[self.last_address]);
        let all = self.pods.values().map(|(_, address)| *address).chain([self.last_address]);
        self.lab.names.set("rivven", &Vec::from_iter(all));
        let words =
            self.container["command"].as_array().expect("a command").iter().skip(1).filter_map(Value::as_str);
        let words: Vec<String> =
            words.map(|word| word.replace("$(POD_NAME)", &name).replace("=/", "=../")).collect();
        pod.launch(&Vec::from_iter(words.iter().map(String::as_str)));
        self.pods.insert(ordinal, (pod, self.last_address));
    }

    fn delete(&mut self, ordinal: u8, signal: &str) -> Host {
        let (mut pod, _) = self.pods.remove(&ordinal).expect("it runs");
        pod.stop(signal);
        pod
    }

    fn pod(&self, ordinal: u8) -> &Host {
        &self.pods[&ordinal].0
    }

    fn ready(&self, ordinal: u8) -> &Host {
        for probe in ["startupProbe", "livenessProbe", "readinessProbe"] {
            let get = &self.container[probe]["httpGet"];
            until(&format!("{probe} of pod {ordinal}"), || {
                self.pod(ordinal).http(get["port"].as_u64()?.try_into().ok()?, get["path"].as_str()?)
            });
        }
        self.pod(ordinal)
    }
}

#[test]
fn the_stateful_set_scales_up_and_down_and_survives_the_loss_of_its_first_volume() {
    let Some(lab) = Lab::open() else { return };
    let manifest = include_str!("../../examples/deploy/kubernetes.yaml")
        .rsplit("---\n")
        .next()
        .expect("the last document");
    let set: Value = serde_saphyr::from_str(manifest).expect("YAML");
    let (container, secret) =
        (set["spec"]["template"]["spec"]["containers"][0].clone(), lab.folder.path().join("secret"));
    let mut kubelet = Kubelet { pods: BTreeMap::new(), lab, container, last_address: 10 };
    (0..3).for_each(|ordinal| kubelet.start(ordinal));
    kubelet
        .pod(0)
        .exec("init --cluster prod --address rivven-0.rivven:9093 --metrics 0.0.0.0:9100")
        .expect("an empty volume");
    let token =
        until("a token is created", || kubelet.ready(0).exec("token create --uses 100 --ttl 365d").ok());
    fs::create_dir(&secret).expect("a writable folder");
    for name in ["ca.pem", "ca.key"] {
        fs::copy(kubelet.pod(0).volume().join("rivven/authority").join(name), secret.join(name))
            .expect("it is there");
    }
    fs::write(secret.join("token"), token).expect("a writable folder");
    kubelet.ready(2).has_voters(&[1, 2, 3]);
    kubelet.ready(1).exec("kv put colour blue").expect("a cluster");

    for ordinal in [3, 4] {
        kubelet.start(ordinal);
        kubelet.ready(ordinal);
    }
    kubelet.pod(0).has_voters(&[1, 2, 3, 4, 5]);
    for ordinal in [4, 3] {
        kubelet.delete(ordinal, "-TERM");
        kubelet
            .pod(0)
            .exec(&format!("member remove {} --operator rivven/operator", ordinal + 1))
            .expect("a majority");
    }
    kubelet.delete(1, "-TERM");
    kubelet.start(1);
    kubelet.ready(1).has_voters(&[1, 2, 3]);

    // The volume of a removed member: its process learns that and ends, and the next one joins again.
    kubelet.start(3);
    until("it learns of its removal", || kubelet.pod(3).output().contains("removed from").then_some(()));
    kubelet.delete(3, "-KILL");
    kubelet.start(3);
    kubelet.ready(3).has_voters(&[1, 2, 3, 6]);

    fs::remove_dir_all(kubelet.delete(0, "-KILL").volume()).expect("a volume");
    kubelet.start(0);
    kubelet.ready(0).has_voters(&[2, 3, 6, 7]);
    assert_eq!(kubelet.pod(0).exec("kv get colour").expect("it has the state").trim(), "blue");
}
