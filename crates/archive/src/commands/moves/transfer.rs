//! Copies the data and the definition of a moving keyspace, and verifies the copy before anything is fenced.

use std::collections::HashMap;
use std::time::Duration;

use anyhow::{Context as _, bail, ensure};
use pontoon_common::UsageError;
use pontoon_platform::time::Instant;
use pontoon_proto::v1::credentials_client::CredentialsClient;
use pontoon_proto::v1::keyspaces_client::KeyspacesClient;
use pontoon_proto::v1::{
    AddCertificatesRequest, ChangesRequest, ChangesResponse, ChangesSummary, NewKeyspace,
};
use tokio::time::timeout;
use tonic::{Code, Status, Streaming};

use super::state::{Found, MoveId, Original, check_not_replaced, find};
use crate::error::Error;
use crate::loader::definition::difference;
use crate::loader::{KeyspaceCopy, backed_up};
use crate::now_ms;
use crate::operators::{OperatorCopy, read_operators};
use crate::restore::revocations;
use crate::session::{Progress, Retry, Session, Store, within};
use crate::snapshot::definition::orphaned_revocations;
use crate::store::continuous::source::RECOVERED_TERMS;

/// The timeout of a message while the keyspace serves clients. A store streams only a few keyspaces at a time.
pub(super) const STREAM_TIMEOUT: Duration = Duration::from_secs(60);
/// The timeout for hashing all keys.
const HASH_TIMEOUT: Duration = Duration::from_secs(900);
/// The keyspace is fenced after a round of changes that took at most this time. The last round then takes about as long.
const SHORT_ROUND: Duration = Duration::from_millis(250);
/// After this many rounds, one that ends within the session's timeout suffices. The clusters may be far apart.
const PATIENT_ROUNDS: u32 = 8;
const ROUNDS_MAX: u32 = 32;

/// The purpose of a round of changes.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Round {
    CatchUp,
    /// The source also hashes the state that the changes lead to.
    Verify,
    /// The keyspace is fenced, so its clients wait.
    Last,
}

pub(super) struct Transfer<'a> {
    from: &'a Session,
    original: &'a Original<'a>,
    name: &'a str,
    copy: KeyspaceCopy,
    progress: Progress,
}

/// Awaits a part of a stream.
async fn receive<T>(
    store: &Store,
    limit: Duration,
    call: impl Future<Output = Result<T, Status>>,
) -> anyhow::Result<T> {
    within(limit, call).await.map_err(|status| store.refusal(&status))
}

impl<'a> Transfer<'a> {
    pub(super) fn new(from: &'a Session, original: &'a Original<'a>, copy: KeyspaceCopy) -> Self {
        let name = &original.definition.name;
        let progress = copy.store.session().begin("move", name, "");
        Self { from, original, name, copy, progress }
    }

    pub(super) fn revision(&self) -> i64 {
        self.copy.revision()
    }

    fn to(&self) -> &Session {
        self.copy.store.session()
    }

    /// Asks for the changes that the copy lacks. They are read after the copy's progress, so they are never older than the copy.
    async fn request(
        &self,
        round: Round,
        limit: Duration,
    ) -> anyhow::Result<(Store, ChangesSummary, Streaming<ChangesResponse>)> {
        let after_revision = match &self.copy {
            copy if copy.is_consistent() => copy.revision(),
            // The last revision may be incomplete.
            copy if copy.is_loaded() => copy.reached() - 1,
            _ => 0,
        };
        let request = ChangesRequest {
            name: self.name.to_owned(),
            id: self.original.id,
            after_revision,
            hash: round == Round::Verify,
        };
        let begin = async |store: Store| {
            let mut client =
                KeyspacesClient::new(store.channel.clone()).max_decoding_message_size(usize::MAX);
            let mut stream = receive(&store, limit, client.changes(request.clone())).await?.into_inner();
            let summary = receive(&store, limit, stream.message()).await?.and_then(|first| first.summary);
            Ok((store, summary.context("the source has sent no summary")?, stream))
        };
        self.from.with_failover(begin).await
    }

    /// Applies the changes up to now. Returns their summary, and the source's hash.
    async fn round(&mut self, round: Round) -> anyhow::Result<(ChangesSummary, Option<u64>)> {
        let limit = if round == Round::Last { self.from.timeout } else { STREAM_TIMEOUT };
        let (store, summary, mut stream) = self.request(round, limit).await?;
        ensure!(
            summary.term / RECOVERED_TERMS == self.original.epoch,
            "the source has recovered from a loss of quorum"
        );
        let limit = if round == Round::Verify { HASH_TIMEOUT } else { limit };
        let (mut piece, mut hash, mut bytes) =
            (self.copy.begin_piece(summary.revision, summary.full, true), None, 0);
        while let Some(message) = receive(&store, limit, stream.message()).await? {
            self.copy.feed(&mut piece, &message.data).await.context("the target")?;
            (hash, bytes) = (message.hash, bytes + message.data.len() as u64);
            self.progress.at(bytes, if summary.full { summary.size_bytes.max(bytes) } else { 0 }, "bytes");
        }
        self.copy.end_piece(piece).await.context("the target")?;
        self.copy.flush().await.context("the target")?;
        ensure!(
            self.copy.is_consistent() && self.copy.revision() == summary.revision,
            "the copy is ahead of the original"
        );
        Ok((summary, hash))
    }

    /// Gives the copy the original's current definition, and returns that.
    async fn define(&self) -> anyhow::Result<NewKeyspace> {
        let current = find(self.from, self.name).await?.filter(|found| found.state.id == self.original.id);
        let definition = current.context("the keyspace was deleted")?.definition;
        self.copy.define(definition.clone()).await.context("the target")?;
        Ok(definition)
    }

    /// Checks that the target would accept the keyspace's clients and their writes.
    async fn verify_access(&self) -> anyhow::Result<()> {
        check_not_replaced(self.to()).await?;
        let (name, definition) = (self.name, self.define().await?);
        let Found { definition: copied, state, .. } =
            find(self.to(), name).await?.context("the copy was deleted")?;
        let mut obstacle = difference(&definition, &copied);
        let mut in_use = definition.certificates.iter().filter(|it| !it.revoked && it.ends_ms > now_ms());
        let is_revoked = |key| copied.certificates.iter().any(|it| it.revoked && it.key_sha256 == key);
        if let Some(certificate) = in_use.find(|it| is_revoked(it.key_sha256.clone())) {
            obstacle = Some(format!(
                "it has revoked the certificate {:?}; give the clients a new one, and revoke the old one here too",
                certificate.common_name
            ));
        }
        if state.over_quota {
            obstacle = Some(format!(
                "it exceeds its quota there; give it one with `pontoon keyspace set {name} --storage SIZE`"
            ));
        }
        if definition.certificates.iter().any(|certificate| !certificate.revoked) {
            // A store that does not request client certificates refuses even an empty list.
            let probe = AddCertificatesRequest { name: name.to_owned(), ..AddCertificatesRequest::default() };
            let probe = async |channel| CredentialsClient::new(channel).add_certificates(probe.clone()).await;
            match self.to().call(Retry::Idempotent, probe).await.map_err(Error::from) {
                Err(Error::Rejected { code: Code::FailedPrecondition, message }) => obstacle = Some(message),
                probed => drop(probed?),
            }
        }
        let Some(why) = obstacle else { return Ok(()) };
        let why = format!(
            "the target cannot serve {name}: {why}; nothing is fenced; correct that and run this again, or --cancel"
        );
        Err(UsageError::new(why).into())
    }

    /// Loads the copy, checks its data and its access, and lets the target's backup upload it.
    pub(super) async fn load_and_verify(&mut self) -> anyhow::Result<()> {
        self.verify_access().await?;
        self.from.note(&format!("copying the keyspace {}, which keeps serving its clients", self.name));
        self.round(Round::CatchUp).await?;
        let (summary, expected) = self.round(Round::Verify).await?;
        let hash =
            timeout(HASH_TIMEOUT, self.copy.hash()).await.context("the target does not hash the copy")?;
        if Some(hash.context("the target")?) != expected {
            let why = format!(
                "the copy differs from the original at revision {}; nothing is fenced; --cancel deletes it",
                summary.revision
            );
            return Err(UsageError::new(why).into());
        }
        self.from.note(&format!("the copy equals the original at revision {}", summary.revision));
        backed_up::wait(self.to(), self.name, summary.revision).await.context("nothing is fenced")?;
        self.verify_access().await
    }

    /// Copies the owners and the revocations, and applies changes until few are left.
    pub(super) async fn catch_up(&mut self) -> anyhow::Result<()> {
        let mut certificates =
            self.from.with_failover(async |store| orphaned_revocations(&store).await).await?;
        certificates.retain(|certificate| !certificate.is_ca);
        let incoming = std::slice::from_ref(&self.original.definition);
        revocations::carry(self.to(), certificates, incoming).await.context("the target")?;
        let operators = self.from.with_failover(read_operators).await?;
        if operators.is_none() && self.from.has_credentials {
            self.from.note("warning: only an admin moves a keyspace's owners");
        }
        let names = HashMap::from([(self.original.id, self.name.to_owned())]);
        let owners = OperatorCopy::owners_of(operators.unwrap_or_default(), self.original.id);
        owners.add_owners(&names, |_| true, self.to()).await.context("the target")?;
        for round in 1..=ROUNDS_MAX {
            let begun = Instant::now();
            self.round(Round::CatchUp).await?;
            if begun.elapsed() <= if round < PATIENT_ROUNDS { SHORT_ROUND } else { self.from.timeout } {
                return Ok(());
            }
        }
        let why = "the keyspace changes faster than it is copied; nothing is fenced; limit its rate, and run this again";
        Err(UsageError::new(why).into())
    }

    /// Applies the last changes of the fenced keyspace. Returns the copy, which then has every acknowledged write.
    pub(super) async fn complete(mut self, id: MoveId) -> anyhow::Result<KeyspaceCopy> {
        if self.round(Round::Last).await?.0.fence != id.0 {
            bail!("another command has cancelled the move");
        }
        self.define().await?;
        check_not_replaced(self.to()).await?;
        Ok(self.copy)
    }
}
