//! Loopback ports for test clusters. All runs on a machine respect each other's reservations.

use std::net::TcpListener;
use std::sync::{LazyLock, Mutex};

/// Allocates ports from reserved blocks. Listening on the first port of a block reserves the block: other processes see that,
/// and the reservation ends when this process exits.
#[derive(Default)]
struct PortAllocator {
    claims: Vec<TcpListener>,
    unused: std::ops::Range<u16>,
}

impl PortAllocator {
    const BLOCK: u16 = 50;

    fn next(&mut self) -> u16 {
        loop {
            if let Some(port) = self.unused.find(|port| TcpListener::bind(("127.0.0.1", *port)).is_ok()) {
                return port;
            }
            // Use ports below the ephemeral range, so that a store's port is still free when it restarts.
            // Skip the ports that the tests of `pontoon dev` use.
            let mut blocks = (3_000..21_000).chain(23_000..31_000).step_by(Self::BLOCK.into());
            let claimed =
                blocks.find_map(|first| Some((first, TcpListener::bind(("127.0.0.1", first)).ok()?)));
            let (first, claim) = claimed.expect("other test runs have claimed all blocks of ports");
            self.claims.push(claim);
            self.unused = first + 1..first + Self::BLOCK;
        }
    }
}

/// Free ports that no other test gets, in this run or in a concurrent one.
pub fn free_ports(n: usize) -> Vec<u16> {
    static ALLOCATOR: LazyLock<Mutex<PortAllocator>> = LazyLock::new(Mutex::default);
    let mut allocator = ALLOCATOR.lock().expect("no allocation has failed");
    (0..n).map(|_| allocator.next()).collect()
}

#[test]
fn concurrent_runs_get_different_ports() {
    let mut runs = [PortAllocator::default(), PortAllocator::default()];
    let ports: std::collections::HashSet<u16> = (0..240).map(|n| runs[n % 2].next()).collect();
    assert_eq!(ports.len(), 240);
}
