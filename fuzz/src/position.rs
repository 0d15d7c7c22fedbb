//! Fuzz target for the keys and values of consumer groups, which any client of the store can overwrite.

use rivven_cluster::client::GroupKeys;
use rivven_cluster::id::Offset;
use rivven_cluster::kv::Operation;

/// Decodes arbitrary bytes as a key, a member and a position. Whatever is accepted must survive a round trip. Returns the
/// number of decodings that succeeded.
pub fn position(bytes: &[u8]) -> usize {
    let key = GroupKeys::parse(bytes);
    if let Some((group, topic, number)) = &key {
        assert_eq!(GroupKeys::parse(&GroupKeys::new(group, topic).position(*number)), key);
    }
    let keys = GroupKeys::new("group", "topic");
    let position = keys.decode_position(bytes).ok().flatten();
    for position in
        position.iter().flat_map(|all| [all.clone(), all.before(Offset::new(all.offset().value() / 2))])
    {
        let Operation::Put { value, .. } = keys.store(&position) else { unreachable!("a position is put") };
        assert_eq!(keys.decode_position(&value), Ok(Some(position)));
    }
    usize::from(key.is_some())
        + usize::from(position.is_some())
        + usize::from(keys.decode_member(bytes).is_ok())
}
