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
//! Each store reports on itself through the admin API's service `Console`. The store that served the page queries the others.

mod assets;
mod error;
mod jobs;
mod origin;
mod pages;
mod query;
mod rpc;
mod table;

pub use origin::ListenerExposure;
pub use pages::{Console, Options, Parts};
pub use rpc::Service;
