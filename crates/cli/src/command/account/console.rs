//! `coffer console`

use std::io::Write;
use std::process::Stdio;

use anyhow::{Context, Result};
use coffer_client::{ClientError, Engine, SessionFile, StateDir};
use coffer_service::process::shutdown::Shutdown;
use serde_json::json;
use tempfile::NamedTempFile;

use crate::context::Console;
use crate::context::web::WebConsole;
use crate::ui::output;

#[derive(Debug, clap::Args)]
pub(crate) struct ConsoleArgs {
    /// The port on 127.0.0.1 [default: a free port]
    #[arg(long, default_value_t = 0, hide_default_value = true)]
    port: u16,
    /// Only print the link
    #[arg(long)]
    no_browser: bool,
}

impl ConsoleArgs {
    pub(crate) async fn run(self, console: &Console) -> Result<()> {
        let shutdown = Shutdown::new();
        shutdown.listen_for_signals().context("cannot listen for signals")?;
        let file = console.file()?;
        file.prepare()?;
        let engine = match console.session_state() {
            Ok(state) if console.global.server.is_none() => {
                Engine::from_session(&state, StateDir::standard()?)?
            }
            Err(ClientError::NotLoggedIn) | Ok(_) => console.engine().await?,
            Err(error) => return Err(error.into()),
        };
        let web = WebConsole::start(engine, file.clone(), self.port, &shutdown).await?;
        let show = |link: &str| console.show(&json!({ "url": link }), link);
        output::remark(
            "open this link within two minutes; it works once. Enter prints a new link, Ctrl-C stops the console",
        );
        show(&web.link()?);
        let has_display =
            ["DISPLAY", "WAYLAND_DISPLAY"].iter().any(|name| std::env::var_os(name).is_some());
        // If no browser opens, the printed link remains.
        let _redirect = (has_display && !self.no_browser).then(|| open_browser(&web, &file));
        shutdown.token().run_until_cancelled(web.show_links(show)).await;
        web.stop().await;
        Ok(())
    }
}

/// Passes a link through a private file, because every local user can read a process's arguments.
fn open_browser(web: &WebConsole, session: &SessionFile) -> Result<NamedTempFile> {
    let dir = session.path().parent().context("the session file has no directory")?;
    let mut page = tempfile::Builder::new().prefix(".console").suffix(".html").tempfile_in(dir)?;
    write!(page, r#"<!doctype html><meta http-equiv="refresh" content="0; url={}">"#, web.link()?)?;
    let mut open = tokio::process::Command::new("xdg-open");
    // Its own process group keeps Ctrl-C from closing the browser.
    open.arg(page.path())
        .process_group(0)
        .stdin(Stdio::null())
        .stdout(Stdio::null())
        .stderr(Stdio::null())
        .spawn()?;
    Ok(page)
}
