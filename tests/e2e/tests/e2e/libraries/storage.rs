//! `pontoon-storage` against the kernel's I/O accounting.

use std::fs;

use pontoon_storage::disk::{Disk as _, RealDisk};

/// The size of the journal's blocks.
const BLOCK: usize = 4096;

/// The kernel's count of this thread's disk I/O shows where a read came from. A read with `RWF_NOWAIT` does not: it starts
/// a readahead, and succeeds if that completes in time.
#[test]
fn a_file_can_be_read_from_the_disk_again() {
    let counter = |name: &str| -> Option<u64> {
        let counters = fs::read_to_string("/proc/thread-self/io").ok()?;
        counters.lines().find_map(|line| line.strip_prefix(name))?.trim().parse().ok()
    };
    let dir = tempfile::tempdir().unwrap();
    let file = RealDisk::new(dir.path()).unwrap().create("a").unwrap();
    let written = counter("write_bytes:");
    // An unaligned write goes through the page cache.
    file.write_at(0, &[7; BLOCK + 1]).unwrap();
    if pontoon_testing::require(counter("write_bytes:") > written, "I/O accounting and a TMPDIR on a disk") {
        file.read_from_disk().unwrap();
        let (read, mut contents) = (counter("read_bytes:"), [0; BLOCK + 1]);
        file.read_at(0, &mut contents).unwrap();
        assert_eq!(contents, [7; BLOCK + 1]);
        // The portable fallback rewrites the file instead, because it cannot drop cached pages.
        if pontoon_platform::uses_linux_calls() {
            assert!(counter("read_bytes:") > read, "the page cache served the read");
        }
    }
}
