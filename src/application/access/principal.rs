//! Who sends a request: a role, a name, and a certificate.

use core::fmt;
use core::str::FromStr;

use serde::de::{Error as _, Unexpected};
use serde::{Deserialize, Deserializer, Serialize, Serializer};

use crate::base::id::NodeId;

/// Maximum length of a name in bytes, which is that of a DNS label.
const NAME_BYTES_MAX: usize = 63;
/// Length of a [`CertificateId`] in bytes.
const CERTIFICATE_ID_BYTES: usize = 16;
/// Length of a [`CertificateId`] in hexadecimal digits.
const CERTIFICATE_ID_DIGITS: usize = 2 * CERTIFICATE_ID_BYTES;

/// The role of the authenticated caller of a request.
///
/// The QUIC transport takes it from the caller's certificate. A [`Principal`] adds the caller's name.
#[derive(Clone, Copy, Debug, Deserialize, Eq, Ord, PartialEq, PartialOrd, Serialize)]
pub enum Caller {
    /// A node. It has the permissions of a client until it is a member, and none after its removal.
    Node(NodeId),
    /// An application.
    Client,
    /// An administrator, who may also change the membership and the placement of replicas.
    Operator,
}

/// The identity of a caller: its role and an optional name.
///
/// Its text is the DNS name in the caller's certificate, without the part that names the cluster.
///
/// | Text | Caller |
/// |---|---|
/// | `shop.client` | the client named `shop` |
/// | `alice.operator` | the operator named `alice` |
/// | `client`, `operator` | any holder of a certificate without a name |
/// | `node-3` | node 3, and the application that embeds it |
///
/// ```
/// use rivven_cluster::access::Principal;
///
/// let shop: Principal = "shop.client".parse()?;
/// assert_eq!(shop.name(), Some("shop"));
/// # Ok::<(), rivven_cluster::access::ParseError>(())
/// ```
#[derive(Clone, Copy, Deserialize, Eq, Ord, PartialEq, PartialOrd, Serialize)]
pub struct Principal {
    role: Caller,
    name: Name,
}

/// The name of a client or an operator, such as `shop`. It is empty for a node, and for a certificate without a name.
///
/// It is stored inline and padded with zeros, so that [`Context`](crate::state_machine::Context) can be `Copy`.
#[derive(Clone, Copy, Eq, Ord, PartialEq, PartialOrd)]
struct Name {
    bytes: [u8; NAME_BYTES_MAX],
    length: u8,
}

impl Name {
    const EMPTY: Name = Name { bytes: [0; NAME_BYTES_MAX], length: 0 };

    /// Returns `None` unless `label` is a DNS label in lower case, or empty.
    fn new(label: &[u8]) -> Option<Name> {
        let is_allowed = |byte: &u8| byte.is_ascii_lowercase() || byte.is_ascii_digit() || *byte == b'-';
        let has_outer_hyphen = label.starts_with(b"-") || label.ends_with(b"-");
        if label.len() > NAME_BYTES_MAX || has_outer_hyphen || !label.iter().all(is_allowed) {
            return None;
        }
        let mut bytes = [0; NAME_BYTES_MAX];
        bytes[..label.len()].copy_from_slice(label);
        let length = u8::try_from(label.len()).expect("the length is checked above");
        Some(Name { bytes, length })
    }

    fn as_str(&self) -> &str {
        str::from_utf8(&self.bytes[..usize::from(self.length)]).expect("a name is ASCII")
    }
}

impl Serialize for Name {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_str(self.as_str())
    }
}

impl<'de> Deserialize<'de> for Name {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Name, D::Error> {
        struct Visitor;
        impl serde::de::Visitor<'_> for Visitor {
            type Value = Name;

            fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.write_str("a DNS label in lower case")
            }

            fn visit_str<E: serde::de::Error>(self, text: &str) -> Result<Name, E> {
                Name::new(text.as_bytes()).ok_or_else(|| E::invalid_value(Unexpected::Str(text), &self))
            }
        }
        deserializer.deserialize_str(Visitor)
    }
}

impl Principal {
    /// Returns whether the caller is a node, a client or an operator.
    #[must_use]
    pub fn role(&self) -> Caller {
        self.role
    }

    /// Returns the name without the role, or `None` for a node or a certificate without a name.
    #[must_use]
    pub fn name(&self) -> Option<&str> {
        if self.is_named() { Some(self.name.as_str()) } else { None }
    }

    pub(crate) fn is_named(&self) -> bool {
        self.name.length > 0
    }

    /// Parses `NAME.client`, `NAME.operator`, `client`, `operator` or `node-ID`.
    fn parse(text: &str) -> Option<Principal> {
        let (name, role_text) = match text.split_once('.') {
            // A dot must follow a name.
            Some(("", _)) => return None,
            Some((label, role_text)) => (Name::new(label.as_bytes())?, role_text),
            None => (Name::EMPTY, text),
        };
        let role = match role_text {
            "client" => Caller::Client,
            "operator" => Caller::Operator,
            // Only a node is left, and a node has no name.
            _ if name != Name::EMPTY => return None,
            _ => {
                let id_text = role_text.strip_prefix("node-")?;
                let node_id: u64 = id_text.parse().ok()?;
                Caller::Node(NodeId::new(node_id)?)
            }
        };
        Some(Principal { role, name })
    }
}

/// Returns the principal of a certificate that has this role and no name.
impl From<Caller> for Principal {
    fn from(role: Caller) -> Principal {
        Principal { role, name: Name::EMPTY }
    }
}

impl fmt::Display for Principal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let dot = if self.is_named() { "." } else { "" };
        let name = self.name.as_str();
        let text = match self.role {
            Caller::Node(node) => format!("node-{node}"),
            Caller::Client => format!("{name}{dot}client"),
            Caller::Operator => format!("{name}{dot}operator"),
        };
        f.pad(&text)
    }
}

impl fmt::Debug for Principal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

impl FromStr for Principal {
    type Err = ParseError;

    fn from_str(text: &str) -> Result<Principal, ParseError> {
        Principal::parse(text).ok_or(ParseError::Principal)
    }
}

/// Identifies a certificate by its key: the first 128 bits of the SHA-256 hash of its `SubjectPublicKeyInfo`.
///
/// The text is 32 hexadecimal digits. All certificates for one key have the same ID.
#[derive(Clone, Copy, Eq, Ord, PartialEq, PartialOrd)]
pub struct CertificateId(u128);

impl From<[u8; 16]> for CertificateId {
    fn from(hash: [u8; 16]) -> CertificateId {
        CertificateId(u128::from_be_bytes(hash))
    }
}

impl fmt::Display for CertificateId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:032x}", self.0)
    }
}

impl fmt::Debug for CertificateId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

impl FromStr for CertificateId {
    type Err = ParseError;

    fn from_str(text: &str) -> Result<CertificateId, ParseError> {
        // `from_str_radix` alone would accept fewer digits and a sign.
        if text.len() != CERTIFICATE_ID_DIGITS || !text.bytes().all(|byte| byte.is_ascii_hexdigit()) {
            return Err(ParseError::CertificateId);
        }
        u128::from_str_radix(text, 16).map(CertificateId).map_err(|_| ParseError::CertificateId)
    }
}

impl Serialize for CertificateId {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        if serializer.is_human_readable() {
            return serializer.collect_str(self);
        }
        self.0.to_be_bytes().serialize(serializer)
    }
}

impl<'de> Deserialize<'de> for CertificateId {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<CertificateId, D::Error> {
        if deserializer.is_human_readable() {
            return String::deserialize(deserializer)?.parse().map_err(D::Error::custom);
        }
        <[u8; CERTIFICATE_ID_BYTES]>::deserialize(deserializer).map(CertificateId::from)
    }
}

/// The reason why a text is not a principal, a certificate ID or a kind of resource.
///
/// It does not repeat the text, which may be a secret that was pasted in the wrong place.
#[derive(Clone, Copy, Debug, Eq, PartialEq, thiserror::Error)]
#[non_exhaustive]
pub enum ParseError {
    /// The text is not a [`Principal`].
    #[error(
        "expected NAME.client, NAME.operator, client, operator or node-ID, where NAME has 1 to 63 characters from a-z, \
         0-9 and '-', and neither begins nor ends with '-'"
    )]
    Principal,
    /// The text is not a [`CertificateId`].
    #[error("the ID of a certificate has 32 hexadecimal digits")]
    CertificateId,
    /// The text is not a [`Resource`](super::Resource).
    #[error("the kinds of resources are key, lock, topic, group and custom")]
    Resource,
}

/// The authenticated sender of a request: its principal, and the certificate that proves it.
#[derive(Clone, Copy, Debug, Deserialize, Eq, PartialEq, Serialize)]
#[non_exhaustive]
pub struct Sender {
    /// The role and the name.
    pub principal: Principal,
    /// The certificate, or `None` if the transport uses none.
    pub certificate: Option<CertificateId>,
}

impl Sender {
    /// Creates a sender that a transport has authenticated.
    #[must_use]
    pub fn new(principal: Principal, certificate: Option<CertificateId>) -> Sender {
        Sender { principal, certificate }
    }
}

/// Returns a sender of which only the role is known.
impl From<Caller> for Sender {
    fn from(role: Caller) -> Sender {
        Sender::new(role.into(), None)
    }
}
