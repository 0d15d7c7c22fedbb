//! One file with all that a client needs to connect.

use core::fmt::Display;
use std::path::{Path, PathBuf};

use super::file::RENEWAL_INTERVAL;
use crate::base::id::PeerName;
use crate::node::Lineage;
use crate::quic::DEFAULT_TIMEOUT;
use crate::quic::{
    Client, ClientConfig, CredentialFiles, Credentials, CredentialsError, EndpointError, Environment,
    Visibility, read_pem, unreadable_file_error, unwritable_file_error, write_file,
};

/// Beginning of the line that lists the nodes.
const ADDRESSES_LABEL: &str = "addresses:";
/// Beginning of the line with the lineage: the ID and generation of the cluster.
const LINEAGE_LABEL: &str = "lineage:";

/// The addresses of a cluster, a certificate, its private key and the trusted CAs, in one PEM file.
///
/// `rivven-cluster access issue` writes such a file. With another CA, concatenate the parts in any order:
///
/// ```text
/// addresses: node1:9093, node2:9093, node3:9093
/// -----BEGIN CERTIFICATE-----
/// …
/// ```
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct ClientFile {
    /// Addresses of some nodes.
    pub addresses: Vec<PeerName>,
    /// The certificate, its key, and the CAs.
    pub credentials: Credentials,
    /// The cluster that the client [expects](Client::expect_lineage), from an optional line that begins with `lineage:`.
    pub lineage: Option<Lineage>,
}

impl ClientFile {
    /// Combines addresses and credentials.
    #[must_use]
    pub fn new(addresses: Vec<PeerName>, credentials: Credentials) -> ClientFile {
        ClientFile { addresses, credentials, lineage: None }
    }

    /// Returns whether `path` looks like a client file: it is readable and has PEM sections, unlike a node's configuration.
    #[must_use]
    pub fn is_at(path: &Path) -> bool {
        // A file that has lost its line breaks counts, too, so that its error is about PEM and not about YAML.
        let begins_pem_section = |line: &str| without_comment(line).contains("-----BEGIN ");
        read_pem(path).is_ok_and(|text| String::from_utf8_lossy(&text).lines().any(begins_pem_section))
    }

    /// Reads a file.
    ///
    /// # Errors
    ///
    /// Fails if the file cannot be read, or if one of its parts is missing or invalid.
    pub fn read(path: &Path) -> Result<ClientFile, CredentialsError> {
        let credentials = CredentialFiles::single(path).read()?;
        let mut addresses = Vec::new();
        let mut lineage = None;
        for (line_number, line) in (1..).zip(String::from_utf8_lossy(&read_pem(path)?).lines()) {
            let address_list = value_after_label(line, ADDRESSES_LABEL);
            let lineage_text = value_after_label(line, LINEAGE_LABEL);
            // Messages give only the number of a line, not its text, because the file contains a private key.
            if has_label(line) && address_list.is_none() && lineage_text.is_none() {
                tracing::warn!(
                    "line {line_number} of {} is ignored: it begins with neither `{ADDRESSES_LABEL}` nor `{LINEAGE_LABEL}`",
                    path.display()
                );
            }
            if let Some(text) = lineage_text {
                lineage = Some(text.parse().map_err(|error| line_error(path, line_number, error))?);
            }
            let Some(address_list) = address_list else { continue };
            for address_text in split_list(address_list) {
                let invalid_address = |error| line_error(path, line_number, error);
                // Validate the text before it is lowercased. The error quotes the text, and redacts a private key only if the
                // key has its original case.
                address_text.parse::<PeerName>().map_err(invalid_address)?;
                let address: PeerName = address_text.to_ascii_lowercase().parse().map_err(invalid_address)?;
                if !addresses.contains(&address) {
                    addresses.push(address);
                }
            }
        }
        if addresses.is_empty() {
            return Err(unreadable_file_error(
                path,
                format!("it names no node; add a line such as `{ADDRESSES_LABEL} node1:9093, node2:9093`"),
            ));
        }
        Ok(ClientFile { addresses, credentials, lineage })
    }

    /// Writes the file. An existing file keeps its owner, mode and links. On Unix, only the owner can read a new file.
    ///
    /// # Errors
    ///
    /// Returns [`CredentialsError::Unwritable`] if the file cannot be written.
    pub fn write(&self, path: &Path) -> Result<(), CredentialsError> {
        let addresses: Vec<&str> = self.addresses.iter().map(PeerName::as_str).collect();
        let lineage_line =
            self.lineage.map(|lineage| format!("{LINEAGE_LABEL} {lineage}\n")).unwrap_or_default();
        let text = format!(
            "{ADDRESSES_LABEL} {}\n{lineage_line}{}",
            addresses.join(", "),
            self.credentials.to_pem()
        );
        write_file(path, text.as_bytes(), Visibility::Owner)
            .map_err(|error| unwritable_file_error(path, &error))
    }
}

fn line_error(path: &Path, line_number: usize, error: impl Display) -> CredentialsError {
    unreadable_file_error(path, format!("line {line_number}: {error}"))
}

/// Splits a list, which may have the brackets and quotes of YAML.
///
/// An IPv6 address such as `[::1]:9093` keeps its brackets, because it ends with its port.
fn split_list(list: &str) -> impl Iterator<Item = &str> {
    let in_brackets = list.trim().strip_prefix('[').and_then(|rest| rest.strip_suffix(']'));
    in_brackets.unwrap_or(list).split([',', ' ', '\t', '"', '\'']).filter(|item| !item.is_empty())
}

/// Returns whether a line begins with a word, and has a colon.
fn has_label(line: &str) -> bool {
    line.split_once(':').is_some_and(|(label, _)| label.trim().starts_with(char::is_alphanumeric))
}

/// Returns what follows the label at the beginning of a line, without a comment.
fn value_after_label<'a>(line: &'a str, label: &str) -> Option<&'a str> {
    let (prefix, value) = line.trim().split_at_checked(label.len())?;
    if !prefix.eq_ignore_ascii_case(label) {
        return None;
    }
    Some(without_comment(value))
}

fn without_comment(line: &str) -> &str {
    line.split_once('#').map_or(line, |(content, _)| content)
}

impl Client {
    /// Creates a client from a [`ClientFile`], with a request timeout of 10 s. Call this inside a tokio runtime.
    ///
    /// A certificate from `access issue` expires after 90 days by default. The client uses a renewed certificate as
    /// soon as the file is replaced. It keeps the lineage, because its sessions and metadata belong to that cluster, so
    /// create another client to use another cluster. See `docs/operate/certificates.md#issue-a-certificate`.
    ///
    /// # Errors
    ///
    /// Fails if the file cannot be read, if TLS rejects its credentials, or if no socket can be opened.
    pub fn from_file(path: impl Into<PathBuf>) -> Result<Client, EndpointError> {
        let path = path.into();
        let ClientFile { addresses, credentials, lineage } = ClientFile::read(&path)?;
        let config = ClientConfig { addresses, timeout: DEFAULT_TIMEOUT };
        let client = Client::open(&Environment::for_client()?, &credentials, config)?;
        if let Some(lineage) = lineage {
            client.expect_lineage(lineage);
        }
        let reloader = client.certificate_reloader().clone();
        // This task reloads the certificate when the file changes, until the client is dropped.
        client.spawn_background_task(reloader.follow(
            CredentialFiles::single(&path),
            credentials,
            RENEWAL_INTERVAL,
        ));
        Ok(client)
    }
}
