//! Uploads one file, in parts if it is large. The file becomes visible only when it is complete and durable.

use bytes::Bytes;
use object_store::path::Path;
use object_store::{MultipartUpload, ObjectStoreExt as _, PutPayload};

use crate::destination::Destination;
use crate::error::{BackupError, storage};

/// The size of the first parts. Each part is held in memory.
const PART_BYTES: usize = 16 << 20;
/// S3's limit on the parts of one object.
const PARTS_MAX: usize = 10_000;
/// Parts of the first size, which make 78 GiB. A snapshot's size is not known in advance, so later parts grow.
const EQUAL_PARTS: usize = 5000;
const PARTS_PER_DOUBLING: usize = 1000;

/// The size of a part of an object in a bucket; `None` beyond about 1 TiB.
pub(crate) fn part_bytes(number: usize) -> Option<usize> {
    let doublings = number.checked_sub(EQUAL_PARTS).map_or(0, |it| 1 + it / PARTS_PER_DOUBLING);
    (number < PARTS_MAX).then(|| PART_BYTES << doublings)
}

pub(crate) struct Output {
    destination: Destination,
    name: Path,
    buffer: Vec<Bytes>,
    buffered_bytes: usize,
    upload: Option<Box<dyn MultipartUpload>>,
    parts: usize,
}

impl Output {
    pub(crate) const fn new(destination: Destination, name: Path) -> Self {
        Self { destination, name, buffer: Vec::new(), buffered_bytes: 0, upload: None, parts: 0 }
    }

    pub(crate) async fn put(&mut self, mut bytes: Bytes) -> Result<(), BackupError> {
        while !bytes.is_empty() {
            let number = if self.destination.directory().is_some() { 0 } else { self.parts };
            let size = part_bytes(number).ok_or_else(|| {
                let text =
                    "the snapshot exceeds 1 TiB, the limit in a bucket; back up to a directory";
                BackupError::Destination(text.to_owned())
            })?;
            let piece = bytes.split_to(bytes.len().min(size - self.buffered_bytes));
            self.buffered_bytes += piece.len();
            self.buffer.push(piece);
            if self.buffered_bytes == size {
                self.put_part().await.map_err(storage("write"))?;
            }
        }
        Ok(())
    }

    fn take_buffer(&mut self) -> PutPayload {
        self.buffered_bytes = 0;
        self.buffer.drain(..).collect()
    }

    async fn put_part(&mut self) -> object_store::Result<()> {
        let part = self.take_buffer();
        let upload = match self.upload.take() {
            Some(upload) => upload,
            None => self.destination.store.put_multipart(&self.name).await?,
        };
        self.parts += 1;
        self.upload.insert(upload).put_part(part).await
    }

    pub(crate) async fn finish(&mut self) -> Result<(), BackupError> {
        if self.upload.is_some() && self.buffered_bytes > 0 {
            self.put_part().await.map_err(storage("write"))?;
        }
        let whole = self.take_buffer();
        let stored = match &mut self.upload {
            Some(upload) => upload.complete().await,
            None => self.destination.store.put(&self.name, whole).await,
        };
        stored.map(drop).map_err(storage("write"))
    }

    /// Removes the uploaded parts, if possible.
    pub(crate) async fn abort(self) {
        if let Some(mut upload) = self.upload {
            // The caller reports the error that caused the abort.
            let _ = upload.abort().await;
        }
    }
}
