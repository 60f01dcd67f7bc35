//! An in-memory file system that models durability: the guarantees of `fsync`, and the effects of a power cut on unsynced
//! data.
//!
//! Each file and directory has a *live* state, which programs see, and a *kept* state, which is durable. A change is live
//! at once, and is pending until a sync applies it to the kept state. At a power cut, the [`Cut`] decides which pending
//! changes survive.

use std::collections::{BTreeMap, HashMap, HashSet};
use std::ffi::{OsStr, OsString};

use clap::ValueEnum;
use rustix::io::Errno;

use super::content::{Content, Pages};
use crate::random::SplitMix64;

/// The node number of the root directory.
pub(super) const ROOT: u64 = 1;

/// The rules for when a directory entry becomes durable.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(crate) enum Rules {
    /// A directory entry is durable only once its directory is synced. POSIX guarantees no more.
    Posix,
    /// As on ext4, syncing a file also makes its directory entry durable, and those of its ancestor directories.
    Ext4,
}

/// The unsynced changes that survive a power cut.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(crate) enum Cut {
    /// No unsynced change survives.
    Clean,
    /// The first few unsynced changes survive, which are usually new directory entries.
    Names,
    /// A random prefix of the unsynced changes survives.
    Ordered,
    /// A prefix of the changes survives, with only some sectors of the last write to each file.
    Torn,
    /// Each page, file size and directory entry survives or not, independently.
    Random,
}

#[derive(Debug)]
pub(super) enum Node {
    File { live: Content, kept: Content, waiting: Vec<(u64, Edit)> },
    Directory { live: Names, kept: Names },
}

pub(super) type Names = BTreeMap<OsString, u64>;

/// A change of a file's content.
#[derive(Clone, Debug)]
pub(super) enum Edit {
    /// A write that ends at file offset `end`. `pages` are the pages that it changed, with their new content.
    Write {
        end: u64,
        pages: Pages,
    },
    Resize {
        bytes: u64,
    },
}

/// An atomic change of directory entries. A rename changes two.
#[derive(Clone, Debug)]
struct Naming {
    links: Vec<Link>,
    /// The inode numbers of the files and directories that the changed entries refer to.
    nodes: Vec<u64>,
}

#[derive(Clone, Debug)]
struct Link {
    directory: u64,
    name: OsString,
    /// The inode number that the directory entry refers to; `None` removes the entry.
    node: Option<u64>,
}

#[derive(Debug)]
enum Change {
    Edit(u64, Edit),
    Naming(Naming),
}

/// The simulated file system.
#[derive(Debug)]
pub(super) struct Disk {
    rules: Rules,
    nodes: HashMap<u64, Node>,
    /// The most recent parent directory of each file or directory, by inode number.
    above: HashMap<u64, u64>,
    names_waiting: Vec<(u64, Naming)>,
    next_change: u64,
    next_node: u64,
}

/// The statistics of a power cut.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct CutStats {
    /// The number of unsynced changes.
    pub(crate) waiting: usize,
    /// The number of unsynced changes of directory entries.
    pub(crate) names: usize,
    /// The number of unsynced changes that survived the power cut.
    pub(crate) survived: usize,
}

fn apply_edit(content: &mut Content, edit: &Edit) {
    match edit {
        Edit::Write { end, pages } => {
            for (number, page) in pages {
                content.set_page(*number, page.clone());
            }
            content.bytes = content.bytes.max(*end);
        }
        Edit::Resize { bytes } => content.resize(*bytes),
    }
}

impl Disk {
    pub(super) fn new(rules: Rules) -> Self {
        let root = Node::Directory { live: Names::new(), kept: Names::new() };
        Self {
            rules,
            nodes: [(ROOT, root)].into(),
            above: HashMap::new(),
            names_waiting: Vec::new(),
            next_change: 1,
            next_node: ROOT + 1,
        }
    }

    pub(super) fn node(&self, node: u64) -> Result<&Node, Errno> {
        self.nodes.get(&node).ok_or(Errno::NOENT)
    }

    pub(super) fn names(&self, directory: u64) -> Result<&Names, Errno> {
        match self.node(directory)? {
            Node::Directory { live, .. } => Ok(live),
            Node::File { .. } => Err(Errno::NOTDIR),
        }
    }

    pub(super) fn above(&self, node: u64) -> u64 {
        self.above.get(&node).copied().unwrap_or(ROOT)
    }

    pub(super) fn find(&self, directory: u64, name: &OsStr) -> Result<u64, Errno> {
        self.names(directory)?.get(name).copied().ok_or(Errno::NOENT)
    }

    pub(super) fn content(&self, file: u64) -> Result<&Content, Errno> {
        match self.node(file)? {
            Node::File { live, .. } => Ok(live),
            Node::Directory { .. } => Err(Errno::ISDIR),
        }
    }

    /// The size of a file, or the total size of the files below a directory.
    pub(super) fn bytes_below(&self, node: u64) -> u64 {
        match self.node(node) {
            Ok(Node::File { live, .. }) => live.bytes,
            Ok(Node::Directory { live, .. }) => live.values().map(|node| self.bytes_below(*node)).sum(),
            Err(_) => 0,
        }
    }

    /// Frees the files that are not open, have no directory entry, and cannot regain one when a power cut
    /// undoes their removal.
    pub(super) fn free_unlinked(&mut self, is_open: impl Fn(u64) -> bool) {
        let mut named: HashSet<u64> =
            self.names_waiting.iter().flat_map(|(_, naming)| &naming.nodes).copied().collect();
        for node in self.nodes.values() {
            if let Node::Directory { live, kept } = node {
                named.extend(live.values().chain(kept.values()));
            }
        }
        self.nodes
            .retain(|id, node| matches!(node, Node::Directory { .. }) || named.contains(id) || is_open(*id));
    }

    fn change(&mut self) -> u64 {
        self.next_change += 1;
        self.next_change
    }

    fn edit(&mut self, file: u64, edit: impl FnOnce(&mut Content) -> Edit) -> Result<(), Errno> {
        let change = self.change();
        match self.nodes.get_mut(&file).ok_or(Errno::NOENT)? {
            Node::File { live, waiting, .. } => waiting.push((change, edit(live))),
            Node::Directory { .. } => return Err(Errno::ISDIR),
        }
        Ok(())
    }

    pub(super) fn write(&mut self, file: u64, offset: u64, data: &[u8]) -> Result<(), Errno> {
        self.edit(file, |live| Edit::Write {
            pages: live.write(offset, data),
            end: offset + data.len() as u64,
        })
    }

    pub(super) fn resize(&mut self, file: u64, bytes: u64) -> Result<(), Errno> {
        self.edit(file, |live| {
            live.resize(bytes);
            Edit::Resize { bytes }
        })
    }

    /// Makes an empty file or directory.
    pub(super) fn make(&mut self, directory: u64, name: &OsStr, is_directory: bool) -> Result<u64, Errno> {
        if self.names(directory)?.contains_key(name) {
            return Err(Errno::EXIST);
        }
        let node = self.next_node;
        self.next_node += 1;
        let made = if is_directory {
            Node::Directory { live: Names::new(), kept: Names::new() }
        } else {
            Node::File { live: Content::default(), kept: Content::default(), waiting: Vec::new() }
        };
        self.nodes.insert(node, made);
        self.above.insert(node, directory);
        self.rename_all(vec![Link { directory, name: name.to_owned(), node: Some(node) }], vec![node]);
        Ok(node)
    }

    pub(super) fn remove(&mut self, directory: u64, name: &OsStr, is_directory: bool) -> Result<(), Errno> {
        let node = self.find(directory, name)?;
        match (self.names(node), is_directory) {
            (Ok(names), true) if !names.is_empty() => return Err(Errno::NOTEMPTY),
            (Ok(_), false) => return Err(Errno::ISDIR),
            (Err(_), true) => return Err(Errno::NOTDIR),
            _ => {}
        }
        self.rename_all(vec![Link { directory, name: name.to_owned(), node: None }], vec![node]);
        Ok(())
    }

    pub(super) fn rename(&mut self, from: (u64, &OsStr), to: (u64, &OsStr)) -> Result<(), Errno> {
        let node = self.find(from.0, from.1)?;
        let replaced = self.find(to.0, to.1).ok();
        if replaced == Some(node) {
            return Ok(());
        }
        if let Some(names) = replaced.and_then(|replaced| self.names(replaced).ok())
            && !names.is_empty()
        {
            return Err(Errno::NOTEMPTY);
        }
        self.above.insert(node, to.0);
        let links = vec![
            Link { directory: from.0, name: from.1.to_owned(), node: None },
            Link { directory: to.0, name: to.1.to_owned(), node: Some(node) },
        ];
        self.rename_all(links, [Some(node), replaced].into_iter().flatten().collect());
        Ok(())
    }

    fn rename_all(&mut self, links: Vec<Link>, nodes: Vec<u64>) {
        for link in &links {
            if let Some(Node::Directory { live, .. }) = self.nodes.get_mut(&link.directory) {
                link_in(live, link);
            }
        }
        let change = self.change();
        self.names_waiting.push((change, Naming { links, nodes }));
    }

    /// `fsync` and `fdatasync` of a file.
    pub(super) fn sync_file(&mut self, file: u64) {
        if let Some(Node::File { kept, waiting, .. }) = self.nodes.get_mut(&file) {
            for (_, edit) in waiting.drain(..) {
                apply_edit(kept, &edit);
            }
        }
        if self.rules == Rules::Ext4 {
            let along = self.up(file);
            self.keep_names(|naming| naming.nodes.iter().any(|node| along.contains(node)));
        }
    }

    /// `fsync` of a directory.
    pub(super) fn sync_directory(&mut self, directory: u64) {
        let along = if self.rules == Rules::Ext4 { self.up(directory) } else { HashSet::new() };
        self.keep_names(|naming| {
            naming.links.iter().any(|link| link.directory == directory)
                || naming.nodes.iter().any(|node| along.contains(node))
        });
    }

    /// Returns the inode numbers of `node` and its ancestors, except the root.
    fn up(&self, node: u64) -> HashSet<u64> {
        let steps = std::iter::successors(Some(node), |at| self.above.get(at).copied());
        steps.take_while(|at| *at != ROOT).collect()
    }

    /// Makes the chosen changes of directory entries durable, together with all earlier ones that affect the
    /// same files or directories.
    fn keep_names(&mut self, chosen: impl Fn(&Naming) -> bool) {
        let mut nodes = HashSet::new();
        let mut now = Vec::new();
        for (change, naming) in std::mem::take(&mut self.names_waiting).into_iter().rev() {
            if chosen(&naming) || naming.nodes.iter().any(|node| nodes.contains(node)) {
                nodes.extend(naming.nodes.iter().copied());
                now.push(naming);
            } else {
                self.names_waiting.push((change, naming));
            }
        }
        self.names_waiting.reverse();
        for naming in now.iter().rev() {
            self.keep_naming(naming);
        }
    }

    fn keep_naming(&mut self, naming: &Naming) {
        for link in &naming.links {
            if let Some(Node::Directory { kept, .. }) = self.nodes.get_mut(&link.directory) {
                link_in(kept, link);
            }
        }
    }

    fn keep_edit(&mut self, file: u64, edit: &Edit) {
        if let Some(Node::File { kept, .. }) = self.nodes.get_mut(&file) {
            apply_edit(kept, edit);
        }
    }

    /// Simulates a power cut: `cut` selects the unsynced changes that survive, and the durable state then
    /// replaces the visible one.
    pub(super) fn cut(&mut self, cut: Cut, random: &mut SplitMix64) -> CutStats {
        let mut changes: Vec<(u64, Change)> =
            self.names_waiting.drain(..).map(|(at, naming)| (at, Change::Naming(naming))).collect();
        let names = changes.len();
        for (file, node) in &mut self.nodes {
            if let Node::File { waiting, .. } = node {
                changes.extend(waiting.drain(..).map(|(at, edit)| (at, Change::Edit(*file, edit))));
            }
        }
        changes.sort_unstable_by_key(|(at, _)| *at);
        let waiting = changes.len();
        let survived = match cut {
            Cut::Random => self.keep_some(changes, random),
            _ => {
                let first = match cut {
                    Cut::Clean => 0,
                    Cut::Names => 3 + random.below(9),
                    // In half of the cases, keep all unsynced changes and tear the last write. A random
                    // prefix of the changes would rarely lose only the end of that write.
                    Cut::Torn if random.below(2) == 0 => waiting,
                    _ => random.below(waiting + 1),
                };
                changes.truncate(first);
                self.keep_first(&changes, cut == Cut::Torn, random);
                changes.len()
            }
        };
        self.start_again();
        CutStats { waiting, names, survived }
    }

    fn keep_first(&mut self, changes: &[(u64, Change)], is_torn: bool, random: &mut SplitMix64) {
        let mut last = HashMap::new();
        for (at, change) in changes {
            if let Change::Edit(file, Edit::Write { .. }) = change {
                last.insert(*file, *at);
            }
        }
        for (at, change) in changes {
            match change {
                Change::Naming(naming) => self.keep_naming(naming),
                Change::Edit(file, Edit::Write { end, pages }) if is_torn && last.get(file) == Some(at) => {
                    let Some(Node::File { kept, .. }) = self.nodes.get_mut(file) else { continue };
                    for (number, page) in pages {
                        kept.tear(*number, page, || random.below(2) == 0);
                    }
                    if random.below(2) == 0 {
                        kept.bytes = kept.bytes.max(*end);
                    }
                }
                Change::Edit(file, edit) => self.keep_edit(*file, edit),
            }
        }
    }

    /// Lets each unsynced directory entry, page and file size survive the power cut at random. Returns the
    /// number of changes that survived.
    fn keep_some(&mut self, changes: Vec<(u64, Change)>, random: &mut SplitMix64) -> usize {
        let (mut lost, mut survived) = (HashSet::new(), 0);
        let mut sizes: HashMap<u64, u64> = HashMap::new();
        let mut is_journal_lost = false;
        for (_, change) in changes {
            let survives = random.below(2) == 0;
            survived += usize::from(survives);
            match change {
                Change::Naming(naming) => {
                    // An unsynced directory change is lost if it depends on an earlier change that was lost.
                    // Under the ext4 rules, each directory change depends on all earlier ones.
                    let slots = naming.links.iter().map(|link| (link.directory, link.name.clone()));
                    let mut about: Vec<_> = slots.collect();
                    about.extend(naming.nodes.iter().map(|node| (*node, OsString::new())));
                    if survives && !is_journal_lost && !about.iter().any(|a| lost.contains(a)) {
                        self.keep_naming(&naming);
                    } else {
                        lost.extend(about);
                        is_journal_lost |= self.rules == Rules::Ext4;
                    }
                }
                Change::Edit(file, Edit::Write { end, pages }) => {
                    let Some(Node::File { kept, .. }) = self.nodes.get_mut(&file) else { continue };
                    let size = sizes.entry(file).or_insert(kept.bytes);
                    let grows = end > *size;
                    *size = (*size).max(end);
                    // ext4 persists a file's new size only after the data up to that size.
                    let with_size = grows && survives && self.rules == Rules::Ext4;
                    for (number, page) in pages {
                        if with_size || random.below(2) == 0 {
                            kept.set_page(number, page);
                        }
                    }
                    if grows && survives {
                        kept.bytes = kept.bytes.max(end);
                    }
                }
                Change::Edit(file, Edit::Resize { bytes }) if survives => {
                    sizes.insert(file, bytes);
                    self.keep_edit(file, &Edit::Resize { bytes });
                }
                Change::Edit(..) => {}
            }
        }
        survived
    }

    /// After a power cut, rebuilds the reachable files and directories under new inode numbers, because the
    /// kernel caches the old ones.
    fn start_again(&mut self) {
        let mut old = std::mem::take(&mut self.nodes);
        self.above.clear();
        let mut known = HashMap::from([(ROOT, ROOT)]);
        let mut open = vec![ROOT];
        while let Some(was) = open.pop() {
            let (Some(node), Some(&is)) = (old.remove(&was), known.get(&was)) else { continue };
            let node = match node {
                Node::File { mut kept, .. } => {
                    // Discard the pages beyond the durable file size, which may have survived the power cut.
                    kept.resize(kept.bytes);
                    Node::File { live: kept.clone(), kept, waiting: Vec::new() }
                }
                Node::Directory { kept, .. } => {
                    let mut names = Names::new();
                    for (name, below) in kept {
                        // A rename adds one directory entry and removes another. If the power cut lost only
                        // the removal, the file or directory now has two entries. Keep only one.
                        if !old.contains_key(&below) || known.contains_key(&below) {
                            continue;
                        }
                        let next = self.next_node;
                        self.next_node += 1;
                        known.insert(below, next);
                        self.above.insert(next, is);
                        names.insert(name, next);
                        open.push(below);
                    }
                    Node::Directory { live: names.clone(), kept: names }
                }
            };
            self.nodes.insert(is, node);
        }
    }
}

fn link_in(names: &mut Names, link: &Link) {
    match link.node {
        Some(node) => {
            names.insert(link.name.clone(), node);
        }
        None => {
            names.remove(&link.name);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A disk with a synced file `a/b`. The directories in `synced` are synced too.
    fn made(rules: Rules, synced: &[&str]) -> Disk {
        let mut disk = Disk::new(rules);
        let a = disk.make(ROOT, "a".as_ref(), true).unwrap();
        let b = disk.make(a, "b".as_ref(), false).unwrap();
        disk.write(b, 5_000, b"synced").unwrap();
        disk.sync_file(b);
        disk.write(b, 0, b"later").unwrap();
        for directory in synced {
            disk.sync_directory(if *directory == "a" { a } else { ROOT });
        }
        disk
    }

    fn read(disk: &Disk) -> Option<Vec<u8>> {
        let b = disk.find(disk.find(ROOT, "a".as_ref()).ok()?, "b".as_ref()).ok()?;
        Some(disk.content(b).unwrap().read(0, 10_000))
    }

    #[test]
    fn an_entry_is_durable_after_a_directory_sync_or_an_ext4_file_sync() {
        let mut expected = vec![0; 5_006];
        expected[5_000..].copy_from_slice(b"synced");
        let cases = [
            (Rules::Posix, &["a", "/"][..], true),
            (Rules::Posix, &["a"][..], false),
            (Rules::Posix, &["/"][..], false),
            (Rules::Posix, &[][..], false),
            (Rules::Ext4, &[][..], true),
        ];
        for (rules, synced, lasts) in cases {
            let mut disk = made(rules, synced);
            assert!(read(&disk).is_some_and(|live| live.starts_with(b"later")));
            disk.cut(Cut::Clean, &mut SplitMix64::new(1, 0));
            assert_eq!(read(&disk), lasts.then(|| expected.clone()), "{rules:?} {synced:?}");
        }
    }

    #[test]
    fn an_unlinked_file_is_freed_once_it_is_closed_and_cannot_come_back() {
        let mut disk = made(Rules::Posix, &["a", "/"]);
        let a = disk.find(ROOT, "a".as_ref()).unwrap();
        let b = disk.find(a, "b".as_ref()).unwrap();
        assert_eq!(disk.bytes_below(ROOT), 5_006);
        disk.remove(a, "b".as_ref(), false).unwrap();
        disk.free_unlinked(|_| false);
        assert!(disk.node(b).is_ok(), "the removal is not durable yet");
        disk.sync_directory(a);
        disk.free_unlinked(|file| file == b);
        assert!(disk.node(b).is_ok(), "the file is open");
        disk.free_unlinked(|_| false);
        assert!(disk.node(b).is_err());
    }

    #[test]
    fn synced_data_survives_every_cut_and_a_rename_is_atomic() {
        for (seed, cut) in (0..200).flat_map(|seed| Cut::value_variants().iter().map(move |cut| (seed, *cut)))
        {
            for rules in [Rules::Posix, Rules::Ext4] {
                let mut disk = made(rules, &["a", "/"]);
                let fresh = disk.make(ROOT, "fresh".as_ref(), false).unwrap();
                disk.write(fresh, 0, b"new").unwrap();
                disk.sync_file(fresh);
                let old = disk.make(ROOT, "file".as_ref(), false).unwrap();
                disk.write(old, 0, b"old").unwrap();
                disk.sync_file(old);
                disk.sync_directory(ROOT);
                disk.rename((ROOT, "fresh".as_ref()), (ROOT, "file".as_ref())).unwrap();
                disk.cut(cut, &mut SplitMix64::new(seed, 0));
                let file = disk.find(ROOT, "file".as_ref()).expect("the old one or the new one");
                let content = disk.content(file).unwrap().read(0, 10);
                assert!([&b"old"[..], b"new"].contains(&&content[..]), "{cut:?} {seed}");
                let whole = read(&disk).expect("it was synced");
                assert_eq!(&whole[5_000..], b"synced", "{cut:?} {seed}");
            }
        }
    }

    #[test]
    fn truncated_data_does_not_reappear() {
        let mut disk = Disk::new(Rules::Posix);
        let file = disk.make(ROOT, "f".as_ref(), false).unwrap();
        disk.write(file, 0, &[7; 9_000]).unwrap();
        disk.resize(file, 10).unwrap();
        disk.resize(file, 9_000).unwrap();
        let content = disk.content(file).unwrap().read(0, 9_000);
        assert_eq!((content.len(), content.iter().filter(|byte| **byte == 7).count()), (9_000, 10));
        assert_eq!(disk.make(ROOT, "f".as_ref(), true), Err(Errno::EXIST));
        assert_eq!(disk.remove(ROOT, "f".as_ref(), true), Err(Errno::NOTDIR));
        disk.remove(ROOT, "f".as_ref(), false).unwrap();
        assert_eq!(disk.find(ROOT, "f".as_ref()), Err(Errno::NOENT));
        assert!(disk.content(file).is_ok(), "whoever has it open goes on");
    }
}
