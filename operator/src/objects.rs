//! The Kubernetes objects that a resource owns. An object is changed only if it was created for this resource, or for
//! an earlier one of the same namespace and name.

use kube::api::{
    ApiResource, DeleteParams, DynamicObject, GroupVersionKind, Patch, PostParams, Preconditions,
};
use kube::{Api, Client, ResourceExt as _};
use serde_json::{Value, json};

use crate::failure::{Failure, Reason, Result};
use crate::resource::{FINALIZER, Keyspace, Layout};

/// The label that marks the controller's objects, and its value.
pub const MANAGED_BY: &str = "app.kubernetes.io/managed-by";
pub const MANAGER: &str = "pontoon-operator";
/// The label that holds the UID of the `Keyspace` resource that owns an object. Owner references are not
/// enough, because they cannot cross namespaces.
const OWNER_LABEL: &str = "pontoon.dev/owner-uid";
/// The annotation that holds the owner's `NAMESPACE/NAME`.
const OWNER_ANNOTATION: &str = "pontoon.dev/owner";

/// A handle to one Kubernetes object that a resource owns. The object may not exist yet.
pub struct Owned {
    api: Api<DynamicObject>,
    kind: ApiResource,
    name: String,
    /// The Kubernetes metadata with which the object is created if it does not exist.
    metadata: Value,
    owner_uid: String,
    /// Whether the object has a finalizer, which keeps it until its owner deletes it.
    is_held: bool,
}

/// Whether `actual` has everything in `wanted`. The API server adds defaults, and other controllers add labels.
fn contains(actual: &Value, wanted: &Value) -> bool {
    match (actual, wanted) {
        (_, Value::Object(wanted)) => wanted.iter().all(|(key, wanted)| contains(&actual[key], wanted)),
        (Value::Array(actual), Value::Array(wanted)) => {
            actual.len() == wanted.len() && actual.iter().zip(wanted).all(|(a, w)| contains(a, w))
        }
        _ => actual == wanted,
    }
}

impl Owned {
    fn new(
        kube: &Client,
        owner: &Keyspace,
        kind: GroupVersionKind,
        namespace: Option<&str>,
        name: &str,
    ) -> Self {
        let kind = ApiResource::from_gvk(&kind);
        let api = match namespace {
            Some(namespace) => Api::namespaced_with(kube.clone(), namespace, &kind),
            None => Api::all_with(kube.clone(), &kind),
        };
        let mut metadata = json!({
            "name": name,
            "labels": { OWNER_LABEL: owner.uid(), MANAGED_BY: MANAGER },
            "annotations": { OWNER_ANNOTATION: format!("{}/{}", owner.namespace(), owner.name()) },
        });
        if namespace == Some(owner.namespace()) {
            metadata["ownerReferences"] = json!([kube::Resource::controller_owner_ref(owner, &())]);
        }
        Self { api, kind, name: name.to_owned(), metadata, owner_uid: owner.uid().to_owned(), is_held: false }
    }

    pub fn secret(kube: &Client, owner: &Keyspace, name: &str) -> Self {
        let secret =
            Self::new(kube, owner, GroupVersionKind::gvk("", "v1", "Secret"), Some(owner.namespace()), name);
        // When the namespace is deleted, Kamaji still needs the Secret to remove its control planes' users and data.
        Self { is_held: owner.spec.credentials.layout == Layout::Kamaji, ..secret }
    }

    pub fn service(kube: &Client, owner: &Keyspace, namespace: &str, keyspace: &str) -> Self {
        Self::new(kube, owner, GroupVersionKind::gvk("", "v1", "Service"), Some(namespace), keyspace)
    }

    pub fn data_store(kube: &Client, owner: &Keyspace, name: &str) -> Self {
        Self::new(
            kube,
            owner,
            GroupVersionKind::gvk("kamaji.clastix.io", "v1alpha1", "DataStore"),
            None,
            name,
        )
    }

    fn is_owned(&self, object: &DynamicObject) -> bool {
        let has_same_owner_name = object
            .annotations()
            .get(OWNER_ANNOTATION)
            .is_some_and(|it| self.metadata["annotations"][OWNER_ANNOTATION] == *it);
        object.labels().get(OWNER_LABEL).is_some_and(|uid| *uid == self.owner_uid || has_same_owner_name)
    }

    /// Returns the UID of the resource that owns the object, whichever that is; `None` if there is no such object.
    pub async fn owner_uid(&self) -> kube::Result<Option<String>> {
        Ok(self.api.get_opt(&self.name).await?.and_then(|object| object.labels().get(OWNER_LABEL).cloned()))
    }

    /// Removes the controller's finalizer from the object.
    async fn release(&self, object: &DynamicObject) -> kube::Result<()> {
        let others: Vec<_> = object.finalizers().iter().filter(|it| *it != FINALIZER).collect();
        if others.len() < object.finalizers().len() {
            let patch =
                json!({ "metadata": { "resourceVersion": object.resource_version(), "finalizers": others } });
            self.api.patch(&self.name, &Default::default(), &Patch::Merge(patch)).await?;
        }
        Ok(())
    }

    /// Returns whether the object's namespace is being deleted.
    async fn is_namespace_terminating(&self) -> kube::Result<bool> {
        let dry_run = PostParams { dry_run: true, ..Default::default() };
        match self.api.create(&dry_run, &DynamicObject::new(&self.name, &self.kind)).await {
            Err(kube::Error::Api(status)) if status.code < 500 && status.code != 429 => Ok(status
                .details
                .iter()
                .flat_map(|it| &it.causes)
                .any(|cause| cause.reason == "NamespaceTerminating")),
            other => other.map(|_| false),
        }
    }

    /// Reads the object. Fails if it has another owner. A held object that was deleted by itself, and not with its namespace,
    /// is let go.
    pub async fn get(&self) -> Result<Option<Value>> {
        let mut found = self.api.get_opt(&self.name).await?;
        if let Some(object) = &found
            && self.is_held
            && self.is_owned(object)
            && object.metadata.deletion_timestamp.is_some()
            && !self.is_namespace_terminating().await?
        {
            self.release(object).await?;
            found = self.api.get_opt(&self.name).await?;
        }
        match found {
            Some(object) if self.is_owned(&object) => Ok(Some(serde_json::to_value(object)?)),
            Some(_) => Err(Failure::new(
                Reason::NameConflict,
                format!(
                    "the {} {} exists and does not belong to this resource; delete it, or use another name",
                    self.kind.kind, self.name
                ),
            )),
            None => Ok(None),
        }
    }

    /// Creates or updates the object. `existing` is the result of [`Self::get`], and the write fails if the
    /// object has changed since then.
    pub async fn write(&self, existing: Option<&Value>, mut wanted: Value) -> Result<()> {
        let current = &existing.unwrap_or(&Value::Null)["metadata"];
        // A new object, or one that is taken over from an earlier resource, gets all of the owner's metadata.
        if current["labels"][OWNER_LABEL] != *self.owner_uid {
            let mut metadata = self.metadata.clone();
            for (key, value) in wanted["metadata"]["labels"].as_object().into_iter().flatten() {
                metadata["labels"][key] = value.clone();
            }
            wanted["metadata"] = metadata;
        }
        let mut finalizers = current["finalizers"].as_array().cloned().unwrap_or_default();
        if self.is_held && current["deletionTimestamp"].is_null() && !finalizers.contains(&json!(FINALIZER)) {
            finalizers.push(json!(FINALIZER));
            wanted["metadata"]["finalizers"] = finalizers.into();
        }
        match existing {
            Some(existing) if contains(existing, &wanted) => {}
            Some(existing) => {
                wanted["metadata"]["resourceVersion"] = existing["metadata"]["resourceVersion"].clone();
                self.api.patch(&self.name, &Default::default(), &Patch::Merge(wanted)).await?;
            }
            None => {
                wanted["apiVersion"] = json!(self.kind.api_version);
                wanted["kind"] = json!(self.kind.kind);
                self.api.create(&Default::default(), &serde_json::from_value(wanted)?).await?;
            }
        }
        Ok(())
    }

    pub async fn apply(&self, wanted: Value) -> Result<()> {
        self.write(self.get().await?.as_ref(), wanted).await
    }

    /// Deletes the object if the resource owns it. Returns `false` while the object's finalizers keep it.
    pub async fn delete(&self) -> kube::Result<bool> {
        let object = match self.api.get(&self.name).await {
            Ok(object) if self.is_owned(&object) => object,
            // A 404 means that the object does not exist, or that its CRD is not installed.
            Err(error) if !matches!(&error, kube::Error::Api(status) if status.code == 404) => {
                return Err(error);
            }
            _ => return Ok(true),
        };
        self.release(&object).await?;
        let only_this = Preconditions { uid: object.uid(), resource_version: None };
        self.api.delete_opt(&self.name, &DeleteParams::default().preconditions(only_this)).await?;
        Ok(object.finalizers().iter().all(|it| it == FINALIZER))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn defaults_are_not_differences() {
        let wanted = json!({"spec": {"ports": [{"port": 2379}]}});
        assert!(contains(
            &json!({"spec": {"ports": [{"port": 2379, "protocol": "TCP"}], "type": "ClusterIP"}}),
            &wanted
        ));
        assert!(!contains(&json!({"spec": {"ports": [{"port": 80}]}}), &wanted));
        assert!(!contains(&json!({"spec": {"ports": [{"port": 2379}, {"port": 2382}]}}), &wanted));
        assert!(!contains(&json!({}), &wanted));
    }
}
