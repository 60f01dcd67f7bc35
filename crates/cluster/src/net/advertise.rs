//! Replaces wildcard addresses before they are advertised. `0.0.0.0` and `[::]` can be bound, but other machines cannot dial
//! them.

use std::net::{IpAddr, Ipv4Addr, SocketAddr, UdpSocket};

use pontoon_common::HostPort;

/// Returns the address to advertise for the configured address `configured`. If that is a wildcard address, its
/// port is kept. Its host is replaced by that of `other` (an address known to be reachable), or else by this
/// machine's outbound IP address.
pub fn advertised_address(flag: &str, configured: &HostPort, other: Option<&HostPort>) -> HostPort {
    if !configured.is_unspecified() {
        return configured.clone();
    }
    let other = other.filter(|other| !other.is_unspecified() && !other.is_loopback());
    let instead = match other {
        Some(other) => other.with_port(configured.port()),
        None => HostPort::of_ip(own_address(), configured.port()),
    };
    tracing::warn!(
        "{flag} is {configured}, a wildcard address: advertising {instead} instead; set {flag} if this store is reached at another address"
    );
    instead
}

/// Returns the source address of the default route. Connecting a UDP socket selects a route without sending packets.
fn own_address() -> IpAddr {
    // Documentation addresses (RFC 5737, RFC 3849) are unassigned, so the default route applies.
    let towards = [("0.0.0.0:0", "192.0.2.1:9"), ("[::]:0", "[2001:db8::1]:9")];
    let chosen = towards.iter().find_map(|(any, there)| {
        let socket = UdpSocket::bind(any).ok()?;
        socket.connect(there).ok()?;
        socket.local_addr().ok().map(|address: SocketAddr| address.ip())
    });
    // A machine without a network is reachable only over loopback.
    chosen.filter(|ip| !ip.is_unspecified()).unwrap_or(IpAddr::V4(Ipv4Addr::LOCALHOST))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_wildcard_address_is_never_advertised() {
        let address = |text: &str| text.parse::<HostPort>().expect(text);
        let configured = |configured: &str, other: &str| {
            advertised_address("--f", &address(configured), Some(&address(other))).to_string()
        };
        assert_eq!(configured("h:1", "n1:2380"), "h:1");
        assert_eq!(configured("0.0.0.0:2379", "n1:2380"), "n1:2379");
        assert_eq!(configured("[::]:2379", "[2001:db8::7]:2380"), "[2001:db8::7]:2379");
        for any in ["0.0.0.0:7", "[::]:7"] {
            for other in ["127.0.0.1:2380", "localhost:2380", "[::1]:2380", "0.0.0.0:2380"] {
                let instead = address(&configured(any, other));
                assert!(!instead.is_unspecified() && instead.port() == 7, "{any} {other}: {instead}");
            }
        }
    }
}
