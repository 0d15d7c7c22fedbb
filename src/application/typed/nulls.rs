//! Finds a `Some` that would be loaded from CBOR as `None`.
//!
//! CBOR encodes `Some(x)` as just `x`, and both `None` and `()` as null. So `Some(None)` and `Some(())` decode to `None`.
//! Comparing encodings after a round trip does not reveal that, because they are all the same.

use serde::ser::{self, Serialize, Serializer};

type Error = serde::de::value::Error;
type CheckResult = Result<(), Error>;

/// Checks that no `Some` in a value would be loaded as `None`.
pub(super) fn reject_null_in_some(value: &(impl Serialize + ?Sized)) -> CheckResult {
    value.serialize(NullChecker { is_directly_in_some: false })
}

/// A serializer that only traverses a value, and fails at a null that is directly inside a `Some`.
struct NullChecker {
    /// Whether the value is the whole content of a `Some`.
    is_directly_in_some: bool,
}

/// Implements methods of [`Serializer`] for values that are never null. Each method is given as `name(argument types)`.
macro_rules! accept_scalars {
    ($($method:ident($($argument_type:ty),*))*) => {$(
        fn $method(self, $(_: $argument_type),*) -> CheckResult {
            Ok(())
        }
    )*};
}

/// Implements the methods of [`Serializer`] that begin a container. Each method is given as `name(argument types)`.
macro_rules! begin_containers {
    ($($method:ident($($argument_type:ty),*))*) => {$(
        fn $method(self, $(_: $argument_type),*) -> Result<NullChecker, Error> {
            Ok(NullChecker { is_directly_in_some: false })
        }
    )*};
}

impl Serializer for NullChecker {
    type Ok = ();
    type Error = Error;
    type SerializeSeq = NullChecker;
    type SerializeTuple = NullChecker;
    type SerializeTupleStruct = NullChecker;
    type SerializeTupleVariant = NullChecker;
    type SerializeMap = NullChecker;
    type SerializeStruct = NullChecker;
    type SerializeStructVariant = NullChecker;

    accept_scalars! {
        serialize_bool(bool) serialize_char(char) serialize_str(&str) serialize_bytes(&[u8])
        serialize_i8(i8) serialize_i16(i16) serialize_i32(i32) serialize_i64(i64) serialize_i128(i128)
        serialize_u8(u8) serialize_u16(u16) serialize_u32(u32) serialize_u64(u64) serialize_u128(u128)
        serialize_f32(f32) serialize_f64(f64) serialize_unit_variant(&'static str, u32, &'static str)
    }

    begin_containers! {
        serialize_seq(Option<usize>) serialize_tuple(usize) serialize_map(Option<usize>)
        serialize_tuple_struct(&'static str, usize) serialize_struct(&'static str, usize)
        serialize_tuple_variant(&'static str, u32, &'static str, usize)
        serialize_struct_variant(&'static str, u32, &'static str, usize)
    }

    // CBOR encodes `()`, `None` and unit structs as null, so all three arrive here.
    fn serialize_unit(self) -> CheckResult {
        if self.is_directly_in_some {
            return Err(ser::Error::custom(
                "`Some(None)`, `Some(())` or `Some(Value::Null)` would be loaded as `None`; use an enum instead",
            ));
        }
        Ok(())
    }

    fn serialize_none(self) -> CheckResult {
        self.serialize_unit()
    }

    fn serialize_unit_struct(self, _name: &'static str) -> CheckResult {
        self.serialize_unit()
    }

    fn serialize_some<T: Serialize + ?Sized>(self, value: &T) -> CheckResult {
        value.serialize(NullChecker { is_directly_in_some: true })
    }

    fn serialize_newtype_struct<T: Serialize + ?Sized>(self, _name: &'static str, value: &T) -> CheckResult {
        // CBOR encodes a newtype as its content, which therefore stays directly inside any `Some`.
        value.serialize(self)
    }

    fn serialize_newtype_variant<T: Serialize + ?Sized>(
        self,
        _name: &'static str,
        _variant_index: u32,
        _variant: &'static str,
        value: &T,
    ) -> CheckResult {
        // CBOR wraps the content of a variant in a map, so it is no longer directly inside a `Some`.
        reject_null_in_some(value)
    }

    // As in CBOR, so that each type serializes itself in the same form.
    fn is_human_readable(&self) -> bool {
        false
    }
}

/// Implements serde's traits for containers, with methods that check each element.
///
/// Each trait is given as `Trait { method() }`, or as `Trait { method(Type) }` if the method also takes a field name.
macro_rules! impl_container_traits {
    ($($container_trait:ident { $($method:ident($($field_name_type:ty)?))* })*) => {$(
        impl ser::$container_trait for NullChecker {
            type Ok = ();
            type Error = Error;

            $(fn $method<T: Serialize + ?Sized>(&mut self, $(_: $field_name_type,)? value: &T) -> CheckResult {
                reject_null_in_some(value)
            })*

            fn end(self) -> CheckResult {
                Ok(())
            }
        }
    )*};
}

impl_container_traits! {
    SerializeSeq { serialize_element() }
    SerializeTuple { serialize_element() }
    SerializeTupleStruct { serialize_field() }
    SerializeTupleVariant { serialize_field() }
    SerializeMap { serialize_key() serialize_value() }
    SerializeStruct { serialize_field(&'static str) }
    SerializeStructVariant { serialize_field(&'static str) }
}
