//! Deterministic simulation of whole stores.
//!
//! A run executes the production code of `pontoon-kv` (services, state machine and engine), the registry,
//! `pontoon-cluster` and continuous backup, on the simulated clock, network and disks of `pontoon-node-sim`. One seed
//! determines the configuration, the workload, the faults and the thread schedule.
//!
//! Clients write, read, compact, watch and hold leases. An operator creates, moves and deletes keyspaces, and adds and
//! removes stores. The faults are those of `pontoon-node-sim`, outages of the bucket, and damaged files.
//!
//! # Properties
//! One watcher per keyspace records its history. A sequential model checks that history, and every response against it.
//! - Each revision is the effect of one submitted write, or the end of a lease. No acknowledged write is lost, no
//!   rejected write is executed, and no write is executed twice.
//! - Writes, transactions and reads are linearizable. Serializable reads and paged lists see one revision.
//! - Watch events are ordered, unique, complete and atomic, also after resumption. Filters, `prev_kv`, progress
//!   notifications and cancellations by compaction are correct.
//! - No lease expires before its TTL has passed since its last renewal.
//! - Replicas have the same hash at the same revision.
//! - A keyspace that is restored from the bucket equals the history at its revision.
//! - A keyspace takes a write within 30 seconds while a quorum of its replicas is running, connected and undamaged.
//! - Nothing panics, and no store or state machine fails unless a fault causes that.
//!
//! After the faults end:
//! - Every change of the registry completes, and the Raft configurations, logs and states match the registry.
//! - Every replica serves writes and reads, abandoned leases expire, and the backup reaches the last revision.
//! - A maintenance procedure runs: a rolling restart, a drain, a scale-out, a scale-in or a replacement. At a random
//!   step, a store or a zone fails whose loss the cluster tolerated before. Every keyspace and the registry must serve
//!   within 30 seconds, and the procedure must complete afterwards.
//! - In [`Scenario::Permits`], two operators ask for maintenance permits while disks are full, links are cut or stores are
//!   down. Stopping the stores that get one must cost no keyspace its quorum.
//! - Files are damaged on several stores at once, leaving a good copy of each keyspace. The cluster must repair itself.
//!   A store whose log has lost acknowledged data must refuse to run, and is replaced.
//! - With more than three stores, one is wiped and restarted. Two stores never serve one cluster id with different
//!   histories. Its replicas must be rebuilt, and the checks must pass again.
//!
//! [`Scenario::Wipes`] wipes stores of a cluster that has grown from its founders. [`Scenario::MissedChanges`] keeps a
//! store down while another is replaced, and then needs it for a quorum.
//!
//! [`Scenario::QuorumLoss`] recovers keyspaces that have lost their quorum; `quorum_loss.rs` lists its properties.
//!
//! [`Scenario::Scale`] takes a store and then a zone from a large cluster; see `scale.rs`.
//!
//! [`Scenario::Switchover`] and [`Scenario::Moves`] pass a keyspace between clusters, with the real admin API. One cluster at a time
//! acknowledges its writes, no revision is used twice, and the last owner has every acknowledged write. Only an operator who
//! uses force may lose the former owner's last writes.
//!
//! [`Scenario::Overload`] sends gRPC clients through the gateway to stores with slow disks; `overload.rs` lists its properties.
//! [`Scenario::Steadiness`] also forwards their calls, among seven stores that fail one at a time; see `steadiness.rs`.
//!
//! # Limits
//! The limits of `pontoon-node-sim` apply. In the other scenarios, clients call the etcd services in process. Authentication,
//! rate limits and the forwarding of calls do not run, and CPU time is free. In one cluster, the operator proposes registry changes directly. Stores start and stop
//! through `pontoon_cluster::runtime`, as in the server, but have no TLS, and all run the same build. The engine's cache
//! never evicts. A restore is assembled and parsed, but not loaded into a cluster.
//!
//! Only one log is damaged at a time, and never by a read error. The operator replaces a store that has lost its log;
//! the store's own quarantine and rejoin do not run. The same holds for a wiped store.
//!
//! No zone fails during a procedure that changes the number of voters of the registry by two. While a store joins, the
//! registry need not survive the loss of a zone.

mod availability;
mod backup;
mod bucket;
mod clients;
mod cluster;
mod damage;
mod gateway;
mod growth;
mod history;
mod host;
mod identity;
mod impairments;
mod ledger;
mod liveness;
mod mutation;
mod nemesis;
mod operator;
mod outcome;
mod overload;
mod ownership;
mod permits;
mod placement;
mod procedures;
mod process;
mod profile;
mod quorum_loss;
mod scale;
mod simulation;
mod site;
mod startup;
mod steadiness;
mod store;
mod tenant;

pub use outcome::Failure;
pub use pontoon_node_sim::Report;
pub use profile::Scenario;
pub use simulation::Simulation;
