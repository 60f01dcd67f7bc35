//! The state that all reconciliations share, and the state of a single reconciliation.

use std::sync::Arc;

use k8s_openapi::api::core::v1::Namespace;
use kube::Api;
use kube::api::Patch;
use serde_json::json;

use crate::cluster::{Cluster, Connector, Described};
use crate::config::Config;
use crate::failure::Result;
use crate::jobs::Jobs;
use crate::objects::Owned;
use crate::resource::{FINALIZER, KEYSPACE_NAME, Keyspace, ShardStatus, Status};

pub const CLIENT_PORT: u16 = 2379;

pub struct Shared {
    pub kube: kube::Client,
    pub config: Config,
    pub connector: Connector,
    pub jobs: Jobs,
    /// Held while a resource claims (adopts) an existing keyspace, so that two resources cannot both find it unclaimed.
    pub adoption: tokio::sync::Mutex<()>,
}

/// One reconciliation of one resource.
pub struct Pass<'a> {
    pub shared: &'a Shared,
    pub cluster: Arc<Cluster>,
    /// The Kubernetes API for the `Keyspace` resources in this resource's namespace.
    pub api: Api<Keyspace>,
    pub resource: Keyspace,
    /// The main keyspace's name in Pontoon.
    pub keyspace: String,
    /// The status as the API server has it.
    saved: Status,
}

impl<'a> Pass<'a> {
    /// Reads the resource from the API server: a cached copy could lack the previous pass's status. `None` if it is gone.
    pub async fn begin(shared: &'a Shared, namespace: &str, name: &str) -> Result<Option<Self>> {
        let api = Api::<Keyspace>::namespaced(shared.kube.clone(), namespace);
        let Some(mut resource) = api.get_opt(name).await? else { return Ok(None) };
        // A namespace outlives its resources. If it has been replaced since, every write of the resource fails.
        let namespace = Api::<Namespace>::all(shared.kube.clone()).get_metadata(namespace).await?;
        resource.namespace_uid = namespace.metadata.uid.unwrap_or_default();
        let (cluster, keyspace, saved) =
            (shared.connector.get()?, resource.keyspace_name(), resource.status.clone());
        Ok(Some(Self { shared, cluster, api, resource, keyspace, saved }))
    }

    /// The `HOST:PORT` of a keyspace's Service. The stores select the keyspace by the host's first DNS
    /// label, and their certificate is valid for the host.
    pub fn address(&self, keyspace: &str) -> String {
        format!("{keyspace}.{}.svc:{CLIENT_PORT}", self.shared.config.store_namespace)
    }

    pub fn service(&self, keyspace: &str) -> Owned {
        Owned::service(&self.shared.kube, &self.resource, &self.shared.config.store_namespace, keyspace)
    }

    /// Records the keyspaces in the status, without saving it. They are in the order of [`Keyspace::keyspace_names`].
    pub fn bind(&mut self, keyspaces: &[Described]) {
        let endpoint = |keyspace: &str| format!("https://{}", self.address(keyspace));
        let shards = self.resource.spec.shards.iter().zip(&keyspaces[1..]).map(|(shard, described)| {
            let (name, id) = (&described.keyspace.name, described.id());
            let before = self.resource.status.shards.iter().find(|before| before.keyspace_id == id);
            ShardStatus {
                resource: shard.group_resource().to_owned(),
                keyspace_name: name.clone(),
                keyspace_id: id,
                endpoint: endpoint(name),
                size_bytes: before.and_then(|before| before.size_bytes),
            }
        });
        let (shards, endpoint) = (shards.collect(), endpoint(&self.keyspace));
        let status = &mut self.resource.status;
        status.keyspace_name = Some(self.keyspace.clone());
        status.keyspace_id = Some(keyspaces[0].id());
        (status.endpoint, status.shards) = (Some(endpoint), shards);
    }

    /// Lists the resources of this resource's namespace.
    pub async fn neighbours(&self) -> Result<Vec<Keyspace>> {
        let all = self.api.list(&Default::default()).await?.into_iter();
        Ok(all
            .map(|other| Keyspace { namespace_uid: self.resource.namespace_uid.clone(), ..other })
            .collect())
    }

    /// Writes the status if it has changed. Fails if the resource has changed or was recreated since the pass began.
    pub async fn save_status(&mut self) -> Result<()> {
        if self.resource.status != self.saved {
            let Keyspace { metadata, status, .. } = &self.resource;
            let patch =
                json!({ "metadata": { "resourceVersion": metadata.resource_version }, "status": status });
            let written = self
                .api
                .patch_status(self.resource.name(), &Default::default(), &Patch::Merge(patch))
                .await?;
            self.resource.metadata.resource_version = written.metadata.resource_version;
            self.saved = self.resource.status.clone();
        }
        Ok(())
    }

    /// Records the keyspace's name in the resource's annotation.
    pub async fn annotate(&mut self) -> Result<()> {
        let metadata = &self.resource.metadata;
        if metadata.annotations.as_ref().and_then(|all| all.get(KEYSPACE_NAME)) != Some(&self.keyspace) {
            let annotations = json!({ KEYSPACE_NAME: self.keyspace });
            let patch = json!({ "metadata": { "resourceVersion": metadata.resource_version, "annotations": annotations } });
            let written =
                self.api.patch(self.resource.name(), &Default::default(), &Patch::Merge(patch)).await?;
            self.resource.metadata = written.metadata;
        }
        Ok(())
    }

    pub fn has_finalizer(&self) -> bool {
        self.resource.metadata.finalizers.iter().flatten().any(|finalizer| finalizer == FINALIZER)
    }

    pub async fn set_finalizer(&mut self, is_wanted: bool) -> Result<()> {
        if self.has_finalizer() != is_wanted {
            let metadata = &self.resource.metadata;
            let others =
                metadata.finalizers.iter().flatten().map(String::as_str).filter(|it| *it != FINALIZER);
            let finalizers: Vec<_> = others.chain(is_wanted.then_some(FINALIZER)).collect();
            let patch = json!({ "metadata": { "resourceVersion": metadata.resource_version, "finalizers": finalizers } });
            let written =
                self.api.patch(self.resource.name(), &Default::default(), &Patch::Merge(patch)).await?;
            self.resource.metadata = written.metadata;
        }
        Ok(())
    }
}
