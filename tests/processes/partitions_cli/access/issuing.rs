//! Each command that creates a certificate, with the CA of an organization.

use std::fs;
use std::io::{Read as _, Seek as _};

use rcgen::{BasicConstraints, CertificateParams, CertifiedIssuer, DnType, IsCa, KeyPair};

use super::Site;
use crate::support::{Nodes, text};

type Ca = CertifiedIssuer<'static, KeyPair>;

fn create_ca(name: &str, parent: Option<&Ca>) -> Ca {
    let mut params = CertificateParams::default();
    let key = KeyPair::generate().expect("entropy");
    params.distinguished_name.push(DnType::CommonName, name);
    params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    match parent {
        Some(parent) => Ca::signed_by(params, key, parent),
        None => Ca::self_signed(params, key),
    }
    .expect("a CA")
}

#[test]
fn signer_and_restore_follow_a_change_to_an_intermediate_ca() {
    let mut site = Site(Nodes::prepare(""));
    let folder = site.0.folder.path().to_owned();
    let ports = site.0.ports.clone();
    let place = |node| format!("--address 127.0.0.1:{} --folder n{node}", ports[&node]);
    site.succeeds(&format!("init --cluster prod {}", place(1)));
    site.spawn(1, "run --config n1/node.yaml");
    fs::rename(folder.join("n1/authority"), folder.join("ca")).expect("a directory");
    let issue = |site: &Site, name| {
        site.succeeds(&format!("access issue {name} --authority ca --config n1/node.yaml"))
    };
    issue(&site, "signer.operator");
    site.spawn(10, "token sign --follow --authority ca --config signer.operator.pem");
    site.allows("signer.operator", "token create");

    let root = create_ca("root", None);
    let issuing = create_ca("issuing", Some(&root));
    site.write("ca/ca.pem", &issuing.pem());
    site.write("ca/ca.key", &issuing.key().serialize_pem());
    site.write("n1/ca.pem", &root.pem());
    site.succeeds("certs --cluster prod --out ca --nodes 1");
    for extension in ["key", "pem"] {
        site.write(&format!("n1/node.{extension}"), &site.read(&format!("ca/node-1.{extension}")));
    }
    site.logs(&[1], &["the certificates were renewed"]);
    issue(&site, "signer.operator");
    assert!(text(&site.run("signer.operator", "token list").stderr).contains("no longer trusted"));
    site.allows("signer.operator", "kv put a saved");
    site.allows("signer.operator", "access revoke operator");
    site.allows("signer.operator", "backup --out prod.backup");
    let token = site.allows("signer.operator", "token create");
    site.succeeds(&format!("join 127.0.0.1:{} --token {} {}", ports[&1], token.trim(), place(2)));

    site.0.kill(1);
    fs::remove_dir_all(folder.join("n1")).expect("a directory");
    site.succeeds(&format!("restore --from prod.backup --authority ca --unsafe --yes {}", place(1)));
    site.spawn(1, "run --config n1/node.yaml");
    assert_eq!(site.allows("signer.operator", "kv get a").trim(), "saved");
    assert!(site.succeeds("access list --config n1/node.yaml").contains("revoked: operator"));
}

#[test]
fn init_takes_care_of_a_ca_and_tokens_outlive_an_intermediate_one() {
    let mut site = Site(Nodes::prepare(""));
    let root = create_ca("root", None);
    let ports = site.0.ports.clone();
    let [first, second] = ["first", "second"].map(|name| create_ca(name, Some(&root)));
    fs::create_dir_all(site.0.folder.path().join("n1/authority")).expect("a writable folder");
    site.write("n1/authority/ca.pem", &[first.pem(), root.pem(), first.key().serialize_pem()].concat());
    let init = format!("init --cluster prod --address 127.0.0.1:{} --folder n1", ports[&1]);
    assert!(text(&site.command(&init).output().expect("it runs").stderr).contains("no ca.key"));
    site.write("n1/authority/ca.key", &first.key().serialize_pem());
    site.succeeds(&init);
    assert!(!site.read("n1/ca.pem").contains("PRIVATE"));

    site.spawn(1, "run --config n1/node.yaml");
    let token = site.succeeds("token create --config n1/node.yaml");
    site.write("n1/authority/ca.pem", &(second.pem() + &root.pem()));
    site.write("n1/authority/ca.key", &second.key().serialize_pem());
    let member = ports[&1];
    let own = ports[&2];
    site.succeeds(&format!(
        "join 127.0.0.1:{member} --token {} --address 127.0.0.1:{own} --folder n2",
        token.trim()
    ));
}

#[test]
fn renewal_keeps_the_addresses_and_can_go_to_standard_output() {
    let site = Site(Nodes::prepare(""));
    site.0.configure(1, &[]);
    site.allows("node", "access issue shop.client --authority . --address gateway.invalid:9093");
    site.issue("shop.client");
    let mut both = site.read("shop.client.pem");
    assert!(both.contains("gateway.invalid:9093"));
    site.succeeds(&format!("init --cluster stage --address 127.0.0.1:{} --folder stage", site.0.ports[&2]));
    let other = site.command("access issue shop.client --config stage/node.yaml").output().expect("it runs");
    assert!(!other.status.success() && site.read("shop.client.pem") == both);

    let mut captured = tempfile::tempfile().expect("a file");
    let mut issue = site.command("access issue shop.client --authority . --config 1.yaml --out /dev/stdout");
    assert!(issue.stdout(captured.try_clone().expect("a descriptor")).status().expect("it runs").success());
    captured.rewind().and_then(|()| captured.read_to_string(&mut both)).expect("a file");
    site.write("both.pem", &both);
    site.refuses("node", "access revoke --certificate both.pem", "several certificates");
}

#[test]
fn renewal_says_when_it_shortens_the_life_of_a_certificate() {
    let site = Site(Nodes::prepare(""));
    site.0.configure(1, &[]);
    let shortens = |line: &str| site.notes(line).contains("earlier than the one that it replaces");
    assert!(shortens("access issue node-1 --authority ."));
    assert!(!shortens("access issue node-1 --authority ."));
}
