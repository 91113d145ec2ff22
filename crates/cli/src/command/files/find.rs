//! `coffer find`

use anyhow::Result;
use coffer_client::{ClientError, Visit};
use coffer_model::object::Kind;
use coffer_service::config::units;
use glob::{MatchOptions, Pattern};

use super::tree::visit_json;
use crate::context::Console;
use crate::ui::moment::At;
use crate::ui::path::path;

#[derive(Debug, clap::Args)]
pub(crate) struct Find {
    /// Remote path
    #[arg(default_value = "/")]
    path: String,
    /// Match names against a glob pattern (`*`, `?`, `[…]`)
    #[arg(short, long, value_name = "PATTERN")]
    name: Option<String>,
    /// Ignore case when matching the pattern
    #[arg(short, long, requires = "name")]
    ignore_case: bool,
    /// Match only this type: f (file), d (directory) or l (symbolic link)
    #[arg(short = 't', long = "type", value_name = "KIND")]
    kind: Option<FindKind>,
    /// Match only files of at least this size, such as 500 or 1M
    #[arg(long, value_name = "SIZE", value_parser = units::size)]
    min_size: Option<u64>,
    /// Match only files of at most this size, such as 500 or 1M
    #[arg(long, value_name = "SIZE", value_parser = units::size)]
    max_size: Option<u64>,
    #[command(flatten)]
    at: At,
}

/// What `find` looks for.
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
enum FindKind {
    /// Files
    F,
    /// Directories
    D,
    /// Symbolic links
    L,
}

impl Find {
    pub(crate) async fn run(self, console: &Console) -> Result<()> {
        console
            .in_session(async |session| {
                let matches = self.filter()?;
                let session = self.at.session(session).await?;
                let (first, mut walk) = session.walk_tree(&path(&self.path)?, usize::MAX).await?;
                let mut next = Some(first);
                while let Some(visit) = next {
                    if matches(&visit) {
                        console.show(&visit_json(&visit), &visit.path.to_string());
                    }
                    next = walk.next().await?;
                }
                Ok(())
            })
            .await
    }

    fn filter(&self) -> Result<impl Fn(&Visit) -> bool, ClientError> {
        let pattern =
            self.name.as_deref().map(Pattern::new).transpose().map_err(|error| {
                ClientError::Invalid { what: format!("invalid pattern: {error}") }
            })?;
        let case = MatchOptions { case_sensitive: !self.ignore_case, ..MatchOptions::new() };
        Ok(move |visit: &Visit| {
            let stat = &visit.stat;
            let name_matches = pattern.as_ref().is_none_or(|pattern| {
                visit
                    .path
                    .split()
                    .is_some_and(|(_, name)| pattern.matches_with(name.as_str(), case))
            });
            let kind_matches = self.kind.is_none_or(|wanted| {
                matches!(
                    (wanted, stat.kind),
                    (FindKind::F, Kind::File)
                        | (FindKind::D, Kind::Directory)
                        | (FindKind::L, Kind::Symlink)
                )
            });
            let has_size_filter = self.min_size.is_some() || self.max_size.is_some();
            let size_matches = self.min_size.is_none_or(|min| stat.length >= min)
                && self.max_size.is_none_or(|max| stat.length <= max);
            name_matches
                && kind_matches
                && (!has_size_filter || (stat.kind == Kind::File && size_matches))
        })
    }
}
