//! `etcdserverpb.Auth`: users, roles and logins.
//!
//! Passwords are hashed here, before anything is proposed, and tokens are issued here. `auth/token.rs` explains why
//! every store can verify another store's tokens. `session.rs` resolves tokens and client certificates to users.

use pontoon_proto::etcdserverpb::auth_server::Auth;
use pontoon_proto::etcdserverpb::{
    AuthDisableRequest, AuthDisableResponse, AuthEnableRequest, AuthEnableResponse, AuthRoleAddRequest,
    AuthRoleAddResponse, AuthRoleDeleteRequest, AuthRoleDeleteResponse, AuthRoleGetRequest,
    AuthRoleGetResponse, AuthRoleGrantPermissionRequest, AuthRoleGrantPermissionResponse,
    AuthRoleListRequest, AuthRoleListResponse, AuthRoleRevokePermissionRequest,
    AuthRoleRevokePermissionResponse, AuthStatusRequest, AuthStatusResponse, AuthUserAddRequest,
    AuthUserAddResponse, AuthUserChangePasswordRequest, AuthUserChangePasswordResponse,
    AuthUserDeleteRequest, AuthUserDeleteResponse, AuthUserGetRequest, AuthUserGetResponse,
    AuthUserGrantRoleRequest, AuthUserGrantRoleResponse, AuthUserListRequest, AuthUserListResponse,
    AuthUserRevokeRoleRequest, AuthUserRevokeRoleResponse, AuthenticateRequest, AuthenticateResponse,
    ResponseHeader,
};
use tonic::{Request, Response, Status};

use super::EtcdServices;
use super::session::{Session, now_seconds};
use crate::auth::{AuthChange, Caller, SECRET_BYTES, password};
use crate::command::Command;
use crate::consensus::Consensus;
use crate::error::EtcdError;
use crate::error::outcome;
use crate::keyspace::OtherLogins;
use crate::mvcc::state::Keyspace;

pub(super) fn random<const N: usize>() -> Result<[u8; N], Status> {
    pontoon_platform::random::bytes()
        .map_err(|e| outcome::internal(format!("pontoon: the system's random number generator failed: {e}")))
}

impl<C: Consensus> EtcdServices<C> {
    /// Hashes or verifies a password on another thread.
    async fn with_password<T: Send + 'static>(
        &self,
        keyspace: &Keyspace,
        work: impl FnOnce() -> T + Send + 'static,
    ) -> Result<T, Status> {
        let account = std::sync::Arc::clone(&keyspace.account);
        let hashed = self.0.hashing.run(keyspace.group(), move || account.timed(work)).await;
        hashed.ok_or_else(|| Status::unavailable("etcdserver: server stopped"))
    }

    /// Returns the hash to store for a new password: the client's own hash if it sent one, or else that of `password`.
    async fn hash(&self, keyspace: &Keyspace, password: String, hashed: String) -> Result<String, Status> {
        if !hashed.is_empty() {
            if !password::is_usable(&hashed) {
                return Err(EtcdError::BadPasswordHash.status());
            }
            return Ok(hashed);
        }
        let salt = random()?;
        self.with_password(keyspace, move || password::hash(&password, salt))
            .await?
            .map_err(EtcdError::status)
    }

    async fn change_auth(
        &self,
        session: &Session,
        change: AuthChange,
    ) -> Result<Option<ResponseHeader>, Status> {
        let command = Command::Auth(change).encode();
        let mut response: AuthDisableResponse = self.propose(session, None, command).await?;
        self.complete(session, &mut response.header);
        Ok(response.header)
    }

    /// Authenticates the caller, and waits until this replica has applied all earlier changes to users and
    /// roles.
    async fn up_to_date<T>(&self, request: &Request<T>) -> Result<Session, Status>
    where
        T: Sync,
    {
        let session = self.session(request.metadata(), request.extensions()).await?;
        self.read_barrier(&session).await?;
        Ok(session)
    }
}

macro_rules! changes {
    ($($method:ident($request:ident) -> $response:ident, |$session:ident, $services:ident, $r:ident| $change:expr;)*) => {
        #[tonic::async_trait]
        impl<C: Consensus> Auth for EtcdServices<C> {
            $(async fn $method(&self, request: Request<$request>) -> Result<Response<$response>, Status> {
                let $session = self.session(request.metadata(), request.extensions()).await?;
                // The permission is checked again at apply time. This early check keeps unauthorized callers
                // from making the store hash a password.
                $session.permit_admin()?;
                let ($services, $r) = (self, request.into_inner());
                let change = $change;
                let header = self.change_auth(&$session, change).await?;
                Ok(Response::new($response { header }))
            })*

            async fn auth_status(
                &self,
                request: Request<AuthStatusRequest>,
            ) -> Result<Response<AuthStatusResponse>, Status> {
                // As in etcd 3.7, a client may ask before it logs in.
                let session = self.up_to_date(&request).await?;
                let control = session.control();
                Ok(Response::new(AuthStatusResponse {
                    header: self.header(&session, session.revision()),
                    enabled: control.auth.is_enabled(),
                    auth_revision: control.auth.revision(),
                }))
            }

            async fn authenticate(
                &self,
                request: Request<AuthenticateRequest>,
            ) -> Result<Response<AuthenticateResponse>, Status> {
                self.log_in(request).await
            }

            async fn user_get(
                &self,
                request: Request<AuthUserGetRequest>,
            ) -> Result<Response<AuthUserGetResponse>, Status> {
                let session = self.up_to_date(&request).await?;
                let name = request.into_inner().name;
                if !matches!(&session.caller, Caller::User { name: own, .. } if **own == *name) {
                    session.permit_admin()?;
                }
                let control = session.control();
                let user = control.auth.user(&name).ok_or_else(|| EtcdError::UserNotFound.status())?;
                let header = self.header(&session, session.revision());
                Ok(Response::new(AuthUserGetResponse { header, roles: user.roles.clone() }))
            }

            async fn user_list(
                &self,
                request: Request<AuthUserListRequest>,
            ) -> Result<Response<AuthUserListResponse>, Status> {
                let session = self.up_to_date(&request).await?;
                session.permit_admin()?;
                let (header, control) = (self.header(&session, session.revision()), session.control());
                Ok(Response::new(AuthUserListResponse { header, users: control.auth.users() }))
            }

            async fn role_get(
                &self,
                request: Request<AuthRoleGetRequest>,
            ) -> Result<Response<AuthRoleGetResponse>, Status> {
                let session = self.up_to_date(&request).await?;
                let (control, role) = (session.control(), request.into_inner().role);
                control.auth.permit_role(&session.caller, &role).map_err(EtcdError::status)?;
                let perm = control.auth.permissions(&role).map_err(EtcdError::status)?;
                let header = self.header(&session, session.revision());
                Ok(Response::new(AuthRoleGetResponse { header, perm }))
            }

            async fn role_list(
                &self,
                request: Request<AuthRoleListRequest>,
            ) -> Result<Response<AuthRoleListResponse>, Status> {
                let session = self.up_to_date(&request).await?;
                session.permit_admin()?;
                let (header, control) = (self.header(&session, session.revision()), session.control());
                Ok(Response::new(AuthRoleListResponse { header, roles: control.auth.roles() }))
            }
        }
    };
}

changes! {
    auth_enable(AuthEnableRequest) -> AuthEnableResponse, |session, _s, _r| {
        AuthChange::Enable { secret: random::<SECRET_BYTES>()? }
    };
    auth_disable(AuthDisableRequest) -> AuthDisableResponse, |session, _s, _r| AuthChange::Disable;
    user_add(AuthUserAddRequest) -> AuthUserAddResponse, |session, services, r| {
        AuthChange::UserAdd(services.hashed_user(&session, r).await?)
    };
    user_delete(AuthUserDeleteRequest) -> AuthUserDeleteResponse, |session, _s, r| AuthChange::UserDelete(r);
    user_change_password(AuthUserChangePasswordRequest) -> AuthUserChangePasswordResponse,
        |session, services, r| {
            let AuthUserChangePasswordRequest { name, password, hashed_password } = r;
            let hashed_password = services.hash(&session, password, hashed_password).await?;
            AuthChange::UserChangePassword(AuthUserChangePasswordRequest {
                name,
                password: String::new(),
                hashed_password,
            })
        };
    user_grant_role(AuthUserGrantRoleRequest) -> AuthUserGrantRoleResponse,
        |session, _s, r| AuthChange::UserGrantRole(r);
    user_revoke_role(AuthUserRevokeRoleRequest) -> AuthUserRevokeRoleResponse,
        |session, _s, r| AuthChange::UserRevokeRole(r);
    role_add(AuthRoleAddRequest) -> AuthRoleAddResponse, |session, _s, r| AuthChange::RoleAdd(r);
    role_delete(AuthRoleDeleteRequest) -> AuthRoleDeleteResponse, |session, _s, r| AuthChange::RoleDelete(r);
    role_grant_permission(AuthRoleGrantPermissionRequest) -> AuthRoleGrantPermissionResponse,
        |session, _s, r| AuthChange::RoleGrantPermission(r);
    role_revoke_permission(AuthRoleRevokePermissionRequest) -> AuthRoleRevokePermissionResponse,
        |session, _s, r| AuthChange::RoleRevokePermission(r);
}

impl<C: Consensus> EtcdServices<C> {
    /// Replaces the password by its hash, so that the log never holds it.
    async fn hashed_user(
        &self,
        keyspace: &Keyspace,
        r: AuthUserAddRequest,
    ) -> Result<AuthUserAddRequest, Status> {
        if r.name.is_empty() {
            return Err(EtcdError::UserEmpty.status());
        }
        let hashed_password = match r.options {
            Some(options) if options.no_password => String::new(),
            _ => self.hash(keyspace, r.password, r.hashed_password).await?,
        };
        Ok(AuthUserAddRequest { name: r.name, password: String::new(), options: r.options, hashed_password })
    }

    async fn log_in(
        &self,
        request: Request<AuthenticateRequest>,
    ) -> Result<Response<AuthenticateResponse>, Status> {
        if let Some(OtherLogins(check)) = request.extensions().get() {
            let AuthenticateRequest { name, password } = request.get_ref();
            match check(name, password) {
                Some(true) => {
                    return Ok(Response::new(AuthenticateResponse { header: None, token: password.clone() }));
                }
                Some(false) => return Err(EtcdError::AuthFailed.status()),
                None => {}
            }
        }
        // Do not authenticate the request, because a stale token must not prevent a new login.
        let keyspace = self.keyspace(&request)?;
        self.read_barrier_for(&request, &keyspace).await?;
        let control = keyspace.control();
        if !control.auth.is_enabled() {
            return Err(EtcdError::AuthNotEnabled.status());
        }
        let AuthenticateRequest { name, password } = request.into_inner();
        let hash = control.auth.password_hash(&name).map(str::to_owned);
        let tried = hash.clone();
        let fits =
            self.with_password(&keyspace, move || password::verify(&password, tried.as_deref())).await?;
        let (true, Some(hash)) = (fits, hash) else { return Err(EtcdError::AuthFailed.status()) };
        let end = now_seconds().saturating_add(self.limits().auth_token_ttl.as_secs());
        let token = control.auth.issue_token(&name, &hash, end);
        self.pass_floor(&keyspace).await?;
        let header = self.header(&keyspace, keyspace.revision());
        Ok(Response::new(AuthenticateResponse { header, token }))
    }
}
