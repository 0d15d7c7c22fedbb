//! Encodes the grants of an access policy so that earlier releases can decode those that they know.
//!
//! Release 0.1.3 cannot decode *exact grants*, which need the feature level [`ACCESS_CHANGES`]. Release 0.1.4 cannot decode
//! *produce grants*, which need [`PRODUCE_GRANTS`]. Both ignore trailing bytes, so these grants are appended to the reply.

use bytes::Bytes;

use super::envelope;
use crate::application::access::{Change, Grant, Policy};
use crate::base::features::{ACCESS_CHANGES, PRODUCE_GRANTS};
use crate::node::Reply;
use crate::node::protocol::request::AccessAnswer;

pub(super) fn encode_policy(policy: &Policy) -> Bytes {
    let mut base_policy = policy.clone();
    // Each call removes the grants that need at least the given feature level, and returns the changes that add them.
    let produce_grants = base_policy.split_off_grants(PRODUCE_GRANTS);
    let exact_grants = base_policy.split_off_grants(ACCESS_CHANGES);
    if !produce_grants.is_empty() {
        envelope::encode(&(base_policy, exact_grants, produce_grants))
    } else if !exact_grants.is_empty() {
        envelope::encode(&(base_policy, exact_grants))
    } else {
        envelope::encode(&base_policy)
    }
}

/// Encodes an answer. If it lists the caller's grants, the produce grants are appended separately.
pub(super) fn encode_answer(answer: &AccessAnswer) -> Bytes {
    let AccessAnswer::OwnGrants(Some(grants)) = answer else { return envelope::encode(answer) };
    let (lower_level_grants, produce_grants): (Vec<Grant>, Vec<Grant>) =
        grants.iter().cloned().partition(|grant| grant.required_level() < PRODUCE_GRANTS);
    if produce_grants.is_empty() {
        return envelope::encode(answer);
    }
    envelope::encode(&(AccessAnswer::OwnGrants(Some(lower_level_grants)), produce_grants))
}

impl Reply {
    /// Decodes the result of [`encode_policy`].
    pub(in crate::node) fn decode_policy(&self) -> Option<Policy> {
        // Decoding ignores trailing bytes, so the longest form must be tried first. `join` reverses `split_off_grants`.
        if let Some((mut policy, exact_grants, produce_grants)) =
            self.decode_node_reply::<(Policy, Vec<Change>, Vec<Change>)>()
        {
            policy.rejoin_grants(&exact_grants);
            policy.rejoin_grants(&produce_grants);
            return Some(policy);
        }
        if let Some((mut policy, exact_grants)) = self.decode_node_reply::<(Policy, Vec<Change>)>() {
            policy.rejoin_grants(&exact_grants);
            return Some(policy);
        }
        self.decode_node_reply::<Policy>()
    }

    /// Decodes the result of [`encode_answer`].
    #[cfg(any(test, feature = "quic-base"))]
    pub(crate) fn decode_access_answer(&self) -> Option<AccessAnswer> {
        let answer = self.decode_node_reply()?;
        let AccessAnswer::OwnGrants(Some(mut grants)) = answer else { return Some(answer) };
        if let Some((_, produce_grants)) = self.decode_node_reply::<(AccessAnswer, Vec<Grant>)>() {
            grants.extend(produce_grants);
        }
        Some(AccessAnswer::OwnGrants(Some(grants)))
    }
}

#[cfg(test)]
mod tests {
    use core::assert_matches;

    use super::*;
    use crate::application::access::{Access, Resource};
    use crate::base::id::LogIndex;

    /// The reply begins with the bytes that the same node would send without the later grants.
    #[test]
    fn earlier_releases_see_only_the_grants_that_they_know() {
        let grants = [
            Grant::new(Access::Read, Resource::Key, "config/"),
            Grant::exact(Access::Read, Resource::Topic, "prices"),
            Grant::exact(Access::Write, Resource::Produce, "orders"),
            Grant::new(Access::Write, Resource::Produce, "log-"),
        ];
        let policy = |grants: &[Grant]| {
            let mut policy = Policy::default();
            policy.apply(&Change::Restrict("shop.client".parse().unwrap(), grants.to_vec()));
            policy
        };
        let own = |grants: &[Grant]| encode_answer(&AccessAnswer::OwnGrants(Some(grants.to_vec())));
        let reply = |answer| Reply::Answer { applied: LogIndex::default(), answer };
        for known in [&grants[..1], &grants[..2], &grants[..]] {
            assert!(encode_policy(&policy(&grants)).starts_with(&encode_policy(&policy(known))));
        }
        assert!(own(&grants).starts_with(&own(&grants[..2])));
        for grants in [&grants[..1], &grants[..2], &grants[2..], &grants[..]] {
            assert_eq!(reply(encode_policy(&policy(grants))).decode_policy(), Some(policy(grants)));
            assert_matches!(reply(own(grants)).decode_access_answer(), Some(AccessAnswer::OwnGrants(Some(own))) if own == grants);
        }
    }
}
