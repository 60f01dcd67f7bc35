//! Loads a saved log into a cluster, with its indexes. Restores, clones and standbys all use this.
//!
//! The steps are those of a keyspace (`loader/claim.rs`): the load is announced, the log is created and rejects clients, and it is
//! opened once it is complete. A command can be killed at any point and run again.

use std::io::Write as _;
use std::path::Path;

use anyhow::{Context as _, bail};
use futures_util::future::LocalBoxFuture;
use pontoon_kv::internal::log::LogRecordKind;
use pontoon_proto::metadata::ALLOW_FEWER_STORES;
use pontoon_proto::v1::disaster_recovery_client::DisasterRecoveryClient;
use pontoon_proto::v1::load_log_request::Step;
use pontoon_proto::v1::logs_client::LogsClient;
use pontoon_proto::v1::{
    DeleteLogRequest, ExpectRestoreRequest, ListLogsRequest, LoadLogRequest, LoadLogResponse, NewKeyspace,
    ReadLogSnapshotRequest, SaveLogRequest,
};
use tonic::metadata::MetadataValue;
use tonic::{Code, Request, Response};

use self::saved::SavedLog;
use crate::loader::claim::STALL_TIMEOUT;
use crate::loader::definition::Definer;
use crate::session::{Retry, Session, Store};
use crate::snapshot::log_reader::LogReader;
use crate::snapshot::{Scratch, definition};

mod saved;

const DIFFERS: &str = "it exists already, and its entries differ from the saved ones; delete it, or restore with --keyspace and --as";

/// A log whose load has begun, and that rejects clients.
pub(crate) struct LogCopy<'a> {
    session: &'a Session,
    /// The next request, without its step.
    request: LoadLogRequest,
}

/// The result of [`LogCopy::load`].
pub(crate) enum Loaded<'a> {
    /// The copy is complete, and waits to be opened.
    Copy(LogCopy<'a>),
    /// An interrupted run has loaded and opened the log.
    Earlier,
    /// The log has the saved entries already.
    Equal,
}

/// Returns the state of the log `name`, or `None` if there is no such log.
async fn look(session: &Session, name: &str) -> anyhow::Result<Option<LoadLogResponse>> {
    let request = LoadLogRequest { name: name.to_owned(), ..LoadLogRequest::default() };
    let look = async |channel| match LogsClient::new(channel).load_log(request.clone()).await {
        Err(status) if status.code() == Code::NotFound => Ok(Response::new(None)),
        found => Ok(found?.map(Some)),
    };
    session.call(Retry::Idempotent, look).await
}

/// Records the source of the log `name`, or of the next one with that name; 0 removes the record.
async fn announce(session: &Session, name: &str, source: u64) -> anyhow::Result<()> {
    let request = ExpectRestoreRequest { name: name.to_owned(), source };
    let announce = async |channel| DisasterRecoveryClient::new(channel).expect_restore(request.clone()).await;
    session.call(Retry::Idempotent, announce).await.map(drop)
}

/// Creates a log that rejects clients, and returns its id.
async fn create(session: &Session, definition: &NewKeyspace, source: u64) -> anyhow::Result<u64> {
    let name = &definition.name;
    // An announcement would replace the record of a keyspace that has the name.
    if session.connect().await?.look(name).await?.is_some() {
        bail!("a keyspace has that name; restore the log with --keyspace and --as");
    }
    announce(session, name, source).await?;
    let create = async |channel| {
        let mut request = Request::new(NewKeyspace { settings: None, ..definition.clone() });
        request.metadata_mut().insert(ALLOW_FEWER_STORES, MetadataValue::from_static("true"));
        LogsClient::new(channel).define_log(request).await
    };
    match session.call(Retry::Never, create).await {
        Ok(created) => Ok(created.keyspace.unwrap_or_default().id),
        Err(error) => {
            if matches!(
                error.downcast_ref(),
                Some(crate::Error::Rejected { code: Code::InvalidArgument, .. })
            ) {
                // The refusal is the error to report.
                let _ = announce(session, name, 0).await;
            }
            Err(error)
        }
    }
}

/// Fails unless the existing log `name` has exactly the saved entries.
async fn check_same(session: &Session, name: &str, saved: &SavedLog<'_>) -> anyhow::Result<()> {
    let mut existing = LogReader::open(name, session).await?;
    let request = ReadLogSnapshotRequest { name: name.to_owned() };
    let trimmed_id = async |channel| {
        let mut stream = LogsClient::new(channel).read_log_snapshot(request.clone()).await?.into_inner();
        Ok(Response::new(stream.message().await?.filter(|it| it.trimmed > 0).map(|it| it.trimmed_id)))
    };
    if session.call(Retry::Idempotent, trimmed_id).await?.as_ref() != saved.trimmed_id() {
        bail!(DIFFERS);
    }
    for record in saved.contents()? {
        let entry = record?;
        if entry.kind() == LogRecordKind::Entry
            && existing.next().await?.is_none_or(|found| (found.id, found.data) != (entry.id, entry.data))
        {
            bail!(DIFFERS);
        }
    }
    if existing.next().await?.is_some() {
        bail!(
            "it exists already, and has more entries than the saved one; delete it, or restore with --keyspace and --as"
        );
    }
    Ok(())
}

impl<'a> LogCopy<'a> {
    fn new(session: &'a Session, name: &str, found: &LoadLogResponse) -> Option<Self> {
        let LoadLogResponse { id, source, requests, .. } = *found;
        let request = LoadLogRequest { name: name.to_owned(), id, source, requests: requests?, step: None };
        Some(Self { session, request })
    }

    /// Returns the log `name` if its load has begun, and it is not opened.
    pub(crate) async fn find(session: &'a Session, name: &str) -> anyhow::Result<Option<Self>> {
        Ok(look(session, name).await?.and_then(|found| Self::new(session, name, &found)))
    }

    /// Loads the file at `path` completely into the log that `definition` names.
    pub(crate) async fn load(
        session: &'a Session,
        definition: &NewKeyspace,
        path: &Path,
    ) -> anyhow::Result<Loaded<'a>> {
        let (name, saved) = (&definition.name, SavedLog::read(path)?);
        let (source, found) = (saved.source()?, look(session, name).await?);
        let id = match found.map(|found| (found, Self::new(session, name, &found))) {
            None => create(session, definition, source).await?,
            Some((found, Some(_))) if found.source == source && !found.given_up => found.id,
            Some((found, Some(other))) => {
                other.discard(found.given_up).await?;
                create(session, definition, source).await?
            }
            Some((found, None)) if found.source == source => return Ok(Loaded::Earlier),
            Some((found, None)) if found.source == 0 && found.last == 0 => {
                announce(session, name, source).await?;
                found.id
            }
            Some(_) => return check_same(session, name, &saved).await.map(|()| Loaded::Equal),
        };
        let settings = NewKeyspace { limits: None, ..definition.clone() };
        Definer(&session.connect().await?).extend(&settings, &NewKeyspace::default()).await?;
        let request = LoadLogRequest { name: name.clone(), id, source, requests: 0, step: None };
        let mut copy = Self { session, request };
        let applied = copy.send(Step::Begin(saved.position)).await?.requests;
        let applied = applied.context("another command has restored it meanwhile")?;
        for records in saved.requests()? {
            let records = records?;
            if copy.request.requests >= applied {
                copy.send(Step::Records(records)).await?;
            }
            copy.request.requests += 1;
        }
        Ok(Loaded::Copy(copy))
    }

    async fn send(&self, step: Step) -> anyhow::Result<LoadLogResponse> {
        let request = LoadLogRequest { step: Some(step), ..self.request.clone() };
        let send = async |channel| LogsClient::new(channel).load_log(request.clone()).await;
        self.session.call(Retry::Idempotent, send).await
    }

    /// Deletes the copy of other data, unless its load is making progress.
    async fn discard(self, is_given_up: bool) -> anyhow::Result<()> {
        if !is_given_up {
            tokio::time::sleep(STALL_TIMEOUT).await;
            self.send(Step::GiveUp(true)).await?;
        }
        let request = DeleteLogRequest { name: self.request.name.clone(), id: self.request.id };
        self.session
            .admin(Retry::Never, async |client| client.delete_log(request.clone()).await)
            .await
            .map(drop)
    }

    /// Lets the log serve clients. Its next entry skips `skip` indexes, which a reader then cannot start from.
    pub(crate) async fn open(self, skip: u64) -> anyhow::Result<()> {
        self.send(Step::Open(skip)).await.map(drop)
    }
}

/// Copies the live log `name` to the new log `new_name`, with its indexes, its snapshot and its definition.
///
/// # Errors
/// There is no such log, the new name is taken, or the cluster is unavailable.
pub fn clone_log<'a>(
    session: &'a Session,
    name: &'a str,
    new_name: &'a str,
) -> LocalBoxFuture<'a, Result<(), crate::Error>> {
    Box::pin(async move {
        let save = async |store: Store| {
            let mut client = LogsClient::new(store.channel.clone()).max_decoding_message_size(usize::MAX);
            let mut stream = store.call(client.save_log(SaveLogRequest { name: name.to_owned() })).await?;
            let (mut file, mut id) = (Scratch::new()?, 0);
            while let Some(message) = store.call(async { stream.message().await.map(Response::new) }).await? {
                file.write_all(&message.data).map_err(Scratch::write_error)?;
                id = message.id;
            }
            let listed = store.call(client.list_log_definitions(ListLogsRequest {})).await?.keyspaces;
            let found = listed.into_iter().map(definition::of).find(|(listed, _)| *listed == id);
            Ok((file, found.context("the log was deleted during the copy")?.1))
        };
        let clone = async {
            // Only an unfinished copy is replaced.
            if look(session, new_name)
                .await?
                .is_some_and(|it| it.requests.is_none() && (it.source, it.last) != (0, 0))
            {
                bail!("{new_name:?} exists already; choose another name");
            }
            let (file, original) = session.with_failover(save).await?;
            let definition = NewKeyspace { name: new_name.to_owned(), ..original };
            match LogCopy::load(session, &definition, file.path()).await? {
                Loaded::Copy(copy) => copy.open(0).await,
                Loaded::Earlier | Loaded::Equal => Ok(()),
            }
        };
        Ok(Box::pin(clone).await?)
    })
}
