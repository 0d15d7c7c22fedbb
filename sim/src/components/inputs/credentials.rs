//! Files of credentials, as people assemble and save them. The latest certificate and its key are found in any order.
#![expect(clippy::disallowed_methods, reason = "credentials are read from files")]

use std::fs;
use std::os::unix::fs::{MetadataExt as _, PermissionsExt as _};
use std::path::Path;

use rivven_cluster::access::CertificateId;
use rivven_cluster::quic::{Authority, Credentials};
use rivven_cluster::rng::Stream;

use super::marks::Mark;
use crate::cluster::world::identities::{Holder, authority, credentials};
use crate::components::MarkCounts;
use crate::kit::runtime::choice::{below, pick};

// Positions in the array of the three files.
const CERTIFICATE_FILE: usize = 1;
const KEY_FILE: usize = 2;

// Numbers of the simulated certificate authorities.
const OWN_CA: usize = 0;
const OTHER_CA: usize = 1;

const BYTE_ORDER_MARK: char = '\u{feff}';

pub(super) fn check(rng: &mut Stream, marks: &mut MarkCounts) {
    let directory = tempfile::tempdir().expect("a temporary directory");
    let path = |name: &str| directory.path().join(name);
    let read_text = |name: &str| fs::read_to_string(path(name)).expect("a file that was written");
    let principal = pick(rng, &["node-1", "a.client", "b.operator"]).parse().expect("a principal");
    let old_credentials = credentials(Holder { principal, certificate: 1 }, OWN_CA);
    let latest_credentials = credentials(Holder { principal, certificate: 2 }, OWN_CA);
    write_authority(directory.path());

    // The PEM sections of the three files: those of the CA, of the certificates and of the keys.
    let mut files = [vec![read_text("ca.pem")], Vec::new(), Vec::new()];
    let includes_old_credentials = rng.chance(1, 2);
    let credentials_to_write = if includes_old_credentials {
        vec![&latest_credentials, &old_credentials]
    } else {
        vec![&latest_credentials]
    };
    for written_credentials in credentials_to_write {
        overwrite_credentials(rng, written_credentials, &path("own.pem"), &path("own.key"));
        files[CERTIFICATE_FILE].push(read_text("own.pem"));
        files[KEY_FILE].push(read_text("own.key"));
    }
    let is_intact = rng.chance(2, 3);
    if !is_intact {
        damage(rng, &mut files);
    }
    // The three parts are saved in one file, or each in its own.
    let file_names = if rng.chance(1, 2) { ["all.pem"; 3] } else { ["trusted.pem", "own.pem", "own.key"] };
    for name in file_names {
        let sections = file_names
            .iter()
            .zip(&files)
            .filter(|(file_name, _)| **file_name == name)
            .flat_map(|(_, sections)| sections);
        save_pem(rng, &path(name), sections.cloned().collect());
    }
    let [ca_path, certificate_path, key_path] = file_names.map(path);
    let result = Credentials::read(&ca_path, &certificate_path, &key_path);
    assert_eq!(result.is_ok(), is_intact, "wrong verdict on {file_names:?}: {result:?}");
    let Ok(loaded_credentials) = result else { return marks.add(Mark::CredentialsRefused, 1) };
    assert!(
        loaded_credentials == latest_credentials && loaded_credentials != old_credentials,
        "{file_names:?} were read as other credentials"
    );
    assert_eq!(
        CertificateId::read(&certificate_path).is_err(),
        includes_old_credentials,
        "an ID must name one certificate"
    );

    assert!(
        loaded_credentials
            != loaded_credentials
                .clone()
                .trusting(&credentials(Holder { principal, certificate: 2 }, OTHER_CA))
    );
    // The path is a missing file, a directory, or a link to itself. Only the first can be written.
    let unusable_path = directory.path().join(pick(rng, &["absent", ".", "loop"]));
    std::os::unix::fs::symlink("loop", path("loop")).expect("a writable directory");
    assert!(Credentials::read(&ca_path, &unusable_path, &key_path).is_err(), "{unusable_path:?} was read");
    assert_eq!(
        loaded_credentials.write(&unusable_path, &unusable_path).is_ok(),
        unusable_path.ends_with("absent"),
        "writing {unusable_path:?}"
    );

    // A service may read its file through another name.
    let link = if rng.chance(1, 2) { fs::hard_link } else { std::os::unix::fs::symlink };
    link(key_path.clone(), path("link")).expect("a writable directory");
    loaded_credentials.write(&key_path, &key_path).expect("a writable directory");
    let reread = Credentials::read(&path("link"), &path("link"), &path("link"));
    assert!(
        reread.is_ok_and(|reread| reread == latest_credentials),
        "a link does not lead to the new credentials"
    );
}

/// Writes the files of the CA into an empty directory, and checks that they can be read back.
fn write_authority(directory: &Path) {
    assert!(!Authority::exists(directory));
    authority(OWN_CA).write(directory).expect("a writable directory");
    assert!(Authority::exists(directory));
    assert_eq!(Authority::read(directory).expect("its own files").name(), authority(OWN_CA).name());
}

/// Writes credentials over an existing key file, and checks its mode.
fn overwrite_credentials(
    rng: &mut Stream,
    credentials: &Credentials,
    certificate_path: &Path,
    key_path: &Path,
) {
    // A new key keeps the mode of the key that it replaces. If the file was empty, the key is private.
    let (previous_content, mode) = *pick(rng, &[("", 0o600), ("", 0o644), ("key", 0o640), ("key", 0o644)]);
    fs::write(key_path, previous_content).expect("a writable directory");
    fs::set_permissions(key_path, fs::Permissions::from_mode(mode)).expect("its own file");
    credentials.write(certificate_path, key_path).expect("a writable directory");
    let actual_mode = key_path.metadata().expect("a file that was written").mode() & 0o777;
    assert_eq!(actual_mode, if previous_content.is_empty() { 0o600 } else { mode }, "the mode of a key");
}

/// Empties a file, marks the keys as encrypted, or puts an invalid character into the sections of a file.
fn damage(rng: &mut Stream, files: &mut [Vec<String>; 3]) {
    let (file, original, replacement) = match rng.below(3) {
        0 => return files[below(rng, 3)].clear(),
        1 => (KEY_FILE, "PRIVATE KEY", "ENCRYPTED PRIVATE KEY"),
        _ => (below(rng, 3), "\n-----END", "!\n-----END"),
    };
    for section in &mut files[file] {
        *section = section.replace(original, replacement);
    }
}

/// Writes sections in a random order, as one of several editors would.
pub(super) fn save_pem(rng: &mut Stream, path: &Path, mut sections: Vec<String>) {
    sections.sort_by_cached_key(|_| rng.draw());
    let line_break = *pick(rng, &["\n", "\r\n", "\r", "\n    "]);
    let text = sections.concat().replace('\n', line_break);
    let bytes = match rng.below(3) {
        0 => format!("{BYTE_ORDER_MARK}{text}").into_bytes(),
        1 => format!("{BYTE_ORDER_MARK}{text}").encode_utf16().flat_map(u16::to_le_bytes).collect(),
        _ => text.into_bytes(),
    };
    fs::write(path, bytes).expect("a writable directory");
}
