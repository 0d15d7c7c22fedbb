//! Reads the configuration file of a node, and the certificates that it names.

use std::ffi::{OsStr, OsString};
use std::path::{Path, PathBuf};
use std::sync::LazyLock;

use rivven_cluster::config::{ClientFile, NodeFile, TlsPaths};
use rivven_cluster::quic::{CredentialFiles, Credentials};

use crate::output::Failure;

/// Returns the default of `--config`. `init` and `join` write that file, and the other commands read it.
///
/// `RIVVEN_CONFIG` is read here, because with clap's `env` attribute its value would count as an explicit `--config`,
/// which conflicts with options such as `--data-dir`.
pub fn default_path() -> &'static OsStr {
    static PATH: LazyLock<OsString> = LazyLock::new(|| {
        let from_environment = std::env::var_os("RIVVEN_CONFIG").filter(|path| !path.is_empty());
        from_environment.unwrap_or_else(|| "rivven/node.yaml".into())
    });
    &PATH
}

/// Reads the configuration file of a node. The error has advice if the file is missing, or is a PEM file.
pub fn read_node_file(path: &Path) -> Result<NodeFile, Failure> {
    NodeFile::read(path).map_err(|error| {
        if matches!(path.try_exists(), Ok(false)) {
            Failure(format!(
                "{error}; set up a node with `init` or `join`, or name another file with --config or RIVVEN_CONFIG"
            ))
        } else if path.extension().is_some_and(|extension| extension == "pem") {
            Failure(format!("{}: this command needs the YAML file of a node as --config", path.display()))
        } else {
            error.into()
        }
    })
}

/// Reads a client file, which `access issue` writes: certificate, key, CA and addresses in one PEM file.
///
/// If the path is a bare certificate with a separate key, such as the `client.pem` of `init`, the error says how to use it.
pub fn read_client_file(path: &Path) -> Result<ClientFile, Failure> {
    ClientFile::read(path).map_err(|error| {
        let has_separate_key = path.with_extension("key").is_file();
if !has_separate_key {
            return error.into();
        }
        Failure(format!(
            "{error}\nTo use this certificate with the key next to it, pass `--operator {}`, and the YAML file of a node as \
             --config. `access issue` writes a file that works alone.",
            path.with_extension("").display()
        ))
    })
}

/// Returns the directory in which a command sets up a node, so that `run` finds it with the same `--config`.
pub fn directory_of(config_path: &Path) -> Result<&Path, Failure> {
    match config_path.parent() {
        Some(directory) if config_path.ends_with("node.yaml") => Ok(directory),
        _ => Err(Failure(format!(
            "{}: the file of a new node must be named node.yaml; change --config or RIVVEN_CONFIG",
            config_path.display()
        ))),
    }
}

/// Reads the configuration file of a node, and the certificate, key and CA that it names.
pub fn read_with_credentials(path: &Path) -> Result<(NodeFile, Credentials), Failure> {
    let node_file = read_node_file(path)?;
    let credentials = node_file.settings.credentials(path, &node_file.runnable.tls.files())?;
    Ok((node_file, credentials))
}

/// Returns the files of a certificate other than the node's own.
///
/// `key_stem` is a path without extension: `certs/operator` selects `certs/operator.pem` and `certs/operator.key`. If the
/// node's CA file does not exist, `ca.pem` next to the certificate is used. `key_stem` may also be the path of a client
/// file, which contains all three.
pub fn credential_files(key_stem: &Path, node_tls: &TlsPaths) -> CredentialFiles {
    if ClientFile::is_at(key_stem) {
        return CredentialFiles::single(key_stem);
    }

    let adjacent_ca = key_stem.with_file_name("ca.pem");
    let authority =
        if !node_tls.ca.exists() && adjacent_ca.exists() { adjacent_ca } else { node_tls.ca.clone() };
    CredentialFiles {
        authority,
        certificate: key_stem.with_added_extension("pem"),
        key: key_stem.with_added_extension("key"),
    }
}

/// Returns the path of the operator's certificate and key for a configuration file, without `.pem` and `.key`.
pub fn operator_key_stem(config_path: &Path) -> PathBuf {
    match NodeFile::read(config_path) {
        Ok(node_file) => node_file.operator,
        Err(_) => config_path.with_file_name("operator"),
    }
}
