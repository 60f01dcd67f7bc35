//! Gives an existing keyspace a saved definition, and compares two definitions.

use anyhow::Context as _;
use pontoon_proto::v1::credentials_client::CredentialsClient;
use pontoon_proto::v1::keyspaces_client::KeyspacesClient;
use pontoon_proto::v1::{
    AddCertificatesRequest, KeyspaceCertificate, KeyspaceLimits, NewKeyspace, SetKeyspaceRequest,
};
use pontoon_registry::{KeyspaceChange, missing_settings, numeric_limits};
use tonic::{Code, Status};

use crate::now_ms;
use crate::session::Store;
use crate::snapshot::definition::describe;

/// A connection through which definitions are changed.
pub(crate) struct Definer<'a>(pub(crate) &'a Store);

impl Definer<'_> {
    /// Adds to the definition `existing` what `definition` has, including its limits and whether it is closed (private).
    pub(crate) async fn extend(
        &self,
        definition: &NewKeyspace,
        existing: &NewKeyspace,
    ) -> anyhow::Result<()> {
        // Destructure without `..`, so that a new field of the definition fails to compile until it is
        // applied too. The replica count is fixed at creation.
        let NewKeyspace { name, replicas: _, limits, closed, settings, certificates } = definition.clone();
        let store = self.0;
        if certificates.iter().any(|certificate| !existing.certificates.contains(certificate)) {
            let request = AddCertificatesRequest {
                name: name.clone(),
                certificates,
                from_backup: true,
                ..Default::default()
            };
            store.call(CredentialsClient::new(store.channel.clone()).add_certificates(request)).await?;
        }
        if closed && !existing.closed {
            self.set_open(&name, false)
                .await
                .context("the keyspace must be closed, or restored with --open")?;
        }
        if let Some(settings) = settings {
            for change in missing_settings(settings, &existing.settings.clone().unwrap_or_default()) {
                self.set(SetKeyspaceRequest { name: name.clone(), ..change }).await?;
            }
        }
        if limits != existing.limits {
            let limited = self.update(&name, KeyspaceChange { limits, ..KeyspaceChange::default() }).await;
            limited.map_err(|status| store.refusal(&status))?;
        }
        Ok(())
    }

    /// Like [`Self::extend`], and also removes the limits and settings that `definition` lacks. A keyspace is never opened,
    /// because this cluster may have closed it by its own policy.
    pub(crate) async fn replace(&self, definition: &NewKeyspace) -> anyhow::Result<()> {
        let described =
            describe(self.0, &[&definition.name]).await.map_err(|status| self.0.refusal(&status))?;
        let (_, mut existing) = described.into_iter().next().context("the keyspace was deleted")?;
        let (wanted, own) =
            (definition.settings.clone().unwrap_or_default(), existing.settings.get_or_insert_default());
        let unchanged = SetKeyspaceRequest { name: definition.name.clone(), ..SetKeyspaceRequest::default() };
        let removal = SetKeyspaceRequest {
            remove_aliases: own
                .aliases
                .iter()
                .filter(|alias| !wanted.aliases.contains(alias))
                .cloned()
                .collect(),
            default_auto_compaction: own
                .auto_compaction
                .take_if(|own| Some(*own) != wanted.auto_compaction)
                .is_some(),
            ..unchanged.clone()
        };
        if removal != unchanged {
            self.set(removal).await?;
        }
        if ![0, existing.replicas].contains(&definition.replicas) {
            self.set(SetKeyspaceRequest { replicas: Some(definition.replicas), ..unchanged }).await?;
        }
        let has_other_limits = definition.limits != existing.limits;
        let limits = if has_other_limits {
            Some(replacing(definition.limits.unwrap_or_default()))
        } else {
            definition.limits
        };
        self.extend(&NewKeyspace { limits, settings: Some(wanted), ..definition.clone() }, &existing).await
    }

    pub(crate) async fn set_open(&self, name: &str, open: bool) -> anyhow::Result<()> {
        let change = KeyspaceChange { closed: Some(!open), ..KeyspaceChange::default() };
        self.update(name, change).await.map_err(|status| self.0.refusal(&status))
    }

    async fn update(&self, name: &str, change: KeyspaceChange) -> Result<(), Status> {
        let Some(request) = change.into_update(name.to_owned()) else { return Ok(()) };
        // A copy needs only its definition, and must not wait for replicas and leaders to move.
        let request = pontoon_proto::v1::UpdateKeyspaceRequest { detach: true, ..request };
        self.0.in_time(KeyspacesClient::new(self.0.channel.clone()).update_keyspace(request)).await.map(drop)
    }

    /// Changes a setting. An unknown zone, an alias that another keyspace has, or a parent that cannot be recorded only causes
    /// a warning.
    async fn set(&self, request: SetKeyspaceRequest) -> anyhow::Result<()> {
        let (name, sets_parent) = (request.name.clone(), request.shard_of.is_some());
        match self
            .update(&name, KeyspaceChange { settings: Some(request), ..KeyspaceChange::default() })
            .await
        {
            Err(status)
                if status.code() == Code::InvalidArgument
                    || (sets_parent && status.code() == Code::FailedPrecondition) =>
            {
                self.0.session().note(&format!("a setting of {name} is not restored: {}", status.message()));
                Ok(())
            }
            set => set.map_err(|status| self.0.refusal(&status)),
        }
    }
}

/// Describes the first way in which clients would find a copy different from its original. The replica count, the leader zone
/// and a shard's parent depend on each cluster's stores and version, and are not compared.
pub(crate) fn difference(original: &NewKeyspace, copy: &NewKeyspace) -> Option<String> {
    let NewKeyspace { name: _, replicas: _, limits, closed, settings, certificates } = original;
    let [wanted, own] = [settings, &copy.settings].map(|it| it.clone().unwrap_or_default());
    let is_listed = |wanted: &&KeyspaceCertificate| {
        let is_same = |own: &KeyspaceCertificate| {
            own.key_sha256 == wanted.key_sha256 && (own.revoked || own == *wanted)
        };
        wanted.ends_ms <= now_ms() || copy.certificates.iter().any(is_same)
    };
    Some(if *closed != copy.closed {
        let advice = "close the original once its clients have credentials, or open the copy (`pontoon keyspace set NAME --closed=false`)";
        match closed {
            true => "the copy is not closed".to_owned(),
            false => format!("the copy is closed, and the original is open; {advice}"),
        }
    } else if let Some(alias) = wanted.aliases.iter().find(|alias| !own.aliases.contains(alias)) {
        format!("the copy lacks the alias {alias}, which another keyspace or a store may have")
    } else if let Some(certificate) = certificates.iter().find(|it| !is_listed(it)) {
        format!("the copy lacks the certificate {:?} or its revocation", certificate.common_name)
    } else if (&wanted.aliases, wanted.auto_compaction) != (&own.aliases, own.auto_compaction) {
        "the copy has other settings".to_owned()
    } else if replacing(limits.unwrap_or_default()) != replacing(copy.limits.unwrap_or_default()) {
        "the copy has other limits".to_owned()
    } else {
        return None;
    })
}

/// Returns the change that sets exactly these limits. In a change, an unset limit stays as it is, and 0 removes it.
fn replacing(mut limits: KeyspaceLimits) -> KeyspaceLimits {
    for (_, limit) in numeric_limits(&mut limits) {
        limit.get_or_insert(0);
    }
    KeyspaceLimits {
        class: Some(limits.class().into()),
        record_authors: Some(limits.record_authors()),
        ..limits
    }
}
