//! Shell completions and manual pages.

use std::path::Path;

use anyhow::Context;
use anyhow::Result;

use crate::command::help::command_line;
use crate::ui::output::print;

pub(crate) fn completion(shell: clap_complete::Shell) {
    let mut text = Vec::new();
    clap_complete::generate(shell, &mut command_line(), "coffer", &mut text);
    print(String::from_utf8_lossy(&text).trim_end());
}

/// Writes one manual page per command to `dir`.
pub(crate) fn man_pages(dir: &Path) -> Result<()> {
    std::fs::create_dir_all(dir).with_context(|| format!("cannot create {}", dir.display()))?;
    clap_mangen::generate_to(command_line(), dir)
        .with_context(|| format!("cannot write to {}", dir.display()))?;
    Ok(())
}
