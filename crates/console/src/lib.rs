//! The web console: a single-page application that every store serves.
//!
//! ```text
//!   browser -- GET /console/            assets.rs     embedded files; no build step, no external resources
//!           -- GET /console/api/WHAT -> origin.rs     CSRF and DNS rebinding checks
//!                                       pages/        one module per endpoint
//!                                       rpc.rs     -> this store's own gRPC services, and other stores'
//!                                       jobs.rs       restores and rewinds, which outlast a request
//! ```
//!
//! The console has no permissions of its own. Each request becomes calls to the admin API or to a keyspace with the caller's credentials,
//! which are authorized and audited as on the client port. A listener that is more exposed than that port allows less: see [`ListenerExposure`].
//!
//! [`ReportService`] is the gRPC service through which each store reports on itself, including the last hour of metrics, which [`Ring`] keeps in
//! 20 KiB of memory. The store that served the page queries the others.

mod assets;
mod error;
mod jobs;
mod origin;
mod pages;
mod process;
mod query;
mod reports;
mod ring;
mod rpc;
mod table;

pub use origin::ListenerExposure;
pub use pages::{Console, Options, Parts};
pub use reports::ReportService;
pub use ring::{INTERVAL, Point, Ring};
pub use rpc::Service;
