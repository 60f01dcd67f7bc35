//! The `Keyspace` resource. Its schema, with the documentation of each field, is `deploy/helm/pontoon/crds/keyspaces.yaml`.

use std::borrow::Cow;

use k8s_openapi::NamespaceResourceScope;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{Condition, ObjectMeta, Time};
use serde::{Deserialize, Serialize};

use crate::naming::Tenant;
use crate::settings::Definition;
use crate::shards::Shard;
use crate::{naming, units};

pub const FINALIZER: &str = "pontoon.dev/keyspace";
/// The annotation that rebinds a resource after its keyspace was replaced by another of the same name. Its
/// value is the new keyspace's id. Commas separate the ids of several replaced keyspaces.
pub const ACCEPT_ID: &str = "pontoon.dev/accept-keyspace-id";
/// The annotation that names a resource's keyspace. Unlike the UID and the status, it survives a backup and restore of the
/// resource.
pub const KEYSPACE_NAME: &str = "pontoon.dev/keyspace-name";
/// The longest message of a condition, in characters.
const MESSAGE_CHARS_MAX: usize = 2000;

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default)]
pub struct Keyspace {
    pub metadata: ObjectMeta,
    pub spec: Spec,
    pub status: Status,
    /// The UID of the resource's namespace. A [`Pass`](crate::pass::Pass) sets it.
    #[serde(skip)]
    pub namespace_uid: String,
}

impl kube::Resource for Keyspace {
    type DynamicType = ();
    type Scope = NamespaceResourceScope;

    fn kind((): &()) -> Cow<'_, str> {
        "Keyspace".into()
    }

    fn group((): &()) -> Cow<'_, str> {
        "pontoon.dev".into()
    }

    fn version((): &()) -> Cow<'_, str> {
        "v1alpha1".into()
    }

    fn plural((): &()) -> Cow<'_, str> {
        "keyspaces".into()
    }

    fn meta(&self) -> &ObjectMeta {
        &self.metadata
    }

    fn meta_mut(&mut self) -> &mut ObjectMeta {
        &mut self.metadata
    }
}

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct Spec {
    #[serde(flatten)]
    pub definition: Definition,
    pub credentials: Credentials,
    pub deletion_policy: DeletionPolicy,
    pub source: Option<Source>,
    pub shards: Vec<Shard>,
}

#[derive(Clone, Copy, Debug, Default, Deserialize, PartialEq, Eq)]
pub enum DeletionPolicy {
    #[default]
    Retain,
    Delete,
}

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct Credentials {
    pub layout: Layout,
    pub secret_name: Option<String>,
    pub common_name: Option<String>,
    pub lifetime: Option<String>,
    pub overlap: Option<String>,
}

#[derive(Clone, Copy, Debug, Default, Deserialize, PartialEq, Eq)]
pub enum Layout {
    #[default]
    Generic,
    Kamaji,
    HyperShift,
    #[serde(rename = "ClusterAPI")]
    ClusterApi,
    VCluster,
}

#[derive(Clone, Debug, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum Source {
    Existing(Reference),
    Clone(Reference),
    Backup(Backup),
    Etcd(Etcd),
}

/// A keyspace, by the name of its resource in the same namespace or by its name in Pontoon.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct Reference {
    pub name: Option<String>,
    pub keyspace_name: Option<String>,
}

#[derive(Clone, Debug, Deserialize)]
pub struct Backup {
    #[serde(flatten)]
    pub of: Reference,
    pub time: Option<String>,
    pub revision: Option<i64>,
    pub history: Option<String>,
}

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct Etcd {
    pub endpoints: Vec<String>,
    pub secret_name: Option<String>,
    pub prefix: Option<String>,
    pub without_users: bool,
    pub cut_over: bool,
    pub fence: Option<bool>,
    pub quiet_for: Option<String>,
}

/// The status of a `Keyspace` resource. Absent fields serialize as `null`, which removes them in a merge patch.
#[derive(Clone, Debug, Default, Deserialize, PartialEq, Serialize)]
#[serde(default, rename_all = "camelCase")]
pub struct Status {
    pub conditions: Vec<Condition>,
    pub observed_generation: Option<i64>,
    pub keyspace_name: Option<String>,
    /// The keyspace's id as `CLUSTER/KEYSPACE`, both parts in hex. It is set once provisioning is complete.
    /// From then on, the controller rejects another keyspace of the same name.
    pub keyspace_id: Option<String>,
    pub endpoint: Option<String>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub shards: Vec<ShardStatus>,
    pub secret_name: Option<String>,
    pub data_store: Option<String>,
    pub certificates: Vec<Certificate>,
    pub replicas: Option<u32>,
    pub live_replicas: Option<u32>,
    pub size_bytes: Option<u64>,
    pub keys: Option<u64>,
    pub revision: Option<i64>,
    pub provisioned_time: Option<Time>,
    pub last_restorable_time: Option<Time>,
}

/// A shard that is bound to the resource. The fields mean the same as in [`Status`].
#[derive(Clone, Debug, Default, Deserialize, PartialEq, Serialize)]
#[serde(default, rename_all = "camelCase")]
pub struct ShardStatus {
    /// The Kubernetes resource, as `GROUP/RESOURCE`.
    pub resource: String,
    pub keyspace_name: String,
    pub keyspace_id: String,
    pub endpoint: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub size_bytes: Option<u64>,
}

/// A certificate that the controller has issued and not revoked.
#[derive(Clone, Debug, Deserialize, PartialEq, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct Certificate {
    /// The SHA-256 of the certificate's public key, in hex.
    pub key_sha256: String,
    #[serde(rename = "isCA")]
    pub is_ca: bool,
    pub issued_time: Time,
    pub expiry_time: Time,
    /// Whether the certificate has been written to the Secret, so that clients may hold it.
    pub delivered: bool,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub replaced_time: Option<Time>,
}

impl Keyspace {
    pub fn name(&self) -> &str {
        self.metadata.name.as_deref().unwrap_or_default()
    }

    pub fn namespace(&self) -> &str {
        self.metadata.namespace.as_deref().unwrap_or_default()
    }

    pub fn uid(&self) -> &str {
        self.metadata.uid.as_deref().unwrap_or_default()
    }

    pub fn tenant(&self) -> Tenant<'_> {
        Tenant { namespace: self.namespace(), uid: &self.namespace_uid }
    }

    /// Whether the keyspace existed before this resource did.
    pub fn adopts(&self) -> bool {
        matches!(self.spec.source, Some(Source::Existing(_)))
            || self.keyspace_name() != self.new_keyspace_name()
    }

    fn name_with(&self, tag: &str) -> String {
        let longest_suffix = self.spec.shards.iter().map(|shard| shard.suffix().len()).max();
        naming::keyspace_name(self.namespace(), self.name(), tag, self.uid(), longest_suffix.unwrap_or(0))
    }

    /// The name of the keyspace that the controller of release 0.4 created for this resource, if it did.
    pub fn legacy_keyspace_name(&self) -> String {
        self.name_with(&self.tenant().legacy_tag())
    }

    /// The name of the keyspace that is created for this resource. One that release 0.4 has begun keeps its name.
    fn new_keyspace_name(&self) -> String {
        let legacy =
            Some(self.legacy_keyspace_name()).filter(|name| self.status.keyspace_name.as_ref() == Some(name));
        legacy.unwrap_or_else(|| self.name_with(&self.tenant().tag()))
    }

    /// The keyspace that the status or the annotation records. A tenant may be able to write both, so they count only if they
    /// name a keyspace that was created for a resource of this namespace and name, and they authorize nothing.
    pub fn recorded_keyspace_name(&self) -> Option<&String> {
        let bound = self.status.keyspace_name.as_ref().filter(|_| self.status.keyspace_id.is_some());
        let annotated = self.metadata.annotations.as_ref().and_then(|all| all.get(KEYSPACE_NAME));
        bound
            .into_iter()
            .chain(annotated)
            .find(|name| naming::differ_at_most_in_uids(name, &self.new_keyspace_name()))
    }

    /// The keyspace's name in Pontoon.
    pub fn keyspace_name(&self) -> String {
        match &self.spec.source {
            Some(Source::Existing(existing)) => existing.keyspace_name.clone().unwrap_or_default(),
            _ => self.recorded_keyspace_name().cloned().unwrap_or_else(|| self.new_keyspace_name()),
        }
    }

    /// The names of all keyspaces of the resource: the main keyspace, then the shards in the order of the spec. They never come
    /// from `status.shards`, which a tenant may be able to write.
    pub fn keyspace_names(&self) -> Vec<String> {
        let main = self.keyspace_name();
        let shards = self.spec.shards.iter().map(|shard| format!("{main}{}", shard.suffix()));
        [main.clone()].into_iter().chain(shards).collect()
    }

    /// The id that the status records for one of [`Self::keyspace_names`].
    pub fn bound_id(&self, keyspace: &str) -> Option<&String> {
        if keyspace == self.keyspace_name() {
            return self.status.keyspace_id.as_ref();
        }
        self.status
            .shards
            .iter()
            .find(|shard| shard.keyspace_name == keyspace)
            .map(|shard| &shard.keyspace_id)
    }

    /// Sets a condition. Its status is `Unknown` if `holds` is `None`.
    pub fn set_condition(
        &mut self,
        type_: &str,
        holds: impl Into<Option<bool>>,
        reason: &str,
        message: &str,
    ) {
        let status = holds.into().map_or("Unknown", |holds| if holds { "True" } else { "False" });
        let conditions = &mut self.status.conditions;
        let index = conditions.iter().position(|old| old.type_ == type_);
        let unchanged = index.map(|index| &conditions[index]).filter(|old| old.status == status);
        let condition = Condition {
            type_: type_.to_owned(),
            status: status.to_owned(),
            reason: reason.to_owned(),
            message: message.chars().take(MESSAGE_CHARS_MAX).collect(),
            observed_generation: self.metadata.generation,
            last_transition_time: unchanged
                .map_or_else(|| units::time(units::now()), |old| old.last_transition_time.clone()),
        };
        match index {
            Some(index) => conditions[index] = condition,
            None => conditions.push(condition),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_restored_resource_adopts_only_a_keyspace_of_its_namespace_and_name() {
        let tag = Tenant { namespace: "team", uid: "earlier" }.tag();
        let old = naming::keyspace_name("team", "a", &tag, "11111111", 0);
        let restored = |namespace: &str, name: &str| -> Keyspace {
            let metadata = serde_json::json!({ "namespace": namespace, "name": name, "uid": "22222222", "annotations": { KEYSPACE_NAME: old } });
            serde_json::from_value(serde_json::json!({ "metadata": metadata })).unwrap()
        };
        assert!(restored("team", "a").adopts() && restored("team", "a").keyspace_name() == old);
        assert!(!restored("team", "b").adopts() && !restored("other", "a").adopts());
    }

    #[test]
    fn a_keyspace_that_release_0_4_has_begun_keeps_its_name() {
        let metadata = serde_json::json!({ "namespace": "default", "name": "a", "uid": "22222222" });
        let mut resource: Keyspace =
            serde_json::from_value(serde_json::json!({ "metadata": metadata })).unwrap();
        let legacy = "default-a-37a8eec1ce19687d-22222222";
        assert_ne!(resource.keyspace_name(), legacy);
        resource.status.keyspace_name = Some(legacy.into());
        assert!(resource.keyspace_name() == legacy && !resource.adopts());
    }

    #[test]
    fn the_names_of_shards_fit_a_dns_label_and_ignore_the_status() {
        let namespace = "n".repeat(63);
        let resource: Keyspace = serde_json::from_value(serde_json::json!({
            "metadata": { "namespace": namespace, "name": "a", "uid": "22222222" },
            "spec": { "shards": ["events", format!("a.io/{}", "r".repeat(35))] },
            "status": { "shards": [{ "resource": "/events", "keyspaceName": "other", "keyspaceId": "1/2" }] },
        }))
        .unwrap();
        let names = resource.keyspace_names();
        assert_eq!(names.iter().map(String::len).collect::<Vec<_>>(), [27, 34, 63]);
        assert_eq!(names[1], format!("{}-events", names[0]));
        assert!(
            names.iter().all(|name| name.starts_with('n') && naming::belongs_to(name, resource.tenant()))
        );
        assert_eq!(resource.bound_id(&names[1]), None);
    }

    #[test]
    fn a_spec_has_the_definition_at_its_top_level() {
        let spec = serde_json::json!({ "replicas": 5, "quota": 4194304, "limits": { "watches": 1 }, "deletionPolicy": "Delete" });
        let spec: Spec = serde_json::from_value(spec).unwrap();
        assert_eq!((spec.definition.replicas, spec.deletion_policy), (Some(5), DeletionPolicy::Delete));
    }

    #[test]
    fn a_condition_keeps_its_time_until_its_status_changes() {
        let mut resource = Keyspace::default();
        resource.set_condition("Ready", false, "Copying", "");
        resource.status.conditions[0].last_transition_time = units::time(1);
        resource.set_condition("Ready", false, "SourceFailed", "");
        assert_eq!(resource.status.conditions[0].last_transition_time, units::time(1));
        resource.set_condition("Ready", true, "Ready", "");
        assert_eq!(resource.status.conditions.len(), 1);
        assert_ne!(resource.status.conditions[0].last_transition_time, units::time(1));
    }
}
