//! Paths in the file. They are used as they are written: nothing expands `~` and `$HOME`, as a shell would.

use std::path::{Path, PathBuf};

use serde::Deserialize;
use serde_saphyr::Spanned;

use super::error::{ConfigError, invalid_value};
use super::settings::TlsPaths;
use crate::base::redact::find_key;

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

/// Like [`read`], but also rejects a key in any other form, which is safe because the file must exist.
fn resolve_pem_path(
    setting_name: &str,
    configured: &Spanned<PathBuf>,
    base_dir: &Path,
) -> Result<PathBuf, ConfigError> {
    if find_key(&configured.value.to_string_lossy()).is_some() && !base_dir.join(&configured.value).exists() {
        return Err(invalid_value(
            setting_name,
            configured,
            "this is the content of a file: save it as a file, and name its path",
        ));
    }
    read(setting_name, configured, base_dir)
}

/// Resolves a path against the file's directory. Rejects a path that looks like shell syntax, unless it exists.
pub(super) fn read(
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
