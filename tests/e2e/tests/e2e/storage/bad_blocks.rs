//! Makes blocks of files unreadable for a cluster's stores and offline commands, with a preloaded library.

use std::fs;
use std::os::unix::fs::{FileExt as _, MetadataExt as _};
use std::path::{Path, PathBuf};

use pontoon_harness::Cluster;

pub(crate) struct BadBlocks {
    links: PathBuf,
}

impl BadBlocks {
    /// Preloads the library into the stores that start from now on. Returns `None` if it cannot be built.
    pub(crate) fn install(cluster: &mut Cluster) -> Option<Self> {
        let [source, library, links] = ["bad_blocks.c", "bad_blocks.so", "bad_blocks"]
            .map(|name| cluster.beside(name).display().to_string());
        fs::write(&source, include_str!("bad_blocks.c")).expect("writes");
        let build = ["cc", "-shared", "-fPIC", "-o", &library, &source];
        if !pontoon_testing::require_command(&build, "a C compiler for Linux") {
            return None;
        }
        fs::create_dir(&links).expect("creates");
        cluster
            .environment
            .extend([("LD_PRELOAD", &*library.leak()), ("BAD_BLOCKS", &*links.clone().leak())]);
        Some(Self { links: links.into() })
    }

    /// Makes the block with the byte `at` unreadable for the processes that start from now on.
    pub(crate) fn add(&self, path: &Path, at: usize) {
        let (offset, metadata) = (at as u64 & !4095, path.metadata().expect("a file"));
        // A direct system call bypasses the library, and must not find the data either.
        let garbage = vec![0x5a; (metadata.len() - offset).min(4096) as usize];
        fs::File::options()
            .write(true)
            .open(path)
            .and_then(|file| file.write_all_at(&garbage, offset))
            .expect("writes");
        fs::hard_link(path, self.links.join(format!("{offset}-{}", metadata.ino()))).expect("links");
    }

    /// Makes all blocks readable for the processes that start from now on, as if the disk had remapped them.
    pub(crate) fn clear(&self) {
        // A running process knows the files by their inodes. The links stay, so that no new file reuses one of those.
        let mut names = (0..u32::MAX).map(|n| self.links.with_extension(n.to_string()));
        let kept = names.find(|name| !name.exists()).expect("a free name");
        fs::rename(&self.links, kept).and_then(|()| fs::create_dir(&self.links)).expect("clears");
    }
}
