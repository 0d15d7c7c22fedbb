//! Reads files of credentials as operators assemble and save them.
//!
//! The library must find the latest certificate and its key in any order of the PEM sections, and refuse damaged files.
#![expect(clippy::disallowed_methods, reason = "credentials are read from files")]

use std::fs;
use std::os::unix::fs::{MetadataExt as _, PermissionsExt as _};
use std::path::Path;

use rivven_cluster::access::CertificateId;
use rivven_cluster::quic::{Authority, Credentials};
use rivven_cluster::rng::Stream;

use super::marks::Mark;
use crate::cluster::world::identities::{CertificateHolder, authority, credentials};
use crate::components::MarkCounts;
use crate::kit::runtime::choice::{below, pick};

/// The PEM sections of three files: the trusted CA, the holder's certificates, and the holder's keys.
type PemFiles = [Vec<String>; FILE_COUNT];

const FILE_COUNT: usize = 3;
// Positions in `PemFiles`. The CA's file is the first.
const CERTIFICATE_FILE: usize = 1;
const KEY_FILE: usize = 2;

// Numbers of the simulated certificate authorities.
const OWN_CA: usize = 0;
const OTHER_CA: usize = 1;

// Numbers of the certificates of one principal. The one with the higher number expires later.
const OLD_CERTIFICATE: u64 = 1;
const LATEST_CERTIFICATE: u64 = 2;

const BYTE_ORDER_MARK: char = '\u{feff}';
/// The mode of a file that only its owner can read and write.
const PRIVATE_MODE: u32 = 0o600;

pub(super) fn check(rng: &mut Stream, marks: &mut MarkCounts) {
    let directory = tempfile::tempdir().expect("a temporary directory");
    let path = |name: &str| directory.path().join(name);
    let read_text = |name: &str| fs::read_to_string(path(name)).expect("a file that was written");
    let principal = pick(rng, &["node-1", "a.client", "b.operator"]).parse().expect("a principal");
    let old_credentials = credentials(CertificateHolder { principal, certificate: OLD_CERTIFICATE }, OWN_CA);
    let latest_credentials =
        credentials(CertificateHolder { principal, certificate: LATEST_CERTIFICATE }, OWN_CA);
    write_authority(directory.path());

    let mut files: PemFiles = [vec![read_text("ca.pem")], Vec::new(), Vec::new()];
    let includes_old_credentials = rng.chance(1, 2);
    let credentials_to_write = if includes_old_credentials {
        vec![&latest_credentials, &old_credentials]
    } else {
        vec![&latest_credentials]
    };
    // The library writes the credentials, and the files that it has written supply the PEM sections.
    for written_credentials in credentials_to_write {
        overwrite_credentials(rng, written_credentials, &path("own.pem"), &path("own.key"));
        files[CERTIFICATE_FILE].push(read_text("own.pem"));
        files[KEY_FILE].push(read_text("own.key"));
    }
    let is_intact = rng.chance(2, 3);
    if !is_intact {
        damage(rng, &mut files);
    }
    // The three files are merged into one, or saved separately.
    let file_names =
        if rng.chance(1, 2) { ["all.pem"; FILE_COUNT] } else { ["trusted.pem", "own.pem", "own.key"] };
    for file_name in file_names {
        save_pem(rng, &path(file_name), sections_named(&files, file_names, file_name));
    }
    let [ca_path, certificate_path, key_path] = file_names.map(path);
    let result = Credentials::read(&ca_path, &certificate_path, &key_path);
    assert_eq!(result.is_ok(), is_intact, "wrong verdict on {file_names:?}: {result:?}");
    let Ok(loaded_credentials) = result else {
        marks.add(Mark::CredentialsRefused, 1);
        return;
    };
    assert!(
        loaded_credentials == latest_credentials && loaded_credentials != old_credentials,
        "{file_names:?} were read as other credentials"
    );
    let is_id_ambiguous = CertificateId::read(&certificate_path).is_err();
    assert_eq!(is_id_ambiguous, includes_old_credentials, "an ID must name one certificate");

    // Credentials that trust a second CA are not equal to the original ones.
    let foreign_credentials =
        credentials(CertificateHolder { principal, certificate: LATEST_CERTIFICATE }, OTHER_CA);
    assert!(loaded_credentials != loaded_credentials.clone().trusting(&foreign_credentials));

    // The path is a missing file, a directory, or a link to itself. Only the missing file can be written.
    let unreadable_path = directory.path().join(pick(rng, &["absent", ".", "loop"]));
    std::os::unix::fs::symlink("loop", path("loop")).expect("a writable directory");
    assert!(
        Credentials::read(&ca_path, &unreadable_path, &key_path).is_err(),
        "{unreadable_path:?} was read"
    );
    let is_written = loaded_credentials.write(&unreadable_path, &unreadable_path).is_ok();
    assert_eq!(is_written, unreadable_path.ends_with("absent"), "writing {unreadable_path:?}");

    // A service may read the key file through a link. The link must still work after that file is overwritten.
    let link_path = path("link");
    let create_link = if rng.chance(1, 2) { fs::hard_link } else { std::os::unix::fs::symlink };
    create_link(key_path.clone(), link_path.clone()).expect("a writable directory");
    loaded_credentials.write(&key_path, &key_path).expect("a writable directory");
    let link_result = Credentials::read(&link_path, &link_path, &link_path);
    assert!(
        link_result.is_ok_and(|linked_credentials| linked_credentials == latest_credentials),
        "a link does not lead to the new credentials"
    );
}

/// Returns the sections of all `files` whose entry in `file_names` is `wanted_name`.
fn sections_named(files: &PemFiles, file_names: [&str; FILE_COUNT], wanted_name: &str) -> Vec<String> {
    let mut sections = Vec::new();
    for (file_name, file) in file_names.into_iter().zip(files) {
        if file_name == wanted_name {
            sections.extend_from_slice(file);
        }
    }
    sections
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
    new_credentials: &Credentials,
    certificate_path: &Path,
    key_path: &Path,
) {
    // A new key keeps the mode of the key that it replaces. If the file was empty, the key is private.
    let (previous_content, previous_mode) =
        *pick(rng, &[("", 0o600), ("", 0o644), ("key", 0o640), ("key", 0o644)]);
    fs::write(key_path, previous_content).expect("a writable directory");
    fs::set_permissions(key_path, fs::Permissions::from_mode(previous_mode)).expect("its own file");
    new_credentials.write(certificate_path, key_path).expect("a writable directory");
    let actual_mode = key_path.metadata().expect("a file that was written").mode() & 0o777;
    let expected_mode = if previous_content.is_empty() { PRIVATE_MODE } else { previous_mode };
    assert_eq!(actual_mode, expected_mode, "the mode of a key");
}

/// Damages the files in one way that makes them unusable.
fn damage(rng: &mut Stream, files: &mut PemFiles) {
    match rng.below(3) {
        // A file is empty.
        0 => files[below(rng, FILE_COUNT)].clear(),
        // The keys are labeled as encrypted.
        1 => replace_in_sections(&mut files[KEY_FILE], "PRIVATE KEY", "ENCRYPTED PRIVATE KEY"),
        // The sections of a file end with a character that is not Base64.
        _ => replace_in_sections(&mut files[below(rng, FILE_COUNT)], "\n-----END", "!\n-----END"),
    }
}

fn replace_in_sections(sections: &mut [String], original: &str, replacement: &str) {
    for section in sections {
        *section = section.replace(original, replacement);
    }
}

/// Writes PEM sections in a random order, with the line breaks and the encoding of a random editor.
pub(super) fn save_pem(rng: &mut Stream, path: &Path, mut sections: Vec<String>) {
    sections.sort_by_cached_key(|_| rng.draw());
    // The last line break indents the lines, as in text that was pasted from YAML.
    let line_break = *pick(rng, &["\n", "\r\n", "\r", "\n    "]);
    let text = sections.concat().replace('\n', line_break);
    // UTF-8 with a byte order mark, UTF-16 with one, or plain UTF-8.
    let bytes = match rng.below(3) {
        0 => format!("{BYTE_ORDER_MARK}{text}").into_bytes(),
        1 => format!("{BYTE_ORDER_MARK}{text}").encode_utf16().flat_map(u16::to_le_bytes).collect(),
        _ => text.into_bytes(),
    };
    fs::write(path, bytes).expect("a writable directory");
}
