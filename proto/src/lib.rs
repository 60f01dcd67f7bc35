//! Pontoon's wire contract: the etcd v3 API, the peer protocol and the admin API.
//!
//! The peer protocol is always compiled. Default features: `admin` compiles the admin API, `etcd` the etcd v3 API, and `tls`
//! enables tonic's TLS support for the generated clients and servers.

#![cfg_attr(docsrs, feature(doc_cfg))]

mod cause;
mod codec;
pub mod framing;
pub mod metadata;
mod unary;

pub use cause::FailureCause;

/// The admin API, `pontoon.v1` (`proto/pontoon/v1/admin.proto`).
#[cfg(feature = "admin")]
pub mod v1 {
    #![allow(missing_docs, unreachable_pub, unused_qualifications, elided_lifetimes_in_paths)]
    #![allow(clippy::all)]
    include!("generated/pontoon.v1.rs");
}

/// Pontoon's own calls to a single keyspace (`proto/pontoon/keyspace/v1/usage.proto`).
#[cfg(feature = "admin")]
pub mod keyspace {
    /// Version 1 of Pontoon's keyspace calls.
    pub mod v1 {
        #![allow(missing_docs, unreachable_pub, unused_qualifications, elided_lifetimes_in_paths)]
        #![allow(clippy::all)]
        include!("generated/pontoon.keyspace.v1.rs");
    }
}

/// The protocol between stores, `pontoon.peer.v1` (`proto/pontoon/peer/v1/peer.proto`).
pub mod peer {
    pub mod features;

    /// A disk hangs if its store reports that a sync takes longer than this.
    pub const HANGING_DISK_WAIT: std::time::Duration = std::time::Duration::from_secs(1);

    /// Version 1 of the protocol between stores.
    pub mod v1 {
        #![allow(missing_docs, unreachable_pub, unused_qualifications, elided_lifetimes_in_paths)]
        #![allow(clippy::all)]
        include!("generated/pontoon.peer.v1.rs");
    }
}

/// The services of the etcd v3 API, `etcdserverpb` (`proto/etcd/etcdserverpb/rpc.proto`). Names and numbers are etcd's.
#[cfg(feature = "etcd")]
pub mod etcdserverpb {
    #![allow(missing_docs, unreachable_pub, unused_qualifications, elided_lifetimes_in_paths)]
    #![allow(clippy::all)]
    include!("generated/etcdserverpb.rs");
}

/// The records of the etcd v3 API, `mvccpb` (`proto/etcd/mvccpb/kv.proto`).
#[cfg(feature = "etcd")]
pub mod mvccpb {
    #![allow(missing_docs, unreachable_pub, unused_qualifications, elided_lifetimes_in_paths)]
    #![allow(clippy::all)]
    include!("generated/mvccpb.rs");
}

/// The users and roles of the etcd v3 API, `authpb` (`proto/etcd/authpb/auth.proto`).
#[cfg(feature = "etcd")]
pub mod authpb {
    #![allow(missing_docs, unreachable_pub, unused_qualifications, elided_lifetimes_in_paths)]
    #![allow(clippy::all)]
    include!("generated/authpb.rs");
}

/// The lock service of the etcd v3 API, `v3lockpb` (`proto/etcd/v3lockpb/lock.proto`).
#[cfg(feature = "etcd")]
pub mod v3lockpb {
    #![allow(missing_docs, unreachable_pub, unused_qualifications, elided_lifetimes_in_paths)]
    #![allow(clippy::all)]
    include!("generated/v3lockpb.rs");
}

/// The election service of the etcd v3 API, `v3electionpb` (`proto/etcd/v3electionpb/election.proto`).
#[cfg(feature = "etcd")]
pub mod v3electionpb {
    #![allow(missing_docs, unreachable_pub, unused_qualifications, elided_lifetimes_in_paths)]
    #![allow(clippy::all)]
    include!("generated/v3electionpb.rs");
}

/// The descriptors of every service and message, for gRPC reflection.
pub const DESCRIPTORS: &[u8] = include_bytes!("generated/descriptors.bin");
