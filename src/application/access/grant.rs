//! [`Grant`]: access to resources of one kind, selected by a prefix of their names or by an exact name.

use core::fmt;
use core::str::FromStr;

use serde::{Deserialize, Deserializer, Serialize, Serializer};

use super::principal::ParseError;
use crate::base::features::{ACCESS_CHANGES, ACCESS_CONTROL, PRODUCE_GRANTS};

/// Read or write access. Write access includes read access.
#[derive(Clone, Copy, Debug, Deserialize, Eq, Ord, PartialEq, PartialOrd, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum Access {
    /// Read, watch and consume.
    Read,
    /// Also create, change and delete.
    Write,
}

impl fmt::Display for Access {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(match self {
            Access::Read => "read",
            Access::Write => "write",
        })
    }
}

/// The kind of thing that a [`Grant`] applies to.
#[derive(Clone, Copy, Debug, Deserialize, Eq, Ord, PartialEq, PartialOrd, Serialize)]
#[serde(rename_all = "lowercase")]
#[non_exhaustive]
pub enum Resource {
    /// Keys of the key-value store.
    Key,
    /// Locks, elections, semaphores, barriers and services.
    Lock,
    /// Topics and their records.
    Topic,
    /// Consumer groups and their positions.
    Group,
    /// Resources that the [`Authorizer`](super::Authorizer) of your state machine defines.
    Custom,
    /// Topics, but only for appending records. Grant it with [`Access::Write`]; [`Access::Read`] allows nothing.
    ///
    /// It needs feature level 7. Write access to a [`Topic`](Self::Topic) already allows appending, so [`Grant::all`]
    /// omits this kind, and `FromStr` does not parse it.
    ///
    /// ```
    /// use rivven_cluster::access::{Access, Grant, Resource};
    ///
    /// let grant = Grant::exact(Access::Write, Resource::Produce, "orders");
    /// assert_eq!(grant.to_string(), r#"produce topic="orders""#);
    /// ```
    Produce,
}

impl Resource {
    const ALL_EXCEPT_PRODUCE: [Resource; 5] =
        [Resource::Key, Resource::Lock, Resource::Topic, Resource::Group, Resource::Custom];

    fn as_str(self) -> &'static str {
        match self {
            Resource::Key => "key",
            Resource::Lock => "lock",
            Resource::Topic => "topic",
            Resource::Group => "group",
            Resource::Custom => "custom",
            Resource::Produce => "produce",
        }
    }
}

impl fmt::Display for Resource {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(self.as_str())
    }
}

impl FromStr for Resource {
    type Err = ParseError;

    fn from_str(text: &str) -> Result<Resource, ParseError> {
        Resource::ALL_EXCEPT_PRODUCE
            .into_iter()
            .find(|resource| resource.as_str() == text)
            .ok_or(ParseError::Resource)
    }
}

/// Access to all resources of one kind whose names begin with a prefix, or to the one with exactly that name.
#[derive(Clone, Debug, Eq, Ord, PartialEq, PartialOrd)]
#[non_exhaustive]
pub struct Grant {
    /// Whether the client may read, or also write.
    pub access: Access,
    /// The kind of resource.
    pub resource: Resource,
    /// The prefix of the names that the grant matches, or the whole name if `is_exact`. An empty prefix matches all.
    pub prefix: String,
    /// Whether the grant matches only the name that equals `prefix`.
    pub is_exact: bool,
}

impl Grant {
    /// Creates a grant for a prefix.
    #[must_use]
    pub fn new(access: Access, resource: Resource, prefix: impl Into<String>) -> Grant {
        Grant { access, resource, prefix: prefix.into(), is_exact: false }
    }

    /// Creates a grant for exactly one name. It needs feature level [`ACCESS_CHANGES`].
    #[must_use]
    pub fn exact(access: Access, resource: Resource, name: impl Into<String>) -> Grant {
        Grant { access, resource, prefix: name.into(), is_exact: true }
    }

    /// Returns a grant for each kind of resource except [`Resource::Produce`], all with the same prefix.
    #[must_use]
    pub fn all(access: Access, prefix: &str) -> Vec<Grant> {
        Resource::ALL_EXCEPT_PRODUCE
            .into_iter()
            .map(|resource| Grant::new(access, resource, prefix))
            .collect()
    }

    /// Returns the feature level that this grant needs. Below it, some nodes may be unable to decode the grant.
    pub(crate) fn required_level(&self) -> u16 {
        if self.resource == Resource::Produce {
            PRODUCE_GRANTS
        } else if self.is_exact {
            ACCESS_CHANGES
        } else {
            ACCESS_CONTROL
        }
    }

    /// Returns whether this grant allows `access` to the kind `resource`. The caller still has to match the name.
    pub(super) fn allows(&self, access: Access, resource: Resource) -> bool {
        if resource == Resource::Produce {
            // Producing is always a write, and write access to a topic includes it.
            return self.access == Access::Write
                && matches!(self.resource, Resource::Produce | Resource::Topic);
        }
        // `Write` is greater than `Read`, and includes it.
        self.resource == resource && self.access >= access
    }

    /// Returns whether these grants give write access to all names of every kind of resource.
    pub(super) fn is_full_access(grants: &[Grant]) -> bool {
        // The empty prefix matches all names.
        let required_grants = Grant::all(Access::Write, "");
        required_grants.iter().all(|required| grants.contains(required))
    }
}

impl fmt::Display for Grant {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let separator = if self.is_exact { '=' } else { ':' };
        if self.access == Access::Write && self.resource == Resource::Produce {
            return write!(f, "produce topic{separator}{:?}", self.prefix);
        }
        write!(f, "{} {}{separator}{:?}", self.access, self.resource, self.prefix)
    }
}

/// A grant in JSON and other text formats. The prefix is borrowed for serializing, and owned for deserializing.
#[derive(Deserialize, Serialize)]
#[serde(rename = "Grant")]
struct TextGrant<Prefix> {
    access: Access,
    resource: Resource,
    prefix: Prefix,
    /// Omitted if it is `false`.
    #[serde(default, skip_serializing_if = "core::ops::Not::not")]
    exact: bool,
}

/// A grant in the log and on the wire.
///
/// That format cannot add a field to a released struct, so `is_exact` is encoded as a variant of `access`.
#[derive(Deserialize, Serialize)]
#[serde(rename = "Grant")]
struct BinaryGrant<Prefix> {
    access: BinaryAccess,
    resource: Resource,
    prefix: Prefix,
}

/// The [`Access`] of a grant, and whether the grant is exact. `Read` and `Write` are for prefixes.
#[derive(Deserialize, Serialize)]
#[serde(rename_all = "lowercase")]
enum BinaryAccess {
    Read,
    Write,
    Exact(Access),
}

impl Serialize for Grant {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let Grant { access, resource, ref prefix, is_exact } = *self;
        if serializer.is_human_readable() {
            return TextGrant { access, resource, prefix, exact: is_exact }.serialize(serializer);
        }
        let binary_access = if is_exact {
            BinaryAccess::Exact(access)
        } else {
            match access {
                Access::Read => BinaryAccess::Read,
                Access::Write => BinaryAccess::Write,
            }
        };
        BinaryGrant { access: binary_access, resource, prefix }.serialize(serializer)
    }
}

impl<'de> Deserialize<'de> for Grant {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Grant, D::Error> {
        if deserializer.is_human_readable() {
            let TextGrant { access, resource, prefix, exact } = TextGrant::deserialize(deserializer)?;
            return Ok(Grant { access, resource, prefix, is_exact: exact });
        }
        let BinaryGrant { access, resource, prefix } = BinaryGrant::<String>::deserialize(deserializer)?;
        Ok(match access {
            BinaryAccess::Read => Grant::new(Access::Read, resource, prefix),
            BinaryAccess::Write => Grant::new(Access::Write, resource, prefix),
            BinaryAccess::Exact(access) => Grant::exact(access, resource, prefix),
        })
    }
}
