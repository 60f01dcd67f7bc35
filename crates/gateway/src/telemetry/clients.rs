//! Remembers the last success and the refusals of each credential, and the failures of unauthenticated callers.
//!
//! gRPC backs off for up to two minutes, so a client that is locked out leaves no trace in a window of seconds.

use std::net::IpAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use pontoon_proto::FailureCause;
use pontoon_proto::v1::{ClientRecord, FailureCount};
use pontoon_raft_core::types::GroupId;

use crate::sender::{Credential, Sender};

/// The most records of one keyspace's credentials, and of the store's unauthenticated callers.
const CREDENTIALS_MAX: usize = 8;
const STRANGERS_MAX: usize = 256;
/// A record is dropped after this time without a request.
const KEPT: Duration = Duration::from_secs(24 * 3600);
const STRANGERS_KEPT: Duration = Duration::from_secs(3600);

/// Consecutive refusals.
#[derive(Clone, Copy, Debug)]
struct Refusals {
    cause: FailureCause,
    count: u32,
    first: Instant,
    last: Instant,
}

#[derive(Clone, Debug)]
pub(super) struct Client {
    pub(super) keyspace: Option<GroupId>,
    credential: Option<Credential>,
    address: Option<IpAddr>,
    pub(super) first_seen: Instant,
    served: Option<Instant>,
    refusals: Option<Refusals>,
    /// The listener's description of the last refused handshake.
    handshake: Option<Arc<str>>,
}

impl Client {
    fn refuse(&mut self, cause: FailureCause, at: Instant) {
        let (count, first) = self.refusals.map_or((0, at), |earlier| (earlier.count, earlier.first));
        self.refusals = Some(Refusals { cause, count: count.saturating_add(1), first, last: at });
        self.handshake = None;
    }

    pub(super) fn is_refused(&self) -> bool {
        self.refusals.is_some()
    }

    pub(super) fn last_seen(&self) -> Instant {
        self.refusals.map(|refusals| refusals.last).or(self.served).unwrap_or(self.first_seen)
    }

    pub(super) fn report(&self, keyspace: String, now: Instant) -> ClientRecord {
        let ago = |then: Instant| now.saturating_duration_since(then).as_millis() as u64;
        ClientRecord {
            keyspace,
            keyspace_id: self.keyspace.map_or(0, |keyspace| keyspace.0),
            credential: self.credential.map(|credential| credential.to_string()).unwrap_or_default(),
            address: self.address.map(|address| address.to_string()).unwrap_or_default(),
            first_seen_ms_ago: ago(self.first_seen),
            served_ms_ago: self.served.map(ago),
            refused: self.refusals.map(|Refusals { cause, count, last, .. }| FailureCount {
                cause: cause.name().to_owned(),
                count: count.into(),
                last_ms_ago: ago(last),
            }),
            refused_since_ms_ago: self.refusals.map_or(0, |refusals| ago(refusals.first)),
            handshake: self.refusals.and(self.handshake.as_deref()).unwrap_or_default().to_owned(),
        }
    }
}

/// A bounded list of records. When it is full, a new one replaces the least recently seen, if possible one that is not refused.
#[derive(Debug, Default)]
pub(super) struct Clients(pub(super) Vec<Client>);

impl Clients {
    fn find_or_add(&mut self, max: usize, new: Client, is_same: impl Fn(&Client) -> bool) -> &mut Client {
        let at = self.0.iter().position(is_same).unwrap_or_else(|| {
            let oldest =
                (0..self.0.len()).min_by_key(|at| (self.0[*at].is_refused(), self.0[*at].last_seen()));
            if let Some(oldest) = oldest.filter(|_| self.0.len() == max) {
                self.0.swap_remove(oldest);
            }
            self.0.reserve_exact(1);
            self.0.push(new);
            self.0.len() - 1
        });
        &mut self.0[at]
    }

    fn of_credential(&mut self, keyspace: GroupId, sender: &Sender, at: Instant) -> &mut Client {
        let Sender { credential, address, .. } = *sender;
        let new = Client {
            keyspace: Some(keyspace),
            credential,
            address,
            first_seen: at,
            served: None,
            refusals: None,
            handshake: None,
        };
        self.find_or_add(CREDENTIALS_MAX, new, |it| (it.credential, it.address) == (credential, address))
    }

    /// Returns whether the keyspace has seen this credential, which may have been removed from the registry since.
    pub(super) fn knows(&self, credential: Credential) -> bool {
        self.0.iter().any(|client| client.credential == Some(credential))
    }

    /// Records a served request. One that `needs_login` also ends the refusals of logins.
    pub(super) fn served(&mut self, keyspace: GroupId, sender: &Sender, needs_login: bool, at: Instant) {
        let client = self.of_credential(keyspace, sender, at);
        let is_token = matches!(sender.credential, Some(Credential::Token(..)));
        client.refusals.take_if(|refusals| needs_login || is_token || refusals.cause != FailureCause::Login);
        if !client.is_refused() {
            client.served = Some(at);
        }
    }

    pub(super) fn refused(&mut self, keyspace: GroupId, sender: &Sender, cause: FailureCause, at: Instant) {
        self.of_credential(keyspace, sender, at).refuse(cause, at);
    }

    /// Records the failure of an unauthenticated caller that has named `keyspace`.
    pub(super) fn refused_stranger(
        &mut self,
        keyspace: Option<GroupId>,
        address: Option<IpAddr>,
        cause: FailureCause,
        at: Instant,
    ) {
        let new = Client {
            keyspace,
            credential: None,
            address,
            first_seen: at,
            served: None,
            refusals: None,
            handshake: None,
        };
        let is_same = |it: &Client| {
            (it.keyspace, it.address, it.refusals.map(|refusals| refusals.cause))
                == (keyspace, address, Some(cause))
        };
        self.find_or_add(STRANGERS_MAX, new, is_same).refuse(cause, at);
    }

    pub(super) fn explain(
        &mut self,
        keyspace: Option<GroupId>,
        sender: &Sender,
        cause: FailureCause,
        evidence: &str,
    ) {
        let is_meant = |it: &&mut Client| {
            (it.keyspace, it.address, it.refusals.map(|refusals| refusals.cause))
                == (keyspace, sender.address, Some(cause))
                && it.credential.is_none_or(|credential| Some(credential) == sender.credential)
        };
        self.0.iter_mut().filter(is_meant).for_each(|client| client.handshake = Some(evidence.into()));
    }

    pub(super) fn forget_idle(&mut self, now: Instant) {
        let kept = |client: &Client| if client.credential.is_some() { KEPT } else { STRANGERS_KEPT };
        self.0.retain(|client| now < client.last_seen() + kept(client));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn memory_is_bounded_and_served_clients_do_not_push_out_a_refused_one() {
        let (mut clients, now) = (Clients::default(), Instant::now());
        let sender = |id| Sender { credential: Some(Credential::Certificate(id)), ..Sender::default() };
        clients.refused(GroupId(7), &sender(0), FailureCause::Login, now);
        (1..100).for_each(|id| clients.served(GroupId(7), &sender(id), true, now + Duration::from_secs(id)));
        assert_eq!(clients.0.len(), CREDENTIALS_MAX);
        let refused = |clients: &Clients| clients.0.iter().filter(|client| client.is_refused()).count();
        clients.served(GroupId(7), &sender(0), false, now);
        assert_eq!(refused(&clients), 1, "a call that needs no login says nothing about the password");
        clients.served(GroupId(7), &sender(0), true, now);
        assert_eq!(refused(&clients), 0);
        clients.forget_idle(now + 2 * KEPT);
        for host in 0..1000_u32 {
            clients.refused_stranger(None, Some(IpAddr::V4(host.into())), FailureCause::Plaintext, now);
        }
        assert_eq!(clients.0.len(), STRANGERS_MAX);
    }
}
