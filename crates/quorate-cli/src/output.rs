//! Prints rows as a table or as JSON, and shows the progress.

use std::fmt::Display;
use std::io::{self, ErrorKind, IsTerminal, Write};
use std::num::NonZero;

use base64::prelude::{BASE64_STANDARD, Engine};
use comfy_table::{ContentArrangement, Table, presets};
use indicatif::{HumanBytes, ProgressBar, ProgressDrawTarget, ProgressFinish, ProgressStyle};
use quorate::inspect::InspectProgress;
use serde_json::{Value, json};

use crate::text::{escape_cell, printable};

/// Rows are printed in pages of about this size, so that memory use does not grow with the number
/// of rows.
const PAGE_BYTES: usize = 256 << 10;

/// The progress bar appears after a call has read this many bytes.
const LONG_WORK_BYTES: u64 = 32 << 20;

/// The number of bytes of a key or a value that a table shows.
const MAX_CELL_BYTES: usize = 4096;

/// The width of the terminal for which a narrow table wraps its long cells.
const NARROW_COLUMNS: u16 = 120;

/// One row of output, as named fields. The names become the table's column headers, or the JSON
/// object's keys.
pub(crate) type Row = Vec<(&'static str, Field)>;

pub(crate) enum Field {
    Missing,
    Flag(bool),
    Number(u64),
    Signed(i64),
    Size(u64),
    /// Text for people.
    Text(String),
    /// A key, a value, a name or an id, which `--escaped` reads back from a table.
    Bytes(Vec<u8>),
    List(Vec<Field>),
    Object(Row),
}

impl Field {
    fn to_json(&self) -> Value {
        match self {
            Self::Missing => Value::Null,
            Self::Flag(flag) => json!(flag),
            Self::Number(number) | Self::Size(number) => json!(number),
            Self::Signed(number) => json!(number),
            Self::Text(text) => json!(text),
            Self::Bytes(bytes) => std::str::from_utf8(bytes)
                .map_or_else(|_| json!({ "base64": BASE64_STANDARD.encode(bytes) }), Value::from),
            Self::List(items) => items.iter().map(Self::to_json).collect(),
            Self::Object(row) => row.iter().map(|(name, field)| (*name, field.to_json())).collect(),
        }
    }

    fn to_text(&self) -> String {
        match self {
            Self::Missing => "-".to_owned(),
            Self::Flag(flag) => if *flag { "yes" } else { "no" }.to_owned(),
            Self::Number(number) => number.to_string(),
            Self::Signed(number) => number.to_string(),
            Self::Size(bytes) => HumanBytes(*bytes).to_string(),
            Self::Text(text) => printable(text),
            Self::Bytes(bytes) if bytes.len() > MAX_CELL_BYTES => {
                format!(
                    "{}... ({} bytes, see --json)",
                    escape_cell(&bytes[..MAX_CELL_BYTES]),
                    bytes.len()
                )
            }
            Self::Bytes(bytes) => escape_cell(bytes),
            Self::List(items) if items.is_empty() => "-".to_owned(),
            Self::List(items) => {
                let separator = if matches!(items[0], Self::Number(_)) { " " } else { "\n" };
                items.iter().map(Self::to_text).collect::<Vec<_>>().join(separator)
            }
            Self::Object(row) => {
                let fields = row.iter().map(|(name, field)| format!("{name}={}", field.to_text()));
                fields.collect::<Vec<_>>().join(" ")
            }
        }
    }
}

/// The keys in which a command has looked for its rows.
pub(crate) enum SearchedKeys {
    All,
    /// Only the keys that the client may read.
    Readable,
    /// A warning has said which keys were left out.
    Some,
}

pub(crate) struct Output {
    pub(crate) is_json: bool,
    /// The number of rows that the command has added, including those beyond the limit.
    row_count: usize,
    /// The maximum number of printed rows.
    max_rows: usize,
    pub(crate) searched: SearchedKeys,
    /// Whether the user has agreed to all destructive changes in advance.
    is_confirmed: bool,
    /// The lines that are not printed yet.
    lines: String,
    /// The rows that are not printed yet.
    table: Table,
    /// The width of each column of `table`, in bytes.
    widths: Vec<usize>,
    /// The progress bar. It is drawn only if standard error is a terminal.
    bar: ProgressBar,
    /// The first failed write. Nothing is written after it.
    error: Option<io::Error>,
}

impl Output {
    pub(crate) fn new(is_json: bool, is_confirmed: bool, limit: Option<NonZero<usize>>) -> Self {
        let bar = ProgressBar::with_draw_target(None, ProgressDrawTarget::stderr());
        let bar = bar.with_finish(ProgressFinish::AndClear);
        Self {
            is_json,
            row_count: 0,
            max_rows: limit.map_or(usize::MAX, NonZero::get),
            searched: SearchedKeys::All,
            is_confirmed,
            lines: String::new(),
            table: Table::new(),
            widths: Vec::new(),
            bar,
            error: None,
        }
    }

    /// Returns a function that shows the progress of the library.
    pub(crate) fn progress(&self) -> impl Fn(InspectProgress) + Send + Sync + 'static {
        let style = |text| ProgressStyle::with_template(text).expect("the template is valid");
        let known = style("{wide_bar} {bytes} of {total_bytes}, {eta} left");
        let unknown = style("{spinner} {bytes} read");
        let bar = self.bar.clone();
        move |progress| {
            if progress.read_bytes < LONG_WORK_BYTES || bar.is_hidden() {
                return;
            }
            // 0 stands for an unknown total.
            let total = progress.total_bytes.unwrap_or(0);
            if bar.length() != Some(total) {
                bar.set_style(if total > 0 { known.clone() } else { unknown.clone() });
                bar.set_length(total);
            }
            bar.set_position(progress.read_bytes);
        }
    }

    pub(crate) fn has_rows(&self) -> bool {
        self.row_count > 0
    }

    /// Returns whether the limit has left out a row.
    pub(crate) fn is_cut(&self) -> bool {
        self.row_count > self.max_rows
    }

    /// Returns how many more rows are worth reading. One row beyond the limit shows the cut.
    pub(crate) fn wanted_rows(&self) -> usize {
        self.max_rows.saturating_add(1).saturating_sub(self.row_count)
    }

    /// Adds a row. Returns `false` if the output is closed, or if the row is beyond the limit.
    pub(crate) fn row(&mut self, row: Row) -> bool {
        self.row_count += 1;
        if self.is_cut() {
            return false;
        }
        if self.is_json {
            // JSON leaves some control characters unescaped, which a terminal would interpret. They
            // occur only inside strings, so they can be escaped here.
            for c in Field::Object(row).to_json().to_string().chars() {
                if c.is_control() {
                    self.lines += &format!("\\u{:04x}", u32::from(c));
                } else {
                    self.lines.push(c);
                }
            }
            self.lines.push('\n');
            if self.lines.len() >= PAGE_BYTES {
                self.flush();
            }
        } else {
            self.add_to_table(&row);
        }
        self.error.is_none()
    }

    /// Like [`row`](Self::row), but the table wraps its longest cells to fit a terminal.
    pub(crate) fn narrow_row(&mut self, row: Row) -> bool {
        let is_open = self.row(row);
        self.table.set_content_arrangement(ContentArrangement::Dynamic).set_width(NARROW_COLUMNS);
        is_open
    }

    /// Prints a row at once, and without a table. Returns `false` if the output is closed.
    pub(crate) fn line(&mut self, row: Row) -> bool {
        if self.is_json {
            self.row(row);
        } else {
            self.lines = format!("{}\n", Field::Object(row).to_text());
        }
        self.flush();
        self.error.is_none()
    }

    /// Says what a command is about to destroy, and fails unless the user agrees.
    pub(crate) fn confirm(&mut self, action: impl Display) -> anyhow::Result<()> {
        let action = printable(&action.to_string());
        if self.is_confirmed {
            self.note(format_args!("about to {action}"));
            return Ok(());
        }
        // Ask only if standard input is a terminal. In a script, the input can be anything, such as
        // a list that the script is reading.
        anyhow::ensure!(io::stdin().is_terminal(), "this would {action}: pass --yes to agree");
        write!(io::stderr(), "This will {action}. Continue? [y/N] ")?;
        let answer = io::stdin().lines().next().transpose()?.unwrap_or_default();
        anyhow::ensure!(
            ["y", "yes"].contains(&&*answer.trim().to_lowercase()),
            "nothing has changed"
        );
        Ok(())
    }

    fn add_to_table(&mut self, row: &Row) {
        let cells: Vec<String> = row.iter().map(|(_, field)| field.to_text()).collect();
        // Print the page first if this row would make it too large. A long cell widens its column
        // in every row, so the estimate multiplies the new line width by the number of rows.
        let line_bytes: usize =
            self.widths.iter().zip(&cells).map(|(width, cell)| cell.len().max(*width) + 2).sum();
        if line_bytes * (self.table.row_count() + 1) > PAGE_BYTES {
            self.flush();
        }
        if self.table.is_empty() {
            self.table.set_header(row.iter().map(|(name, _)| name.to_uppercase()));
            self.widths = row.iter().map(|(name, _)| name.len()).collect();
        }
        for (width, cell) in self.widths.iter_mut().zip(&cells) {
            *width = cell.len().max(*width);
        }
        self.table.add_row(cells);
    }

    /// Adds rows until the output is closed or cut. Returns whether `rows` had any item.
    pub(crate) fn rows(&mut self, rows: impl IntoIterator<Item = Row>) -> bool {
        let mut rows = rows.into_iter().peekable();
        let has_rows = rows.peek().is_some();
        for row in rows {
            let is_open = self.row(row);
            if !is_open {
                break;
            }
        }
        has_rows
    }

    /// Adds the result of a command that has only one row. In a table, each field gets its own
    /// line.
    pub(crate) fn record(&mut self, row: Row) {
        if self.is_json {
            self.row(row);
        } else {
            self.row_count += 1;
            self.table
                .add_rows(row.iter().map(|(name, field)| [(*name).to_owned(), field.to_text()]));
        }
    }

    /// Prints a message for people on the standard error, after the rows so far.
    pub(crate) fn note(&mut self, text: impl Display) {
        self.flush();
        let text = printable(&text.to_string());
        // Ignore a failed write to standard error, because there is nowhere to report it.
        let _ = self.bar.suspend(|| writeln!(io::stderr(), "{text}"));
    }

    /// Prints a paragraph for people on the standard output, after the rows so far.
    pub(crate) fn paragraph(&mut self, title: &str, text: &str) {
        self.flush();
        self.write(format!("\n{}\n  {}\n", printable(title), printable(text)).as_bytes());
    }

    pub(crate) fn write(&mut self, bytes: &[u8]) {
        if self.error.is_none() {
            let write = || io::stdout().write_all(bytes).and_then(|()| io::stdout().flush());
            self.error = self.bar.suspend(write).err();
        }
    }

    /// Prints the remaining rows. A closed pipe is no error.
    pub(crate) fn finish(&mut self) -> io::Result<()> {
        self.bar.finish_and_clear();
        self.flush();
        match self.error.take() {
            Some(error) if error.kind() != ErrorKind::BrokenPipe => Err(error),
            _ => Ok(()),
        }
    }

    fn flush(&mut self) {
        let mut text = std::mem::take(&mut self.lines);
        let mut table = std::mem::replace(&mut self.table, Table::new());
        if !table.is_empty() {
            table.load_style(presets::NOTHING);
            for column in table.column_iter_mut() {
                column.set_padding((0, 2));
            }
            text = format!("{}\n", table.trim_fmt());
        }
        self.widths.clear();
        self.write(text.as_bytes());
    }
}
