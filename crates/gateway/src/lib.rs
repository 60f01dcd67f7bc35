//! The request path between a client's connection and a keyspace.
//!
//! | module | job |
//! |---|---|
//! | `listener` | accepts connections, and passes each request through the checks to its service |
//! | `json` | etcd's JSON gateway, which translates to gRPC before the checks |
//! | `protocol` | gRPC's rules for methods, content types, deadlines and compression |
//! | `admission` | admission control: shares of connections, request slots, watchers and memory |
//! | `access` | authentication, authorization and the audit log |
//! | `tls` | certificates of the listeners and dialers |
//! | `forward` | proxies requests for keyspaces that are on other stores |
//! | `tenancy` | fair queueing among keyspaces, per-keyspace rate limits and work classes |
//! | `telemetry` | call counters, failures by cause, latency histograms and traces |
//! | `health` | health probes, and the metrics endpoint |
//! | `files` | the budget of file descriptors |

mod access;
mod admission;
pub mod files;
mod forward;
pub mod health;
mod json;
mod listener;
mod protocol;
mod sender;
mod telemetry;
mod tenancy;
mod tls;

pub use access::audit::{Audited, Auditor, Record};
pub use access::audit_log::timeline::Timeline;
pub use access::audit_log::{AuditLines, AuditLog, AuditLogWriter};
pub use access::callers::Caller;
pub use access::default_keyspace::DefaultKeyspace;
pub use access::exposure::{ExposedPorts, Exposure};
pub use access::without_admin::WithoutAdmin;
pub use forward::channels::StoreChannel;
pub use forward::relay::Relay;
pub use json::fuzzing::exercise as exercise_json;
pub use listener::connections::serve_peers;
pub use listener::open_connections::{ClientConnections, ShedAmount};
pub use listener::server::{
    CONSOLE_PROXY_HEADER, ClientServer, ClientServices, ClientSettings, InternalKv, Listener, ListenerConfig,
};
pub use listener::stage::{Stages, StartupStage};
pub use listener::tunnels::Tunnels;
pub use telemetry::latency::{Effect, Method, RequestTimes};
pub use telemetry::recent;
pub use telemetry::traces::Traces;
pub use tenancy::costs::recent_costs;
pub use tenancy::{FairQueue, TenantCall, TenantWork};
pub use tls::{StoreDialer, Tls, TlsConfig, TlsFiles};
