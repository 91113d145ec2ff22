//! Parses remote paths and user names, and resolves destinations.

use coffer_client::{ClientError, Session};
use coffer_model::name::{FileName, NameError, RemotePath, UserName};
use coffer_model::object::Kind;

pub(crate) fn path(text: &str) -> Result<RemotePath, ClientError> {
    text.parse().map_err(|why: NameError| match why {
        NameError::NotAbsolute => {
            let what = format!(
                "{text} is not a remote path; remote paths start with a home, such as /alice/docs. Use `put` and \
                 `get` for local files"
            );
            ClientError::Invalid { what }
        }
        why => ClientError::InvalidName { name: text.to_owned(), why },
    })
}

/// Adds a hint to use `-r` if the error is that the path is a directory.
pub(crate) fn with_recursive_hint(error: ClientError) -> anyhow::Error {
    match error {
        ClientError::IsADirectory { .. } => {
            anyhow::Error::from(error).context("use `-r` for directories")
        }
        error => error.into(),
    }
}

pub(crate) fn user(text: &str) -> Result<UserName, ClientError> {
    let name = text.trim();
    name.parse().map_err(|why: NameError| ClientError::InvalidName { name: name.to_owned(), why })
}

/// Appends `/` to the target if there are several sources, so that it is treated as a directory.
pub(crate) fn into_directory(target: &str, sources: usize) -> String {
    let slash = if sources > 1 && !target.ends_with('/') { "/" } else { "" };
    format!("{target}{slash}")
}

/// Resolves the destination of `from`: inside `target` if that is a directory, otherwise `target` itself.
pub(crate) async fn resolve_destination(
    session: &Session,
    from: &RemotePath,
    target: &str,
) -> Result<RemotePath, ClientError> {
    let Some((_, name)) = from.split() else {
        let what =
            format!("cannot move or copy home directory {from}; specify the items inside it");
        return Err(ClientError::Invalid { what });
    };
    let remote = path(target)?;
    let is_directory = target.ends_with('/')
        || remote.split().is_none()
        || match session.stat(&remote).await {
            Err(ClientError::NotFound { .. }) => false,
            stat => stat?.kind == Kind::Directory,
        };
    if is_directory { join_name(&remote, name.clone()) } else { Ok(remote) }
}

pub(crate) fn join_name(directory: &RemotePath, name: FileName) -> Result<RemotePath, ClientError> {
    let path = directory.join(name);
    path.map_err(|why| ClientError::InvalidName { name: directory.to_string(), why })
}
