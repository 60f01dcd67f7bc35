//! The feature bits that stores announce in their handshake, and that the registry records.
//!
//! Each release sets the next of the bits from 32 to 47 for all its formats and commands. Other bits only negotiate what two
//! stores send each other.

/// The store takes part in credit-based flow control on the connection that carries log entries.
pub const CREDITS: u64 = 1 << 2;
/// The store's replicas refuse to vote for a short time after each message from their leader, which leader leases rely on. Only
/// the host can announce it.
pub const VOTE_SUPPRESSION: u64 = 1 << 11;
/// The store can demote voters of the registry to learners.
pub const DEMOTION: u64 = 1 << 21;
/// The store compares the initial voters of replicas. Only the host can announce it.
pub const REPLICA_CHECKS: u64 = 1 << 22;
/// The bits by which the registry recognizes a store of release 0.2, which has no bit of its own. The replay of old logs depends on
/// their exact value.
pub const RELEASE_0_2: u64 = 0b1_1111 << 6 | 0b111 << 12 | 1 << 20 | DEMOTION | 1 << 23 | 1 << 26;
/// The store supports the cluster version 0.3.
pub const VERSION_0_3: u64 = 1 << 32;
/// The store supports the cluster version 0.4.
pub const VERSION_0_4: u64 = 1 << 33;
/// The store supports the cluster version 0.5.
pub const VERSION_0_5: u64 = 1 << 34;
/// Further bits that every peer has. Release 0.4 still tests them.
const ASSUMED: u64 = 0b11_1011 | 1 << 31 | 1 << 48;

/// The bits that this build always announces.
pub const SUPPORTED: u64 = ASSUMED | CREDITS | RELEASE_0_2 | VERSION_0_3 | VERSION_0_4 | VERSION_0_5;
