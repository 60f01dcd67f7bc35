//! Compatibility with etcd: its clients, its JSON gateway, its health checks and its metrics.

mod auth;
mod etcd_metrics;
mod etcdctl;
mod etcdctl_table;
mod gateway;
mod grpc_health;
mod grpc_rules;
mod health;
mod kubernetes;
mod pings;
mod request_limits;
