//! A logged-in user, and everything they can do: one page of methods. How each works stands in the module it calls; what
//! the operations share stands in [`shared`].

mod shared;
mod skipped;
pub mod state;

use std::collections::{BTreeMap, BTreeSet};
use std::io::Read;
use std::path::Path;
use std::sync::Arc;

use coffer_model::id::{InodeId, PrincipalId};
use coffer_model::name::{FileName, RemotePath, UserName};
use coffer_model::object::Kind;
use coffer_model::signing::PublicKey;
use coffer_model::time::LogTime;
use coffer_proto::v1 as pb;

use self::shared::Shared;
use crate::admin::audit::names;
use crate::file::input::PieceStream;
use crate::file::reader::FileReader;
use crate::file::{append, download, edit, restore, upload};
use crate::history::past::{self, Moment};
use crate::history::trash::{self, TrashItem};
use crate::history::versions::{self, Gone, Which};
use crate::local::state_dir::StateDir;
use crate::metadata::known_keys;
use crate::namespace::acl::groups::{self, GroupChange, GroupItem, GroupMember};
use crate::namespace::acl::sharing::SharedItem;
use crate::namespace::find::{self, FindLimits, Hit};
use crate::namespace::names::{self, Page};
use crate::namespace::relink::AccessEffect;
use crate::namespace::usage::HomeUsage;
use crate::namespace::walk::{self, TreeWalk, Visit};
use crate::peer::messages::{self, Inbox, Message, Outgoing, Wanted};
use crate::peer::published::{self, PublishOptions, PublishPreview, Published};
use crate::session::state::SessionState;
use crate::transport::{ChunkRoute, Reach, Ways};
use crate::tree::restore::{self, SetBack, SetBackMode};
use crate::tree::sync::{self, SyncReport};
use crate::tree::{check, get, put};
use crate::types::error::ClientError;
use crate::types::options::{
    GetOptions, Guards, PutOptions, PutTreeOptions, SyncOptions, WriteOptions,
};
use crate::types::progress::{Progress, Report, TreeReport};

/// A logged-in user. Clones share everything.
#[derive(Clone)]
pub struct Session {
    shared: Arc<Shared>,
    /// The revision that is read; none: the present.
    at: Option<u64>,
    /// Where a tolerant session records what its listings skip.
    skipped: Option<skipped::Skipped>,
}

impl Session {
    // -- The session itself ------------------------------------------------------------------------

    /// Takes up a session that was kept. Nothing is connected yet. Needs a tokio runtime.
    pub fn resume(state: SessionState, state_dir: &StateDir) -> Result<Self, ClientError> {
        Self::resume_by(state, state_dir, ChunkRoute::Auto)
    }

    /// As [`Self::resume`], with chunks by `route`.
    pub fn resume_by(
        state: SessionState,
        state_dir: &StateDir,
        route: ChunkRoute,
    ) -> Result<Self, ClientError> {
        let transport = Arc::new(state.pinned.transport(route)?);
        Self::resume_over(transport, state, state_dir)
    }

    /// The user's name.
    pub fn name(&self) -> &UserName {
        &self.shared.name
    }

    /// When the session ends by itself, in log time.
    pub fn expires(&self) -> LogTime {
        self.shared.certificate.certificate.expires
    }

    /// The state of the cluster.
    pub async fn status(&self) -> Result<pb::GetStatusResponse, ClientError> {
        let status = self.connection().transport.get_status().await;
        status.map_err(|status| ClientError::of_status(&status))
    }

    /// Which storage nodes are within reach of this machine; none where it is not known.
    pub async fn reach(&self) -> Option<Reach> {
        self.connection().transport.reach().await
    }

    /// By which ways chunks went so far.
    pub fn ways(&self) -> Ways {
        let peers = self.sources().traffic();
        Ways { peers, ..self.connection().transport.ways() }
    }

    /// Stores no more than so many bytes of chunks a second, and fetches no more; 0 is no limit.
    pub fn limit_bandwidth(&self, bytes_per_second: u64) {
        self.chunks().upload_limit.set(bytes_per_second);
        self.chunks().download_limit.set(bytes_per_second);
    }

    /// Waits, not for long, for third copies of chunks that are still on their way. What is left then, storage
    /// nodes fetch from each other.
    pub async fn settle(&self) {
        self.connection().transport.settle().await;
    }

    /// Ends the session in the log, so that its key counts no more. The caller wipes the session file,
    /// whatever this comes to.
    pub async fn close(&self) -> Result<(), ClientError> {
        self.close_session(self.shared.certificate.clone()).await
    }

    /// Whose session it is.
    pub fn principal(&self) -> PrincipalId {
        self.connection().principal
    }

    /// Whether this machine can remember what it sees of the cluster. Who works on without that finds a rollback only by chance.
    pub async fn can_save_marks(&self) -> Result<(), ClientError> {
        let connection = Arc::clone(&self.shared.connection);
        tokio::task::spawn_blocking(move || connection.seen.can_save())
            .await
            .map_err(|_| ClientError::Stopped)?
    }

    /// Writes down what was seen of the cluster. Operations do this themselves every few seconds; a
    /// command does it once more at its end.
    pub async fn save_marks(&self) -> Result<(), ClientError> {
        let connection = Arc::clone(&self.shared.connection);
        tokio::task::spawn_blocking(move || {
            connection.seen.save().map(|()| connection.verifier.checkpoints.save())
        })
        .await
        .map_err(|_| ClientError::Stopped)?
    }

    // -- The past -----------------------------------------------------------------------------------

    /// The same session as it would have been at another moment: whatever it reads was there then. Nothing can be
    /// changed through it.
    pub async fn as_of(&self, moment: Moment) -> Result<Self, ClientError> {
        past::as_of(self, moment).await
    }

    /// What was removed below a path, the last first; with `replaced` also what gave its name to something else.
    pub async fn trash(
        &self,
        path: &RemotePath,
        replaced: bool,
    ) -> Result<Vec<TrashItem>, ClientError> {
        trash::trash(self, path, replaced).await
    }

    /// One page of it.
    pub async fn trash_page(
        &self,
        path: &RemotePath,
        replaced: bool,
        page_size: u32,
        token: Option<&str>,
    ) -> Result<Page<TrashItem>, ClientError> {
        trash::trash_page(self, path, replaced, page_size, token).await
    }

    /// Brings back what a path has held, there or under another path. What is in its place goes to the trash.
    pub async fn restore(
        &self,
        path: &RemotePath,
        which: Which,
        to: &RemotePath,
    ) -> Result<Stat, ClientError> {
        restore::restore(self, path, which, to, None).await.map(|restored| restored.stat)
    }

    /// As [`Self::restore`], only in the place of what was seen there; an empty name: of nothing.
    pub async fn restore_if(
        &self,
        path: &RemotePath,
        which: Which,
        to: &RemotePath,
        if_etag: Option<&str>,
    ) -> Result<restore::Restored, ClientError> {
        restore::restore(self, path, which, to, if_etag).await
    }

    /// Sets a directory back to how it was, with everything below it; or only tells what that would change.
    pub async fn restore_tree(
        &self,
        path: &RemotePath,
        moment: Moment,
        mode: SetBackMode,
        progress: Arc<dyn Progress>,
    ) -> Result<SetBack, ClientError> {
        restore::restore_tree(self, path, moment, mode, progress).await
    }

    // -- Sharing -------------------------------------------------------------------------------------

    /// Makes a group with the user as its administrator. Where registration is not open, its name takes an invite.
    pub async fn create_group(
        &self,
        name: &UserName,
        invite: Option<Vec<u8>>,
    ) -> Result<(), ClientError> {
        groups::create_group(self, name, invite).await
    }

    /// Somebody joins or leaves a group. Who has left it can open nothing that is sealed for it afterwards.
    /// After a removal, returns what the user can still open in its home.
    pub async fn change_group(
        &self,
        name: &UserName,
        change: &GroupChange,
    ) -> Result<Vec<SharedItem>, ClientError> {
        groups::change_group(self, name, change).await
    }

    /// Who is in a group.
    pub async fn group_members(&self, name: &UserName) -> Result<Vec<GroupMember>, ClientError> {
        groups::members_of(self, name).await
    }

    /// The groups that the user is in.
    pub async fn groups(&self) -> Result<Vec<GroupItem>, ClientError> {
        groups::groups(self).await
    }

    /// The public key by which the user knows somebody: the one that this name had when they first met, or one that it has signed
    /// for since.
    pub async fn fingerprint(&self, user: &UserName) -> Result<PublicKey, ClientError> {
        known_keys::fingerprint(self, user).await
    }

    /// Takes the key that the cluster names for somebody, though it is another one than before, and gives it.
    pub async fn accept_key(&self, user: &UserName) -> Result<PublicKey, ClientError> {
        known_keys::accept(self, user).await
    }

    // -- Publishing, and messages ---------------------------------------------------------------------

    /// Checks a request to publish and returns its effects, without changing anything.
    pub async fn preview_publish(
        &self,
        path: &RemotePath,
        options: &PublishOptions,
    ) -> Result<PublishPreview, ClientError> {
        published::preview(self, path, options).await
    }

    /// Copies a file or directory to where everybody in the cluster, and every server, can read it. Gives its new path.
    pub async fn publish(
        &self,
        path: &RemotePath,
        options: &PublishOptions,
        progress: &dyn Progress,
    ) -> Result<RemotePath, ClientError> {
        published::publish(self, path, options, progress).await
    }

    /// Takes something back that was published, by its name or its whole path. Gives its path.
    pub async fn unpublish(&self, what: &str) -> Result<RemotePath, ClientError> {
        published::unpublish(self, what).await
    }

    /// What names the session.
    pub fn certificate(&self) -> coffer_model::session::CertificateHash {
        self.connection().credentials.certificate()
    }

    /// What people have published that has all of the words in its name, its description or the name of its publisher.
    pub async fn search(&self, words: &str) -> Result<Vec<Published>, ClientError> {
        published::search(self, words).await
    }

    /// Sends somebody a message. Gives its number.
    pub async fn send(
        &self,
        to: &UserName,
        what: Outgoing<'_>,
        progress: &dyn Progress,
    ) -> Result<u64, ClientError> {
        messages::send(self, to, what, progress).await
    }

    /// Messages to the user, which are noted as read.
    pub async fn inbox(&self, wanted: &Wanted) -> Result<Inbox, ClientError> {
        messages::inbox(self, wanted).await
    }

    /// Notes that a file was received that somebody sent.
    pub async fn note_received(&self, message: &Message) -> Result<(), ClientError> {
        messages::note_received(self, message).await
    }

    // -- Looking at names and versions -------------------------------------------------------------

    /// What a path leads to.
    pub async fn stat(&self, path: &RemotePath) -> Result<Stat, ClientError> {
        names::stat(self, path).await
    }

    /// The names in a directory, ascending; `deleted` also gives those that were removed. `/` lists the
    /// own home. The stat of something else than a directory is what it would be listed as.
    pub async fn list(
        &self,
        path: &RemotePath,
        deleted: bool,
    ) -> Result<Vec<EntryInfo>, ClientError> {
        names::list(self, path, deleted).await
    }

    /// One page of a directory, for callers that keep nothing between pages. All pages are of one
    /// moment; when that is gone, so is the listing ([`ClientError::ListingGone`]).
    pub async fn list_page(
        &self,
        path: &RemotePath,
        deleted: bool,
        page_size: u32,
        token: Option<&str>,
    ) -> Result<Page<EntryInfo>, ClientError> {
        names::list_page(self, path, deleted, page_size, token).await
    }

    /// A part of what has a wanted name below a directory, in no order, and how to go on.
    pub async fn find_page(
        &self,
        below: &RemotePath,
        is_wanted: &(dyn Fn(&str) -> bool + Sync),
        limits: FindLimits,
        token: Option<&str>,
    ) -> Result<Page<Hit>, ClientError> {
        find::find_page(self, below, is_wanted, limits, token).await
    }

    /// Walks a path and everything below it, down to `deepest` levels. The first visit is the path itself.
    pub async fn walk_tree(
        &self,
        path: &RemotePath,
        deepest: usize,
    ) -> Result<(Visit, TreeWalk), ClientError> {
        walk::walk_tree(self, path, deepest).await
    }

    /// All that a path has held, newest first: versions of files, and directories.
    pub async fn versions(&self, path: &RemotePath) -> Result<Vec<VersionInfo>, ClientError> {
        versions::versions(self, path).await
    }

    /// One page of what a path has held, newest first.
    pub async fn versions_page(
        &self,
        path: &RemotePath,
        page_size: u32,
        token: Option<&str>,
    ) -> Result<Page<VersionInfo>, ClientError> {
        versions::versions_page(self, path, page_size, token).await
    }

    /// The names of users and groups by their ids; who is gone has none.
    pub async fn names_of(
        &self,
        ids: &BTreeSet<PrincipalId>,
    ) -> Result<BTreeMap<PrincipalId, UserName>, ClientError> {
        names::names(self, ids).await
    }

    /// The root of the user's home.
    pub fn home(&self) -> InodeId {
        self.own_home().inode
    }

    /// Where files and directories of the user's home are, or were when they were deleted. Not all may be found.
    pub async fn paths_of(
        &self,
        inodes: &BTreeSet<InodeId>,
    ) -> Result<BTreeMap<InodeId, RemotePath>, ClientError> {
        names::paths(self, inodes).await
    }

    /// All that a path has led to, the latest first.
    pub async fn inodes_of(&self, path: &RemotePath) -> Result<Vec<InodeId>, ClientError> {
        let periods = self.periods(path).await?;
        Ok(periods.into_iter().map(|period| period.found.inode()).collect())
    }

    /// What the user's own home uses and may use.
    pub async fn usage(&self) -> Result<HomeUsage, ClientError> {
        self.usage_of(self.name()).await
    }

    // -- Reading files -----------------------------------------------------------------------------

    /// Reads a file, or an older version of it, front to back.
    pub async fn open(
        &self,
        path: &RemotePath,
        version: Option<u64>,
    ) -> Result<FileReader, ClientError> {
        download::open(self, path, version).await
    }

    /// Reads the bytes `from..to` of a file, or of an older version of it, as far as there are any.
    pub async fn open_range(
        &self,
        path: &RemotePath,
        version: Option<u64>,
        from: u64,
        to: u64,
    ) -> Result<FileReader, ClientError> {
        download::open_range(self, path, version, from, to).await
    }

    /// Reads up to `count` bytes at `offset`; fewer at the end of the file. For ranges that fit into
    /// memory.
    pub async fn read_range(
        &self,
        path: &RemotePath,
        version: Option<u64>,
        offset: u64,
        count: u64,
    ) -> Result<Vec<u8>, ClientError> {
        download::read_range(self, path, version, offset, count).await
    }

    /// Reads everything at and below a path back from the storage nodes, and writes nothing. What cannot be read is told to
    /// `progress` and in the report.
    pub async fn check(
        &self,
        path: &RemotePath,
        progress: Arc<dyn Progress>,
    ) -> Result<TreeReport, ClientError> {
        check::check(self, path, progress).await
    }

    /// Gets a file. It is written beside `local` and takes the name when it is whole.
    pub async fn get_file(
        &self,
        path: &RemotePath,
        local: &Path,
        options: &GetOptions,
        progress: &dyn Progress,
    ) -> Result<u64, ClientError> {
        download::get_file(self, path, local, options, progress).await
    }

    // -- Writing files -----------------------------------------------------------------------------

    /// Puts a local file, and takes up an earlier attempt that was interrupted. Its content is read
    /// once; a file that is written to meanwhile is put as it was read.
    pub async fn put_file(
        &self,
        local: &Path,
        remote: &RemotePath,
        options: &PutOptions,
        progress: &dyn Progress,
    ) -> Result<Report, ClientError> {
        upload::put_file(self, local, remote, options, progress).await
    }

    /// Puts what a reader gives. `name` is what it is called in messages.
    pub async fn put(
        &self,
        reader: Box<dyn Read + Send>,
        name: &Path,
        remote: &RemotePath,
        options: &PutOptions,
        progress: &dyn Progress,
    ) -> Result<Report, ClientError> {
        upload::put(self, reader, name, remote, options, progress).await
    }

    /// Puts bytes that are there already. With a write id the same put is made once: again, it is
    /// answered with the version it made, as long as that is the current one.
    pub async fn put_bytes(
        &self,
        bytes: &[u8],
        remote: &RemotePath,
        options: &PutOptions,
    ) -> Result<Report, ClientError> {
        upload::put_bytes(self, bytes, remote, options).await
    }

    /// Puts pieces as they come. The file is there once the stream has ended well; if it fails, nothing
    /// has happened.
    pub async fn put_pieces(
        &self,
        pieces: PieceStream,
        remote: &RemotePath,
        options: &PutOptions,
    ) -> Result<Report, ClientError> {
        upload::put_pieces(self, pieces, remote, options).await
    }

    /// Writes bytes at an offset of a file; it grows where they go beyond its end.
    pub async fn overwrite_range(
        &self,
        path: &RemotePath,
        offset: u64,
        bytes: &[u8],
        options: &WriteOptions,
    ) -> Result<Report, ClientError> {
        edit::overwrite_range(self, path, offset, bytes, options).await
    }

    /// Writes bytes at the end of a file, wherever that is when they arrive.
    pub async fn append(
        &self,
        path: &RemotePath,
        bytes: &[u8],
        options: &WriteOptions,
    ) -> Result<Report, ClientError> {
        edit::append(self, path, bytes, options).await
    }

    /// Writes all that a reader gives at an offset of a file, or at its end where there is none. `name` is what the
    /// reader is called in messages.
    pub async fn write_from(
        &self,
        reader: Box<dyn Read + Send>,
        name: &Path,
        path: &RemotePath,
        offset: Option<u64>,
        options: &WriteOptions,
    ) -> Result<Report, ClientError> {
        append::write_from(self, reader, name, path, offset, options).await
    }

    /// As [`Self::write_from`], with the content of a local file.
    pub async fn write_from_file(
        &self,
        local: &Path,
        path: &RemotePath,
        offset: Option<u64>,
        options: &WriteOptions,
    ) -> Result<Report, ClientError> {
        append::write_from_file(self, local, path, offset, options).await
    }

    /// Gives a file another length; what is added is zeros.
    pub async fn truncate(
        &self,
        path: &RemotePath,
        length: u64,
        options: &WriteOptions,
    ) -> Result<Report, ClientError> {
        edit::truncate(self, path, length, options).await
    }

    /// Brings an older version back, as a new one with the same content.
    pub async fn restore_version(
        &self,
        path: &RemotePath,
        version: u64,
    ) -> Result<Report, ClientError> {
        edit::restore_version(self, path, version).await
    }

    // -- Changing names and attributes -------------------------------------------------------------

    /// Makes a directory. With `parents`, also those above it, and one that exists is good.
    pub async fn mkdir(&self, path: &RemotePath, parents: bool) -> Result<(), ClientError> {
        names::mkdir(self, path, parents).await
    }

    /// Makes a symbolic link that points at `target`, whatever that is.
    pub async fn symlink(&self, path: &RemotePath, target: &[u8]) -> Result<(), ClientError> {
        edit::symlink(self, path, target).await
    }

    /// Moves what `from` names to the name `to`, in the place of a file or an empty directory that has
    /// it, as rename(2) does. Not into another home.
    pub async fn rename(
        &self,
        from: &RemotePath,
        to: &RemotePath,
    ) -> Result<Vec<AccessEffect>, ClientError> {
        names::rename(self, from, to, &Guards::none()).await
    }

    /// Copies a file or symlink, with `recursive` also a directory and all below it. What is copied is
    /// read and sealed anew, for every file has keys of its own. Modes and times are kept. `to` is the new name
    /// itself.
    pub async fn copy(
        &self,
        from: &RemotePath,
        to: &RemotePath,
        recursive: bool,
        progress: &dyn Progress,
    ) -> Result<(), ClientError> {
        edit::copy(self, from, to, recursive, &Guards::none(), progress).await
    }

    /// As [`Self::copy`], only if both names are as they were seen.
    pub async fn copy_if(
        &self,
        from: &RemotePath,
        to: &RemotePath,
        recursive: bool,
        guards: &Guards,
        progress: &dyn Progress,
    ) -> Result<(), ClientError> {
        edit::copy(self, from, to, recursive, guards, progress).await
    }

    /// Removes a file or symlink; with `recursive` also a directory with everything below it. It can be
    /// brought back until retention has passed.
    pub async fn remove(&self, path: &RemotePath, recursive: bool) -> Result<(), ClientError> {
        names::remove(self, path, recursive, None).await
    }

    /// As [`Self::rename`], only if both names are as they were seen.
    pub async fn rename_if(
        &self,
        from: &RemotePath,
        to: &RemotePath,
        guards: &Guards,
    ) -> Result<Vec<AccessEffect>, ClientError> {
        names::rename(self, from, to, guards).await
    }

    /// As [`Self::remove`], only if it is still what was seen.
    pub async fn remove_if(
        &self,
        path: &RemotePath,
        recursive: bool,
        if_etag: &str,
    ) -> Result<(), ClientError> {
        names::remove(self, path, recursive, Some(if_etag)).await
    }

    /// Removes an empty directory.
    pub async fn rmdir(&self, path: &RemotePath) -> Result<(), ClientError> {
        names::rmdir(self, path).await
    }

    /// Brings back what was removed under a name.
    pub async fn undelete(&self, path: &RemotePath) -> Result<Vec<AccessEffect>, ClientError> {
        restore::undelete(self, path).await
    }

    /// Sets the permission bits of a file or directory.
    pub async fn set_mode(&self, path: &RemotePath, mode: u32) -> Result<(), ClientError> {
        edit::set_mode(self, path, mode).await
    }

    /// Sets the time of the last change. Of a file it is part of its version, so it makes a new one
    /// with the same content.
    pub async fn set_mtime(&self, path: &RemotePath, mtime_ns: i64) -> Result<(), ClientError> {
        edit::set_mtime(self, path, mtime_ns).await
    }

    // -- Whole trees -------------------------------------------------------------------------------

    /// Puts the content of a local directory into a remote one, which is made where it is missing.
    /// Modes, times and symbolic links are kept. What cannot be put is reported, and the rest goes on.
    pub async fn put_tree(
        &self,
        local: &Path,
        remote: &RemotePath,
        options: &PutTreeOptions,
        progress: Arc<dyn Progress>,
    ) -> Result<TreeReport, ClientError> {
        put::put_tree(self, local, remote, options, progress).await
    }

    /// Gets a remote directory with everything in it into a local one, which is made where it is
    /// missing. Modes, times and symbolic links are kept. What cannot be fetched is reported, and the
    /// rest goes on. Where the local file system takes two names for one, the first that comes has it.
    pub async fn get_tree(
        &self,
        remote: &RemotePath,
        local: &Path,
        options: &GetOptions,
        progress: Arc<dyn Progress>,
    ) -> Result<TreeReport, ClientError> {
        get::get_tree(self, remote, local, options, progress).await
    }

    /// Makes a remote directory like a local one.
    pub async fn sync_to_remote(
        &self,
        local: &Path,
        remote: &RemotePath,
        options: &SyncOptions,
        progress: Arc<dyn Progress>,
    ) -> Result<SyncReport, ClientError> {
        sync::sync_to_remote(self, local, remote, options, progress).await
    }

    /// Makes a local directory like a remote one.
    pub async fn sync_to_local(
        &self,
        remote: &RemotePath,
        local: &Path,
        options: &SyncOptions,
        progress: Arc<dyn Progress>,
    ) -> Result<SyncReport, ClientError> {
        sync::sync_to_local(self, remote, local, options, progress).await
    }
}

/// What is known about a path.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Stat {
    /// The inode; none for `/`.
    pub inode: Option<InodeId>,
    /// What it is.
    pub kind: Kind,
    /// Permission bits.
    pub mode: u32,
    /// When it was last changed, in nanoseconds since the Unix epoch.
    pub mtime_ns: i64,
    /// The length of a file or of a symlink's target; 0 for directories.
    pub length: u64,
    /// The version; 0 for directories.
    pub version: u64,
    /// How many bytes a slot covers; of files.
    pub class: Option<coffer_model::chunk::ChunkClass>,
    /// Where a symlink points.
    pub target: Option<Vec<u8>>,
    /// Names this content, or this directory as a name: it never comes again for another one. None of `/` and of homes.
    pub etag: Option<String>,
}

/// One name of a directory.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct EntryInfo {
    /// The name.
    pub name: FileName,
    /// Whether it is a tombstone.
    pub deleted: bool,
    /// What it points at.
    pub stat: Stat,
}

/// One version of a file that a path has held, or a directory.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct VersionInfo {
    /// Its number at this path; 0 where it has none, as in an earlier directory of the same path. [`Self::revision`] names
    /// it all the same.
    pub version: u64,
    /// The first revision at which it was there.
    pub revision: u64,
    /// What it is.
    pub kind: Kind,
    /// How it left the path, if that was the last of it there.
    pub gone: Option<Gone>,
    /// Its length; 0 of directories.
    pub length: u64,
    /// When its content was last changed, in nanoseconds since the Unix epoch.
    pub mtime_ns: i64,
    /// Log time of its commit, as the server says.
    pub committed: LogTime,
    /// Who wrote it.
    pub author: PrincipalId,
    /// The version it brought back; none for new content.
    pub restored: Option<u64>,
}
