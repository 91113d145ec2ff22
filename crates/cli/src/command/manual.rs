//! Shell completions and manual pages.

use std::path::Path;

use anyhow::Context;
use anyhow::Result;
use clap::CommandFactory;

use crate::command::Cli;
use crate::command::examples::with_examples;
use crate::ui::output::print;

/// What makes a shell complete our commands.
pub(crate) fn completion(shell: clap_complete::Shell) {
    let mut text = Vec::new();
    clap_complete::generate(shell, &mut with_examples(Cli::command()), "coffer", &mut text);
    print(String::from_utf8_lossy(&text).trim_end());
}

/// One manual page for each command.
pub(crate) fn man_pages(dir: &Path) -> Result<()> {
    std::fs::create_dir_all(dir).with_context(|| format!("cannot create {}", dir.display()))?;
    clap_mangen::generate_to(with_examples(Cli::command()), dir)
        .with_context(|| format!("cannot write into {}", dir.display()))?;
    Ok(())
}
