//! A store's own file system, which a test can fill. Needs root.

use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context as _, bail};

use crate::cluster::Cluster;

const DISK_BYTES: u64 = 4 << 30;

/// A file system in a file, mounted; unmounted when it is dropped.
#[derive(Debug)]
pub(crate) struct Disk {
    mount: PathBuf,
}

fn command(program: &str, arguments: &[&Path]) -> anyhow::Result<()> {
    let output =
        Command::new(program).args(arguments).output().with_context(|| format!("running {program}"))?;
    if !output.status.success() {
        bail!(
            "{program} {arguments:?}: {}; this test needs root, and a kernel with loop devices",
            String::from_utf8_lossy(&output.stderr).trim()
        );
    }
    Ok(())
}

impl Disk {
    /// Moves the directory of a store that has never started onto its own file system.
    pub(crate) fn under(cluster: &Cluster, store: usize) -> anyhow::Result<Self> {
        let name = &cluster.stores[store].name;
        let beside = |what: &str| cluster.dir().join(format!("{name}.{what}"));
        let (image, mount) = (beside("image"), beside("disk"));
        std::fs::File::create_new(&image)?.set_len(DISK_BYTES)?;
        std::fs::create_dir(&mount)?;
        command("mkfs.ext4", &[Path::new("-q"), Path::new("-F"), &image])?;
        command("mount", &[Path::new("-o"), Path::new("loop"), &image, &mount])?;
        let disk = Self { mount };
        let data = disk.mount.join("data");
        std::fs::create_dir(&data)?;
        std::os::unix::fs::symlink(data, cluster.dir().join(name))?;
        Ok(disk)
    }

    /// Fills the disk except for `left` bytes, until the returned file is removed.
    pub(crate) fn fill(&self, left: u64) -> anyhow::Result<PathBuf> {
        let ballast = self.mount.join("ballast");
        let room = rustix::fs::statvfs(&self.mount)?;
        let bytes = (room.f_bavail * room.f_frsize).saturating_sub(left).max(1);
        let file = std::fs::File::create(&ballast)?;
        rustix::fs::fallocate(&file, rustix::fs::FallocateFlags::empty(), 0, bytes)
            .with_context(|| format!("taking {bytes} bytes"))?;
        Ok(ballast)
    }
}

impl Drop for Disk {
    fn drop(&mut self) {
        // The lazy unmount completes when the last open file is closed.
        let _ = command("umount", &[Path::new("--lazy"), &self.mount]);
    }
}
