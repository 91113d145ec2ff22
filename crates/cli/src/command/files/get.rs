//! `coffer get` and `coffer cat`

use std::path::{Path, PathBuf};
use std::sync::Arc;

use anyhow::Result;
use coffer_client::{ClientError, GetOptions, Session};
use coffer_model::name::{RemotePath, UserName};
use serde_json::json;
use tokio::io::{AsyncWriteExt, stdout};

use crate::command::files::put::print_tree_report;
use crate::context::Console;
use crate::context::login::StayLoggedIn;
use crate::ui::many::each;
use crate::ui::moment::At;
use crate::ui::path::{path, with_recursive_hint};
use crate::ui::progress::Progress;

#[derive(Debug, clap::Args)]
#[command(override_usage = "coffer get [OPTIONS] <SOURCE>... [TARGET]")]
pub(crate) struct Get {
    /// Remote paths, optionally followed by a local destination or `-` for standard output
    ///
    /// The destination defaults to the source's name. Files are downloaded into a destination that is a directory.
    /// With -r, the destination becomes the copy itself, unless it is `.` or ends in `/`.
    #[arg(required = true, value_name = "SOURCE")]
    paths: Vec<String>,
    /// Download directories recursively
    #[arg(short, long)]
    recursive: bool,
    /// Download this version instead of the current one
    #[arg(long, value_name = "N", conflicts_with = "recursive")]
    version: Option<u64>,
    #[command(flatten)]
    at: At,
    /// Overwrite existing local files
    #[arg(short, long)]
    force: bool,
    #[command(flatten)]
    login: StayLoggedIn,
}

#[derive(Debug, clap::Args)]
pub(crate) struct Cat {
    /// Remote paths
    #[arg(required = true, value_name = "PATH")]
    paths: Vec<String>,
    /// Print this version instead of the current one
    #[arg(long, value_name = "N", conflicts_with = "at")]
    version: Option<u64>,
    #[command(flatten)]
    at: At,
}

impl Get {
    pub(crate) async fn run(self, console: &Console) -> Result<()> {
        let get = async |session: &Session| {
            let session = &self.at.session(session).await?;
            if self.at.is_given() && self.version.is_some() {
                let what = "--version and --at cannot be used together".to_owned();
                return Err(ClientError::Invalid { what }.into());
            }
            let (sources, target) = match &self.paths[..] {
                [source] => (std::slice::from_ref(source), None),
                [sources @ .., target] => (sources, Some(target)),
                [] => return Ok(()),
            };
            let target = target
                .map(|target| Target::of(target, sources.len(), session.name()))
                .transpose()?;
            let download_one = async |source: &String| {
                self.get_one(console, session, source, target.as_ref()).await
            };
            each(sources, download_one).await
        };
        console.in_long_session(&self.login, get).await
    }

    async fn get_one(
        &self,
        console: &Console,
        session: &Session,
        source: &str,
        target: Option<&Target>,
    ) -> Result<()> {
        let remote = path(source)?;
        if target.is_some_and(|target| target.path == Path::new("-")) {
            return print_file(session, &remote, self.version).await;
        }
        let name = match remote.split() {
            Some((_, name)) => name.as_str().to_owned(),
            None => remote.home().map_or_else(|| "root".to_owned(), ToString::to_string),
        };
        let local = match target {
            None => PathBuf::from(&name),
            Some(target) if target.is_container || !self.recursive && target.path.is_dir() => {
                target.path.join(&name)
            }
            Some(target) => target.path.clone(),
        };
        let options = GetOptions { version: self.version, overwrite: self.force };
        let progress = Arc::new(Progress::new("get", console.global.json).with_sources(session));
        if self.recursive {
            let report = session.get_tree(&remote, &local, &options, progress.clone()).await?;
            progress.finish();
            return print_tree_report(console, "downloaded", &report);
        }
        let bytes = match session.get_file(&remote, &local, &options, &*progress).await {
            Err(ClientError::Exists { what }) => {
                let error = anyhow::Error::from(ClientError::Exists { what });
                return Err(error.context("cannot overwrite without `--force`"));
            }
            bytes => bytes.map_err(with_recursive_hint)?,
        };
        progress.finish();
        console.report_status(
            &json!({ "path": local.display().to_string(), "bytes": bytes }),
            &format!("{}: {bytes} bytes", local.display()),
        );
        Ok(())
    }
}

struct Target {
    path: PathBuf,
    /// Whether each source always goes inside `path`, under its own name.
    is_container: bool,
}

impl Target {
    fn of(text: &str, sources: usize, user: &UserName) -> Result<Self> {
        let path = PathBuf::from(text);
        if sources > 1 && !path.is_dir() && text != "-" {
            let what = format!(
                "{text} is not a directory; multiple files need a directory as the destination"
            );
            return Err(ClientError::Invalid { what }.into());
        }
        let parent = path.parent().filter(|parent| !parent.as_os_str().is_empty());
        let looks_remote = text.starts_with(&format!("/{user}/"));
        if looks_remote && parent.is_some_and(|parent| !parent.exists()) {
            let what = format!(
                "the local parent directory of {text} does not exist; the last argument is the local destination"
            );
            return Err(ClientError::Invalid { what }.into());
        }
        let is_container = sources > 1 || text.ends_with('/') || path.file_name().is_none();
        Ok(Self { path, is_container })
    }
}

impl Cat {
    pub(crate) async fn run(self, console: &Console) -> Result<()> {
        let print = async |session: &Session| {
            let session = self.at.session(session).await?;
            let download_one =
                async |from: &String| print_file(&session, &path(from)?, self.version).await;
            each(&self.paths, download_one).await
        };
        console.in_session(print).await
    }
}

async fn print_file(session: &Session, from: &RemotePath, version: Option<u64>) -> Result<()> {
    let mut reader = session.open(from, version).await?;
    let mut out = stdout();
    while let Some(piece) = reader.next().await? {
        if let Err(error) = out.write_all(&piece).await {
            // The reader has closed the pipe, as `| head` does.
            if error.kind() == std::io::ErrorKind::BrokenPipe {
                return Ok(());
            }
            return Err(error.into());
        }
    }
    Ok(out.flush().await?)
}
