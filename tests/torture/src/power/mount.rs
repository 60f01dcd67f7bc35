//! Mounts the simulated disk with FUSE, so that real stores can run on it. One thread reads the kernel's requests from
//! `/dev/fuse` and serves them from memory.

use std::collections::HashMap;
use std::ffi::OsString;
use std::fs::File;
use std::io::{self, Read as _, Write as _};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use rustix::io::Errno;

use super::content::PAGE_BYTES;
use super::disk::{Cut, CutStats, Disk, Node, ROOT, Rules};
use super::requests::{self as ask, Answer, Request};
use crate::random::SplitMix64;

/// The FUSE device.
const DEVICE: &str = "/dev/fuse";

/// The capacity that the disk reports, in blocks.
const BLOCKS: u64 = 16 << 20;

const DIRECTORY: u32 = 0o040_000;
const FILE: u32 = 0o100_000;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Power {
    On,
    /// The power is being cut: every request blocks.
    Frozen,
    /// The power is off: every request fails, so that killed processes can exit.
    Off,
}

#[derive(Debug)]
struct State {
    device: File,
    disk: Disk,
    power: Power,
    /// Whether syncs block, as on a device that does not respond. Other requests are served, as from the page cache.
    syncs_hang: bool,
    waiting: Vec<Request>,
    /// The permissions of the files and directories for which they were set explicitly, by inode number.
    modes: HashMap<u64, u32>,
    /// A copy of each open directory's entries, taken when it was opened, because the directory may change
    /// while it is listed.
    lists: HashMap<u64, Vec<(u64, OsString)>>,
    next_list: u64,
    /// The number of open handles of each file. An unlinked file stays in memory until it has none.
    handles: HashMap<u64, usize>,
    /// The bytes by which files may still grow; `None` for no limit.
    free_bytes: Option<u64>,
}

impl State {
    fn take(&mut self, request: Request) {
        let result = match self.power {
            Power::Frozen => return self.waiting.push(request),
            Power::On if self.syncs_hang && request.what == ask::FSYNC => return self.waiting.push(request),
            Power::On => self.answer(&request),
            Power::Off => Err(Errno::IO),
        };
        if !request.is_silent() {
            // Ignore the error: writing the response fails if the calling process has died.
            let _ = self.device.write(&Answer::seal(request.unique, result));
        }
    }

    fn mode(&self, node: u64) -> Result<u32, Errno> {
        let (kind, usual) = match self.disk.node(node)? {
            Node::File { .. } => (FILE, 0o644),
            Node::Directory { .. } => (DIRECTORY, 0o755),
        };
        Ok(kind | self.modes.get(&node).copied().unwrap_or(usual))
    }

    fn attributes(&self, node: u64, answer: Answer) -> Result<Answer, Errno> {
        let bytes = self.disk.content(node).map_or(PAGE_BYTES as u64, |content| content.bytes);
        // The file attributes: no timestamps, one link, owned by root.
        let numbers = [0, 0, 0, self.mode(node)?, 1, 0, 0, 0, 4096, 0];
        Ok(answer.u64(&[node, bytes, bytes.div_ceil(512), 0, 0, 0]).u32(&numbers))
    }

    /// The response to a lookup. The kernel must not cache it, because a power cut may remove the entry.
    fn entry(&self, node: u64) -> Result<Answer, Errno> {
        self.attributes(node, Answer::default().u64(&[node, 0, 0, 0, 0]))
    }

    fn make(
        &mut self,
        request: &Request,
        name: &std::ffi::OsStr,
        mode: u32,
        is_directory: bool,
    ) -> Result<Answer, Errno> {
        let node = self.disk.make(request.node, name, is_directory)?;
        self.modes.insert(node, mode & 0o7777);
        if !is_directory {
            self.handles.insert(node, 1);
        }
        self.entry(node)
    }

    /// Reserves the free space that the file needs to grow to `bytes`. Fails with `ENOSPC` if there is too little.
    fn reserve(&mut self, file: u64, bytes: u64) -> Result<(), Errno> {
        let growth = bytes.saturating_sub(self.disk.content(file)?.bytes);
        if let Some(free) = &mut self.free_bytes {
            *free = free.checked_sub(growth).ok_or(Errno::NOSPC)?;
        }
        Ok(())
    }

    fn release(&mut self, file: u64) {
        if let Some(count) = self.handles.get_mut(&file) {
            *count -= 1;
        }
        self.handles.retain(|_, count| *count > 0);
    }

    fn answer(&mut self, request: &Request) -> Result<Answer, Errno> {
        let node = request.node;
        let nothing = Ok(Answer::default());
        match request.what {
            ask::INIT => Ok(Answer::init()),
            ask::LOOKUP => self.entry(self.disk.find(node, &request.name(0)?)?),
            ask::GETATTR => self.attributes(node, Answer::default().u64(&[0, 0])),
            ask::SETATTR => {
                if request.u32(0) & ask::SET_SIZE != 0 {
                    self.reserve(node, request.u64(16))?;
                    self.disk.resize(node, request.u64(16))?;
                }
                if request.u32(0) & ask::SET_MODE != 0 {
                    self.modes.insert(node, request.u32(68) & 0o7777);
                }
                self.attributes(node, Answer::default().u64(&[0, 0]))
            }
            ask::MKDIR => self.make(request, &request.name(8)?, request.u32(0) & !request.u32(4), true),
            ask::CREATE => {
                let mode = request.u32(4) & !request.u32(8);
                Ok(self.make(request, &request.name(16)?, mode, false)?.opened(0))
            }
            ask::UNLINK | ask::RMDIR => {
                self.disk.remove(node, &request.name(0)?, request.what == ask::RMDIR)?;
                nothing
            }
            ask::RENAME | ask::RENAME2 => self.rename(request),
            ask::OPEN => {
                self.disk.content(node)?;
                *self.handles.entry(node).or_default() += 1;
                Ok(Answer::default().opened(0))
            }
            ask::READ => Ok(Answer(self.disk.content(node)?.read(request.u64(8), request.u32(16)))),
            ask::WRITE => {
                let data = request.rest(40);
                self.reserve(node, request.u64(8) + data.len() as u64)?;
                self.disk.write(node, request.u64(8), data)?;
                Ok(Answer::default().u32(&[u32::try_from(data.len()).unwrap_or(u32::MAX), 0]))
            }
            ask::FSYNC => {
                self.disk.sync_file(node);
                nothing
            }
            ask::FSYNCDIR => {
                self.disk.sync_directory(node);
                self.disk.free_unlinked(|file| self.handles.contains_key(&file));
                nothing
            }
            ask::OPENDIR => self.list(node),
            ask::READDIR => self.read_list(request),
            ask::RELEASEDIR => {
                self.lists.remove(&request.u64(0));
                nothing
            }
            ask::STATFS => {
                Ok(Answer::statfs(BLOCKS, self.free_bytes.map_or(BLOCKS, |free| free / PAGE_BYTES as u64)))
            }
            ask::RELEASE => {
                self.release(node);
                nothing
            }
            ask::FLUSH => nothing,
            // The kernel has fallbacks for the other FUSE operations.
            _ => Err(Errno::NOSYS),
        }
    }

    fn rename(&mut self, request: &Request) -> Result<Answer, Errno> {
        // A FUSE `RENAME` request has no flags; `RENAME2` has them before the names.
        let (flags, names_at) = if request.what == ask::RENAME2 { (request.u32(8), 16) } else { (0, 8) };
        let to = request.u64(0);
        let mut names = request.names(names_at);
        let (Some(old), Some(new)) = (names.next(), names.next()) else { return Err(Errno::INVAL) };
        match flags {
            0 => {}
            1 if self.disk.find(to, &new).is_ok() => return Err(Errno::EXIST),
            1 => {}
            _ => return Err(Errno::INVAL),
        }
        self.disk.rename((request.node, &old), (to, &new))?;
        Ok(Answer::default())
    }

    fn list(&mut self, directory: u64) -> Result<Answer, Errno> {
        let mut list = vec![(directory, ".".into()), (self.disk.above(directory), "..".into())];
        list.extend(self.disk.names(directory)?.iter().map(|(name, node)| (*node, name.clone())));
        self.next_list += 1;
        self.lists.insert(self.next_list, list);
        Ok(Answer::default().opened(self.next_list))
    }

    fn read_list(&self, request: &Request) -> Result<Answer, Errno> {
        let list = self.lists.get(&request.u64(0)).ok_or(Errno::IO)?;
        let (from, bytes_max) = (request.u64(8), request.u32(16) as usize);
        let mut answer = Answer::default();
        for (next, (node, name)) in (1..).zip(list).skip_while(|(next, _)| *next <= from) {
            // An entry that was removed after the directory was opened is still listed, as POSIX allows.
            let mode = self.mode(*node).unwrap_or(FILE);
            if !answer.push_name(*node, next, mode, name, bytes_max) {
                break;
            }
        }
        Ok(answer)
    }
}

/// The reason why this process cannot mount simulated disks, if there is one.
pub(crate) fn fuse_unavailable() -> Option<String> {
    if !Path::new(DEVICE).exists() {
        return Some(format!(
            "there is no {DEVICE}: the disks of this test are file systems in user space, on Linux"
        ));
    }
    let opened = File::options().read(true).write(true).open(DEVICE);
    opened.err().map(|error| format!("{DEVICE} cannot be opened ({error}): run this as root"))
}

/// A disk that is mounted; dropping it unmounts it.
#[derive(Debug)]
pub(crate) struct Mount {
    state: Arc<Mutex<State>>,
    on: PathBuf,
}

fn lock(state: &Mutex<State>) -> MutexGuard<'_, State> {
    state.lock().unwrap_or_else(PoisonError::into_inner)
}

impl Mount {
    /// Mounts an empty disk on a directory.
    ///
    /// # Errors
    /// FUSE is unavailable, or this process may not mount.
    pub(crate) fn new(on: &Path, rules: Rules) -> io::Result<Self> {
        let device = File::options().read(true).write(true).open(DEVICE)?;
        let mut requests = device.try_clone()?;
        let state = Arc::new(Mutex::new(State {
            device: device.try_clone()?,
            disk: Disk::new(rules),
            power: Power::On,
            syncs_hang: false,
            waiting: Vec::new(),
            modes: HashMap::new(),
            lists: HashMap::new(),
            next_list: 0,
            handles: HashMap::new(),
            free_bytes: None,
        }));
        let served = Arc::clone(&state);
        // `mount` gets the open FUSE device as its standard input, hence `fd=0`.
        let options = "fd=0,rootmode=40000,user_id=0,group_id=0";
        let mounted = Command::new("mount")
            .args(["-i", "-t", "fuse", "-o", options, "pontoon-torture"])
            .arg(on)
            .stdin(Stdio::from(device))
            .output()?;
        if !mounted.status.success() {
            return Err(io::Error::other(String::from_utf8_lossy(&mounted.stderr).trim().to_owned()));
        }
        std::thread::Builder::new().name("disk".to_owned()).spawn(move || {
            let mut bytes = vec![0; ask::REQUEST_BYTES_MAX];
            loop {
                match requests.read(&mut bytes) {
                    Ok(length) => {
                        if let Some(request) = Request::parse(&bytes[..length]) {
                            lock(&served).take(request);
                        }
                    }
                    // The request was interrupted.
                    Err(e) if matches!(e.kind(), io::ErrorKind::NotFound | io::ErrorKind::Interrupted) => {}
                    // The disk was unmounted.
                    Err(_) => return,
                }
            }
        })?;
        Ok(Self { state, on: on.to_owned() })
    }

    fn set_power(&self, power: Power) {
        let mut state = lock(&self.state);
        state.power = power;
        for request in std::mem::take(&mut state.waiting) {
            state.take(request);
        }
    }

    /// Blocks or unblocks the syncs of a disk that has power.
    pub(crate) fn set_syncs_hang(&self, hang: bool) {
        lock(&self.state).syncs_hang = hang;
        self.set_power(Power::On);
    }

    /// Limits the growth of all files to `bytes`, as if another program had filled the disk. `None` removes the limit.
    pub(crate) fn limit_free_space(&self, bytes: Option<u64>) {
        lock(&self.state).free_bytes = bytes;
    }

    /// The total size of the files below a path relative to the mount point. Works without power too.
    pub(crate) fn bytes_below(&self, path: &Path) -> u64 {
        let disk = &lock(&self.state).disk;
        path.iter()
            .try_fold(ROOT, |node, name| disk.find(node, name))
            .map_or(0, |node| disk.bytes_below(node))
    }

    /// Starts a power cut: no further request is executed.
    pub(crate) fn freeze(&self) {
        self.set_power(Power::Frozen);
    }

    /// Fails all requests, so that processes that are blocked on the disk can exit.
    pub(crate) fn fail(&self) {
        self.set_power(Power::Off);
    }

    /// Discards unsynced data as `cut` says, and restores power. No file may be open.
    pub(crate) fn cut(&self, cut: Cut, random: &mut SplitMix64) -> CutStats {
        let taken = {
            let mut state = lock(&self.state);
            state.modes.clear();
            state.lists.clear();
            state.handles.clear();
            state.disk.cut(cut, random)
        };
        self.set_power(Power::On);
        taken
    }
}

impl Drop for Mount {
    fn drop(&mut self) {
        self.fail();
        // A lazy unmount also works with open files. `umount` prints its own errors.
        let _ = Command::new("umount").arg("-l").arg(&self.on).status();
    }
}
