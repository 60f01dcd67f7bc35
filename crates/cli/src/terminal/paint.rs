//! Terminal colours and line wrapping. The escape sequences come from `anstyle`, which clap re-exports.

use std::io::IsTerminal as _;

use clap::builder::styling::{AnsiColor, Style};
use textwrap::{Options, WordSplitter};

use crate::screen;

/// The style of a text.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Tone {
    /// Healthy.
    Good,
    /// Degraded.
    Warning,
    /// Failing.
    Bad,
    /// Headings and key facts.
    Strong,
    /// Secondary information.
    Faint,
}

impl Tone {
    const fn style(self) -> Style {
        match self {
            Self::Good => AnsiColor::Green.on_default(),
            Self::Warning => AnsiColor::Yellow.on_default(),
            Self::Bad => AnsiColor::Red.on_default(),
            Self::Strong => Style::new().bold(),
            Self::Faint => Style::new().dimmed(),
        }
    }
}

/// The colour support and the width of an output.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Paint {
    pub(crate) colours: bool,
    pub(crate) columns: usize,
}

/// The line width when the output is not a terminal.
const COLUMNS: usize = 80;

impl Paint {
    /// The settings of standard output. Colours are off for a pipe, for a dumb terminal, and with `NO_COLOR`.
    pub(crate) fn of_stdout() -> Self {
        let stdout = std::io::stdout();
        let wanted = std::env::var_os("NO_COLOR").is_none_or(|value| value.is_empty());
        let is_capable = std::env::var_os("TERM").is_some_and(|term| !term.is_empty() && term != "dumb");
        Self {
            colours: stdout.is_terminal() && wanted && is_capable,
            columns: screen::size(stdout).map_or(COLUMNS, |size| size.columns),
        }
    }

    /// Styles a text. Control characters become question marks, so remote input cannot control the terminal.
    pub(crate) fn text(self, tone: Tone, text: &str) -> String {
        let text = screen::sanitize(text);
        let style = tone.style();
        if self.colours { format!("{style}{text}{style:#}") } else { text }
    }

    /// Word-wraps `text` after `lead`, and indents continuation lines by `indent` spaces.
    pub(crate) fn wrapped(self, lead: &str, text: &str, indent: usize) -> String {
        let (text, indent) = (screen::sanitize(text), " ".repeat(indent));
        let words: Vec<_> = text.split(' ').filter(|word| !word.is_empty()).collect();
        if words.is_empty() {
            return lead.trim_end().to_owned();
        }
        // A flag or an address stays in one piece, so that the user can copy it.
        let options =
            Options::new(self.columns).break_words(false).word_splitter(WordSplitter::NoHyphenation);
        textwrap::fill(&words.join(" "), options.initial_indent(lead).subsequent_indent(&indent))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn text_wraps_at_word_boundaries() {
        let paint = Paint { colours: false, columns: 16 };
        assert_eq!(paint.wrapped("next: ", "start n2 and n3  now", 6), "next: start n2\n      and n3 now");
        assert_eq!(paint.wrapped("", "averyveryverylongword x", 2), "averyveryverylongword\n  x");
        assert_eq!(paint.wrapped("", "", 2), "");
    }

    #[test]
    fn styles_are_reset_and_input_escapes_are_neutralised() {
        let paint = Paint { colours: true, columns: 80 };
        assert_eq!(paint.text(Tone::Bad, "a\x1b[2J"), "\x1b[31ma?[2J\x1b[0m");
        assert_eq!(Paint { colours: false, ..paint }.text(Tone::Bad, "a"), "a");
    }
}
