//! Validation of peer addresses.

use std::net::IpAddr;

/// Returns the host of a valid `host:port`, without the brackets of an IPv6 address.
pub(super) fn host(address: &str) -> Option<&str> {
    let (host, port) = address.rsplit_once(':')?;
    let is_valid = !host.is_empty() && !host.contains('/') && port.parse::<u16>().is_ok_and(|port| port != 0);
    is_valid.then(|| host.trim_start_matches('[').trim_end_matches(']'))
}

pub(super) fn is_loopback(address: &str) -> bool {
    host(address)
        .is_some_and(|host| host == "localhost" || host.parse().is_ok_and(|ip: IpAddr| ip.is_loopback()))
}
