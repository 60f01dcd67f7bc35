//! Limits, quotas, flow control and resource exhaustion. No client may block the others.

mod blocking;
mod fairness;
mod flow;
mod per_keyspace;
mod quota;
mod scarce;
mod shares;
