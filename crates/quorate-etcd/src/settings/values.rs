//! Reads the values of settings from flags, environment variables and YAML, as etcd does.

use std::collections::BTreeMap;
use std::fmt::Display;
use std::path::PathBuf;
use std::str::FromStr;
use std::time::Duration;

use anyhow::{Context, Result, anyhow, bail, ensure};
use clap::ArgMatches;
use clap::parser::ValueSource;
use serde_yaml_ng::Value;

use super::table::{self, Setting, Support};
use super::url::Url;

/// The variables of the scripts and units in etcd's guides, and one for the Go runtime of etcd.
const OTHER_VARIABLES: [&str; 6] = [
    "ETCD_IMAGE_TAG",
    "ETCD_OPTS",
    "ETCD_SSL_DIR",
    "ETCD_UNSUPPORTED_ARCH",
    "ETCD_VER",
    "ETCD_VERSION",
];

/// The values of the settings of one command, as text.
#[derive(Debug)]
pub(crate) struct SettingValues {
    table: Vec<Setting>,
    /// The settings that the user has set. No value is empty.
    values: BTreeMap<&'static str, String>,
    /// What to log, as soon as there is a logger.
    pub(crate) warnings: Vec<String>,
}

impl SettingValues {
    /// Reads the flags of a command that has no other source of settings.
    pub(crate) fn of_command(table: &[Setting], flags: &ArgMatches) -> Result<Self> {
        Self::from_flags(table, flags)?.classify()
    }

    /// Reads either the file of `config-file`, or the flags and the environment.
    pub(crate) fn of_server(flags: &ArgMatches, environment: &[(String, String)]) -> Result<Self> {
        let mut values = Self::from_flags(table::SERVER, flags)?;
        let variable = environment.iter().find(|(name, _)| name == "ETCD_CONFIG_FILE");
        let file = values.values.remove("config-file").or(variable.map(|(_, path)| path.clone()));
        let Some(file) = file.filter(|path| !path.is_empty()) else {
            values.read_environment(environment)?;
            return values.classify();
        };
        for name in std::mem::take(&mut values.values).keys() {
            values.warnings.push(format!("ignored --{name}: config-file replaces all flags"));
        }
        let is_ignored = |name: &str| name.starts_with("ETCD_") && name != "ETCD_CONFIG_FILE";
        for (name, _) in environment.iter().filter(|(name, _)| is_ignored(name)) {
            values.warnings.push(format!("ignored {name}: config-file replaces all variables"));
        }
        let text = std::fs::read_to_string(&file).context(format!("cannot read {file}"))?;
        values.read_yaml(&text).context(file)?;
        values.classify()
    }

    fn from_flags(table: &[Setting], flags: &ArgMatches) -> Result<Self> {
        let mut result = Self { table: table.to_vec(), values: BTreeMap::new(), warnings: vec![] };
        for &setting in table {
            let is_given = flags.value_source(setting.name) == Some(ValueSource::CommandLine);
            if let Some(values) = flags.get_many::<String>(setting.name).filter(|_| is_given) {
                result.set(setting, &values.cloned().collect::<Vec<_>>().join(","))?;
            }
        }
        Ok(result)
    }

    fn read_environment(&mut self, environment: &[(String, String)]) -> Result<()> {
        let mut unknown = Vec::new();
        for (variable, value) in environment.iter().filter(|(_, value)| !value.is_empty()) {
            let Some(name) = variable.strip_prefix("ETCD_") else { continue };
            let name = name.to_lowercase().replace('_', "-");
            if let Some(setting) = self.find(&name) {
                ensure!(!self.is_set(setting.name), "{variable} and --{name} are set: unset one");
                self.set(setting, value)?;
                continue;
            }
            // For each service whose name begins with "etcd", Kubernetes sets variables such as
            // ETCD_SERVICE_HOST and ETCD_CLIENT_PORT_2379_TCP.
            let is_of_service = variable.split('_').any(|word| matches!(word, "PORT" | "SERVICE"));
            if is_of_service || OTHER_VARIABLES.contains(&variable.as_str()) {
                self.warnings.push(format!("ignored {variable}: it is not a setting of etcd"));
            } else if let Some(nearest) = self.nearest(&name) {
                let nearest = nearest.to_uppercase().replace('-', "_");
                unknown.push(format!("{variable} (did you mean ETCD_{nearest}?)"));
            } else {
                unknown.push(variable.clone());
            }
        }
        ensure!(
            unknown.is_empty(),
            "unknown variables, which would have no effect: {}: correct or unset them",
            unknown.join(", ")
        );
        Ok(())
    }

    fn read_yaml(&mut self, text: &str) -> Result<()> {
        let document: Option<BTreeMap<String, Value>> = serde_yaml_ng::from_str(text)?;
        for (key, value) in document.unwrap_or_default() {
            let prefix = match &*key {
                "client-transport-security" => "",
                "peer-transport-security" => "peer-",
                _ => {
                    let setting = self.require(&key)?;
                    let is_duration = value.is_number() && table::DURATIONS.contains(&setting.name);
                    let unit = if is_duration { "ns" } else { "" };
                    self.set(setting, &format!("{}{unit}", yaml_text(&value).context(key)?))?;
                    continue;
                }
            };
            let section: Option<BTreeMap<String, Value>> =
                serde_yaml_ng::from_value(value).context(key)?;
            for (key, value) in section.unwrap_or_default() {
                let name = match (prefix, key.trim_start_matches(prefix)) {
                    ("", "allowed-cn" | "allowed-hostname") => {
                        "client-cert-allowed-hostname".into()
                    }
                    ("", "crl-file") => "client-crl-file".into(),
                    (_, key @ ("allowed-cn" | "allowed-hostname")) => format!("peer-cert-{key}"),
                    (_, key) => format!("{prefix}{key}"),
                };
                self.set(self.require(&name)?, &yaml_text(&value).context(key)?)?;
            }
        }
        Ok(())
    }

    fn set(&mut self, setting: Setting, value: &str) -> Result<()> {
        let value = match (setting.is_boolean, value) {
            (_, "") => return Ok(()),
            (false, value) => value,
            (true, value) => match &*value.to_lowercase() {
                "1" | "t" | "true" | "yes" | "on" => "true",
                "0" | "f" | "false" | "no" | "off" => "false",
                _ => bail!("{} is {value:?}: it must be true or false", setting.name),
            },
        };
        self.values.insert(setting.name, value.to_owned());
        Ok(())
    }

    /// Fails for a refused setting, and warns about each ignored one.
    fn classify(mut self) -> Result<Self> {
        for Setting { name, default, support, .. } in &self.table {
            match (self.values.get(name), support) {
                (Some(_), Support::Ignored) => {
                    self.warnings.push(format!("ignored {name}: it has no meaning here"));
                }
                (Some(value), Support::Refused(reason)) if value != default => {
                    bail!("{name} is not supported: {reason}");
                }
                _ => {}
            }
        }
        Ok(self)
    }

    fn find(&self, name: &str) -> Option<Setting> {
        let name = table::current_name(name);
        self.table.iter().find(|setting| setting.name == name).copied()
    }

    fn require(&self, name: &str) -> Result<Setting> {
        self.find(name).with_context(|| match self.nearest(name) {
            Some(nearest) => format!("unknown setting {name}: did you mean {nearest}?"),
            None => format!("unknown setting {name}: see --help"),
        })
    }

    /// Returns the most similar setting, if more than half of `name` matches it.
    fn nearest(&self, name: &str) -> Option<&'static str> {
        let name = table::current_name(name);
        let distances = self.table.iter().map(|it| (strsim::osa_distance(name, it.name), it.name));
        distances.min().filter(|(distance, _)| 2 * distance < name.len()).map(|it| it.1)
    }

    pub(crate) fn is_set(&self, name: &str) -> bool {
        self.values.contains_key(name)
    }

    /// Returns the value of a setting, or its default.
    pub(crate) fn text(&self, name: &str) -> &str {
        match self.values.get(name) {
            Some(value) => value,
            None => self.find(name).map_or("", |setting| setting.default),
        }
    }

    pub(crate) fn is_true(&self, name: &str) -> bool {
        self.text(name) == "true"
    }

    pub(crate) fn path(&self, name: &str) -> Option<PathBuf> {
        self.values.get(name).map(PathBuf::from)
    }

    /// Returns the items of a value that commas separate.
    pub(crate) fn list(&self, name: &str) -> impl Iterator<Item = &str> {
        self.text(name).split(',').map(str::trim).filter(|item| !item.is_empty())
    }

    pub(crate) fn urls(&self, name: &str) -> Result<Vec<Url>> {
        self.list(name).map(str::parse).collect::<Result<_>>().context(name.to_owned())
    }

    pub(crate) fn number<T: FromStr<Err: Display>>(&self, name: &str) -> Result<T> {
        let text = self.text(name);
        text.parse().map_err(|error| anyhow!("{name} is {text:?}: it must be a number: {error}"))
    }

    pub(crate) fn duration(&self, name: &str) -> Result<Duration> {
        let text = self.text(name);
        // Timers add the duration to the current time, which must not overflow.
        let duration = humantime::parse_duration(text).ok().filter(|it| it.as_secs() < 1 << 32);
        duration.with_context(|| {
            format!("{name} is {text:?}: it must be a duration below 136 years, such as 1h30m")
        })
    }

    /// Returns the value of a setting that has few valid values.
    pub(crate) fn choice(&self, name: &str, choices: &[&str]) -> Result<&str> {
        let text = self.text(name);
        let valid = choices.join(", ");
        ensure!(choices.contains(&text), "{name} is {text:?}: it must be one of {valid}");
        Ok(text)
    }
}

/// Returns a YAML value in the form that it has as a flag.
fn yaml_text(value: &Value) -> Result<String> {
    Ok(match value {
        Value::Null => String::new(),
        Value::Bool(value) => value.to_string(),
        // Go accepts 8e9 as an integer.
        Value::Number(value) => value.to_string().trim_end_matches(".0").to_owned(),
        Value::String(value) => value.clone(),
        Value::Sequence(items) => {
            items.iter().map(yaml_text).collect::<Result<Vec<_>>>()?.join(",")
        }
        Value::Mapping(_) | Value::Tagged(_) => bail!("it must be a value or a list"),
    })
}
