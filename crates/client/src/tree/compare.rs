//! Compares a local entry with a remote one, for all tree operations. Attributes that the local disk cannot store are
//! ignored.

use coffer_model::object::Kind;

use crate::file::input::Source;
use crate::file::reader::{Content, FileReader};
use crate::local::dir::MODE_MASK;
use crate::local::disk::DiskProfile;
use crate::metadata::inode::Found;
use crate::session::Session;
use crate::types::error::ClientError;
use crate::types::stat::Stat;

/// Timestamps this close may be equal ones that were rounded by a file system or an archive.
const CLOSE_TIMES_NS: u64 = 2_000_000_000;

/// How the target differs from the source.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Verdict {
    Same,
    Missing,
    /// The entries are of different kinds, such as a file and a directory.
    OtherKind,
    Content(&'static str),
    Attributes(&'static str),
}

/// The comparison rules for one local file system.
#[derive(Clone, Copy)]
pub(super) struct Comparison {
    disk: DiskProfile,
    /// The mode bits that the target takes from the source.
    mode_mask: u32,
}

impl Comparison {
    pub(super) const fn for_upload(disk: DiskProfile) -> Self {
        Self { disk, mode_mask: if disk.keeps_modes { 0o7777 } else { 0 } }
    }

    pub(super) const fn for_download(disk: DiskProfile) -> Self {
        Self { disk, mode_mask: if disk.keeps_modes { MODE_MASK } else { 0 } }
    }

    pub(super) const fn is_same_mode(self, local: &Stat, remote: &Stat) -> bool {
        (local.mode ^ remote.mode) & self.mode_mask == 0
    }

    pub(super) const fn is_same_time(self, local: &Stat, remote: &Stat) -> bool {
        self.disk.is_same_time(local.mtime_ns, remote.mtime_ns)
    }

    /// Compares two entries. Reads their content if `checksum` is set or their times differ only slightly. `open` opens
    /// the local file.
    pub(super) async fn compare(
        self,
        session: &Session,
        (local, open): (&Stat, impl Future<Output = Result<Source, ClientError>>),
        (remote, found): (&Stat, &Found),
        checksum: bool,
    ) -> Result<Verdict, ClientError> {
        let is_ambiguous = !self.is_same_time(local, remote)
            && local.mtime_ns.abs_diff(remote.mtime_ns) <= CLOSE_TIMES_NS;
        let may_be_equal =
            (local.kind, remote.kind, local.length) == (Kind::File, Kind::File, remote.length);
        let same_content = match may_be_equal && (checksum || is_ambiguous) {
            true => Some(Box::pin(has_content(session, found, open.await?)).await?),
            false => None,
        };
        Ok(self.verdict(local, remote, same_content))
    }

    /// Compares two entries by their attributes, and by their content if that was read.
    pub(super) fn verdict(
        self,
        local: &Stat,
        remote: &Stat,
        same_content: Option<bool>,
    ) -> Verdict {
        if local.kind != remote.kind {
            return Verdict::OtherKind;
        }
        let same_time = self.is_same_time(local, remote);
        let attributes = match (self.is_same_mode(local, remote), same_time) {
            (true, true) => Verdict::Same,
            (false, _) => Verdict::Attributes("mode"),
            (true, false) => Verdict::Attributes("time"),
        };
        match (local.kind, same_content) {
            // A symlink's mode is meaningless, and not every system stores its time.
            (Kind::Symlink, _) if local.target == remote.target => Verdict::Same,
            (Kind::Symlink, _) => Verdict::Content("target"),
            (Kind::Directory, _) => attributes,
            _ if local.length != remote.length => Verdict::Content("size"),
            (_, Some(false)) => Verdict::Content("content"),
            (_, None) if !same_time => Verdict::Content("time"),
            _ => attributes,
        }
    }
}

/// Whether a remote file has the content of a local one. Both are read up to the first difference.
async fn has_content(session: &Session, found: &Found, local: Source) -> Result<bool, ClientError> {
    let content = Content::current(session, found, found.name.as_str())?;
    let length = content.length;
    if local.length() != Some(length) {
        return Ok(false);
    }
    let mut reader = FileReader::new(session, content, 0, length);
    let mut offset = 0;
    while let Some(remote_bytes) = reader.next().await? {
        match local.read_at_offset(offset, remote_bytes.len()).await {
            Ok(local_bytes) if local_bytes == *remote_bytes => {}
            Ok(_) | Err(ClientError::SourceChanged { .. }) => return Ok(false),
            Err(error) => return Err(error),
        }
        offset += u64::try_from(remote_bytes.len()).unwrap_or(u64::MAX);
    }
    Ok(true)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::local::dir::LocalDir;

    #[test]
    fn ignores_attributes_disk_cannot_store() {
        use Verdict::{Attributes, Content, OtherKind, Same};
        const SECOND: i64 = 1_000_000_000;
        let template = LocalDir::open(".".as_ref()).unwrap().stat_self().unwrap().stat;
        let stat = |kind, mode, mtime_ns, length| Stat {
            kind,
            mode,
            mtime_ns,
            length,
            ..template.clone()
        };
        let file = |mode, mtime_ns| stat(Kind::File, mode, mtime_ns, 10);
        let directory = |mode, mtime_ns| stat(Kind::Directory, mode, mtime_ns, 0);
        let link =
            |to: &str, time| Stat { target: Some(to.into()), ..stat(Kind::Symlink, 0, time, 1) };
        let (upload, download) = (
            Comparison::for_upload(DiskProfile::POSIX),
            Comparison::for_download(DiskProfile::POSIX),
        );
        let fat = Comparison::for_upload(DiskProfile::FAT);
        let rows = [
            (upload, file(0o644, 5), file(0o644, 5), None, Same),
            (upload, file(0o644, 5), file(0o644, 5), Some(true), Same),
            (upload, file(0o644, 5), file(0o644, 5), Some(false), Content("content")),
            (upload, file(0o644, 5), stat(Kind::File, 0o644, 5, 11), None, Content("size")),
            (upload, file(0o644, 5), file(0o644, 6), None, Content("time")),
            (upload, file(0o644, 5), file(0o644, 6), Some(true), Attributes("time")),
            (upload, file(0o644, 5), file(0o600, 5), None, Attributes("mode")),
            (upload, file(0o644, 5), directory(0o644, 5), None, OtherKind),
            (upload, link("a", 1), link("a", 9), None, Same),
            (upload, link("a", 1), link("b", 1), None, Content("target")),
            (upload, directory(0o755, 1), directory(0o755, 3), None, Attributes("time")),
            (upload, file(0o644, 4 * SECOND), file(0o644, 5 * SECOND), None, Content("time")),
            (upload, directory(0o2775, 1), directory(0o775, 1), None, Attributes("mode")),
            (download, directory(0o2775, 1), directory(0o775, 1), None, Same),
            (download, directory(0o775, 1), directory(0o2775, 1), None, Same),
            (fat, file(0o777, 4 * SECOND), file(0o600, 5 * SECOND + 7), None, Same),
            (fat, file(0o777, 6 * SECOND), file(0o600, 5 * SECOND + 7), None, Same),
            (fat, file(0o777, 2 * SECOND), file(0o600, 4 * SECOND), None, Content("time")),
        ];
        for (comparison, local, remote, same_content, expected) in rows {
            let verdict = comparison.verdict(&local, &remote, same_content);
            assert_eq!(verdict, expected, "{local:?} with {remote:?}");
        }
    }
}
