//! No command prints a private key that it receives in the wrong place.

use std::fs;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;

use crate::commands::prepare_node;
use crate::support::{rivven, text};

#[track_caller]
fn assert_hides(arguments: &[&str], secret: &str) {
    let output = rivven(arguments);
    let printed = text(&[output.stdout, output.stderr].concat());
    assert!(!output.status.success() && !printed.contains(secret), "{arguments:?}: {printed}");
}

#[test]
fn error_never_quotes_a_private_key() {
    let (folder, _) = prepare_node("");
    let path = |name: &str| folder.path().join(name).display().to_string();
    let config = path("1.yaml");
    let file = path("wrong");
    let pem = fs::read_to_string(path("node-1.key")).unwrap();
    let body = pem.lines().nth(1).unwrap();
    let encoded = STANDARD.encode(&pem);
    for (key, secret) in [
        (pem.clone(), &body[24..40]),
        (pem.replace('\n', " "), &body[24..40]),
        (pem.replace('\n', "\\n"), &body[24..40]),
        (body.to_owned(), &body[24..40]),
        (encoded.clone(), &encoded[72..88]),
    ] {
        let utf16: Vec<u8> = key.encode_utf16().flat_map(u16::to_le_bytes).collect();
        for content in [key.as_bytes(), &utf16] {
            fs::write(&file, content).unwrap();
            for command in ["check", "run", "status"] {
                assert_hides(&[command, "--config", &file], secret);
            }
        }
        assert_hides(&[&key], secret);
        assert_hides(&["check", &format!("--config={key}")], secret);
        assert_hides(&["status", "--config", &config, &format!("--operator={key}")], secret);
        assert_hides(&["join", "127.0.0.1:1", &format!("--token-file={key}")], secret);
        assert_hides(&["init", &format!("--cluster={key}")], secret);
    }
}
