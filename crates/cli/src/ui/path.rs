//! Remote paths as they are typed.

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

/// Says that a directory takes -r, where that is why something was refused.
pub(crate) fn wants_recursive(error: ClientError) -> anyhow::Error {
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

/// The target of several things, as it is typed: a directory, whether it is called one or not.
pub(crate) fn into_directory(target: &str, sources: usize) -> String {
    let slash = if sources > 1 && !target.ends_with('/') { "/" } else { "" };
    format!("{target}{slash}")
}

/// Where something remote goes: into a directory under its own name, or to exactly that path.
pub(crate) async fn beside_or_into(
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
    if is_directory { below(&remote, name.clone()) } else { Ok(remote) }
}

/// A name in a remote directory.
pub(crate) fn below(directory: &RemotePath, name: FileName) -> Result<RemotePath, ClientError> {
    let path = directory.join(name);
    path.map_err(|why| ClientError::InvalidName { name: directory.to_string(), why })
}
