//! The authorization decision: whether a caller may make a request, according to this store's current
//! registry.
//!
//! These functions never wait, so they can run both when the headers arrive and again for each message
//! (`grant.rs`).

use std::sync::Arc;

use http::{Extensions, HeaderMap, Request};
use pontoon_cluster::StoreHandle;
use pontoon_common::OperatorToken;
use pontoon_kv::keyspace::{HiddenKeyspace, OtherLogins, names_one, with_name};
use pontoon_proto::FailureCause;
use pontoon_raft_core::types::GroupId;
use pontoon_registry::{AUDIT_NAME, DEFAULT_GROUP, GroupRecord, OperatorRole, Registry};
use pontoon_tls::internal::ListedHosts;
use pontoon_tls::{ConnectionInfo, PeerCertificate};
use tokio::sync::watch;
use tonic::Status;

use super::{certificates, scope};
use crate::access::callers::{
    Authentication, Caller, bad_token, forwarded_operator, identify, login_needed, operator_of, token,
};
use crate::access::freshness::Freshness;
use crate::access::private_keyspaces::{UnknownToken, admitted_to, enter};
use crate::access::recheck::RightsWatcher;
use crate::access::rights::{MinRole, Owners, Right};
use crate::admission::slots::Origin;
use crate::protocol::methods::{self, Api, GrpcMethod, Trait};
use crate::sender::{Credential, Sender, Standing, first_bytes};
use crate::telemetry::outcomes::Outcomes;

/// The permission needed to read the metrics while any keyspace is private.
const METRICS_RIGHT: Right = Right { min_role: MinRole::Viewer, owners: Owners::No };

/// Authorizes requests against the registry.
#[derive(Debug)]
pub(crate) struct Policy {
    pub(crate) store: StoreHandle,
    pub(crate) freshness: Freshness,
    rights: RightsWatcher,
    /// The counters for refused TLS handshakes.
    pub(crate) outcomes: Arc<Outcomes>,
    /// The host names in the certificate of the client listeners.
    listed_hosts: Option<ListedHosts>,
}

/// The reason why a call is refused.
pub(crate) enum Refusal {
    Final(Status),
    /// The caller's token is unknown to this store. It may be so new that the local registry lacks it.
    BadToken,
}

impl From<Refusal> for Status {
    fn from(refusal: Refusal) -> Self {
        match refusal {
            Refusal::Final(status) => status,
            Refusal::BadToken => bad_token(),
        }
    }
}

impl Policy {
    pub(crate) fn new(
        store: StoreHandle,
        outcomes: Arc<Outcomes>,
        listed_hosts: Option<ListedHosts>,
    ) -> Self {
        Self {
            freshness: Freshness { store: store.clone() },
            store,
            rights: RightsWatcher::default(),
            outcomes,
            listed_hosts,
        }
    }

    /// A snapshot of the registry.
    pub(crate) fn registry(&self) -> Arc<Registry> {
        self.store.registry()
    }

    /// Returns a receiver that is notified whenever operators, closed (private) keyspaces or certificates
    /// change.
    pub(crate) fn changes(&self) -> watch::Receiver<()> {
        self.rights.changes(&self.store.registry)
    }

    /// Returns the role that a call needs; `None` if the keyspace's own authorization applies, or the call is
    /// public.
    pub(crate) fn right(&self, method: &GrpcMethod) -> Option<Right> {
        if method.api == Api::Metrics {
            return (!self.store.registry.borrow().closed.is_empty()).then_some(METRICS_RIGHT);
        }
        method.right
    }

    /// Returns whether the request was forwarded by another store, with the identity of an operator.
    pub(crate) fn comes_from_store(&self, head: &Request<()>) -> bool {
        forwarded_operator(&self.registry(), head.extensions()).is_some()
    }

    /// Returns whether another store has authorized and forwarded the request. That store then also rechecks
    /// the authorization for each message.
    pub(crate) fn is_checked_elsewhere(&self, head: &Request<()>) -> bool {
        self.comes_from_store(head) || admitted_to(head.extensions()).is_some()
    }

    /// The operator that the request's credentials identify, whether or not it may make the call.
    pub(crate) fn caller(&self, head: &Request<()>) -> Option<Caller> {
        match identify(&self.registry(), head.headers(), head.extensions()) {
            Authentication::Operator(caller) => Some(caller),
            Authentication::Anonymous | Authentication::BadToken => None,
        }
    }

    /// Returns the caller to name in an audit record: an operator, or the holder of a tenant's certificate.
    pub(crate) fn audited_caller(&self, head: &Request<()>) -> Option<Caller> {
        self.caller(head).or_else(|| bound_certificate(head.extensions()).map(Caller::holder_of))
    }

    /// Returns the kind of caller to bill for a request that has passed no other check yet. `has_admin` is whether its listener
    /// serves the admin API.
    pub(crate) fn origin(
        &self,
        method: &GrpcMethod,
        headers: &HeaderMap,
        extensions: &Extensions,
        has_admin: bool,
    ) -> Origin {
        let registry = self.registry();
        if bound_certificate(extensions).is_some() {
            return self.keyspace_of_certificate(extensions).map_or(Origin::Anonymous, Origin::Tenant);
        }
        let mut extensions = extensions.clone();
        if let Some(user) = scope::user(headers, &extensions) {
            extensions.insert(user);
        }
        match identify(&registry, headers, &extensions) {
            Authentication::Operator(caller) if caller.role == OperatorRole::Owner => {
                let owned = caller.owned().iter().find(|id| registry.groups.get(id).is_some());
                owned.map_or(Origin::Anonymous, |id| Origin::Tenant(GroupId(*id)))
            }
            Authentication::Operator(_) => Origin::Operator,
            // Until the cluster has an admin, every caller of the admin API is one.
            _ if has_admin && !registry.operators.ask_for_login() && method.right.is_some() => {
                Origin::Operator
            }
            _ => Origin::Anonymous,
        }
    }

    /// Returns the first existing keyspace to which the connection's certificate is restricted.
    fn keyspace_of_certificate(&self, extensions: &Extensions) -> Option<GroupId> {
        let registry = self.store.registry.borrow();
        bound_certificate(extensions)?
            .keyspaces
            .iter()
            .find_map(|name| registry.group_named(name))
            .map(GroupRecord::id)
    }

    /// Returns the keyspace that a request addresses, if it exists.
    pub(crate) fn keyspace(&self, head: &Request<()>) -> Option<GroupId> {
        let id = |name: &str| self.store.registry.borrow().group_named(name).map(GroupRecord::id);
        with_name(head.headers(), head.extensions(), id).ok().flatten()
    }

    /// Identifies the sender of a call to a keyspace. A tenant's refused request counts against its own keyspace, so that it cannot
    /// make another one appear unhealthy.
    pub(crate) fn sender(&self, head: &Request<()>, is_refused: bool) -> Sender {
        let (mut sender, shown) = (Sender::of(head.extensions()), token(head.headers()));
        if shown.is_none() && !is_refused {
            return sender;
        }
        let (registry, parsed) = (self.registry(), shown.and_then(OperatorToken::parse));
        let digest = parsed.map(|token| (token.id(), token.sha256()));
        // Time 0 also finds an expired token.
        let holder = digest.as_ref().and_then(|(id, sha256)| registry.operators.of_token(*id, sha256, 0));
        let credential = digest.map(|(id, sha256)| Credential::Token(id, first_bytes(&sha256)));
        if !is_refused {
            if holder.is_some() {
                (sender.standing, sender.credential) = (Standing::Verified, sender.credential.or(credential));
            }
            return sender;
        }
        let named = self.keyspace(head).filter(|_| names_one(head.headers(), head.extensions()));
        let own = match (bound_certificate(head.extensions()), holder.map(|holder| &holder.owns[..]), named) {
            (Some(_), ..) => self.keyspace_of_certificate(head.extensions()),
            (None, Some(owns), Some(named)) => owns.contains(&named.0).then_some(named),
            (None, Some([only]), None) => Some(GroupId(*only)),
            _ => None,
        };
        Sender {
            standing: if own.is_some() { Standing::Verified } else { Standing::Stranger },
            credential: sender.credential.or(credential),
            subject: own.or(named),
            cause: shown.filter(|token| operator_of(&registry, token).is_none()).map(|_| FailureCause::Login),
            ..sender
        }
    }

    /// Authorizes a call that needs a role, and returns its caller.
    pub(crate) fn admit(&self, head: &Request<()>, right: Right) -> Result<Caller, Refusal> {
        let registry = self.registry();
        // Roles are not enforced until the cluster has an admin; `without_admin.rs` has the rules for that time.
        if !registry.operators.ask_for_login() {
            return Ok(Caller::anonymous_admin());
        }
        let caller = match identify(&registry, head.headers(), head.extensions()) {
            Authentication::Operator(caller) => caller,
            Authentication::Anonymous => return Err(Refusal::Final(login_needed())),
            Authentication::BadToken => return Err(Refusal::BadToken),
        };
        permit(&registry, head, &caller, right).map_err(Refusal::Final)?;
        Ok(caller)
    }

    /// Admits a request to its keyspace. If the keyspace is private and the caller may not use it, marks it
    /// as hidden, so that it appears not to exist.
    pub(crate) fn enter(&self, head: &mut Request<()>) -> Result<(), UnknownToken> {
        let registry = self.registry();
        if registry.operators.by_name.is_empty() {
            return Ok(());
        }
        if methods::of(head).is_login() {
            head.extensions_mut().insert(logins(self.store.registry.clone()));
        }
        if registry.closed.is_empty() { Ok(()) } else { enter(head, &registry) }
    }

    /// Resolves a request's keyspace, and checks that the connection's client certificate is valid for the request.
    pub(crate) fn certify(&self, head: &mut Request<()>) -> Result<(), Status> {
        scope::bind(head, &self.registry(), self.listed_hosts.as_ref())?;
        certificates::check(&self.store.registry.borrow(), head)
    }

    /// Re-authorizes a running request against the current registry.
    ///
    /// # Errors
    /// The request would now be rejected.
    pub(crate) fn confirm(&self, head: &Request<()>) -> Result<(), Status> {
        certificates::check(&self.store.registry.borrow(), head)?;
        if let Some(right) = self.right(methods::of(head)) {
            let now = self.admit(head, right)?;
            // The service keeps filtering its results by the rights that the caller had when the call began.
            // So end the call if the caller has since been demoted to the owner role, or is an owner that has
            // lost one of its groups.
            let has_lost_rights = |first: &Caller| {
                now.role == OperatorRole::Owner
                    && (first.role != OperatorRole::Owner || !first.owned().iter().all(|id| now.owns(*id)))
            };
            if head.extensions().get::<Caller>().is_some_and(has_lost_rights) {
                return Err(Status::permission_denied(
                    "pontoon: the caller's rights have changed; call again",
                ));
            }
            return Ok(());
        }
        let mut again = head.clone();
        // Ignore an unknown token: it matters only for a private keyspace, which `enter` then marks as
        // hidden.
        let _ = self.enter(&mut again);
        if again.extensions().get::<HiddenKeyspace>().is_some() {
            return Err(Status::permission_denied("pontoon: the caller may no longer use this keyspace"));
        }
        Ok(())
    }
}

/// Returns whether the stores have yet to add the first admin `name` (`--initial-admin`), or to decide whether `default` is closed.
pub(crate) fn lacks_first_admin(registry: &Registry, name: &str) -> bool {
    let operators = &registry.operators;
    // Setup is unfinished if the admin exists but the keyspace `default` is still public: another store is
    // between those two steps, or this store stopped between them.
    let is_unfinished = operators.by_name.len() == 1
        && operators.by_name.contains_key(name)
        && !registry.is_closed(DEFAULT_GROUP);
    let has_audit_log = registry.group_named(AUDIT_NAME).is_some_and(|group| registry.is_closed(group.id()));
    !has_audit_log && (!operators.ask_for_login() || is_unfinished)
}

/// Returns the connection's client certificate, if it is restricted to keyspaces.
fn bound_certificate(extensions: &Extensions) -> Option<&PeerCertificate> {
    extensions.get::<ConnectionInfo>()?.certificate.as_deref().filter(|it| !it.keyspaces.is_empty())
}

/// Checks the caller's role against the right that a call needs.
fn permit(registry: &Registry, head: &Request<()>, caller: &Caller, right: Right) -> Result<(), Status> {
    let addresses = |matches: &dyn Fn(&str) -> bool| {
        with_name(head.headers(), head.extensions(), matches).unwrap_or(false)
    };
    // Never restore into the audit log: a restore would replace its records, and block writes until it
    // finishes.
    let method = methods::of(head);
    let restores = method.api == Api::Restore && !method.has(Trait::LooksAtRestore);
    if restores && addresses(&|name| name == AUDIT_NAME) {
        return Err(Status::permission_denied(
            "pontoon: only stores write the audit log; restore it under another name",
        ));
    }
    if right.min_role.allows(caller.role) {
        return Ok(());
    }
    let is_owner = caller.role == OperatorRole::Owner;
    // An owner must not open or change a standby's copy, because the primary still serves the keyspace.
    let owns = |name: &str| {
        let group = registry.group_named(name).map(|record| record.group);
        group.is_some_and(|group| caller.owns(group) && !(restores && registry.is_standby_copy(group)))
    };
    match right.owners {
        Owners::Own if is_owner => Ok(()),
        Owners::Addressed if is_owner && addresses(&owns) => Ok(()),
        _ => Err(Status::permission_denied(format!(
            "pontoon: {} has the role {}, and this call needs {} at least",
            caller.name,
            caller.role.name(),
            right.min_role.name()
        ))),
    }
}

/// Lets operators log in through etcd's `Authenticate`, with their name and with their token as the password.
fn logins(registry: watch::Receiver<Arc<Registry>>) -> OtherLogins {
    OtherLogins(Arc::new(move |name, password| {
        let is_valid =
            || operator_of(&registry.borrow(), password).is_some_and(|operator| operator.name == name);
        OperatorToken::is_meant(password).then(is_valid)
    }))
}
