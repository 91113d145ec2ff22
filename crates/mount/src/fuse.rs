//! Translates the kernel's FUSE requests into calls of [`Vfs`].
//!
//! A request starts on the thread that read it, because most need no network and switching threads would double their
//! cost. A request that has to wait continues as a task, so it blocks no other. The kernel bounds their number.

use std::ffi::OsStr;
use std::io;
use std::os::unix::ffi::OsStrExt;
use std::path::Path;
use std::sync::Arc;
use std::task::{Context, Waker};
use std::time::SystemTime;

use coffer_model::name::{FileName, NAME_BYTES_MAX};
use fuser::{
    BsdFileFlags, Errno, FileHandle, Filesystem, FopenFlags, Generation, INodeNo, InitFlags,
    KernelConfig, LockOwner, OpenFlags, Owner, RenameFlags, ReplyAttr, ReplyCreate, ReplyData,
    ReplyDirectoryPlus, ReplyEmpty, ReplyEntry, ReplyOpen, ReplyStatfs, ReplyWrite, ReplyXattr,
    Request, RequestId, TimeOrNow, WriteFlags, XattrFlags,
};
use nix::libc::{O_EXCL, O_TRUNC, S_IFMT};
use tokio::runtime::Handle;

use crate::attributes::{BLOCK_BYTES, Entry, FILES_FREE, SPECIAL, SetAttr};
use crate::error::Result;
use crate::files::WRITER;
use crate::inode::{CACHE_TIME, Inode};
use crate::namespace::NewFile;
use crate::vfs::Vfs;

const REQUEST_BYTES: u32 = 1 << 20;
const PERMISSION_BITS: u32 = 0o7777;

pub(crate) struct Adapter(pub(crate) Arc<Vfs>, pub(crate) Handle);

/// Runs `$operation`, in which `?` fails the request, and replies with `$answer`. The `by_path` form blocks directory
/// renames meanwhile. The `reading` form does that too, and lets a signal interrupt the operation. This is a macro
/// because fuser's reply types share no trait.
macro_rules! serve {
    (reading $request:ident, $adapter:ident, $reply:ident, |$vfs:ident| $operation:expr, $($answer:tt)+) => {{
        let caller = ($request.request_id(), $request.pid());
        serve!($adapter, $reply, |$vfs| $vfs.interrupts.allow(caller, async {
            let _paths = $vfs.paths.read().await;
            $operation
        }).await, $($answer)+)
    }};
    (by_path $adapter:ident, $reply:ident, |$vfs:ident| $operation:expr, $($answer:tt)+) => {
        serve!($adapter, $reply, |$vfs| {
            let _paths = $vfs.paths.read().await;
            $operation
        }, $($answer)+)
    };
    ($adapter:ident, $reply:ident, |$vfs:ident| $operation:expr, |$value:pat_param| $answer:expr) => {{
        let $vfs = Arc::clone(&$adapter.0);
        $adapter.start(async move {
            let result: Result<_> = async { $operation }.await;
            match result {
                Ok($value) => $answer,
                Err(error) => $reply.error(Box::pin($vfs.errno(error)).await),
            }
        });
    }};
}

impl Adapter {
    fn start(&self, request: impl Future<Output = ()> + Send + 'static) {
        let (_runtime, mut request) = (self.1.enter(), Box::pin(request));
        if request.as_mut().poll(&mut Context::from_waker(Waker::noop())).is_pending() {
            self.1.spawn(request);
        }
    }
}

impl Vfs {
    /// Creates an entry and records its original spelling, which programs such as rsync and git expect in listings.
    async fn create_entry(
        &self,
        name: &OsStr,
        create: impl AsyncFnOnce(FileName) -> Result<Arc<Inode>>,
    ) -> Result<Entry> {
        let inode = create(parse(name)?).await?;
        self.keep_spelling(&inode, name.as_bytes()).await;
        Ok(self.entry(&inode, CACHE_TIME))
    }

    async fn create_file_entry(
        &self,
        (parent, name): (INodeNo, &OsStr),
        new: NewFile<'_>,
        mode: u32,
        owner: Owner,
    ) -> Result<Entry> {
        let mode = mode & PERMISSION_BITS;
        self.create_entry(name, async |name| self.create((parent.0, &name), new, mode, owner).await)
            .await
    }
}

fn parse(name: &OsStr) -> Result<FileName> {
    Ok(FileName::from_bytes(name.as_bytes())?)
}

fn send_entry(reply: ReplyEntry, entry: &Entry) {
    reply.entry_with_ttls(&entry.attr_valid, &entry.name_valid, &entry.attr, Generation(0));
}

/// A `size` of 0 asks for the length of the value.
fn send_xattr(reply: ReplyXattr, size: u32, value: &[u8]) {
    match u32::try_from(value.len()) {
        Ok(length) if size == 0 => reply.size(length),
        Ok(length) if length <= size => reply.data(value),
        _ => reply.error(Errno::ERANGE),
    }
}

impl Filesystem for Adapter {
    fn init(&mut self, _: &Request, config: &mut KernelConfig) -> io::Result<()> {
        let needed = InitFlags::FUSE_ATOMIC_O_TRUNC
            | InitFlags::FUSE_AUTO_INVAL_DATA
            | InitFlags::FUSE_DO_READDIRPLUS;
        config
            .add_capabilities(needed)
            .map_err(|missing| io::Error::other(format!("the kernel lacks {missing:?}")))?;
        // These options only affect performance.
        let _ = config.add_capabilities(InitFlags::FUSE_PARALLEL_DIROPS);
        let _ = config.add_capabilities(InitFlags::FUSE_CACHE_SYMLINKS);
        let _ = config.set_max_write(REQUEST_BYTES);
        Ok(())
    }

    fn interrupt(&self, _: &Request, request: RequestId) -> std::result::Result<(), Errno> {
        self.0.interrupts.interrupt(request)
    }

    fn lookup(&self, request: &Request, parent: INodeNo, name: &OsStr, reply: ReplyEntry) {
        let name = parse(name);
        serve!(reading request, self, reply, |vfs| vfs.lookup(parent.0, &name?).await,
            |inode| send_entry(reply, &vfs.entry(&inode, CACHE_TIME)));
    }

    fn forget(&self, _: &Request, ino: INodeNo, lookups: u64) {
        self.0.inodes.forget(ino.0, lookups);
    }

    fn getattr(&self, request: &Request, ino: INodeNo, _: Option<FileHandle>, reply: ReplyAttr) {
        serve!(reading request, self, reply, |vfs| vfs.getattr(ino.0).await,
            |(valid, attr)| reply.attr(&valid, &attr));
    }

    fn setattr(
        &self,
        _: &Request,
        ino: INodeNo,
        mode: Option<u32>,
        uid: Option<u32>,
        gid: Option<u32>,
        size: Option<u64>,
        atime: Option<TimeOrNow>,
        mtime: Option<TimeOrNow>,
        _: Option<SystemTime>,
        _: Option<FileHandle>,
        _: Option<SystemTime>,
        _: Option<SystemTime>,
        _: Option<SystemTime>,
        _: Option<BsdFileFlags>,
        _: bool,
        reply: ReplyAttr,
    ) {
        let mode = mode.map(|mode| mode & PERMISSION_BITS);
        let changes = SetAttr { mode, uid, gid, size, atime, mtime };
        serve!(by_path self, reply, |vfs| vfs.setattr(ino.0, changes).await,
            |(valid, attr)| reply.attr(&valid, &attr));
    }

    fn readlink(&self, request: &Request, ino: INodeNo, reply: ReplyData) {
        serve!(reading request, self, reply, |vfs| vfs.readlink(ino.0).await,
            |target| reply.data(&target));
    }

    fn mknod(
        &self,
        _: &Request,
        parent: INodeNo,
        name: &OsStr,
        mode: u32,
        _: u32,
        device: u32,
        owner: Owner,
        reply: ReplyEntry,
    ) {
        let special = SPECIAL.iter().find(|(bits, _)| *bits == mode & S_IFMT);
        let (name, new) = (name.to_owned(), NewFile::Node(special.map(|it| (it.0, device))));
        serve!(by_path self, reply, |vfs| vfs.create_file_entry((parent, &name), new, mode, owner).await,
            |entry| send_entry(reply, &entry));
    }

    fn mkdir(
        &self,
        _: &Request,
        parent: INodeNo,
        name: &OsStr,
        mode: u32,
        _: u32,
        owner: Owner,
        reply: ReplyEntry,
    ) {
        let (name, mode) = (name.to_owned(), mode & PERMISSION_BITS);
        serve!(by_path self, reply,
            |vfs| vfs.create_entry(&name, async |name| vfs.mkdir((parent.0, &name), mode, owner).await).await,
            |entry| send_entry(reply, &entry));
    }

    fn symlink(
        &self,
        _: &Request,
        parent: INodeNo,
        name: &OsStr,
        target: &Path,
        owner: Owner,
        reply: ReplyEntry,
    ) {
        let (name, target) = (name.to_owned(), target.as_os_str().as_bytes().to_vec());
        serve!(by_path self, reply,
            |vfs| vfs.create_file_entry((parent, &name), NewFile::Symlink(&target), 0o777, owner).await,
            |entry| send_entry(reply, &entry));
    }

    fn create(
        &self,
        _: &Request,
        parent: INodeNo,
        name: &OsStr,
        mode: u32,
        _: u32,
        flags: i32,
        _: bool,
        owner: Owner,
        reply: ReplyCreate,
    ) {
        let (name, new) = (name.to_owned(), NewFile::Open { exclusive: flags & O_EXCL != 0 });
        serve!(by_path self, reply, |vfs| vfs.create_file_entry((parent, &name), new, mode, owner).await,
        |Entry { attr_valid, name_valid, attr }| reply.created_with_ttls(
            &attr_valid, &name_valid, &attr, Generation(0), FileHandle(WRITER), FopenFlags::empty()
        ));
    }

    fn unlink(&self, _: &Request, parent: INodeNo, name: &OsStr, reply: ReplyEmpty) {
        let name = parse(name);
        serve!(by_path self, reply, |vfs| vfs.unlink(parent.0, &name?).await, |()| reply.ok());
    }

    fn rmdir(&self, _: &Request, parent: INodeNo, name: &OsStr, reply: ReplyEmpty) {
        let name = parse(name);
        serve!(by_path self, reply, |vfs| vfs.rmdir(parent.0, &name?).await, |()| reply.ok());
    }

    fn rename(
        &self,
        _: &Request,
        parent: INodeNo,
        name: &OsStr,
        new_parent: INodeNo,
        new_name: &OsStr,
        flags: RenameFlags,
        _: Option<Owner>,
        reply: ReplyEmpty,
    ) {
        if !RenameFlags::RENAME_NOREPLACE.contains(flags) {
            return reply.error(Errno::EINVAL);
        }
        let (from, spelling) = (parse(name), new_name.to_owned());
        serve!(
            self,
            reply,
            |vfs| {
                let (from, to) = ((parent.0, &from?), (new_parent.0, &parse(&spelling)?));
                let moved = vfs.rename(from, to, !flags.is_empty()).await?;
                vfs.keep_spelling(&moved, spelling.as_bytes()).await;
                Ok(())
            },
            |()| reply.ok()
        );
    }

    fn link(&self, _: &Request, _: INodeNo, _: INodeNo, _: &OsStr, reply: ReplyEntry) {
        reply.error(Errno::EPERM);
    }

    fn open(&self, request: &Request, ino: INodeNo, flags: OpenFlags, _: bool, reply: ReplyOpen) {
        let pid = request.pid();
        // Truncating may commit the file first, so it must not be interrupted.
        if flags.0 & O_TRUNC != 0 {
            return serve!(by_path self, reply, |vfs| vfs.open(ino.0, flags, pid).await,
                |(handle, flags)| reply.opened(FileHandle(handle), flags));
        }
        serve!(reading request, self, reply, |vfs| vfs.open(ino.0, flags, pid).await,
            |(handle, flags)| reply.opened(FileHandle(handle), flags));
    }

    fn release(
        &self,
        _: &Request,
        ino: INodeNo,
        handle: FileHandle,
        _: OpenFlags,
        _: Option<LockOwner>,
        _: bool,
        reply: ReplyEmpty,
    ) {
        serve!(self, reply, |vfs| vfs.release(ino.0, handle.0).await, |()| reply.ok());
    }

    fn read(
        &self,
        request: &Request,
        ino: INodeNo,
        _: FileHandle,
        offset: u64,
        size: u32,
        _: OpenFlags,
        _: Option<LockOwner>,
        reply: ReplyData,
    ) {
        let caller = (request.request_id(), request.pid());
        serve!(
            self,
            reply,
            |vfs| {
                let read = vfs.read(ino.0, offset, size);
                // Reading a dirty file may commit it, so the read must not be interrupted.
                if vfs.files.is_dirty(ino.0) {
                    return read.await;
                }
                vfs.interrupts.allow(caller, read).await
            },
            |bytes| reply.data(&bytes)
        );
    }

    fn write(
        &self,
        _: &Request,
        ino: INodeNo,
        _: FileHandle,
        offset: u64,
        bytes: &[u8],
        _: WriteFlags,
        _: OpenFlags,
        _: Option<LockOwner>,
        reply: ReplyWrite,
    ) {
        let bytes = bytes.to_vec();
        serve!(self, reply, |vfs| vfs.write(ino.0, offset, &bytes).await, |n| reply.written(n));
    }

    fn flush(&self, _: &Request, ino: INodeNo, file: FileHandle, _: LockOwner, reply: ReplyEmpty) {
        serve!(self, reply, |vfs| vfs.flush(ino.0, file.0).await, |()| reply.ok());
    }

    fn fsync(&self, _: &Request, ino: INodeNo, _: FileHandle, _: bool, reply: ReplyEmpty) {
        serve!(self, reply, |vfs| vfs.fsync(ino.0).await, |()| reply.ok());
    }

    fn opendir(&self, request: &Request, ino: INodeNo, _: OpenFlags, reply: ReplyOpen) {
        serve!(reading request, self, reply, |vfs| vfs.open_directory(ino.0).await,
            |handle| reply.opened(FileHandle(handle), FopenFlags::empty()));
    }

    fn readdirplus(
        &self,
        request: &Request,
        ino: INodeNo,
        handle: FileHandle,
        offset: u64,
        mut reply: ReplyDirectoryPlus,
    ) {
        serve!(reading request, self, reply,
            |vfs| vfs.read_directory((ino.0, handle.0), offset, &mut reply).await, |()| reply.ok());
    }

    fn releasedir(
        &self,
        _: &Request,
        _: INodeNo,
        dir: FileHandle,
        _: OpenFlags,
        reply: ReplyEmpty,
    ) {
        self.0.directories.lock().remove(&dir.0);
        reply.ok();
    }

    fn fsyncdir(&self, _: &Request, ino: INodeNo, _: FileHandle, _: bool, reply: ReplyEmpty) {
        serve!(self, reply, |vfs| vfs.sync_directory(ino.0).await, |()| reply.ok());
    }

    fn statfs(&self, _: &Request, ino: INodeNo, reply: ReplyStatfs) {
        let name_max = u32::try_from(NAME_BYTES_MAX).unwrap_or_default();
        serve!(self, reply, |vfs| Ok(vfs.statfs(ino.0).await), |(blocks, free, files)| {
            reply.statfs(blocks, free, free, files, FILES_FREE, BLOCK_BYTES, name_max, BLOCK_BYTES);
        });
    }

    fn setxattr(
        &self,
        _: &Request,
        ino: INodeNo,
        name: &OsStr,
        value: &[u8],
        flags: i32,
        _: u32,
        reply: ReplyEmpty,
    ) {
        let (name, value) = (name.as_bytes().to_vec(), value.to_vec());
        let flags = XattrFlags::from_bits_retain(flags);
        serve!(by_path self, reply, |vfs| vfs.setxattr(ino.0, &name, Some(&value), flags).await,
            |()| reply.ok());
    }

    fn getxattr(
        &self,
        request: &Request,
        ino: INodeNo,
        name: &OsStr,
        size: u32,
        reply: ReplyXattr,
    ) {
        let name = name.as_bytes().to_vec();
        serve!(reading request, self, reply, |vfs| vfs.getxattr(ino.0, &name).await,
            |value| send_xattr(reply, size, &value));
    }

    fn listxattr(&self, request: &Request, ino: INodeNo, size: u32, reply: ReplyXattr) {
        serve!(reading request, self, reply, |vfs| vfs.xattrs(ino.0).await, |xattrs| {
            let names = xattrs.into_keys().flat_map(|name| name.into_iter().chain([0]));
            send_xattr(reply, size, &names.collect::<Vec<u8>>());
        });
    }

    fn removexattr(&self, _: &Request, ino: INodeNo, name: &OsStr, reply: ReplyEmpty) {
        let name = name.as_bytes().to_vec();
        serve!(by_path self, reply,
            |vfs| vfs.setxattr(ino.0, &name, None, XattrFlags::XATTR_REPLACE).await, |()| reply.ok());
    }
}
