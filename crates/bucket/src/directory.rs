//! A local directory as an object store, so that a backup has the same layout on disk as in a bucket.
//!
//! An object is written to `NAME.part`, synced and renamed, so it is atomic and durable. Unlike `object_store`'s
//! `LocalFileSystem`, this store lists the staging files of a crashed writer, so that the next run can delete them. All calls
//! block the thread.

use std::fmt;
use std::fs::{self, File, ReadDir};
use std::hash::{BuildHasher as _, RandomState};
use std::io::{self, ErrorKind, Read as _, Seek as _, Write as _};
use std::num::NonZeroU64;
use std::path::PathBuf;

use async_trait::async_trait;
use futures_util::stream::BoxStream;
use futures_util::{StreamExt as _, stream};
use object_store::path::Path;
use object_store::{
    CopyOptions, Error, GetOptions, GetResult, GetResultPayload, ListResult, MultipartUpload, ObjectMeta,
    ObjectStore, PutMode, PutMultipartOptions, PutOptions, PutPayload, PutResult, Result, UploadPart,
};

const READ_BYTES: u64 = 256 * 1024;

/// The objects below a root directory, which the first write creates.
#[derive(Clone, Debug)]
pub(crate) struct Directory(pub(crate) PathBuf);

impl fmt::Display for Directory {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.display().fmt(f)
    }
}

fn is_absent(error: &io::Error) -> bool {
    matches!(error.kind(), ErrorKind::NotFound | ErrorKind::NotADirectory)
}

fn failed(error: io::Error) -> Error {
    Error::Generic { store: "directory", source: error.into() }
}

fn missing_or_failed(location: &Path, error: io::Error) -> Error {
    if is_absent(&error) {
        Error::NotFound { path: location.to_string(), source: error.into() }
    } else {
        failed(error)
    }
}

fn meta(location: Path, size: u64) -> ObjectMeta {
    ObjectMeta { location, last_modified: Default::default(), size, e_tag: None, version: None }
}

/// Makes a new or renamed entry of a directory durable.
fn sync_parent(path: &std::path::Path) -> io::Result<()> {
    match std::path::absolute(path)?.parent().map(File::open) {
        // A directory without read permission cannot be opened, so skip its sync.
        Some(Err(error)) if error.kind() == ErrorKind::PermissionDenied => Ok(()),
        Some(parent) => parent?.sync_all(),
        None => Ok(()),
    }
}

fn create_parents(path: &std::path::Path) -> io::Result<()> {
    let is_new = |dir: &&std::path::Path| !dir.as_os_str().is_empty() && !dir.is_dir();
    let new: Vec<_> = path.ancestors().skip(1).take_while(is_new).collect();
    new.first().map_or(Ok(()), fs::create_dir_all)?;
    new.into_iter().try_for_each(sync_parent)
}

impl Directory {
    fn path(&self, location: &Path) -> PathBuf {
        self.0.join(location.as_ref())
    }

    fn stage(&self, location: &Path) -> io::Result<Staged> {
        let (path, staging) = (self.path(location), self.0.join(format!("{location}.part")));
        create_parents(&path)?;
        Ok(Staged { file: File::create(&staging)?, staging, path })
    }

    /// Writes an object unless it exists. Unlike a rename, a hard link never replaces a file.
    fn create(&self, location: &Path, payload: &PutPayload) -> Result<PutResult> {
        // Concurrent writers need a staging file each.
        let unique = RandomState::new().hash_one(std::process::id());
        let mut staged = self.stage(&format!("{location}.{unique:x}").into()).map_err(failed)?;
        staged.append(payload)?;
        let path = self.path(location);
        match staged.file.sync_all().and_then(|()| fs::hard_link(&staged.staging, &path)) {
            Err(error) if error.kind() == ErrorKind::AlreadyExists => {
                Err(Error::AlreadyExists { path: location.to_string(), source: error.into() })
            }
            linked => linked.and_then(|()| sync_parent(&path)).map_err(failed),
        }?;
        Ok(PutResult { e_tag: None, version: None, extensions: Default::default() })
    }

    /// Opens a directory; `None` if it does not exist, which a bucket reports as an empty listing.
    fn entries(&self, prefix: &Path) -> io::Result<Option<ReadDir>> {
        match fs::read_dir(self.path(prefix)) {
            Err(error) if is_absent(&error) => Ok(None),
            other => other.map(Some),
        }
    }
}

/// An object that is being written. Dropping it deletes the staging file.
#[derive(Debug)]
struct Staged {
    file: File,
    staging: PathBuf,
    path: PathBuf,
}

impl Staged {
    fn append(&mut self, payload: &PutPayload) -> Result<()> {
        let offset = self.file.stream_position().map_err(failed)?;
        payload.iter().try_for_each(|bytes| self.file.write_all(bytes)).map_err(failed)?;
        // One sync of gigabytes at the end would stall the log of a store on the same disk.
        if let Some(len) = NonZeroU64::new(payload.content_length() as u64) {
            pontoon_platform::internal::start_writeback(&self.file, offset, len);
        }
        Ok(())
    }
}

impl Drop for Staged {
    fn drop(&mut self) {
        let _ = fs::remove_file(&self.staging);
    }
}

#[async_trait]
impl MultipartUpload for Staged {
    fn put_part(&mut self, data: PutPayload) -> UploadPart {
        Box::pin(std::future::ready(self.append(&data)))
    }

    async fn complete(&mut self) -> Result<PutResult> {
        let renamed = self.file.sync_all().and_then(|()| fs::rename(&self.staging, &self.path));
        renamed.and_then(|()| sync_parent(&self.path)).map_err(failed)?;
        Ok(PutResult { e_tag: None, version: None, extensions: Default::default() })
    }

    async fn abort(&mut self) -> Result<()> {
        Ok(())
    }
}

/// A lazy, depth-first listing.
struct Walk {
    root: Directory,
    pending: Vec<Path>,
    current: Option<(Path, ReadDir)>,
}

impl Walk {
    fn next(&mut self) -> io::Result<Option<ObjectMeta>> {
        loop {
            if let Some((prefix, entries)) = &mut self.current
                && let Some(entry) = entries.next().transpose()?
            {
                let location = prefix.clone().join(&*entry.file_name().to_string_lossy());
                if !entry.file_type()?.is_dir() {
                    return Ok(Some(meta(location, fs::metadata(entry.path())?.len())));
                }
                self.pending.push(location);
                continue;
            }
            let Some(prefix) = self.pending.pop() else { return Ok(None) };
            self.current = self.root.entries(&prefix)?.map(|entries| (prefix, entries));
        }
    }
}

#[async_trait]
impl ObjectStore for Directory {
    async fn put_opts(&self, location: &Path, payload: PutPayload, options: PutOptions) -> Result<PutResult> {
        if options.mode == PutMode::Create {
            return self.create(location, &payload);
        }
        let mut staged = self.stage(location).map_err(failed)?;
        staged.append(&payload)?;
        staged.complete().await
    }

    async fn put_multipart_opts(
        &self,
        location: &Path,
        _: PutMultipartOptions,
    ) -> Result<Box<dyn MultipartUpload>> {
        Ok(Box::new(self.stage(location).map_err(failed)?))
    }

    async fn get_opts(&self, location: &Path, _: GetOptions) -> Result<GetResult> {
        let file = File::open(self.path(location)).map_err(|error| missing_or_failed(location, error))?;
        let size = file.metadata().map_err(failed)?.len();
        let read = move || {
            let mut chunk = Vec::new();
            let length = (&file).take(READ_BYTES).read_to_end(&mut chunk).map_err(failed);
            length.map(|length| (length > 0).then(|| chunk.into())).transpose()
        };
        Ok(GetResult {
            payload: GetResultPayload::Stream(stream::iter(std::iter::from_fn(read)).boxed()),
            meta: meta(location.clone(), size),
            range: 0..size,
            attributes: Default::default(),
            extensions: Default::default(),
        })
    }

    fn delete_stream(&self, locations: BoxStream<'static, Result<Path>>) -> BoxStream<'static, Result<Path>> {
        let root = self.clone();
        let delete = move |location: Result<Path>| {
            let location = location?;
            fs::remove_file(root.path(&location)).map_err(|error| missing_or_failed(&location, error))?;
            Ok(location)
        };
        locations.map(delete).boxed()
    }

    fn list(&self, prefix: Option<&Path>) -> BoxStream<'static, Result<ObjectMeta>> {
        let mut walk =
            Walk { root: self.clone(), pending: vec![prefix.cloned().unwrap_or_default()], current: None };
        stream::iter(std::iter::from_fn(move || walk.next().map_err(failed).transpose())).boxed()
    }

    /// Lists only the subdirectories, which is all that `Bucket` needs.
    async fn list_with_delimiter(&self, prefix: Option<&Path>) -> Result<ListResult> {
        let (prefix, mut common_prefixes) = (prefix.cloned().unwrap_or_default(), Vec::new());
        for entry in self.entries(&prefix).map_err(failed)?.into_iter().flatten() {
            let entry = entry.map_err(failed)?;
            // Skip `lost+found`, which the root of a mounted volume has and only root may read.
            if entry.path().is_dir() && entry.file_name() != "lost+found" {
                common_prefixes.push(prefix.clone().join(&*entry.file_name().to_string_lossy()));
            }
        }
        common_prefixes.sort_unstable();
        Ok(ListResult { common_prefixes, objects: Vec::new(), extensions: Default::default() })
    }

    async fn copy_opts(&self, _: &Path, _: &Path, _: CopyOptions) -> Result<()> {
        Err(failed(ErrorKind::Unsupported.into()))
    }
}
