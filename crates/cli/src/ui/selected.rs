//! Options that exclude entries from tree commands.

use coffer_client::{ClientError, Selection};

/// The options that leave something out.
#[derive(Debug, clap::Args)]
pub(crate) struct Selected {
    /// Exclude entries that match a glob pattern (`*`, `?`, `[…]`), with their contents. A pattern with a slash
    /// matches paths relative to the source: /build, docs/**/*.tmp
    #[arg(long, value_name = "PATTERN")]
    exclude: Vec<String>,
    /// Do not cross file system boundaries
    #[arg(short = 'x', long)]
    one_file_system: bool,
}

impl Selected {
    pub(crate) fn selection(&self) -> Result<Selection, ClientError> {
        Selection::excluding(&self.exclude, self.one_file_system)
    }
}
