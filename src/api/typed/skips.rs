//! Parses JSON, and notices whether the type may have skipped a field or the name of a variant.
//!
//! A struct skips a field through `deserialize_ignored_any`. A flattened struct and an enum with a
//! tag first buffer their fields through `deserialize_any`, and then skip them out of sight. A type
//! that calls neither method has used every field, so its reads need no further check. The crate
//! `serde_ignored` reports only the first case.
//!
//! An enum with `#[serde(other)]` skips a name that is not in its list of variants.

use std::cell::Cell;
use std::fmt;

use serde::de::{
    DeserializeOwned, DeserializeSeed, Deserializer, EnumAccess, Error, MapAccess, SeqAccess,
    VariantAccess, Visitor,
};

pub(super) struct Parsed<T> {
    pub(super) value: T,
    pub(super) may_have_skipped: bool,
}

pub(super) fn parse<T: DeserializeOwned>(bytes: &[u8]) -> serde_json::Result<Parsed<T>> {
    let notes = Notes::default();
    let mut parser = serde_json::Deserializer::from_slice(bytes);
    let value = T::deserialize(Observed(&mut parser, &notes))?;
    parser.end()?;
    Ok(Parsed { value, may_have_skipped: notes.may_have_skipped.get() })
}

#[derive(Default)]
struct Notes {
    may_have_skipped: Cell<bool>,
    /// The variants of the enum whose name is the next string.
    variants: Cell<Option<Names>>,
}

impl Notes {
    #[inline]
    fn check_variant(&self, text: &str) {
        if self.variants.take().is_some_and(|variants| !variants.contains(&text)) {
            self.may_have_skipped.set(true);
        }
    }
}

/// Wraps each participant of a deserialization, so that it passes the notes to the nested values.
struct Observed<'a, X>(X, &'a Notes);

type Name = &'static str;
type Names = &'static [&'static str];

/// Defines methods that forward their arguments, and wrap the visitor.
macro_rules! forward_with_visitor {
    ($($name:ident($($argument:ident: $type:ty),*))+) => {$(
        #[inline]
        fn $name<V: Visitor<'de>>(
            self,
            $($argument: $type,)*
            visitor: V,
        ) -> Result<V::Value, Self::Error> {
            self.0.$name($($argument,)* Observed(visitor, self.1))
        }
    )+};
}

impl<'de, D: Deserializer<'de>> Deserializer<'de> for Observed<'_, D> {
    type Error = D::Error;

    fn deserialize_any<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, D::Error> {
        self.1.may_have_skipped.set(true);
        self.0.deserialize_any(visitor)
    }

    fn deserialize_ignored_any<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, D::Error> {
        self.1.may_have_skipped.set(true);
        self.0.deserialize_ignored_any(visitor)
    }

    #[inline]
    fn deserialize_enum<V: Visitor<'de>>(
        self,
        name: Name,
        variants: Names,
        visitor: V,
    ) -> Result<V::Value, D::Error> {
        self.1.variants.set(Some(variants));
        self.0.deserialize_enum(name, variants, Observed(visitor, self.1))
    }

    forward_with_visitor! {
        deserialize_i8() deserialize_i16() deserialize_i32() deserialize_i64() deserialize_i128()
        deserialize_u8() deserialize_u16() deserialize_u32() deserialize_u64() deserialize_u128()
        deserialize_f32() deserialize_f64() deserialize_bool() deserialize_char()
        deserialize_str() deserialize_string() deserialize_bytes() deserialize_byte_buf()
        deserialize_option() deserialize_unit() deserialize_seq() deserialize_map()
        deserialize_identifier() deserialize_tuple(len: usize)
        deserialize_unit_struct(name: Name) deserialize_newtype_struct(name: Name)
        deserialize_tuple_struct(name: Name, len: usize)
        deserialize_struct(name: Name, fields: Names)
    }
}

/// Defines methods of `Visitor` that forward a value without parts.
macro_rules! forward_scalars {
    ($($name:ident($($value:ident: $type:ty)?))+) => {$(
        #[inline]
        fn $name<E: Error>(self $(, $value: $type)?) -> Result<V::Value, E> {
            self.0.$name($($value)?)
        }
    )+};
}

/// Defines methods of `Visitor` that wrap the source of the nested values.
macro_rules! forward_sources {
    ($($name:ident($source:ident))+) => {$(
        #[inline]
        fn $name<S: $source<'de>>(self, source: S) -> Result<V::Value, S::Error> {
            self.0.$name(Observed(source, self.1))
        }
    )+};
}

impl<'de, V: Visitor<'de>> Visitor<'de> for Observed<'_, V> {
    type Value = V::Value;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.expecting(f)
    }

    #[inline]
    fn visit_str<E: Error>(self, text: &str) -> Result<V::Value, E> {
        self.1.check_variant(text);
        self.0.visit_str(text)
    }

    #[inline]
    fn visit_borrowed_str<E: Error>(self, text: &'de str) -> Result<V::Value, E> {
        self.1.check_variant(text);
        self.0.visit_borrowed_str(text)
    }

    // These are all the others that `serde_json` calls.
    forward_scalars! {
        visit_i64(value: i64) visit_i128(value: i128) visit_u64(value: u64) visit_u128(value: u128)
        visit_f64(value: f64) visit_bool(value: bool) visit_none() visit_unit()
        visit_string(value: String)
        visit_bytes(value: &[u8]) visit_borrowed_bytes(value: &'de [u8])
    }

    forward_sources! {
        visit_some(Deserializer) visit_newtype_struct(Deserializer)
        visit_seq(SeqAccess) visit_map(MapAccess) visit_enum(EnumAccess)
    }
}

impl<'de, S: DeserializeSeed<'de>> DeserializeSeed<'de> for Observed<'_, S> {
    type Value = S::Value;

    #[inline]
    fn deserialize<D: Deserializer<'de>>(self, source: D) -> Result<S::Value, D::Error> {
        self.0.deserialize(Observed(source, self.1))
    }
}

impl<'de, A: SeqAccess<'de>> SeqAccess<'de> for Observed<'_, A> {
    type Error = A::Error;

    #[inline]
    fn next_element_seed<S>(&mut self, seed: S) -> Result<Option<S::Value>, A::Error>
    where
        S: DeserializeSeed<'de>,
    {
        self.0.next_element_seed(Observed(seed, self.1))
    }
}

impl<'de, A: MapAccess<'de>> MapAccess<'de> for Observed<'_, A> {
    type Error = A::Error;

    #[inline]
    fn next_key_seed<S>(&mut self, seed: S) -> Result<Option<S::Value>, A::Error>
    where
        S: DeserializeSeed<'de>,
    {
        self.0.next_key_seed(Observed(seed, self.1))
    }

    #[inline]
    fn next_value_seed<S: DeserializeSeed<'de>>(&mut self, seed: S) -> Result<S::Value, A::Error> {
        self.0.next_value_seed(Observed(seed, self.1))
    }
}

impl<'a, 'de, A: EnumAccess<'de>> EnumAccess<'de> for Observed<'a, A> {
    type Error = A::Error;
    type Variant = Observed<'a, A::Variant>;

    fn variant_seed<S>(self, seed: S) -> Result<(S::Value, Self::Variant), A::Error>
    where
        S: DeserializeSeed<'de>,
    {
        let (name, variant) = self.0.variant_seed(Observed(seed, self.1))?;
        Ok((name, Observed(variant, self.1)))
    }
}

impl<'de, A: VariantAccess<'de>> VariantAccess<'de> for Observed<'_, A> {
    type Error = A::Error;

    fn unit_variant(self) -> Result<(), A::Error> {
        self.0.unit_variant()
    }

    fn newtype_variant_seed<S: DeserializeSeed<'de>>(self, seed: S) -> Result<S::Value, A::Error> {
        self.0.newtype_variant_seed(Observed(seed, self.1))
    }

    forward_with_visitor!(tuple_variant(len: usize) struct_variant(fields: Names));
}
