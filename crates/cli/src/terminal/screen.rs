//! Terminal size, and clipping text to it.

use std::borrow::Cow;
use std::os::fd::AsFd;

use pontoon_common::{escape_unprintable, is_unprintable};

/// The size of a terminal.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Size {
    pub(crate) columns: usize,
    pub(crate) rows: usize,
}

/// Returns a terminal's current size; `None` if it is unknown.
pub(crate) fn size(terminal: impl AsFd) -> Option<Size> {
    let size = rustix::termios::tcgetwinsize(terminal).ok()?;
    let size = Size { columns: usize::from(size.ws_col), rows: usize::from(size.ws_row) };
    (size.columns > 0 && size.rows > 0).then_some(size)
}

/// Replaces control characters, so that remote text, such as a store's error message, cannot move the cursor.
pub(crate) fn sanitize(text: &str) -> String {
    text.chars().map(|c| if is_unprintable(c) { '?' } else { c }).collect()
}

/// Escapes the unprintable characters of a command's finished output, except for the sequences that set colours.
pub(crate) fn escape_output(text: &str) -> Cow<'_, str> {
    let Some((first, rest)) = text.split_once('\x1b') else { return escape_unprintable(text) };
    let mut escaped = escape_unprintable(first).into_owned();
    for part in rest.split('\x1b') {
        let parameters = part.strip_prefix('[').and_then(|rest| rest.split_once('m'));
        let is_colour =
            parameters.is_some_and(|(list, _)| list.bytes().all(|b| b.is_ascii_digit() || b == b';'));
        escaped.push_str(if is_colour { "\x1b" } else { "\\u001b" });
        escaped.push_str(&escape_unprintable(part));
    }
    escaped.into()
}

/// Truncates a line to `columns`, because a wrapped line would shift the lines below it.
pub(crate) fn clip(line: &str, columns: usize) -> String {
    let is_whole = line.chars().count() <= columns;
    let kept = if is_whole { columns } else { columns.saturating_sub(1) };
    let mut clipped = sanitize(&line.chars().take(kept).collect::<String>());
    if !is_whole && columns > 0 {
        clipped.push('…');
    }
    clipped
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn output_keeps_its_colours_and_no_other_control() {
        let escaped = escape_output("\x1b[1;31ma\u{202e}\x1b[0m\x1b[2Jm\u{9b}\n");
        assert_eq!(escaped, "\x1b[1;31ma\\u202e\x1b[0m\\u001b[2Jm\\u009b\n");
    }

    #[test]
    fn a_long_line_is_truncated_with_an_ellipsis() {
        assert_eq!(clip("abcde", 5), "abcde");
        assert_eq!(clip("abcdef", 5), "abcd…");
        assert_eq!(clip("ä\x1b[2J\n", 9), "ä?[2J?");
        assert_eq!((clip("ab", 1), clip("ab", 0)), ("…".to_owned(), String::new()));
    }
}
