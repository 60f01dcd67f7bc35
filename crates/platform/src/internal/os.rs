//! Calls that differ between operating systems.

use std::fs::File;
use std::io;
use std::num::NonZeroU64;

use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

/// `OPEN_MAX` of macOS. Its hard limit on open files is usually unlimited, but it rejects or silently caps such a soft limit.
const OPEN_FILES_FALLBACK: u64 = 10_240;

/// Asks the kernel to start writing a range of `file` to the disk, without evicting it from the page cache. This is only a
/// hint, and only Linux takes it.
#[cfg_attr(not(target_os = "linux"), expect(unused_variables, reason = "only Linux takes the hint"))]
pub fn start_writeback(file: &File, offset: u64, len: NonZeroU64) {
    #[cfg(target_os = "linux")]
    if crate::uses_linux_calls() {
        // On dirty pages, `DontNeed` starts the writeback and keeps them cached.
        let _ = rustix::fs::fadvise(file, offset, Some(len), rustix::fs::Advice::DontNeed);
    }
}

/// Disables transparent huge pages for this process, if the kernel has them.
pub fn disable_huge_pages() {
    #[cfg(target_os = "linux")]
    let _ = rustix::thread::disable_transparent_huge_pages(true);
}

/// Makes the kernel kill this process when its parent exits. Only Linux can do that; elsewhere this has no effect.
///
/// # Errors
/// The system call fails.
pub fn die_with_parent() -> io::Result<()> {
    #[cfg(target_os = "linux")]
    rustix::process::set_parent_process_death_signal(Some(rustix::process::Signal::KILL))?;
    Ok(())
}

/// Returns the machine's host name.
#[must_use]
pub fn host_name() -> String {
    rustix::system::uname().nodename().to_string_lossy().into_owned()
}

/// Raises the soft limit on open files as far as the system allows, and returns it.
pub fn raise_open_files_limit() -> u64 {
    let limit = getrlimit(Resource::Nofile);
    raise(limit, |soft| setrlimit(Resource::Nofile, Rlimit { current: Some(soft), ..limit }).is_ok())
}

/// Returns the highest soft limit that `set` accepts. A limit of `None` means unlimited.
fn raise(limit: Rlimit, set: impl Fn(u64) -> bool) -> u64 {
    let current = limit.current.unwrap_or(OPEN_FILES_FALLBACK);
    let candidates = limit.maximum.into_iter().chain([OPEN_FILES_FALLBACK]);
    candidates.take_while(|soft| *soft > current).find(|soft| set(*soft)).unwrap_or(current)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_limit_on_open_files_rises_as_far_as_the_kernel_accepts() {
        // The soft limit, the hard limit, the highest limit that the kernel accepts, and the result.
        for (current, maximum, accepted, expected) in [
            (1024, Some(524_288), 524_288, 524_288),
            (256, Some(256), 256, 256),
            (256, Some(4096), 4096, 4096),
            // macOS, by default and after `ulimit`.
            (256, None, 61_440, 10_240),
            (256, Some(1 << 20), 61_440, 10_240),
            (20_000, None, 61_440, 20_000),
            (256, None, 1000, 256),
        ] {
            let limit = Rlimit { current: Some(current), maximum };
            assert_eq!(raise(limit, |soft| soft <= accepted), expected, "{limit:?}");
        }
    }
}
