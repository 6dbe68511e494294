//! Reads the settings from the variables of the environment.
//!
//! This is a format for `serde`, so the variables have the names and the units of a file, and a new
//! setting of `Config` needs no code here. Every value is a text, which its field parses: a name
//! such as `1` stays a text.

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::slice;

use quorate::ErrorKind;
use quorate::config_text::parse_flag;
use serde::de::value::{Error, SeqDeserializer, StrDeserializer};
use serde::de::{DeserializeSeed, Error as _, MapAccess, Visitor};
use serde::{Deserialize, Deserializer, forward_to_deserialize_any};

use super::settings::{all_missing, invalid};
use super::{ReplicaSettings, dev};
use crate::dev_folder::DevFolder;

const PREFIX: &str = "QUORATE_";

/// The field whose own fields are variables too.
const NODE_FIELD: &str = "node";

pub(super) fn variable_of(setting: &str) -> String {
    format!("{PREFIX}{}", setting.to_ascii_uppercase())
}

pub(super) fn read_settings(
    environment: impl IntoIterator<Item = (OsString, OsString)>,
) -> quorate::Result<ReplicaSettings> {
    let named = environment.into_iter().filter_map(|(name, value)| {
        let name = name.into_string().ok()?;
        (name.starts_with(PREFIX) && !value.is_empty()).then_some((name, value))
    });
    let mut unread = UnreadVariables(named.collect());
    let dev = unread.take_dev_folder()?;
    if !(unread.has("name") && unread.has("data_dir")) {
        // The application may set the other three in its code, but more often it has not.
        let is_set = |setting: &str| {
            unread.has(setting) || (setting == "credentials" && unread.has("tls_cert"))
        };
        let required = ["name", "data_dir", "address", "seeds", "credentials"];
        return Err(all_missing(&Vec::from_iter(
            required.into_iter().filter(|setting| !is_set(setting)),
        )));
    }
    let settings = ReplicaSettings::deserialize(&mut unread)
        .map_err(|error| quorate::Error::new(ErrorKind::Config, error.to_string()))?;
    // A replica can share its environment with the CLI.
    unread.0.remove(&variable_of("endpoints"));
    if let Some(variable) = unread.0.keys().find(|variable| !unread.is_service_link(variable)) {
        let text = format!("{variable} is not a setting: correct its spelling, or remove it");
        return Err(quorate::Error::new(ErrorKind::Config, text));
    }
    Ok(ReplicaSettings { dev, ..settings })
}

struct UnreadVariables(BTreeMap<String, OsString>);

impl UnreadVariables {
    fn has(&self, setting: &str) -> bool {
        self.0.contains_key(&variable_of(setting))
    }

    /// Returns the folder of the dev mode if that is on, and adds the defaults of the mode.
    fn take_dev_folder(&mut self) -> quorate::Result<Option<DevFolder>> {
        let Some(value) = self.0.remove(&variable_of("dev")) else { return Ok(None) };
        let is_dev = parse_flag(&value.to_string_lossy());
        if !is_dev.map_err(|error| invalid("dev", error))? {
            return Ok(None);
        }
        if self.has("wal_dir") {
            return Err(invalid(
                "wal_dir",
                "the dev mode keeps all files in its folder: remove it",
            ));
        }
        let path = self.0.remove(&variable_of("data_dir"));
        let folder = DevFolder::new(path.unwrap_or_else(|| DevFolder::DEFAULT.into()));
        self.0.insert(variable_of("data_dir"), folder.data_dir().into());
        self.0.entry(variable_of("name")).or_insert_with(|| dev::NAME.into());
        Ok(Some(folder))
    }

    /// Returns whether Kubernetes has set a variable, for a service whose name has the prefix.
    ///
    /// Each service has a variable `NAME_SERVICE_HOST`, and several for its ports.
    fn is_service_link(&self, variable: &str) -> bool {
        let services = self.0.keys().filter_map(|name| name.strip_suffix("_SERVICE_HOST"));
        services.filter_map(|service| variable.strip_prefix(service)).any(|suffix| {
            ["_SERVICE_HOST", "_SERVICE_PORT", "_PORT"].iter().any(|link| suffix.starts_with(link))
        })
    }
}

impl<'de> Deserializer<'de> for &mut UnreadVariables {
    type Error = Error;

    fn deserialize_any<V: Visitor<'de>>(self, _: V) -> Result<V::Value, Error> {
        unreachable!("the settings are a struct")
    }

    fn deserialize_struct<V: Visitor<'de>>(
        self,
        _: &'static str,
        fields: &'static [&'static str],
        visitor: V,
    ) -> Result<V::Value, Error> {
        visitor.visit_map(VariableFields { unread: self, fields: fields.iter(), current: "" })
    }

    forward_to_deserialize_any! {
        bool i8 i16 i32 i64 u8 u16 u32 u64 f32 f64 char str string bytes byte_buf option unit
        unit_struct newtype_struct seq tuple tuple_struct map enum identifier ignored_any
    }
}

/// The fields of a struct whose variables are set.
struct VariableFields<'a> {
    unread: &'a mut UnreadVariables,
    fields: slice::Iter<'static, &'static str>,
    current: &'static str,
}

impl<'de> MapAccess<'de> for VariableFields<'_> {
    type Error = Error;

    fn next_key_seed<S: DeserializeSeed<'de>>(
        &mut self,
        seed: S,
    ) -> Result<Option<S::Value>, Error> {
        let is_set = |field| field == NODE_FIELD || self.unread.has(field);
        let Some(field) = self.fields.find(|field| is_set(**field)) else { return Ok(None) };
        self.current = field;
        seed.deserialize(StrDeserializer::new(field)).map(Some)
    }

    fn next_value_seed<S: DeserializeSeed<'de>>(&mut self, seed: S) -> Result<S::Value, Error> {
        if self.current == NODE_FIELD {
            return seed.deserialize(&mut *self.unread);
        }
        let value = self.unread.0.remove(&variable_of(self.current)).expect("the variable is set");
        let text = value.to_str().ok_or_else(|| Error::custom("the text is invalid: use UTF-8"));
        let parsed = text.and_then(|text| seed.deserialize(VariableText(text)));
        parsed.map_err(|error| Error::custom(invalid(self.current, error)))
    }
}

/// The value of one variable.
struct VariableText<'a>(&'a str);

impl<'de> Deserializer<'de> for VariableText<'_> {
    type Error = Error;

    fn deserialize_any<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        visitor.visit_str(self.0)
    }

    fn deserialize_option<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        visitor.visit_some(self)
    }

    fn deserialize_seq<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        let items = self.0.split(',').map(str::trim).filter(|item| !item.is_empty());
        visitor.visit_seq(SeqDeserializer::new(items))
    }

    forward_to_deserialize_any! {
        bool i8 i16 i32 i64 u8 u16 u32 u64 f32 f64 char str string bytes byte_buf unit unit_struct
        newtype_struct tuple tuple_struct map struct enum identifier ignored_any
    }
}
