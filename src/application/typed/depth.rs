//! Decodes values with a limit on their nesting, so that a recursive type cannot overflow the stack.
//!
//! serde's derived code recurses once for each level of a value, and bincode does not count the levels. A stack overflow
//! cannot be caught, and a command that causes one would abort every node at every start.

use core::fmt;
use core::marker::PhantomData;

use serde::de::{
    DeserializeOwned, DeserializeSeed, Deserializer, EnumAccess, Error, MapAccess, SeqAccess, VariantAccess,
    Visitor,
};

use crate::base::codec::{self, CodecError};

/// The error for a value that is nested too deeply. serde passes it on only as text, so [`is_too_deep`] searches for it.
const TOO_DEEP_MESSAGE: &str = "the value is nested more deeply than `Replicated::max_depth` allows";

/// Decodes a value of at most `depth_max` levels from the start of `bytes`. Also returns the bytes after it.
pub(super) fn decode<T: DeserializeOwned>(bytes: &[u8], depth_max: usize) -> Result<(T, &[u8]), CodecError> {
    // serde uses `PhantomData<T>` as the seed that simply deserializes a `T`.
    let seed = DepthLimited { inner: PhantomData::<T>, levels_left: depth_max };
    let (value, encoded_length) = codec::decode_seed(seed, bytes)?;
    Ok((value, &bytes[encoded_length..]))
}

pub(super) fn is_too_deep(error: &CodecError) -> bool {
    matches!(error, CodecError::Malformed(reason) if reason.contains(TOO_DEEP_MESSAGE))
}

/// Wraps a deserializer, a visitor, a seed or an accessor of serde, with the number of levels that may still be entered.
///
/// It passes the limit on to everything that can decode a nested value. It supports only bincode, so as a visitor it
/// forwards only the methods that bincode calls for containers.
struct DepthLimited<T> {
    inner: T,
    levels_left: usize,
}

impl<T> DepthLimited<T> {
    /// Wraps the visitor of a container with one level less. Fails if no level is left.
    fn enter_level<V, E: Error>(&self, visitor: V) -> Result<DepthLimited<V>, E> {
        if self.levels_left == 0 {
            return Err(E::custom(TOO_DEEP_MESSAGE));
        }
        Ok(DepthLimited { inner: visitor, levels_left: self.levels_left - 1 })
    }
}

impl<'de, S: DeserializeSeed<'de>> DeserializeSeed<'de> for DepthLimited<S> {
    type Value = S::Value;

    fn deserialize<D: Deserializer<'de>>(self, deserializer: D) -> Result<S::Value, D::Error> {
        self.inner.deserialize(DepthLimited { inner: deserializer, levels_left: self.levels_left })
    }
}

/// Implements methods of [`Deserializer`] for values that contain no others. They only call the inner deserializer.
macro_rules! forward_scalars {
    ($($method:ident)*) => {$(
        fn $method<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, D::Error> {
            self.inner.$method(visitor)
        }
    )*};
}

/// Implements methods of [`Deserializer`] for containers, which take one level. Each lists its arguments before the visitor.
macro_rules! forward_containers {
    ($($method:ident($($argument:ident: $argument_type:ty),*))*) => {$(
        fn $method<V: Visitor<'de>>(self, $($argument: $argument_type,)* visitor: V) -> Result<V::Value, D::Error> {
            let visitor = self.enter_level(visitor)?;
            self.inner.$method($($argument,)* visitor)
        }
    )*};
}

impl<'de, D: Deserializer<'de>> Deserializer<'de> for DepthLimited<D> {
    type Error = D::Error;

    forward_scalars! {
        deserialize_any deserialize_bool deserialize_i8 deserialize_i16 deserialize_i32 deserialize_i64
        deserialize_i128 deserialize_u8 deserialize_u16 deserialize_u32 deserialize_u64 deserialize_u128
        deserialize_f32 deserialize_f64 deserialize_char deserialize_str deserialize_string deserialize_bytes
        deserialize_byte_buf deserialize_unit deserialize_identifier deserialize_ignored_any
    }

    forward_containers! {
        deserialize_option()
        deserialize_seq()
        deserialize_map()
        deserialize_tuple(length: usize)
        deserialize_unit_struct(name: &'static str)
        deserialize_newtype_struct(name: &'static str)
        deserialize_tuple_struct(name: &'static str, length: usize)
        deserialize_struct(name: &'static str, fields: &'static [&'static str])
        deserialize_enum(name: &'static str, variants: &'static [&'static str])
    }

    fn is_human_readable(&self) -> bool {
        self.inner.is_human_readable()
    }
}

impl<'de, V: Visitor<'de>> Visitor<'de> for DepthLimited<V> {
    type Value = V::Value;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.inner.expecting(f)
    }

    fn visit_unit<E: Error>(self) -> Result<V::Value, E> {
        self.inner.visit_unit()
    }

    fn visit_none<E: Error>(self) -> Result<V::Value, E> {
        self.inner.visit_none()
    }

    fn visit_some<D: Deserializer<'de>>(self, deserializer: D) -> Result<V::Value, D::Error> {
        self.inner.visit_some(DepthLimited { inner: deserializer, levels_left: self.levels_left })
    }

    fn visit_newtype_struct<D: Deserializer<'de>>(self, deserializer: D) -> Result<V::Value, D::Error> {
        self.inner.visit_newtype_struct(DepthLimited { inner: deserializer, levels_left: self.levels_left })
    }

    fn visit_seq<A: SeqAccess<'de>>(self, access: A) -> Result<V::Value, A::Error> {
        self.inner.visit_seq(DepthLimited { inner: access, levels_left: self.levels_left })
    }

    fn visit_map<A: MapAccess<'de>>(self, access: A) -> Result<V::Value, A::Error> {
        self.inner.visit_map(DepthLimited { inner: access, levels_left: self.levels_left })
    }

    fn visit_enum<A: EnumAccess<'de>>(self, access: A) -> Result<V::Value, A::Error> {
        self.inner.visit_enum(DepthLimited { inner: access, levels_left: self.levels_left })
    }
}

impl<'de, A: SeqAccess<'de>> SeqAccess<'de> for DepthLimited<A> {
    type Error = A::Error;

    fn next_element_seed<S: DeserializeSeed<'de>>(&mut self, seed: S) -> Result<Option<S::Value>, A::Error> {
        self.inner.next_element_seed(DepthLimited { inner: seed, levels_left: self.levels_left })
    }

    fn size_hint(&self) -> Option<usize> {
        self.inner.size_hint()
    }
}

impl<'de, A: MapAccess<'de>> MapAccess<'de> for DepthLimited<A> {
    type Error = A::Error;

    fn next_key_seed<S: DeserializeSeed<'de>>(&mut self, seed: S) -> Result<Option<S::Value>, A::Error> {
        self.inner.next_key_seed(DepthLimited { inner: seed, levels_left: self.levels_left })
    }

    fn next_value_seed<S: DeserializeSeed<'de>>(&mut self, seed: S) -> Result<S::Value, A::Error> {
        self.inner.next_value_seed(DepthLimited { inner: seed, levels_left: self.levels_left })
    }

    fn size_hint(&self) -> Option<usize> {
        self.inner.size_hint()
    }
}

impl<'de, A: EnumAccess<'de>> EnumAccess<'de> for DepthLimited<A> {
    type Error = A::Error;
    type Variant = DepthLimited<A::Variant>;

    fn variant_seed<S: DeserializeSeed<'de>>(self, seed: S) -> Result<(S::Value, Self::Variant), A::Error> {
        // The seed decodes only the variant's tag, which cannot be nested.
        let (tag, variant) = self.inner.variant_seed(seed)?;
        Ok((tag, DepthLimited { inner: variant, levels_left: self.levels_left }))
    }
}

impl<'de, A: VariantAccess<'de>> VariantAccess<'de> for DepthLimited<A> {
    type Error = A::Error;

    fn unit_variant(self) -> Result<(), A::Error> {
        self.inner.unit_variant()
    }

    fn newtype_variant_seed<S: DeserializeSeed<'de>>(self, seed: S) -> Result<S::Value, A::Error> {
        self.inner.newtype_variant_seed(DepthLimited { inner: seed, levels_left: self.levels_left })
    }

    fn tuple_variant<V: Visitor<'de>>(self, length: usize, visitor: V) -> Result<V::Value, A::Error> {
        self.inner.tuple_variant(length, DepthLimited { inner: visitor, levels_left: self.levels_left })
    }

    fn struct_variant<V: Visitor<'de>>(
        self,
        fields: &'static [&'static str],
        visitor: V,
    ) -> Result<V::Value, A::Error> {
        self.inner.struct_variant(fields, DepthLimited { inner: visitor, levels_left: self.levels_left })
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use serde::{Deserialize, Serialize};

    use super::*;

    #[derive(Debug, Deserialize, Eq, Ord, PartialEq, PartialOrd, Serialize)]
    struct Wrapper(Option<Box<Tree>>);

    /// A type that recurses through each kind of container.
    #[derive(Debug, Deserialize, Eq, Ord, PartialEq, PartialOrd, Serialize)]
    enum Tree {
        Leaf(String, u128),
        Newtype(Wrapper),
        Tuple(u8, Vec<Tree>),
        Key { map: BTreeMap<Tree, ()> },
        Value(BTreeMap<u8, (Tree, u8)>),
    }

    #[test]
    fn every_kind_of_nesting_counts() {
        let wraps: [fn(Tree) -> Tree; 4] = [
            |tree| Tree::Newtype(Wrapper(Some(Box::new(tree)))),
            |tree| Tree::Tuple(1, vec![tree]),
            |tree| Tree::Key { map: [(tree, ())].into() },
            |tree| Tree::Value([(1, (tree, 2))].into()),
        ];
        for wrap in wraps {
            let tree = (0..20).fold(Tree::Leaf("leaf".to_owned(), 7), |tree, _| wrap(tree));
            let bytes = codec::encode(&tree);
            assert!(is_too_deep(&decode::<Tree>(&bytes, 40).unwrap_err()));
            assert_eq!(decode(&bytes, 61), Ok((tree, &[][..])));
        }
    }
}
