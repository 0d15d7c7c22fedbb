//! The manifest of the examples, with this test as the kubelet: new addresses, volumes, Secrets, signals and probes.

use std::collections::BTreeMap;
use std::fs;

use serde_json::Value;

use crate::hosts::lab::{Host, Lab, copy, until};

struct Kubelet {
    pods: BTreeMap<u8, (Host, u8)>,
    signer: Host,
    lab: Lab,
    container: Value,
    last_address: u8,
}

/// The address of the first pod and its metrics, as the manual passes them to `init` and `restore`.
const FIRST: &str = "--address rivven-0.rivven.shop.svc:9093 --metrics [::]:9100";

impl Kubelet {
    /// Applies the manifest and bootstraps the cluster, which then has one key.
    fn bootstrap() -> Option<Kubelet> {
        let lab = Lab::open()?;
        let manifest = include_str!("../../../examples/deploy/kubernetes.yaml");
        let [container, of_signer] = ["StatefulSet", "Deployment"].map(|kind| {
            let objects =
                manifest.split("---\n").map(|it| serde_saphyr::from_str::<Value>(it).expect("YAML"));
            let object = objects.into_iter().find(|object| object["kind"] == kind).expect("one of each kind");
            object["spec"]["template"]["spec"]["containers"][0].clone()
        });
        fs::create_dir(lab.folder.path().join("secret")).expect("a writable folder");
        let mut kubelet =
            Kubelet { pods: BTreeMap::new(), signer: lab.host(9, 9), lab, container, last_address: 10 };
        for ordinal in 0..3 {
            kubelet.start(ordinal);
        }
        kubelet.pod(0).exec(&format!("init --cluster prod {FIRST}")).expect("an empty volume");
        kubelet.renew_token();
        let issue = "access issue signer.operator --ttl 3650d --address rivven:9093";
        kubelet
            .pod(0)
            .exec(&format!("{issue} --out rivven/authority/signer.pem"))
            .expect("it has the CA key");
        let authority = kubelet.pod(0).volume().join("rivven/authority");
        copy(&authority, &kubelet.lab.folder.path().join("authority"));
        fs::remove_dir_all(authority).expect("a writable volume");
        launch(&mut kubelet.signer, &of_signer, "rivven-signer");
        kubelet.ready(2).has_voters(&[1, 2, 3]);
        kubelet.ready(1).exec("kv put colour blue").expect("a cluster");
        Some(kubelet)
    }

    /// Creates a token on the first pod, and puts it into the Secret.
    fn renew_token(&self) {
        let create = || self.ready(0).exec("token create --uses 100 --ttl 365d").ok();
        fs::write(self.lab.folder.path().join("secret/token"), until("a token is created", create))
            .expect("a writable folder");
    }

    fn lose_volumes(&mut self, ordinals: &[u8]) {
        for ordinal in ordinals {
            fs::remove_dir_all(self.delete(*ordinal, "-KILL").volume()).expect("a volume");
        }
        for ordinal in ordinals.iter() {
            self.start(*ordinal);
        }
    }

    /// Waits until all pods are ready voters, and checks that the last one has the key.
    fn assert_whole(&self) {
        for ordinal in self.pods.keys() {
            self.ready(*ordinal);
        }
        let health = until("a healthy cluster", || self.pod(0).exec("health").ok());
        assert!(health.contains(&format!(", {} voters", self.pods.len())), "{health}");
        assert!(health.lines().all(|line| line.chars().count() <= 100), "long names are cut: {health}");
        assert_eq!(self.pod(2).exec("kv get colour").expect("it has the state").trim(), "blue");
    }

    /// Starts a pod at a new address, with the volume of its ordinal.
    fn start(&mut self, ordinal: u8) {
        self.last_address += 1;
        let mut pod = self.lab.host(ordinal, self.last_address);
        let name = format!("rivven-{ordinal}");
        self.lab.names.set(&format!("{name}.rivven.shop.svc"), &[self.last_address]);
        let all = self.pods.values().map(|(_, address)| *address).chain([self.last_address]);
        self.lab.names.set("rivven", &Vec::from_iter(all));
        launch(&mut pod, &self.container, &name);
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

/// Runs the command of a container. Its Secrets are beside its volume.
fn launch(pod: &mut Host, container: &Value, name: &str) {
    let words = container["command"].as_array().expect("a command").iter().skip(1).filter_map(Value::as_str);
    let words: Vec<String> = words
        .map(|word| {
            word.replace("$(POD_NAME)", name).replace("$(POD_NAMESPACE)", "shop").replace("=/", "=../")
        })
        .collect();
    pod.launch(&Vec::from_iter(words.iter().map(String::as_str)));
}

#[test]
fn the_stateful_set_scales_up_and_down_and_survives_the_loss_of_its_first_volume() {
    let Some(mut kubelet) = Kubelet::bootstrap() else { return };
    for ordinal in [3, 4] {
        kubelet.start(ordinal);
        kubelet.ready(ordinal);
    }
    kubelet.pod(0).has_voters(&[1, 2, 3, 4, 5]);
    for ordinal in [4, 3] {
        kubelet.delete(ordinal, "-TERM");
        kubelet.pod(0).exec(&format!("member remove {}", ordinal + 1)).expect("a majority");
    }
    kubelet.delete(1, "-TERM");
    kubelet.start(1);
    kubelet.ready(1).has_voters(&[1, 2, 3]);

    // This volume belongs to a removed member.
    kubelet.start(3);
    kubelet.ready(3).has_voters(&[1, 2, 3, 6]);

    kubelet.lose_volumes(&[0]);
    kubelet.ready(0).has_voters(&[2, 3, 6, 7]);
    kubelet.assert_whole();
}

#[test]
fn the_stateful_set_comes_back_from_the_loss_of_a_majority_and_of_all_volumes() {
    let Some(mut kubelet) = Kubelet::bootstrap() else { return };
    kubelet.pod(0).exec("backup --out ../prod.backup").expect("a running cluster");

    kubelet.lose_volumes(&[1, 2]);
    let hold = kubelet.pod(0).volume().join("rivven/hold");
    fs::write(&hold, "").expect("a writable volume");
    kubelet.delete(0, "-TERM");
    kubelet.start(0);
    until("the pod waits", || kubelet.pod(0).output().contains("hold is deleted").then_some(()));
    kubelet.pod(0).exec("recover --unsafe --yes").expect("the node is stopped");
    fs::remove_file(hold).expect("a writable volume");
    kubelet.renew_token();
    kubelet.assert_whole();

    kubelet.lose_volumes(&[0, 1, 2]);
    let restore = format!("restore --from ../prod.backup --authority ../authority {FIRST} --unsafe --yes");
    kubelet.pod(0).exec(&restore).expect("an empty volume");
    fs::remove_dir_all(kubelet.pod(0).volume().join("rivven/authority")).expect("a copy of the CA");
    kubelet.renew_token();
    kubelet.assert_whole();
}
