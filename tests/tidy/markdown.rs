//! Reads the links, headings, code and tables of a Markdown page with `pulldown-cmark`.

use std::collections::BTreeMap;
use std::ops::Range;

use pulldown_cmark::{BrokenLink, CodeBlockKind, Event, LinkType, Options, Parser, Tag};

use super::source::line_of;

/// A parsed page. Each list is in the order of the text.
#[derive(Default)]
pub(crate) struct Page<'a> {
    /// The links and the images.
    pub(crate) links: Vec<Link>,
    /// The target of each definition `[label]: target`, by its label.
    pub(crate) definitions: BTreeMap<String, String>,
    anchors: Vec<String>,
    pub(crate) code_blocks: Vec<CodeBlock>,
    /// The position and the text of each span of code.
    pub(crate) code_spans: Vec<(usize, String)>,
    /// The position and the text of each span in bold.
    pub(crate) bold_spans: Vec<(usize, String)>,
    /// The source of the cells of each row of a table, without the header rows.
    pub(crate) rows: Vec<Vec<&'a str>>,
}

pub(crate) struct Link {
    /// The line in which the link ends.
    pub(crate) line: usize,
    /// The label of a link `[text][label]`.
    pub(crate) label: Option<String>,
    /// The target, which is empty if the page does not define the label.
    pub(crate) target: String,
}

/// A fenced code block.
pub(crate) struct CodeBlock {
    /// The line of the opening fence.
    pub(crate) line: usize,
    /// The text after the opening fence.
    pub(crate) info: String,
    pub(crate) text: String,
    pub(crate) is_closed: bool,
}

impl<'a> Page<'a> {
    pub(crate) fn parse(source: &'a str) -> Self {
        // Without this callback, a link whose label is not defined would be plain text.
        let keep_link = |link: BrokenLink<'_>| {
            (link.link_type == LinkType::Reference).then(|| ("".into(), "".into()))
        };
        let parser =
            Parser::new_with_broken_link_callback(source, Options::ENABLE_TABLES, Some(keep_link));
        let mut page = Self::default();
        for (label, definition) in parser.reference_definitions().iter() {
            page.definitions.insert(label.to_owned(), definition.dest.to_string());
        }

        // The text of all events so far, and the elements that are open with their start in it.
        let mut text = String::new();
        let mut open = Vec::new();
        let mut cells = Vec::new();
        for (event, range) in parser.into_offset_iter() {
            match event {
                Event::Start(tag) => open.push((tag, text.len())),
                Event::Text(part) => text += &part,
                Event::SoftBreak => text.push(' '),
                Event::Code(code) => {
                    text += &code;
                    page.code_spans.push((range.start, code.to_string()));
                }
                Event::End(_) => match open.pop().unwrap() {
                    (Tag::TableCell, _) => cells.push(range),
                    (Tag::TableHead, _) => cells.clear(),
                    (Tag::TableRow, _) => {
                        // The parser drops the cells that exceed the header. Keep them as one cell.
                        let excess = source[cells.last().unwrap().end..range.end].trim();
                        let excess = Some(excess.trim_matches('|')).filter(|cell| !cell.is_empty());
                        let row = cells.drain(..).map(|cell| source[cell].trim());
                        page.rows.push(row.chain(excess).collect());
                    }
                    (tag, start) => page.add(source, tag, range, &text[start..]),
                },
                _ => {}
            }
        }
        page
    }

    /// Records the element at `range` of `source`, whose text without markup is `text`.
    fn add(&mut self, source: &str, tag: Tag<'_>, range: Range<usize>, text: &str) {
        match tag {
            Tag::Link { dest_url, id, .. } | Tag::Image { dest_url, id, .. } => {
                self.links.push(Link {
                    line: line_of(source, range.end),
                    label: (!id.is_empty()).then(|| id.to_string()),
                    target: dest_url.to_string(),
                });
            }
            Tag::Heading { .. } => {
                let mut anchor = text.to_lowercase().replace(' ', "-");
                anchor.retain(|c| c.is_alphanumeric() || "-_".contains(c));
                self.anchors.push(anchor);
            }
            Tag::CodeBlock(CodeBlockKind::Fenced(info)) => {
                // A block without its closing fence reaches the end of the page, or contains the
                // opening fence of the next block.
                let lines = source[range.clone()].lines();
                let fences = lines.filter(|line| line.trim_start().starts_with("```"));
                self.code_blocks.push(CodeBlock {
                    line: line_of(source, range.start),
                    info: info.to_string(),
                    text: text.to_owned(),
                    is_closed: fences.count() == 2,
                });
            }
            Tag::Strong => self.bold_spans.push((range.start, text.to_owned())),
            _ => {}
        }
    }

    pub(crate) fn has_anchor(&self, anchor: &str) -> bool {
        self.anchors.iter().any(|known| known == anchor)
    }
}
