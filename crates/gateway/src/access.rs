//! Authentication and authorization of requests. `access/guard.rs` applies them.
//!
//! | file | job |
//! |---|---|
//! | `access/policy.rs` | decides whether a caller may make a request, by the current registry |
//! | `access/grant.rs` | repeats that decision for each message of the request and of its response |
//! | `access/forwarded_grant.rs` | checks that a forwarded call was authorized after the last change of its group |
//! | `access/freshness.rs` | brings the registry up to date for a decision |
//! | `access/scope.rs` | restricts requests to the keyspaces that their certificate and TLS handshake allow |
//! | `access/certificates.rs` | checks client certificates against those that keyspaces accept or have revoked |
//! | `access/trust.rs` | gives TLS handshakes the certificates and CAs of keyspaces |
//! | `access/changes.rs` | executes calls that change the cluster, each message with its audit record |
//! | `access/browsers.rs` | allowed origins (`--cors`) and host names (`--host-whitelist`) |
//! | `access/callers.rs` | identifies the operator that sends a request |
//! | `access/without_admin.rs` | who may administer and join a cluster that has no admin |
//! | `access/default_keyspace.rs` | the etcd users of `default`, and whether it is in use |
//! | `access/rights.rs` | the role that each call needs |
//! | `access/private_keyspaces.rs` | hides private keyspaces from unauthorized callers |
//! | `access/hosts.rs` | resolves host names to keyspaces |
//! | `access/unnamed.rs` | refuses a request that names no keyspace, and may not mean `default` |
//! | `access/recheck.rs` | signals open streams to check their credentials again |
//! | `access/forwarded_identity.rs` | the caller's identity in forwarded requests |
//! | `access/authors.rs` | the client identity that a keyspace records with each write |
//! | `access/audit.rs`, `access/audit_log.rs` | audit records, and the keyspace that stores them |
//! | `access/exposure.rs`, `access/expiry.rs` | warnings about unauthenticated ports and expiring credentials |

pub(crate) mod audit;
pub(crate) mod audit_log;
pub(crate) mod authors;
pub(crate) mod browsers;
pub(crate) mod callers;
pub(crate) mod certificates;
pub(crate) mod changes;
pub(crate) mod default_keyspace;
pub(crate) mod expiry;
pub(crate) mod exposure;
pub(crate) mod forwarded_grant;
pub(crate) mod forwarded_identity;
pub(crate) mod freshness;
pub(crate) mod grant;
pub(crate) mod guard;
pub(crate) mod hosts;
pub(crate) mod policy;
pub(crate) mod private_keyspaces;
pub(crate) mod recheck;
pub(crate) mod rights;
pub(crate) mod scope;
pub(crate) mod trust;
pub(crate) mod unnamed;
pub(crate) mod without_admin;
