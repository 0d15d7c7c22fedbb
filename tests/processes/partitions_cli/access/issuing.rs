//! Each command that creates a certificate, with the CA of an organization.

use std::fs;

use rcgen::{BasicConstraints, CertificateParams, CertifiedIssuer, DnType, IsCa, KeyPair};

use super::Site;
use crate::support::Nodes;

/// Writes an intermediate CA into a directory, and returns the certificate of its root.
fn write_intermediate(site: &Site, directory: &str) -> String {
    let [root, own] = ["root", "issuing"].map(|name| {
        let mut params = CertificateParams::default();
        params.distinguished_name.push(DnType::CommonName, name);
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        params
    });
    let key = || KeyPair::generate().expect("entropy");
    let root = CertifiedIssuer::self_signed(root, key()).expect("a root");
    let own = CertifiedIssuer::signed_by(own, key(), &root).expect("a CA");
    site.write(&format!("{directory}/ca.pem"), &own.pem());
    site.write(&format!("{directory}/ca.key"), &own.key().serialize_pem());
    root.pem()
}

#[test]
fn signer_and_restore_follow_a_change_to_an_intermediate_ca() {
    let mut site = Site(Nodes::prepare(""));
    let (folder, ports) = (site.0.folder.path().to_owned(), site.0.ports.clone());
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

    site.write("n1/ca.pem", &write_intermediate(&site, "ca"));
    site.succeeds("certs --cluster prod --out ca --nodes 1");
    for extension in ["key", "pem"] {
        site.write(&format!("n1/node.{extension}"), &site.read(&format!("ca/node-1.{extension}")));
    }
    site.logs(&[1], &["the certificates were renewed"]);
    issue(&site, "signer.operator");
    assert!(
        crate::support::text(&site.run("signer.operator", "token list").stderr).contains("no longer trusted")
    );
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
