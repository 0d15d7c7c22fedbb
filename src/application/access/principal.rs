//! Who sends a request: a role, a name, and a certificate.

use core::fmt;
use core::str::FromStr;

use serde::de::{Error as _, Unexpected};
use serde::{Deserialize, Deserializer, Serialize, Serializer};

use crate::base::id::NodeId;

/// Maximum length of a name in bytes, which is that of a DNS label.
const NAME_BYTES_MAX: usize = 63;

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

/// The name by which the cluster knows a caller: the DNS name in its certificate, without the cluster.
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

/// A name, padded with zeros. It is stored inline, so that the contexts of a state machine stay `Copy`.
#[derive(Clone, Copy, Eq, Ord, PartialEq, PartialOrd)]
struct Name {
    bytes: [u8; NAME_BYTES_MAX],
    length: u8,
}

impl Name {
    const EMPTY: Name = Name { bytes: [0; NAME_BYTES_MAX], length: 0 };

    /// Accepts a DNS label in lower case, or no bytes.
    fn new(label: &[u8]) -> Option<Name> {
        let is_allowed = |byte: &u8| byte.is_ascii_lowercase() || byte.is_ascii_digit() || *byte == b'-';
        let is_label = label.iter().all(is_allowed) && !label.starts_with(b"-") && !label.ends_with(b"-");
        if !is_label {
            return None;
        }
        let mut name = Name { length: u8::try_from(label.len()).ok()?, ..Name::EMPTY };
        name.bytes.get_mut(..label.len())?.copy_from_slice(label);
        Some(name)
    }

    fn as_bytes(&self) -> &[u8] {
        &self.bytes[..usize::from(self.length)]
    }
}

impl Serialize for Name {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_str(str::from_utf8(self.as_bytes()).unwrap_or_default())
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
        str::from_utf8(self.name.as_bytes()).ok().filter(|name| !name.is_empty())
    }

    pub(crate) fn is_named(&self) -> bool {
        self.name.length > 0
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
        let name = self.name().unwrap_or_default();
        f.pad(&match self.role {
            Caller::Node(node) => format!("node-{node}"),
            Caller::Client => format!("{name}{dot}client"),
            Caller::Operator => format!("{name}{dot}operator"),
        })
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
        let parse = || {
            let (name, role) = match text.split_once('.') {
                Some(("", _)) => return None,
                Some((name, role)) => (Name::new(name.as_bytes())?, role),
                None => (Name::EMPTY, text),
            };
            let role = match role {
                "client" => Caller::Client,
                "operator" => Caller::Operator,
                node if name == Name::EMPTY => {
                    let node_id: u64 = node.strip_prefix("node-")?.parse().ok()?;
                    Caller::Node(NodeId::new(node_id)?)
                }
                _ => return None,
            };
            Some(Principal { role, name })
        };
        parse().ok_or(ParseError::Principal)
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
        let is_id = text.len() == 32 && text.bytes().all(|byte| byte.is_ascii_hexdigit());
        if !is_id {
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
        <[u8; 16]>::deserialize(deserializer).map(CertificateId::from)
    }
}

/// The reason why a text is not a name, a certificate ID or a resource.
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

/// The authenticated sender of a request: its name, and the certificate that proves it.
#[derive(Clone, Copy, Debug, Deserialize, Eq, PartialEq, Serialize)]
#[non_exhaustive]
pub struct Sender {
    /// The name.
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
