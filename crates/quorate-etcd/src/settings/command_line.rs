//! The commands and their flags, which are built from the table of the settings.

use clap::{Arg, ArgAction, ArgMatches, Command};

use super::table::{self, Setting, Support};

/// The flag that prints the versions, and the argument of `restore`. Neither is a setting.
pub(crate) const VERSION: &str = "version";
pub(crate) const FILE: &str = "FILE";

/// Parses the arguments, the first of which is the name of the program.
pub(crate) fn parse(args: impl IntoIterator<Item = String>) -> clap::error::Result<ArgMatches> {
    let restore = command("restore", &[table::NEW_MEMBER, table::RESTORE])
        .about("Creates a member of a new cluster from a snapshot")
        .arg(Arg::new(FILE).required(true).help("file of `etcdctl snapshot save` or `import`"));
    let import = command("import", &[table::IMPORT, table::NEW_MEMBER])
        .about("Copies the keys and leases of a running etcd");
    let gateway = Command::new("gateway")
        .about("Forwards TCP connections to the members")
        .subcommand(command("start", &[table::GATEWAY]).about("Runs the gateway"))
        .subcommand_required(true);
    let version = Arg::new(VERSION).long(VERSION).action(ArgAction::SetTrue);
    command("quorate-etcd", &[table::SERVER])
        .about("Runs a member. Each flag is also a variable: ETCD_DATA_DIR is --data-dir.")
        .arg(version.help("prints the version of etcd's API, and that of this program"))
        .subcommands([restore, import, gateway])
        .args_conflicts_with_subcommands(true)
        .try_get_matches_from(args.into_iter().map(normalize))
}

fn command(name: &'static str, tables: &[&[Setting]]) -> Command {
    let settings = tables.concat();
    let list = |title: &str, is_listed: fn(Support) -> bool| {
        let listed = settings.iter().filter(|setting| is_listed(setting.support));
        let lines: String = listed.flat_map(|setting| ["      --", setting.name, "\n"]).collect();
        (!lines.is_empty()).then(|| format!("{title}:\n{lines}"))
    };
    let lists = [
        list("Ignored with a warning", |support| support == Support::Ignored),
        list("Refused", |support| matches!(support, Support::Refused(_))),
    ];
    Command::new(name)
        .args(settings.iter().map(flag))
        .args_override_self(true)
        .next_line_help(true)
        .after_help(lists.into_iter().flatten().collect::<Vec<_>>().join("\n"))
}

fn flag(setting: &Setting) -> Arg {
    let flag = Arg::new(setting.name).long(setting.name).value_name("VALUE");
    let flag = match setting.support {
        Support::Supported(help) => flag.help(help),
        Support::Ignored | Support::Refused(_) => flag.hide(true),
    };
    if setting.is_boolean {
        // As in Go, the value of a boolean follows only after "=".
        return flag.num_args(0..=1).require_equals(true).default_missing_value("true");
    }
    let default = Some(setting.default).filter(|default| !default.is_empty());
    flag.allow_negative_numbers(true).default_value(default)
}

/// Gives a flag two dashes and its name in the table. In Go, a flag can also have one dash.
fn normalize(arg: String) -> String {
    let Some(flag) = arg.strip_prefix("--").or(arg.strip_prefix('-')) else { return arg };
    let (name, value) = flag.split_at(flag.find('=').unwrap_or(flag.len()));
    // This excludes `-h`, `--` and negative numbers.
    let is_long = name.len() > 1 && name.starts_with(char::is_alphabetic);
    if is_long { format!("--{}{value}", table::current_name(name)) } else { arg }
}
