//! Resolves the paths in a configuration file. Unlike a shell, it does not expand `~` and `$HOME`.

use std::path::{Path, PathBuf};

use serde::Deserialize;
use serde_saphyr::Spanned;

use super::error::{ConfigError, invalid_value};
use super::settings::TlsPaths;
use crate::base::redact::find_private_key;

/// The section `tls` of a file.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct Tls {
    ca: Spanned<PathBuf>,
    cert: Spanned<PathBuf>,
    key: Spanned<PathBuf>,
}

impl Tls {
    pub(super) fn read(&self, base_dir: &Path) -> Result<TlsPaths, ConfigError> {
        Ok(TlsPaths {
            ca: resolve_pem_path("cluster.tls.ca", &self.ca, base_dir)?,
            cert: resolve_pem_path("cluster.tls.cert", &self.cert, base_dir)?,
            key: resolve_pem_path("cluster.tls.key", &self.key, base_dir)?,
        })
    }
}

/// Resolves the path of a PEM file. Rejects a value that looks like a pasted private key in any encoding, unless
/// a file has that name.
///
/// [`resolve`] cannot make this check, because its path may not exist yet, and a long name can look like a key.
fn resolve_pem_path(
    setting_name: &str,
    configured: &Spanned<PathBuf>,
    base_dir: &Path,
) -> Result<PathBuf, ConfigError> {
    let looks_like_private_key = find_private_key(&configured.value.to_string_lossy()).is_some();
    if looks_like_private_key && !base_dir.join(&configured.value).exists() {
        return Err(invalid_value(
            setting_name,
            configured,
            "this is the content of a file: save it as a file, and name its path",
        ));
    }
    resolve(setting_name, configured, base_dir)
}

/// Resolves a path against `base_dir`, the directory of the configuration file.
///
/// Rejects an empty path. Also rejects one that looks like PEM content or shell syntax, unless it exists.
pub(super) fn resolve(
    setting_name: &str,
    configured: &Spanned<PathBuf>,
    base_dir: &Path,
) -> Result<PathBuf, ConfigError> {
    let text = configured.value.to_string_lossy();
    if text.is_empty() {
        return Err(invalid_value(
            setting_name,
            configured,
            "the path is empty: for the directory of this file, use \".\"",
        ));
    }
    let path = base_dir.join(&configured.value);
    if text.contains("-----BEGIN") && !path.exists() {
        return Err(invalid_value(
            setting_name,
            configured,
            "this is the content of a PEM file, and not a path",
        ));
    }
    let has_shell_syntax =
        text.starts_with('~') || text.split('/').any(|part| part.starts_with('$') || part.contains("${"));
    if has_shell_syntax && !path.exists() {
        let problem = format!("{text:?} is taken literally, without shell expansion: use the full path");
        return Err(invalid_value(setting_name, configured, &problem));
    }
    Ok(path)
}
