//! The simulated object storage: objects in memory, with latency and outages.

use std::fmt;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use async_trait::async_trait;
use futures_util::stream::{self, BoxStream};
use futures_util::{StreamExt as _, TryStreamExt as _};
use object_store::memory::InMemory;
use object_store::path::Path;
use object_store::{
    CopyOptions, Error, GetOptions, GetResult, ListResult, MultipartUpload, ObjectMeta, ObjectStore,
    ObjectStoreExt as _, PutMultipartOptions, PutOptions, PutPayload, PutResult, Result,
};
use pontoon_bucket::Bucket;
use pontoon_node_sim::world::{Life, World};
use tokio::time::sleep;

const LATENCY_MS_MAX: u64 = 30;
/// The longest delay of a request during an outage, and of an upload that is stored after it has failed.
const OUTAGE_DELAY_MS_MAX: u64 = 3_000;

#[derive(Debug)]
pub(crate) struct ObjectService {
    world: Arc<World>,
    objects: InMemory,
    /// The probability that a request fails, and that a response is lost.
    failure_permille: AtomicU64,
}

impl ObjectService {
    pub(crate) fn new(world: Arc<World>) -> Arc<Self> {
        Arc::new(Self { world, objects: InMemory::new(), failure_permille: AtomicU64::new(0) })
    }

    /// Returns a client whose requests fail once `life` has ended.
    pub(crate) fn bucket(self: &Arc<Self>, life: &Life) -> Bucket {
        let place = "s3://simulated/backup".parse().expect("a valid URL");
        Bucket::with_store(&place, Client { service: Arc::clone(self), life: life.clone() })
    }

    pub(crate) fn set_failure_permille(&self, permille: u64) {
        self.failure_permille.store(permille, Ordering::Relaxed);
    }
}

#[derive(Clone, Debug)]
struct Client {
    service: Arc<ObjectService>,
    life: Life,
}

fn failure(what: &'static str) -> Error {
    Error::Generic { store: "simulated", source: what.into() }
}

impl Client {
    /// Carries a request or a response.
    async fn transmit(&self) -> Result<()> {
        let ObjectService { world, failure_permille, .. } = &*self.service;
        sleep(world.millis(1, LATENCY_MS_MAX)).await;
        if world.chance(failure_permille.load(Ordering::Relaxed)) {
            sleep(world.millis(0, OUTAGE_DELAY_MS_MAX)).await;
            return Err(failure("an injected outage"));
        }
        if self.life.is_alive() { Ok(()) } else { Err(failure("the process has crashed")) }
    }

    async fn call<T>(&self, request: impl Future<Output = Result<T>>) -> Result<T> {
        self.transmit().await?;
        let response = request.await;
        self.transmit().await?;
        response
    }

    async fn store_after(self, delay: Duration, location: Path, payload: PutPayload, options: PutOptions) {
        sleep(delay).await;
        self.service.world.event("late upload", format_args!("{location}"));
        let _ = self.service.objects.put_opts(&location, payload, options).await;
    }
}

impl fmt::Display for Client {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("the simulated bucket")
    }
}

#[async_trait]
impl ObjectStore for Client {
    async fn put_opts(&self, location: &Path, payload: PutPayload, options: PutOptions) -> Result<PutResult> {
        let world = &self.service.world;
        if let Err(error) = self.transmit().await {
            if self.life.is_alive() && world.chance(300) {
                let delay = world.millis(0, OUTAGE_DELAY_MS_MAX);
                tokio::spawn(self.clone().store_after(delay, location.clone(), payload, options));
            }
            return Err(error);
        }
        world.event("upload", format_args!("{location}"));
        payload.iter().for_each(|bytes| world.add_to_digest(bytes));
        let stored = self.service.objects.put_opts(location, payload, options).await;
        self.transmit().await?;
        stored
    }

    async fn put_multipart_opts(
        &self,
        location: &Path,
        options: PutMultipartOptions,
    ) -> Result<Box<dyn MultipartUpload>> {
        self.call(self.service.objects.put_multipart_opts(location, options)).await
    }

    async fn get_opts(&self, location: &Path, options: GetOptions) -> Result<GetResult> {
        self.call(self.service.objects.get_opts(location, options)).await
    }

    fn delete_stream(&self, locations: BoxStream<'static, Result<Path>>) -> BoxStream<'static, Result<Path>> {
        let this = self.clone();
        let delete = move |location: Path| {
            let this = this.clone();
            async move {
                this.call(this.service.objects.delete(&location)).await?;
                this.service.world.event("object deleted", format_args!("{location}"));
                Ok(location)
            }
        };
        locations.and_then(delete).boxed()
    }

    fn list(&self, prefix: Option<&Path>) -> BoxStream<'static, Result<ObjectMeta>> {
        let (this, prefix) = (self.clone(), prefix.cloned());
        let listed = async move { this.call(async { Ok(this.service.objects.list(prefix.as_ref())) }).await };
        stream::once(listed).try_flatten().boxed()
    }

    async fn list_with_delimiter(&self, prefix: Option<&Path>) -> Result<ListResult> {
        self.call(self.service.objects.list_with_delimiter(prefix)).await
    }

    async fn copy_opts(&self, from: &Path, to: &Path, options: CopyOptions) -> Result<()> {
        self.call(self.service.objects.copy_opts(from, to, options)).await
    }
}
