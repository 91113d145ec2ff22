//! Paged search for names below a directory, by substring or glob.

use coffer_client::{FindLimits, Session};
use coffer_model::name::RemotePath;
use coffer_proto::v1 as pb;
use coffer_proto::v1::find_request::Matching;
use coffer_service::grpc::status::Reason;
use tonic::Status;

use super::convert::{entry, error_status, invalid, report};

/// Maximum number of names scanned per call.
const NAMES_MAX: usize = 20_000;
const PATTERN_BYTES_MAX: usize = 256;

pub(crate) struct NameFilter {
    pattern: Pattern,
    ignores_case: bool,
}

enum Pattern {
    Contains(String),
    Glob(Vec<char>),
}

impl NameFilter {
    pub(crate) fn parse(matching: Option<Matching>, ignores_case: bool) -> Result<Self, Status> {
        let (text, is_glob) = match matching {
            Some(Matching::Contains(part)) => (part, false),
            Some(Matching::Glob(pattern)) => (pattern, true),
            None => (String::new(), false),
        };
        if text.len() > PATTERN_BYTES_MAX {
            return Err(invalid(Reason::PatternTooLong, "the pattern must be at most 256 bytes"));
        }
        let text = if ignores_case { text.to_lowercase() } else { text };
        let pattern =
            if is_glob { Pattern::Glob(text.chars().collect()) } else { Pattern::Contains(text) };
        Ok(Self { pattern, ignores_case })
    }

    fn matches(&self, name: &str) -> bool {
        let lower = self.ignores_case.then(|| name.to_lowercase());
        let name = lower.as_deref().unwrap_or(name);
        match &self.pattern {
            Pattern::Contains(part) => name.contains(part),
            Pattern::Glob(pattern) => glob_matches(pattern, &name.chars().collect::<Vec<_>>()),
        }
    }
}

/// Glob match: `*` matches any characters, `?` one. Backtracks only to the last `*`, so the cost is O(pattern × name).
fn glob_matches(pattern: &[char], name: &[char]) -> bool {
    let (mut pattern_index, mut name_index) = (0, 0);
    let mut star: Option<(usize, usize)> = None;
    while name_index < name.len() {
        match pattern.get(pattern_index) {
            Some('*') => {
                star = Some((pattern_index, name_index));
                pattern_index += 1;
            }
            Some(wanted) if *wanted == '?' || *wanted == name[name_index] => {
                (pattern_index, name_index) = (pattern_index + 1, name_index + 1);
            }
            _ => match star {
                Some((star_at, star_name_index)) => {
                    star = Some((star_at, star_name_index + 1));
                    (pattern_index, name_index) = (star_at + 1, star_name_index + 1);
                }
                None => return false,
            },
        }
    }
    pattern[pattern_index..].iter().all(|rest| *rest == '*')
}

/// Returns up to `limit` matches below a directory, and the next page token.
pub(crate) async fn find(
    session: &Session,
    below: &RemotePath,
    wanted: &NameFilter,
    limit: usize,
    token: Option<&str>,
) -> Result<(Vec<pb::File>, Option<String>), Status> {
    let limits = FindLimits { found: limit, looked_at: NAMES_MAX };
    let page = session.find_page(below, &|name| wanted.matches(name), limits, token).await;
    let page =
        page.inspect_err(|error| report(session, error)).map_err(|error| error_status(&error))?;
    let files = page.items.into_iter().map(|hit| entry(&hit.directory, hit.entry));
    Ok((files.collect::<Result<_, _>>()?, page.next))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn glob_patterns_match_names() {
        let rows = [
            ("*", "", true),
            ("*", "a", true),
            ("", "", true),
            ("", "a", false),
            ("a?c", "abc", true),
            ("a?c", "ac", false),
            ("?", "ü", true),
            ("*.txt", "a.txt", true),
            ("*.txt", "a.txt.bak", false),
            ("a*b*c", "a-b-b-c", true),
            ("a*b*c", "a-b-b-d", false),
            ("**", "anything", true),
            ("*a*a*a*a*b", "aaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaa", false),
        ];
        for (pattern, name, expected) in rows {
            let pattern_chars: Vec<char> = pattern.chars().collect();
            let name_chars: Vec<char> = name.chars().collect();
            assert_eq!(glob_matches(&pattern_chars, &name_chars), expected, "{pattern} {name}");
        }
    }
}
