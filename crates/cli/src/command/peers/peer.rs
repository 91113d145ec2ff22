//! `coffer peer`

use std::net::SocketAddr;
use std::time::Duration;

use anyhow::{Context, Result};
use coffer_client::{ClientError, Session};
use coffer_peer::{PORT, PeerError, PeerOptions, Ready, announce_gateway};
use coffer_proto::v1::watch_peers_response::Event;
use coffer_service::observe::telemetry::{self, LogFormat};
use coffer_service::process::shutdown::Shutdown;
use rustix::system::uname;

use crate::command::peers::list::PeerWatch;
use crate::context::Console;
use crate::context::login::StayLoggedIn;
use crate::ui::logging::LogArgs;
use crate::ui::path::path;
use crate::ui::{output, sizes};

/// Poll interval while waiting for a login.
const LOGIN_POLL_INTERVAL: Duration = Duration::from_secs(2);
/// Retry delay after a temporary error.
const RETRY_DELAY: Duration = Duration::from_secs(5);
/// Default cache size, capped at a tenth of the free space.
const CACHE_BYTES: u64 = 10 << 30;

#[derive(Debug, clap::Args)]
pub(crate) struct Peer {
    /// The name of this machine [default: its host name]
    #[arg(long, value_name = "NAME")]
    device: Option<String>,
    /// The listen address; a free port is used if this one is taken
    #[arg(long, value_name = "ADDRESS:PORT", default_value_t = SocketAddr::from(([0, 0, 0, 0], PORT)))]
    listen: SocketAddr,
    /// Make this machine visible to all logged-in users (always the case on invite-only clusters)
    #[arg(long, conflicts_with = "hidden")]
    visible: bool,
    /// Make this machine visible only to you, and serve no other users
    #[arg(long)]
    hidden: bool,
    /// The maximum size of the chunk cache [default: 10G or a tenth of the free space]
    #[arg(long, value_name = "SIZE")]
    cache: Option<String>,
    /// The upload limit per second, such as 2M
    #[arg(long, value_name = "SIZE")]
    upload_limit: Option<String>,
    /// The download limit per second for directories kept with --lend
    #[arg(long, value_name = "SIZE")]
    download_limit: Option<String>,
    /// Keep complete encrypted copies of directories, using up to this much space
    #[arg(long, value_name = "SIZE", requires = "folders")]
    lend: Option<String>,
    /// The remote directories for --lend
    #[arg(requires = "lend")]
    folders: Vec<String>,
    /// Do not announce the cluster on the local network
    #[arg(long)]
    no_announce: bool,
    #[command(flatten)]
    logging: LogArgs,
    #[command(flatten)]
    login: StayLoggedIn,
}

impl Peer {
    /// Runs the peer whenever the user is logged in, until SIGTERM or SIGINT.
    pub(crate) async fn run(self, console: &Console) -> Result<()> {
        let shutdown = Shutdown::new();
        shutdown.listen_for_signals().context("cannot listen for signals")?;
        let _telemetry = telemetry::init(LogFormat::Text, &self.logging.log, None)?;
        if let Ok(session) = console.session() {
            // Ignore temporary errors: the peer keeps running until the cluster is reachable.
            match self.login.check(console, &session).await {
                Err(error) if !error.downcast_ref().is_some_and(ClientError::is_temporary) => {
                    return Err(error);
                }
                _ => {}
            }
        }
        let mut is_waiting = false;
        while !shutdown.is_cancelled() {
            let session = match console.session() {
                Ok(session) => session,
                Err(ClientError::NotLoggedIn | ClientError::SessionExpired) => {
                    if !is_waiting {
                        output::remark("waiting for you to log in with `coffer login`");
                        is_waiting = true;
                    }
                    wait(&shutdown, LOGIN_POLL_INTERVAL).await;
                    continue;
                }
                Err(error) => return Err(error.into()),
            };
            is_waiting = false;
            let options = self.options(&session)?;
            let session_scope = shutdown.child();
            if !self.no_announce {
                session_scope.spawn(
                    "announcement",
                    announce_gateway(session.clone(), session_scope.clone()),
                );
            }
            session_scope
                .spawn("messages", notify_of_messages(session.clone(), session_scope.clone()));
            session_scope
                .spawn("login", restart_on_new_login(session.clone(), session_scope.clone()));
            let expires = session.expires();
            let user = session.name().clone();
            let ready = |Ready { address }: Ready| {
                output::line(&format!(
                    "{user} is online on this machine, at port {}",
                    address.port()
                ));
            };
            let serve = coffer_peer::run(session.clone(), options, session_scope.clone(), ready);
            let result = self.login.during(console, &session, serve).await;
            session_scope.cancel();
            match result {
                Ok(()) => {}
                Err(PeerError::Client(ClientError::SessionExpired | ClientError::NotLoggedIn)) => {
                    output::remark("session expired or revoked; waiting for you to log in again");
                    is_waiting = true;
                    // Wait until a new login replaces the session.
                    let new_login = async {
                        while !shutdown.is_cancelled()
                            && console.session().is_ok_and(|it| it.expires() == expires)
                        {
                            wait(&shutdown, LOGIN_POLL_INTERVAL).await;
                        }
                    };
                    self.login.during(console, &session, new_login).await;
                }
                Err(PeerError::Client(error)) if error.is_temporary() => {
                    tracing::warn!(%error, "temporarily offline; retrying");
                    wait(&shutdown, RETRY_DELAY).await;
                }
                Err(PeerError::Client(error)) => return Err(error.into()),
                Err(error) => return Err(error.into()),
            }
        }
        Ok(())
    }

    fn options(&self, session: &Session) -> Result<PeerOptions> {
        let size = |text: &Option<String>| text.as_deref().map(sizes::bytes).transpose();
        let cache = session.peer_cache().ok_or(ClientError::Stopped)?;
        let free = coffer_peer::free_bytes(cache.dir());
        let folders = self.folders.iter().map(|folder| path(folder));
        let folders = folders.collect::<Result<Vec<_>, _>>()?;
        let host = uname().nodename().to_string_lossy().into_owned();
        Ok(PeerOptions {
            device: self.device.clone().unwrap_or(host),
            listen: self.listen,
            visible: self.visible || !self.hidden && !session.descriptor().open_registration,
            hidden: self.hidden,
            cache_bytes: size(&self.cache)?.unwrap_or(CACHE_BYTES.min(free / 10)),
            upload_bytes_per_second: size(&self.upload_limit)?.unwrap_or(0),
            download_bytes_per_second: size(&self.download_limit)?.unwrap_or(0),
            lend: size(&self.lend)?.map(|bytes| (bytes, folders)),
        })
    }
}

async fn wait(shutdown: &Shutdown, time: Duration) {
    tokio::select! {
        () = shutdown.cancelled() => {}
        () = tokio::time::sleep(time) => {}
    }
}

/// Restarts the peer when a new login replaces the session, because its TLS certificate is bound to the session.
async fn restart_on_new_login(session: Session, session_scope: Shutdown) {
    let certificate = session.certificate();
    while !session_scope.is_cancelled() && session.certificate() == certificate {
        wait(&session_scope, LOGIN_POLL_INTERVAL).await;
    }
    session_scope.cancel();
}

/// Prints a notice for each incoming message.
async fn notify_of_messages(session: Session, shutdown: Shutdown) {
    let mut events = PeerWatch::of(&session, true);
    loop {
        let event = tokio::select! {
            () = shutdown.cancelled() => return,
            event = events.next() => event,
        };
        match event {
            Ok(Some(event))
                if event.event() == Event::Message && event.from != session.name().as_str() =>
            {
                output::line(&format!("new message from {}: run `coffer inbox`", event.from));
            }
            Ok(_) => {}
            Err(_) => wait(&shutdown, RETRY_DELAY).await,
        }
    }
}
