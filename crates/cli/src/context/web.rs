//! Runs the web console on this machine, for `coffer console` and `coffer dev`.

use std::io::{BufRead, stdin};
use std::net::{Ipv4Addr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result};
use coffer_client::{Engine, SessionFile};
use coffer_files_api::Files;
use coffer_service::process::shutdown::Shutdown;
use rustix::io::ioctl_fionread;
use rustix::process::getpgrp;
use rustix::termios::tcgetpgrp;
use tokio::net::TcpListener;
use tokio::time::sleep;

const STDIN_POLL_INTERVAL: Duration = Duration::from_millis(200);

pub(crate) struct WebConsole {
    files: Arc<Files>,
    address: SocketAddr,
}

impl WebConsole {
    /// Serves on a loopback port until shutdown. Port 0 picks a free one.
    pub(crate) async fn start(
        engine: Engine,
        file: SessionFile,
        port: u16,
        shutdown: &Shutdown,
    ) -> Result<Self> {
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, port)).await;
        let listener = listener.with_context(|| format!("cannot listen on 127.0.0.1:{port}"))?;
        let (files, address) = (Arc::new(Files::local(engine, file)), listener.local_addr()?);
        tokio::spawn(Arc::clone(&files).sweep(shutdown.clone()));
        let served = coffer_console::serve_local(listener, Arc::clone(&files));
        tokio::spawn(shutdown.token().run_until_cancelled_owned(served));
        Ok(Self { files, address })
    }

    /// A single-use link to the console, valid for two minutes. Its code is in the URL fragment, which browsers do not
    /// send.
    pub(crate) fn link(&self) -> Result<String> {
        Ok(format!("http://{}/#/open/{}", self.address, self.files.launch_code()?.as_str()))
    }

    /// Shows a new link for each line on standard input, and never returns.
    pub(crate) async fn show_links(&self, show: impl Fn(&str)) {
        loop {
            sleep(STDIN_POLL_INTERVAL).await;
            // Read only pending input, and only in the foreground: a background job would get SIGTTIN, and a blocking
            // read would delay the exit.
            let is_background = tcgetpgrp(stdin()).is_ok_and(|foreground| foreground != getpgrp());
            if !is_background && ioctl_fionread(stdin()).is_ok_and(|waiting| waiting > 0) {
                let mut input = stdin().lock();
                let count = input.fill_buf().map_or(0, <[u8]>::len);
                input.consume(count);
                self.link().inspect(|link| show(link)).ok();
            }
        }
    }

    /// Saves the verified cluster state.
    pub(crate) async fn stop(self) {
        self.files.save_state().await;
    }
}
