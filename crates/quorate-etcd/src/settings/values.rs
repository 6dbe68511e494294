//! Reads the values of settings from flags, environment variables and YAML, as etcd does.

use std::any::type_name;
use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use clap::ArgMatches;
use clap::parser::ValueSource;
use quorate::config_text::{self, parse_flag, parse_size};

use super::table::{self, Setting, Support};
use super::unknown::{missed_protection, misspelled_setting};
use super::url::Url;
use super::yaml::{self, YamlEntry};

/// The values of the settings of one command, as text.
#[derive(Debug)]
pub(crate) struct SettingValues {
    table: Vec<Setting>,
    /// The settings that the user has set. No value is empty.
    values: BTreeMap<&'static str, String>,
    /// Whether the values are those of a YAML file.
    pub(crate) is_from_file: bool,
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
        let Some(file) = file.as_deref().map(str::trim).filter(|path| !path.is_empty()) else {
            values.read_environment(environment)?;
            return values.classify();
        };
        for name in std::mem::take(&mut values.values).keys() {
            values.warnings.push(format!("ignored --{name}: config-file replaces all flags"));
        }
        let is_ignored = |name: &str| name.starts_with("ETCD_") && name != "ETCD_CONFIG_FILE";
        let names: Vec<_> = environment
            .iter()
            .map(|(name, _)| name.as_str())
            .filter(|name| is_ignored(name))
            .collect();
        if !names.is_empty() {
            let names = names.join(", ");
            values.warnings.push(format!("ignored {names}: config-file replaces all variables"));
        }
        values.is_from_file = true;
        let text = std::fs::read_to_string(file).context(format!("cannot read {file}"))?;
        values.read_yaml(&text).context(file.to_owned())?;
        values.classify()
    }

    fn from_flags(table: &[Setting], flags: &ArgMatches) -> Result<Self> {
        let mut result = Self {
            table: table.to_vec(),
            values: BTreeMap::new(),
            is_from_file: false,
            warnings: vec![],
        };
        for &setting in table {
            let is_given = flags.value_source(setting.name) == Some(ValueSource::CommandLine);
            if let Some(values) = flags.get_many::<String>(setting.name).filter(|_| is_given) {
                result.set(setting, &values.cloned().collect::<Vec<_>>().join(","))?;
            }
        }
        Ok(result)
    }

    fn read_environment(&mut self, environment: &[(String, String)]) -> Result<()> {
        let mut variables = Vec::new();
        for (variable, value) in environment.iter().filter(|(_, value)| !value.is_empty()) {
            let Some(name) = variable.strip_prefix("ETCD_") else { continue };
            variables.push((name.to_lowercase().replace('_', "-"), variable, value));
        }
        // Process current setting names before former names, so that the current name wins if both
        // are set.
        variables.sort_by_key(|(name, ..)| table::current_name(name) != name);
        let mut unknown = Vec::new();
        for (name, variable, value) in variables {
            let Some(setting) = self.find(&name) else {
                unknown.push(UnknownName {
                    written: variable.clone(),
                    name,
                    is_off: value.trim() == "false",
                });
                continue;
            };
            let earlier = self.values.get(setting.name).cloned();
            self.set(setting, value)?;
            // A flag or an earlier variable may have set this setting already. The same value twice
            // is fine: the systemd units for etcd 3.3 pass some settings in both ways. If the
            // values differ, the earlier value wins with a warning, but a conflict in a security
            // setting is an error.
            let Some(earlier) = earlier.filter(|earlier| earlier != self.text(setting.name)) else {
                continue;
            };
            let conflict = format!("another flag or variable gives {} another value", setting.name);
            ensure!(
                !table::PROTECTIONS.contains(&setting.name),
                "{variable}: {conflict}: unset one"
            );
            self.warnings.push(format!("ignored {variable}: {conflict}"));
            self.values.insert(setting.name, earlier);
        }
        let as_variable = |name: &str| format!("ETCD_{}", name.to_uppercase().replace('-', "_"));
        self.report_unknown("variables", &unknown, as_variable)
    }

    fn read_yaml(&mut self, text: &str) -> Result<()> {
        let mut unknown = Vec::new();
        for YamlEntry { path, name, is_misplaced, value } in yaml::entries(text)? {
            let Some(setting) = self.find(&name).filter(|_| !is_misplaced) else {
                let is_off = value.is_null() || value == false;
                unknown.push(UnknownName { written: path, name, is_off });
                continue;
            };
            // Reject a comma in an allowed certificate name. Lists are stored comma-separated, so
            // the name would turn into two names.
            let items = value.as_array().map_or(std::slice::from_ref(&value), Vec::as_slice);
            let has_comma =
                items.iter().any(|item| item.as_str().is_some_and(|text| text.contains(',')));
            ensure!(
                !has_comma || !name.contains("cert-allowed-"),
                "{path} is {value}: a name must not contain a comma"
            );
            let is_duration = value.is_number() && table::DURATIONS.contains(&setting.name);
            let unit = if is_duration { "ns" } else { "" };
            self.set(setting, &format!("{}{unit}", yaml::text_of(&value).context(path)?))?;
        }
        self.report_unknown("keys", &unknown, str::to_owned)
    }

    /// Reports the `unknown` names in one warning. Fails instead if a name looks like a misspelled
    /// security setting, and that setting is not set.
    fn report_unknown(
        &mut self,
        kind: &str,
        unknown: &[UnknownName],
        spell: fn(&str) -> String,
    ) -> Result<()> {
        let mut names = Vec::new();
        for UnknownName { written, name, is_off } in unknown {
            if let Some(meant) = missed_protection(name)
                && !is_off
                && !self.is_changed(meant)
            {
                let meant = spell(meant);
                bail!("{written} is unknown, and would protect nothing: set {meant}, or remove it");
            }
            names.push(match misspelled_setting(name).filter(|meant| meant != name) {
                Some(meant) => format!("{written} (did you mean {}?)", spell(meant)),
                None => written.clone(),
            });
        }
        if !names.is_empty() {
            self.warnings.push(format!("ignored unknown {kind}: {}", names.join(", ")));
        }
        Ok(())
    }

    fn set(&mut self, setting: Setting, value: &str) -> Result<()> {
        let value = if table::STORED.contains(&setting.name) { value } else { value.trim() };
        // Validate booleans, except for ignored settings: those accept any value, or none.
        let value = match (setting.is_boolean && setting.support != Support::Ignored, value) {
            (_, "") => return Ok(()),
            (false, value) => value,
            (true, value) => match parse_flag(value) {
                Ok(true) => "true",
                Ok(false) => "false",
                Err(_) => bail!("{} is {value:?}: it must be true or false", setting.name),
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

    pub(crate) fn is_set(&self, name: &str) -> bool {
        self.values.contains_key(name)
    }

    /// Returns whether a setting has another value than its default.
    pub(crate) fn is_changed(&self, name: &str) -> bool {
        self.find(name).is_some_and(|setting| self.text(name) != setting.default)
    }

    /// Returns the value of a setting, or its default.
    pub(crate) fn text(&self, name: &str) -> &str {
        match self.values.get(name) {
            Some(value) => value,
            None => self.default_of(name),
        }
    }

    pub(super) fn default_of(&self, name: &str) -> &'static str {
        self.find(name).map_or("", |setting| setting.default)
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

    /// Parses a list of URLs, and removes duplicates. Duplicates can come from a template such as
    /// `$IP,127.0.0.1`.
    pub(crate) fn urls(&self, name: &str) -> Result<Vec<Url>> {
        let urls = self.list(name).map(str::parse).collect::<Result<Vec<Url>>>();
        let mut urls = urls.context(name.to_owned())?;
        let mut seen = BTreeSet::new();
        urls.retain(|url| seen.insert(url.clone()));
        Ok(urls)
    }

    pub(crate) fn number<T: TryFrom<i128>>(&self, name: &str) -> Result<T> {
        let text = self.text(name);
        let is_size = name.ends_with("-bytes") && text.ends_with(char::is_alphabetic);
        let size = || parse_size(text).ok().filter(|_| is_size).map(i128::from);
        parse_integer(text).or_else(size).and_then(|number| number.try_into().ok()).with_context(
            || format!("{name} is {text:?}: it must be a number of the type {}", type_name::<T>()),
        )
    }

    /// Returns the numeric setting `name`. If it exceeds `max`, logs a warning and returns `max`.
    pub(crate) fn number_up_to(&self, name: &str, max: usize) -> Result<usize> {
        let number = self.number(name)?;
        if number > max {
            tracing::warn!("{name} is {number}: using the largest possible value, {max}");
        }
        Ok(max.min(number))
    }

    pub(crate) fn duration(&self, name: &str) -> Result<Duration> {
        let text = self.text(name);
        let invalid =
            || format!("{name} is {text:?}: it must be a duration below 136 years, such as 1h30m");
        let duration = parse_duration(text).with_context(invalid)?;
        // Timers add the duration to the current time, which must not overflow.
        ensure!(duration.as_secs() < 1 << 32, invalid());
        Ok(duration)
    }

    /// Returns a setting's value. Fails unless the value is one of `choices`.
    pub(crate) fn choice(&self, name: &str, choices: &[&str]) -> Result<&str> {
        let text = self.text(name);
        let valid = choices.join(", ");
        ensure!(choices.contains(&text), "{name} is {text:?}: it must be one of {valid}");
        Ok(text)
    }
}

/// A variable or a key of the YAML file that is not a setting.
struct UnknownName {
    written: String,
    /// The name in the form of a flag.
    name: String,
    /// Whether the value is `false` or absent. The user then expects no protection from it, so a
    /// misspelled security setting is harmless.
    is_off: bool,
}

/// Parses an integer as the flags of Go do: `1_000`, `0x10`, `0b11`, and `010` is octal.
fn parse_integer(text: &str) -> Option<i128> {
    let digits = text.strip_prefix(['+', '-']).unwrap_or(text).replace('_', "").to_lowercase();
    let bases = [("0x", 16), ("0b", 2), ("0o", 8), ("0", 8), ("", 10)];
    let split =
        |(prefix, base)| Some((digits.strip_prefix(prefix).filter(|rest| !rest.is_empty())?, base));
    let (digits, base) = bases.into_iter().find_map(split)?;
    let number = i128::from(u64::from_str_radix(digits, base).ok()?);
    Some(if text.starts_with('-') { -number } else { number })
}

/// Parses a duration as the library does, and Go's further forms. A negative duration becomes 0.
pub(super) fn parse_duration(text: &str) -> Result<Duration> {
    let mut normal = String::new();
    for letter in text.strip_prefix(['+', '-']).unwrap_or(text).replace(['µ', 'μ'], "u").chars() {
        // Go allows `.5s` and `5.s`, so insert the missing zero.
        let lacks_digit = match letter {
            '.' => !normal.ends_with(|last: char| last.is_ascii_digit()),
            _ => normal.ends_with('.') && !letter.is_ascii_digit(),
        };
        if lacks_digit {
            normal.push('0');
        }
        normal.push(letter);
    }
    let duration = config_text::parse_duration(&normal).map_err(anyhow::Error::msg)?;
    Ok(if text.starts_with('-') { Duration::ZERO } else { duration })
}
