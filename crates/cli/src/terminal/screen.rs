//! Terminal size, and clipping text to it.

use std::os::fd::AsFd;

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
    text.chars().map(|c| if c.is_control() { '?' } else { c }).collect()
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
    fn a_long_line_is_truncated_with_an_ellipsis() {
        assert_eq!(clip("abcde", 5), "abcde");
        assert_eq!(clip("abcdef", 5), "abcd…");
        assert_eq!(clip("ä\x1b[2J\n", 9), "ä?[2J?");
        assert_eq!((clip("ab", 1), clip("ab", 0)), ("…".to_owned(), String::new()));
    }
}
