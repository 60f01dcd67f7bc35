//! The caller's identity in a call that one store forwards to another.
//!
//! The next store cannot see the client's certificate, so the forwarding store states what it has verified. It is trusted
//! because the call comes through a tunnel of the peer transport, which admits only the cluster's stores. Only the tunnels'
//! listener turns the header into a request extension, and no client can set an extension.

use http::{HeaderMap, HeaderValue};
use prost::Message;

/// The header in a tunnel: the encoded [`ForwardedIdentity`], in hexadecimal.
const HEADER: &str = "pontoon-caller";

/// A request extension: what the forwarding store has verified about the caller.
#[derive(Clone, PartialEq, Eq, Message)]
pub(crate) struct ForwardedIdentity {
    /// The etcd user that the client's certificate names.
    #[prost(string, optional, tag = "1")]
    pub(crate) user: Option<String>,
    #[prost(message, optional, tag = "2")]
    pub(crate) operator: Option<ForwardedOperator>,
    /// The private keyspace for which the request is authorized.
    #[prost(string, optional, tag = "3")]
    pub(crate) admitted: Option<String>,
    /// Set if the keyspace records the author of each write.
    #[prost(message, optional, tag = "4")]
    pub(crate) author: Option<ForwardedAuthor>,
    /// The access revision by which a client's call is authorized; `None` for a store's own call, and from release 0.4.
    #[prost(uint64, optional, tag = "210")]
    pub(crate) access_revision: Option<u64>,
}

#[derive(Clone, PartialEq, Eq, Message)]
pub(crate) struct ForwardedOperator {
    #[prost(string, tag = "1")]
    pub(crate) name: String,
    #[prost(int32, tag = "2")]
    pub(crate) role: i32,
}

/// The operator's name and the certificate's common name. Either may be empty.
#[derive(Clone, PartialEq, Eq, Message)]
pub(crate) struct ForwardedAuthor {
    #[prost(string, tag = "1")]
    pub(crate) operator: String,
    #[prost(string, tag = "2")]
    pub(crate) certificate: String,
}

impl ForwardedIdentity {
    /// Sets the header of a request for a tunnel. That replaces any value that the client has supplied.
    pub(crate) fn write_to(&self, headers: &mut HeaderMap) {
        let value = HeaderValue::try_from(hex::encode(self.encode_to_vec()));
        headers.insert(HEADER, value.expect("hexadecimal digits are a valid header value"));
    }

    /// Takes the identity out of the headers of a request from a tunnel. Without a valid header, the caller is anonymous.
    pub(crate) fn take_from(headers: &mut HeaderMap) -> Self {
        let encoded = headers.remove(HEADER).and_then(|value| hex::decode(value).ok());
        encoded.and_then(|encoded| Self::decode(&encoded[..]).ok()).unwrap_or_default()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_client_cannot_send_an_identity_through_a_forwarding_store() {
        let admin = Some(ForwardedOperator { name: "admin".into(), role: 4 });
        let claimed = ForwardedIdentity { operator: admin, ..ForwardedIdentity::default() };
        let mut headers = HeaderMap::new();
        claimed.write_to(&mut headers);
        assert_eq!(ForwardedIdentity::take_from(&mut headers.clone()), claimed);
        headers.append(HEADER, headers[HEADER].clone());
        ForwardedIdentity::default().write_to(&mut headers);
        assert_eq!(headers.get_all(HEADER).iter().count(), 1);
        assert_eq!(ForwardedIdentity::take_from(&mut headers), ForwardedIdentity::default());
    }
}
