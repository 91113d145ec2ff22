//! What of a tree a command takes.

use coffer_client::{ClientError, Selection};

/// The options that leave something out.
#[derive(Debug, clap::Args)]
pub(crate) struct Selected {
    /// Leave out names that match a pattern of `*`, `?` and `[…]`, with everything below them. One with a slash is of a path
    /// below the source: /build, docs/**/*.tmp
    #[arg(long, value_name = "PATTERN")]
    exclude: Vec<String>,
    /// Leave out what is in other file systems that are mounted below the source
    #[arg(short = 'x', long)]
    one_file_system: bool,
}

impl Selected {
    pub(crate) fn selection(&self) -> Result<Selection, ClientError> {
        Selection::without(&self.exclude, self.one_file_system)
    }
}
