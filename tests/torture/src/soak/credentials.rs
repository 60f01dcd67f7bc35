//! Creates tenants with their owners, etcd users and credentials, and rotates those credentials.

use std::path::Path;
use std::sync::atomic::{AtomicBool, AtomicI64, AtomicU64};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use anyhow::{Context as _, bail};
use pontoon_proto::authpb::permission::Type;
use pontoon_proto::authpb::{Permission, UserAddOptions};
use pontoon_proto::etcdserverpb::auth_client::AuthClient;
use pontoon_proto::etcdserverpb::{
    AuthEnableRequest, AuthRoleAddRequest, AuthRoleGrantPermissionRequest, AuthUserAddRequest,
    AuthUserChangePasswordRequest, AuthUserDeleteRequest, AuthUserGrantRoleRequest,
};
use pontoon_tls::issue::Ca;

use super::cli::{Cli, items};
use super::context::Context;
use super::recorder::{Check, lock, retry};
use super::session::{Credentials, Session};
use super::stores::STORES;
use super::tenant::{Limits, Login, PREFIX, PREFIX_END, Tenant};
use crate::client::CallError;

/// The etcd role of a tenant's clients, and the name of the user that has a password.
pub(super) const CLIENT: &str = "apiserver";
const ROOT: &str = "root";
const ROOT_PASSWORD: &str = "root-password";
/// The directory of the client certificates that the test signs itself.
pub(super) const CLIENTS_DIR: &str = "clients";
const CERTIFICATE_LIFETIME: Duration = Duration::from_secs(365 * 86_400);

/// Retries a call to etcd's Auth service until it succeeds, or until its error shows that an earlier attempt
/// took effect.
macro_rules! auth {
    ($session:expr, $method:ident, $message:expr) => {
        retry(async || {
            let call = $session
                .call($message, |c, request| async move { AuthClient::new(c).$method(request).await });
            match call.await {
                Err(error) if !error.text().contains("already exists") => Err(anyhow::Error::from(error)),
                _ => Ok(()),
            }
        })
        .await
        .context(stringify!($method))
    };
}

/// Issues a client certificate with the CA of the cluster in `dir`.
pub(super) fn issue(dir: &Path, common_name: &str) -> anyhow::Result<Credentials> {
    issue_with(
        &Ca::open("pontoon-ca", &std::fs::read_to_string(dir.join("cluster/ca/ca.key"))?)?,
        dir,
        common_name,
    )
}

pub(super) fn issue_with(ca: &Ca, dir: &Path, common_name: &str) -> anyhow::Result<Credentials> {
    let (issued, stem) =
        (ca.issue(common_name, &[], CERTIFICATE_LIFETIME)?, format!("{CLIENTS_DIR}/{common_name}"));
    std::fs::create_dir_all(dir.join(CLIENTS_DIR))?;
    std::fs::write(dir.join(format!("{stem}.pem")), issued.certificate)?;
    std::fs::write(dir.join(format!("{stem}.key")), issued.key)?;
    Ok(Credentials::of_files(dir, &stem))
}

/// Replaces all certificates of [`issue`] with ones of the current CA.
pub(super) fn reissue_all(dir: &Path) -> anyhow::Result<()> {
    for file in std::fs::read_dir(dir.join(CLIENTS_DIR))? {
        if let Some(common_name) = file?.file_name().to_string_lossy().strip_suffix(".pem") {
            issue(dir, common_name)?;
        }
    }
    Ok(())
}

/// Runs `keyspace credentials` with `flags`. Returns the new certificate, which later calls leave alone, and its id.
pub(super) async fn issue_for_keyspace(
    cli: &Cli,
    dir: &Path,
    keyspace: &str,
    flags: &str,
) -> anyhow::Result<(Credentials, String)> {
    let out = format!("issued/{keyspace}");
    let issued =
        cli.run_until_success(&format!("keyspace credentials {keyspace} --out-dir {out} {flags}")).await?;
    let id = issued["id"].as_str().context("`keyspace credentials` printed no id")?;
    for extension in ["pem", "key"] {
        std::fs::copy(
            dir.join(format!("{out}/client.{extension}")),
            dir.join(format!("{out}/{id}.{extension}")),
        )?;
    }
    Ok((Credentials::of_files(dir, &format!("{out}/{id}")), id.to_owned()))
}

/// Returns credentials with the cluster admin's certificate and no etcd login.
pub(super) fn admin(context: &Context) -> Credentials {
    Credentials::admin(&context.dir)
}

/// Adds an etcd user with a role. With an empty password, the user logs in by certificate.
async fn add_user(session: &mut Session, name: &str, password: &str, role: &str) -> anyhow::Result<()> {
    let options = Some(UserAddOptions { no_password: password.is_empty() });
    let user =
        AuthUserAddRequest { name: name.into(), password: password.into(), options, ..Default::default() };
    auth!(session, user_add, user.clone())?;
    auth!(session, user_grant_role, AuthUserGrantRoleRequest { user: name.into(), role: role.into() })
}

/// Creates the private keyspace of tenant number `index`, and the admin API user that owns it. Tenants take
/// turns among the login methods.
pub(super) async fn create_tenant(
    context: &Context,
    index: usize,
    limits: Limits,
    value_size: usize,
) -> anyhow::Result<Tenant> {
    let (cli, name) = (&context.cli, format!("tenant-{index}"));
    let logins = [Login::Issued, Login::Certificate, Login::Password, Login::Token];
    let login = logins[index % logins.len()];
    let common_name = format!("{name}.0");
    let has_users = matches!(login, Login::Certificate | Login::Password);
    let root_user = has_users.then(|| (ROOT.to_owned(), ROOT_PASSWORD.to_owned()));
    let user = (login == Login::Password).then(|| (CLIENT.to_owned(), "password-0".to_owned()));
    let tenant = Tenant {
        name: name.clone(),
        login,
        identity: Credentials { user: user.clone(), ..issue(&context.dir, &common_name)? }.shared(),
        root: Credentials { user: root_user, ..admin(context) }.shared(),
        failures: Mutex::default(),
        is_deleted: AtomicBool::new(false),
        limits: Mutex::new(vec![limits]),
        history: Mutex::default(),
        acknowledged: AtomicI64::new(0),
        writes: AtomicU64::new(0),
        next_value: AtomicU64::new(1),
        value_size,
        addresses: context.stores.hosts.clone(),
        recorder: Arc::clone(&context.recorder),
    };
    let create = format!("keyspace create {name} {} {}", context.closed_flag, limits.flags());
    cli.change(("Create", &name), &create, async || cli.exists(&name).await).await?;
    if login == Login::Issued {
        let (issued, _) = issue_for_keyspace(cli, &context.dir, &name, "").await?;
        *lock(&tenant.identity) = issued;
        return Ok(tenant);
    }
    let certificate =
        if login == Login::Token { String::new() } else { format!("--certificate {common_name}") };
    let add = format!("operator add {name} --role owner --owns {name} {certificate}");
    cli.change(("AddOperator", &name), &add, async || Ok(token_ids(context, &name).await?.is_some())).await?;
    if login == Login::Token {
        replace_token(context, &tenant).await?;
        return Ok(tenant);
    }
    let (user, password) = user.unwrap_or((common_name, String::new()));
    let session = |credentials: Credentials| tenant.session_as(&credentials.shared(), &name);
    enable_logins(session, admin(context), &user, &password).await?;
    Ok(tenant)
}

/// Enables etcd's authentication in a keyspace, with `root` and one `user` who may use [`PREFIX`]. `open` opens a session with
/// that keyspace.
pub(super) async fn enable_logins(
    open: impl Fn(Credentials) -> Session,
    admin: Credentials,
    user: &str,
    password: &str,
) -> anyhow::Result<()> {
    let mut session = open(admin.clone());
    for role in [ROOT, CLIENT] {
        auth!(session, role_add, AuthRoleAddRequest { name: role.into() })?;
    }
    let keys =
        Permission { perm_type: Type::Readwrite.into(), key: PREFIX.into(), range_end: PREFIX_END.into() };
    let grant = AuthRoleGrantPermissionRequest { name: CLIENT.into(), perm: Some(keys) };
    auth!(session, role_grant_permission, grant.clone())?;
    add_user(&mut session, ROOT, ROOT_PASSWORD, ROOT).await?;
    add_user(&mut session, user, password, CLIENT).await?;
    let mut root = open(Credentials { user: Some((ROOT.to_owned(), ROOT_PASSWORD.to_owned())), ..admin });
    retry(async || {
        // Ignore the result of `AuthEnable`, because a retry is refused if an earlier attempt took effect.
        // The login of `root` below shows whether authentication is enabled.
        let _ = session
            .call(
                AuthEnableRequest {},
                |c, request| async move { AuthClient::new(c).auth_enable(request).await },
            )
            .await;
        Ok(root.get(PREFIX).await.map(drop)?)
    })
    .await
}

/// The ids of an admin API user's tokens; `None` if there is no such user.
async fn token_ids(context: &Context, operator: &str) -> anyhow::Result<Option<Vec<String>>> {
    let list = context.cli.run("operator list").await?;
    let row = items(&list["operators"]).iter().find(|row| row["name"] == operator);
    Ok(row.map(|row| {
        items(&row["tokens"]).iter().filter_map(|token| Some(token["id"].as_str()?.to_owned())).collect()
    }))
}

/// Gives the tenant's clients a new token, and revokes all other tokens of its owner.
async fn replace_token(context: &Context, tenant: &Tenant) -> anyhow::Result<()> {
    let (cli, name) = (&context.cli, &tenant.name);
    let new =
        retry(async || cli.try_change("AddToken", name, &format!("operator token new {name}")).await).await?;
    lock(&tenant.identity).token = Some(new["token"].as_str().context("the output has no token")?.to_owned());
    let ids = async || token_ids(context, name).await?.context("the owner is gone");
    for id in retry(ids).await?.iter().filter(|id| new["id"] != **id) {
        let (line, decimal) =
            (format!("operator token revoke {id}"), u64::from_str_radix(id, 16)?.to_string());
        cli.change(("RevokeToken", &decimal), &line, async || Ok(!ids().await?.contains(id))).await?;
    }
    Ok(())
}

/// Replaces a tenant's certificate, password or token while its clients run. Every store must then refuse the old one.
pub(super) async fn rotate(context: &Context, tenant: &Tenant, generation: u64) -> anyhow::Result<()> {
    let (name, mut old) = (&tenant.name, lock(&tenant.identity).clone());
    let mut root = tenant.session_as(&tenant.root, name);
    match tenant.login {
        Login::Issued => {
            let (cli, old_file) = (&context.cli, old.certificate.as_deref().and_then(Path::file_name));
            let old_id = old_file.context("the tenant has no certificate")?.to_string_lossy();
            let (issued, _) = issue_for_keyspace(cli, &context.dir, name, "--renew").await?;
            *lock(&tenant.identity) = issued;
            cli.run_until_success(&format!("keyspace certificates revoke {name} {old_id}")).await?;
        }
        Login::Token => replace_token(context, tenant).await?,
        Login::Password => {
            let password = format!("password-{generation}");
            let change = AuthUserChangePasswordRequest {
                name: CLIENT.into(),
                password: password.clone(),
                ..Default::default()
            };
            auth!(root, user_change_password, change.clone())?;
            *lock(&tenant.identity) =
                Credentials { user: Some((CLIENT.into(), password)), token: None, ..old.clone() };
            // The password change must invalidate the login token that the old credentials have cached.
            // Remove their user name and password, so that the check uses that token instead of logging in
            // again.
            old.user = None;
        }
        Login::Certificate => {
            let common_name = format!("{name}.{generation}");
            let certificate = issue(&context.dir, &common_name)?.certificate;
            let list = context.cli.run_until_success("operator list").await?;
            let owner = items(&list["operators"])
                .iter()
                .find(|row| row["name"] == **name)
                .context("the owner is gone")?;
            add_user(&mut root, &common_name, "", CLIENT).await?;
            let replace = format!(
                "operator add {name} --role owner --owns {name} --certificate {common_name} --replace"
            );
            retry(async || context.cli.try_change("AddOperator", name, &replace).await).await?;
            lock(&tenant.identity).certificate = certificate;
            let user =
                AuthUserDeleteRequest { name: owner["certificates"][0].as_str().unwrap_or_default().into() };
            retry(async || {
                match root
                    .call(
                        user.clone(),
                        |c, request| async move { AuthClient::new(c).user_delete(request).await },
                    )
                    .await
                {
                    Err(error) if !error.text().contains("user name not found") => Err(error.into()),
                    _ => Ok(()),
                }
            })
            .await?;
        }
    }
    let mut session = tenant.session_as(&old.shared(), name);
    for store in 0..STORES {
        // A store applies a revocation asynchronously, so retry until it refuses the old credential. A store
        // that is down counts as refusing.
        let refused = retry(async || {
            session.switch_to(store);
            match session.get(PREFIX).await {
                Ok(_) => bail!("n{} still accepts the old credentials", store + 1),
                Err(error) => Ok(matches!(error, CallError::Refused(_))),
            }
        });
        if refused.await.context(Check::Isolation)? {
            context.recorder.count(Check::Isolation);
        }
    }
    Ok(())
}
