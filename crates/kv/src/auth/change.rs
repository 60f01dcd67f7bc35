//! Changes to users and roles, and their encoding in the log.

use bytes::{BufMut, Bytes, BytesMut};
use pontoon_proto::etcdserverpb::{
    AuthRoleAddRequest, AuthRoleDeleteRequest, AuthRoleGrantPermissionRequest,
    AuthRoleRevokePermissionRequest, AuthUserAddRequest, AuthUserChangePasswordRequest,
    AuthUserDeleteRequest, AuthUserGrantRoleRequest, AuthUserRevokeRoleRequest,
};
use prost::Message;

use crate::error::EtcdError;

/// The length of the secret that signs tokens.
pub(crate) const SECRET_BYTES: usize = 32;

/// A change to users or roles. Passwords are already hashed, so none enters the log.
#[derive(Clone, Debug, PartialEq)]
pub enum AuthChange {
    /// Enables authentication.
    Enable {
        /// The secret that signs the keyspace's login tokens.
        secret: [u8; SECRET_BYTES],
    },
    /// Disables authentication.
    Disable,
    /// Adds a user.
    UserAdd(AuthUserAddRequest),
    /// Deletes a user.
    UserDelete(AuthUserDeleteRequest),
    /// Changes a user's password.
    UserChangePassword(AuthUserChangePasswordRequest),
    /// Grants a role to a user.
    UserGrantRole(AuthUserGrantRoleRequest),
    /// Revokes a role from a user.
    UserRevokeRole(AuthUserRevokeRoleRequest),
    /// Adds a role.
    RoleAdd(AuthRoleAddRequest),
    /// Deletes a role, and revokes it from its users.
    RoleDelete(AuthRoleDeleteRequest),
    /// Grants a role a permission on a range.
    RoleGrantPermission(AuthRoleGrantPermissionRequest),
    /// Revokes a role's permission on a range.
    RoleRevokePermission(AuthRoleRevokePermissionRequest),
}

impl AuthChange {
    /// Appends the encoding for the log: a kind byte, then etcd's request message.
    pub(crate) fn encode(&self, out: &mut BytesMut) {
        fn message(out: &mut BytesMut, kind: u8, message: &impl Message) {
            out.put_u8(kind);
            out.put_slice(&message.encode_to_vec());
        }
        match self {
            Self::Enable { secret } => {
                out.put_u8(1);
                out.put_slice(secret);
            }
            Self::Disable => out.put_u8(2),
            Self::UserAdd(r) => message(out, 3, r),
            Self::UserDelete(r) => message(out, 4, r),
            Self::UserChangePassword(r) => message(out, 5, r),
            Self::UserGrantRole(r) => message(out, 6, r),
            Self::UserRevokeRole(r) => message(out, 7, r),
            Self::RoleAdd(r) => message(out, 8, r),
            Self::RoleDelete(r) => message(out, 9, r),
            Self::RoleGrantPermission(r) => message(out, 10, r),
            Self::RoleRevokePermission(r) => message(out, 11, r),
        }
    }

    pub(crate) fn decode(mut bytes: Bytes) -> Result<Self, EtcdError> {
        let unknown = || EtcdError::UnknownCommand;
        if bytes.is_empty() {
            return Err(unknown());
        }
        let kind = bytes.split_to(1)[0];
        let change = match kind {
            1 => {
                let secret = bytes[..].try_into().map_err(|_| unknown())?;
                return Ok(Self::Enable { secret });
            }
            2 if bytes.is_empty() => return Ok(Self::Disable),
            3 => AuthUserAddRequest::decode(bytes).map(Self::UserAdd),
            4 => AuthUserDeleteRequest::decode(bytes).map(Self::UserDelete),
            5 => AuthUserChangePasswordRequest::decode(bytes).map(Self::UserChangePassword),
            6 => AuthUserGrantRoleRequest::decode(bytes).map(Self::UserGrantRole),
            7 => AuthUserRevokeRoleRequest::decode(bytes).map(Self::UserRevokeRole),
            8 => AuthRoleAddRequest::decode(bytes).map(Self::RoleAdd),
            9 => AuthRoleDeleteRequest::decode(bytes).map(Self::RoleDelete),
            10 => AuthRoleGrantPermissionRequest::decode(bytes).map(Self::RoleGrantPermission),
            11 => AuthRoleRevokePermissionRequest::decode(bytes).map(Self::RoleRevokePermission),
            _ => return Err(unknown()),
        };
        change.map_err(|_| unknown())
    }
}
