//! Decides which keyspaces the resources of a namespace may use.

use crate::failure::{Failure, Reason, Result};
use crate::naming::{self, Tenant};
use crate::pass::Pass;
use crate::resource::Keyspace;

/// Whether one of the `--grant` flags gives the keyspace to the tenant.
fn is_granted(grants: &[(String, String)], tenant: Tenant<'_>, keyspace: &str) -> bool {
    grants.iter().any(|(to, granted)| {
        (to == tenant.uid || to == tenant.namespace)
            && (granted == keyspace || naming::tag_in(keyspace) == Some(granted))
    })
}

/// Whether the keyspace's name has the UID of `resource`, which no tenant can choose.
fn was_created_for(resource: &Keyspace, keyspace: &str) -> bool {
    let main = resource.legacy_keyspace_name();
    keyspace == main || naming::is_shard_of(keyspace, &main)
}

/// Whether a resource of the namespace has a keyspace with a legacy tag: it was created for that resource, or the controller has
/// given the resource the keyspace's Service. A retained keyspace has neither proof, and may be an earlier namespace's.
async fn is_in_use_here(pass: &Pass<'_>, keyspace: &str) -> Result<bool> {
    if was_created_for(&pass.resource, keyspace) {
        return Ok(true);
    }
    let owner = pass.service(keyspace).owner_uid().await?;
    let has_it =
        |resource: &Keyspace| owner.as_deref() == Some(resource.uid()) || was_created_for(resource, keyspace);
    Ok(has_it(&pass.resource) || pass.neighbours().await?.iter().any(has_it))
}

/// Returns whether the resource's namespace may use this keyspace.
pub async fn may_use(pass: &Pass<'_>, keyspace: &str) -> Result<bool> {
    let tenant = pass.resource.tenant();
    Ok(naming::belongs_to(keyspace, tenant)
        || is_granted(&pass.shared.config.grant, tenant, keyspace)
        || (naming::tag_in(keyspace) == Some(&tenant.legacy_tag()) && is_in_use_here(pass, keyspace).await?))
}

/// Fails unless the resource's namespace may use this keyspace. The error does not reveal whether the keyspace exists.
pub async fn authorize(pass: &Pass<'_>, keyspace: &str) -> Result<()> {
    if may_use(pass, keyspace).await? {
        return Ok(());
    }
    let Tenant { namespace, uid } = pass.resource.tenant();
    let earlier_tag = naming::tag_in(keyspace).filter(|_| !naming::belongs_to_another(keyspace, namespace));
    let message = match earlier_tag {
        Some(tag) => format!(
            "the keyspace {keyspace} may belong to an earlier namespace named {namespace}; if that was the same tenant, an \
             administrator can set the chart's operator.grants.{uid}={{{tag}}}"
        ),
        None => format!(
            "the keyspace {keyspace} was not created for the namespace {namespace}; an administrator can add it to the \
             chart's operator.grants.{uid}"
        ),
    };
    Err(Failure::new(Reason::Forbidden, message))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_grant_names_a_namespace_or_its_uid_and_a_keyspace_or_a_tag() {
        let tenant = Tenant { namespace: "team", uid: "u1" };
        let grants =
            |to: &str, granted: &str, keyspace| is_granted(&[(to.into(), granted.into())], tenant, keyspace);
        assert!(grants("team", "a", "a") && grants("u1", "a", "a"));
        assert!(!grants("u0", "a", "a") && !grants("team", "a", "b"));
        let (tag, shard) = ("0123456789abcdef", "team-a-0123456789abcdef-11111111-events");
        assert!(grants("u1", tag, shard) && !grants("u1", "0123456789abcde0", shard));
    }
}
