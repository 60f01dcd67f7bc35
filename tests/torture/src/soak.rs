//! The soak test: the production profile under Kubernetes-like tenants, a seeded operator and seeded faults.
//!
//! Tenants, operator, store faults and bucket outages run concurrently and do not coordinate, so any operation can meet any
//! fault. No check demands a speed: each waits for its condition until [`recorder::DEADLINE`].
//!
//! | module | contents |
//! |---|---|
//! | `run` | setup, the concurrent phase and the final checks |
//! | `context` | the state that all parts share |
//! | `stores` | store processes, their disks, and the proxies between them |
//! | `cli` | `pontoon` commands, run as the admin |
//! | `session` | a client's TLS connection and login |
//! | `tenant`, `credentials` | a tenant's state; issuing and rotating its credentials |
//! | `workload`, `watch` | a tenant's clients |
//! | `busy`, `api_servers` | a tenant that overloads the stores; tenants with the clients of a control plane |
//! | `operator`, `restore`, `logs`, `erasure` | the operator's actions |
//! | `faults`, `damage` | fault injection, and the checks of `status` and of progress |
//! | `procedures` | maintenance procedures, each with one store failure |
//! | `health` | the check that `status` reports failing tenants |
//! | `history`, `audit`, `resources` | the checks of tenant data, of the audit log and of resource growth |
//! | `recorder`, `report` | violations and the timeline; the HTML report |
//! | `diagnosis`, `distances`, `drill`, `site` | shorter tests with the same parts: injected causes of failure, distant sites, and disaster recovery |

mod api_servers;
mod audit;
mod busy;
mod cli;
mod context;
mod credentials;
mod damage;
mod diagnosis;
mod distances;
mod drill;
mod erasure;
mod failures;
mod faults;
mod health;
mod history;
mod logs;
mod operator;
mod procedures;
mod recorder;
mod report;
mod resources;
mod restore;
mod run;
mod session;
mod site;
mod stores;
mod tenant;
mod watch;
mod workload;

pub(crate) use diagnosis::{DiagnosisArguments, run as diagnosis};
pub(crate) use distances::{DistancesArguments, run as distances};
pub(crate) use drill::handover::{HandoverArguments, run as handover};
pub(crate) use drill::{DrillArguments, run as drill};
pub(crate) use run::{SoakArguments, run};
