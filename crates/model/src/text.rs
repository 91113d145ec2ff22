//! Escapes untrusted text for display, so that it cannot control a terminal, break a line or change the writing
//! direction.

use std::borrow::Cow;
use std::fmt::Write as _;

/// Whether a character is a control character or a bidirectional formatting character.
pub fn is_control_or_bidi(character: char) -> bool {
    let is_bidi = matches!(character, '\u{202A}'..='\u{202E}' | '\u{2066}'..='\u{2069}');
    is_bidi || character.is_control()
}

/// Escapes control characters in Rust syntax, such as `\u{1b}`, so that the text stays on one line.
pub fn one_line(text: &str) -> Cow<'_, str> {
    escaped(text, is_control_or_bidi)
}

/// Like [`one_line`], but keeps newlines and tabs.
pub fn lines(text: &str) -> Cow<'_, str> {
    escaped(text, |character| is_control_or_bidi(character) && !matches!(character, '\n' | '\t'))
}

fn escaped(text: &str, is_escaped: impl Fn(char) -> bool) -> Cow<'_, str> {
    if !text.contains(&is_escaped) {
        return Cow::Borrowed(text);
    }
    let mut output = String::with_capacity(text.len() + 8);
    for character in text.chars() {
        if is_escaped(character) {
            // Writing to a String cannot fail.
            let _ = write!(output, "{}", character.escape_default());
        } else {
            output.push(character);
        }
    }
    Cow::Owned(output)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn control_characters_are_escaped() {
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
        for (text, line, multiline) in rows {
            assert_eq!((&*one_line(text), &*lines(text)), (line, multiline));
        }
    }
}
