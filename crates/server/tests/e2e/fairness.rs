//! Fair queueing between tenants.
