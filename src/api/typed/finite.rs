//! Finds the numbers that JSON cannot represent.
//!
//! `serde_json` writes a NaN or an infinity as `null`, and has no option to refuse them. In an
//! `Option`, such a number would even be read back as `None` without an error.

use serde::ser::{self, Error as _, Serialize, Serializer};
use serde_json::Error;

/// Fails if `value` contains a NaN or an infinity.
pub(super) fn check_finite(value: &impl Serialize) -> Result<(), Error> {
    value.serialize(FiniteCheck)
}

/// A serializer that visits all parts of a value, and writes nothing.
#[derive(Clone, Copy)]
struct FiniteCheck;

/// Defines methods of `Serializer` that ignore their arguments, and return `Ok($result)`.
macro_rules! accept {
    ($output:ty = $result:expr; $($name:ident($($argument:ty),*))+) => {$(
        fn $name(self $(, _: $argument)*) -> Result<$output, Error> {
            Ok($result)
        }
    )+};
}

/// Defines methods that check their last argument, and ignore the others.
macro_rules! descend {
    ($receiver:ty; $($name:ident($($argument:ty),*))+) => {$(
        fn $name<T: ?Sized + Serialize>(
            self: $receiver,
            $(_: $argument,)*
            value: &T,
        ) -> Result<(), Error> {
            value.serialize(FiniteCheck)
        }
    )+};
}

type Name = &'static str;

impl Serializer for FiniteCheck {
    type Ok = ();
    type Error = Error;
    type SerializeSeq = Self;
    type SerializeTuple = Self;
    type SerializeTupleStruct = Self;
    type SerializeTupleVariant = Self;
    type SerializeMap = Self;
    type SerializeStruct = Self;
    type SerializeStructVariant = Self;

    fn serialize_f64(self, number: f64) -> Result<(), Error> {
        if number.is_finite() {
            return Ok(());
        }
        Err(Error::custom(format_args!("JSON cannot represent the number {number}")))
    }

    fn serialize_f32(self, number: f32) -> Result<(), Error> {
        self.serialize_f64(number.into())
    }

    accept! {
        () = ();
        serialize_i8(i8) serialize_i16(i16) serialize_i32(i32) serialize_i64(i64)
        serialize_u8(u8) serialize_u16(u16) serialize_u32(u32) serialize_u64(u64)
        serialize_i128(i128) serialize_u128(u128)
        serialize_bool(bool) serialize_char(char) serialize_str(&str) serialize_bytes(&[u8])
        serialize_none() serialize_unit() serialize_unit_struct(Name)
        serialize_unit_variant(Name, u32, Name)
    }

    accept! {
        Self = Self;
        serialize_seq(Option<usize>) serialize_map(Option<usize>) serialize_tuple(usize)
        serialize_tuple_struct(Name, usize) serialize_tuple_variant(Name, u32, Name, usize)
        serialize_struct(Name, usize) serialize_struct_variant(Name, u32, Name, usize)
    }

    descend! {
        Self;
        serialize_some() serialize_newtype_struct(Name) serialize_newtype_variant(Name, u32, Name)
    }
}

/// Implements the traits for the parts of a compound value.
macro_rules! impl_compounds {
    ($($compound:ident { $($methods:tt)+ })+) => {$(
        impl ser::$compound for FiniteCheck {
            type Ok = ();
            type Error = Error;

            descend!(&mut Self; $($methods)+);
            accept!(() = (); end());
        }
    )+};
}

impl_compounds! {
    SerializeSeq { serialize_element() }
    SerializeTuple { serialize_element() }
    SerializeTupleStruct { serialize_field() }
    SerializeTupleVariant { serialize_field() }
    SerializeMap { serialize_key() serialize_value() }
    SerializeStruct { serialize_field(Name) }
    SerializeStructVariant { serialize_field(Name) }
}
