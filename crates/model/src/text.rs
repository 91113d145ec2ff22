//! Escapes untrusted text for display, so that it cannot control a terminal, break a line or change the writing
//! direction.

use std::borrow::Cow;
use std::fmt::Write as _;

/// Whether a character is a control character or a bidirectional formatting character.
pub fn steers(character: char) -> bool {
    let direction = matches!(character, '\u{202A}'..='\u{202E}' | '\u{2066}'..='\u{2069}');
    direction || character.is_control()
}

/// Escapes control characters in Rust syntax, such as `\u{1b}`, so that the text stays on one line.
pub fn one_line(text: &str) -> Cow<'_, str> {
    escaped(text, steers)
}

/// Like [`one_line`], but keeps newlines and tabs.
pub fn lines(text: &str) -> Cow<'_, str> {
    escaped(text, |character| steers(character) && !matches!(character, '\n' | '\t'))
}

fn escaped(text: &str, is_escaped: impl Fn(char) -> bool) -> Cow<'_, str> {
    if !text.contains(&is_escaped) {
        return Cow::Borrowed(text);
    }
    let mut shown = String::with_capacity(text.len() + 8);
    for character in text.chars() {
        if is_escaped(character) {
            // Writing to a String cannot fail.
            let _ = write!(shown, "{}", character.escape_default());
        } else {
            shown.push(character);
        }
    }
    Cow::Owned(shown)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_steers_a_terminal_is_shown() {
        let rows = [
            ("Grüße, 世界 👩‍🚀", "Grüße, 世界 👩‍🚀", "Grüße, 世界 👩‍🚀"),
            ("x\u{1b}]0;owned\u{7}", "x\\u{1b}]0;owned\\u{7}", "x\\u{1b}]0;owned\\u{7}"),
            ("a\r\nb\tc", "a\\r\\nb\\tc", "a\\r\nb\tc"),
            (
                "\u{9b}2J\u{202e}txt.exe\u{2066}",
                "\\u{9b}2J\\u{202e}txt.exe\\u{2066}",
                "\\u{9b}2J\\u{202e}txt.exe\\u{2066}",
            ),
            ("C:\\new", "C:\\new", "C:\\new"),
        ];
        for (text, line, of_lines) in rows {
            assert_eq!((&*one_line(text), &*lines(text)), (line, of_lines));
        }
    }
}
