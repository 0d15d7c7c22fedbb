//! Reads the configuration file of a node, and the certificates that it names.

use std::ffi::{OsStr, OsString};
use std::path::{Path, PathBuf};
use std::sync::LazyLock;

use rivven_cluster::config::{ClientFile, NodeFile, Runnable, Settings, TlsPaths};
use rivven_cluster::quic::{CredentialFiles, Credentials};

use crate::output::Failure;

/// Returns the default of `--config`. `init` and `join` write that file, and the other commands read it.
///
/// The variable is not clap's `env`, whose value would conflict with options such as `--data-dir`.
pub fn default_path() -> &'static OsStr {
    static PATH: LazyLock<OsString> = LazyLock::new(|| {
        let from_environment = std::env::var_os("RIVVEN_CONFIG").filter(|path| !path.is_empty());
        from_environment.unwrap_or_else(|| "rivven/node.yaml".into())
    });
    &PATH
}

/// Reads the file of a node. If there is none at the path, the error says what to use.
pub fn read(path: &Path) -> Result<NodeFile, Failure> {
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

/// Reads a file from `access issue`. The error for a bare certificate, such as the `client.pem` of `init`, says how to use that.
pub fn read_client(path: &Path) -> Result<ClientFile, Failure> {
    ClientFile::read(path).map_err(|error| {
        if !path.with_extension("key").is_file() {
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

/// Reads the settings of a file, and the certificate of its node.
pub fn load(path: &Path) -> Result<(Settings, Runnable, Credentials), Failure> {
    let NodeFile { settings, runnable, .. } = read(path)?;
    let files = runnable.tls.files();
    let credentials = settings.credentials(path, &files)?;
    Ok((settings, runnable, credentials))
}

/// Returns the files of another certificate: `certs/operator` selects `certs/operator.pem` and `certs/operator.key`. If
/// the node's CA file does not exist, `ca.pem` next to the certificate is used. A client's file has everything.
pub fn credential_files(key_stem: &Path, tls: &TlsPaths) -> CredentialFiles {
    if ClientFile::is_at(key_stem) {
        return CredentialFiles::single(key_stem);
    }

    let adjacent_ca = key_stem.with_file_name("ca.pem");
    let authority = if !tls.ca.exists() && adjacent_ca.exists() { adjacent_ca } else { tls.ca.clone() };
    CredentialFiles {
        authority,
        certificate: key_stem.with_added_extension("pem"),
        key: key_stem.with_added_extension("key"),
    }
}

/// Returns the path of the operator's certificate and key for a configuration file, without `.pem` and `.key`.
pub fn operator_key_stem(config_path: &Path) -> PathBuf {
    NodeFile::read(config_path).map_or_else(|_| config_path.with_file_name("operator"), |file| file.operator)
}
