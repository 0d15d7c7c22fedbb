//! Finds a value that CBOR changes although its encoding stays the same: `Some` of a value that is encoded as null, as `None` is.

use serde::ser::{self, Serialize, Serializer};

type Error = serde::de::value::Error;
type CheckResult = Result<(), Error>;

/// Checks that no `Some` in a value would be loaded as `None`.
pub(super) fn reject_null_in_some(value: &(impl Serialize + ?Sized)) -> CheckResult {
    value.serialize(NullChecker { is_directly_in_some: false })
}

/// A serializer without output.
struct NullChecker {
    /// Whether the value is the whole content of a `Some`.
    is_directly_in_some: bool,
}

/// Implements methods that accept their arguments, with this result.
macro_rules! accept {
    ($ok:ty, $result:expr; $($name:ident($($argument:ty),*))*) => {$(
        fn $name(self, $(_: $argument),*) -> Result<$ok, Error> {
            Ok($result)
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

    accept! { (), ();
        serialize_bool(bool) serialize_char(char) serialize_str(&str) serialize_bytes(&[u8])
        serialize_i8(i8) serialize_i16(i16) serialize_i32(i32) serialize_i64(i64) serialize_i128(i128)
        serialize_u8(u8) serialize_u16(u16) serialize_u32(u32) serialize_u64(u64) serialize_u128(u128)
        serialize_f32(f32) serialize_f64(f64) serialize_unit_variant(&'static str, u32, &'static str)
    }

    accept! { NullChecker, NullChecker { is_directly_in_some: false };
        serialize_seq(Option<usize>) serialize_tuple(usize) serialize_map(Option<usize>)
        serialize_tuple_struct(&'static str, usize) serialize_struct(&'static str, usize)
        serialize_tuple_variant(&'static str, u32, &'static str, usize)
        serialize_struct_variant(&'static str, u32, &'static str, usize)
    }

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

    fn serialize_unit_struct(self, _: &'static str) -> CheckResult {
        self.serialize_unit()
    }

    fn serialize_some<T: Serialize + ?Sized>(self, value: &T) -> CheckResult {
        value.serialize(NullChecker { is_directly_in_some: true })
    }

    fn serialize_newtype_struct<T: Serialize + ?Sized>(self, _: &'static str, value: &T) -> CheckResult {
        value.serialize(self)
    }

    fn serialize_newtype_variant<T: Serialize + ?Sized>(
        self,
        _: &'static str,
        _: u32,
        _: &'static str,
        value: &T,
    ) -> CheckResult {
        reject_null_in_some(value)
    }

    fn is_human_readable(&self) -> bool {
        false
    }
}

/// Implements the traits of containers, whose methods check each part.
macro_rules! containers {
    ($($container:ident { $($name:ident($($key:ty)?))* })*) => {$(
        impl ser::$container for NullChecker {
            type Ok = ();
            type Error = Error;

            $(fn $name<T: Serialize + ?Sized>(&mut self, $(_: $key,)? value: &T) -> CheckResult {
                reject_null_in_some(value)
            })*

            fn end(self) -> CheckResult {
                Ok(())
            }
        }
    )*};
}

containers! {
    SerializeSeq { serialize_element() }
    SerializeTuple { serialize_element() }
    SerializeTupleStruct { serialize_field() }
    SerializeTupleVariant { serialize_field() }
    SerializeMap { serialize_key() serialize_value() }
    SerializeStruct { serialize_field(&'static str) }
    SerializeStructVariant { serialize_field(&'static str) }
}
