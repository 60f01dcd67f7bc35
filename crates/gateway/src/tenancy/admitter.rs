//! Admission control for calls that name their tenant in the request message, as those to logs do. The pipeline cannot admit
//! them, so it passes its queue and its limiter on to the service.

use std::sync::Arc;

use pontoon_flow::fair::Kind;
use pontoon_kv::Tenant;
use tonic::{Request, Status};

use super::bill::Bill;
use super::cost::{cost, is_elastic_write, write_kind};
use super::distributed_limits::DistributedLimiter;
use super::queue::{FairQueue, Permit};
use super::rate_limits::Meter;
use crate::protocol::deadline::{TIMEOUT, time_left};

/// A request extension with the store's fair queue and rate limiter.
#[derive(Clone, Debug)]
pub(crate) struct Admitter {
    pub(crate) queue: FairQueue,
    pub(crate) limiter: DistributedLimiter,
}

/// The work that a call asks for.
#[derive(Clone, Copy, Debug)]
pub enum TenantWork {
    /// A write of this many bytes.
    Write(usize),
    /// A read of unknown size.
    Scan,
    /// A stream, which never queues.
    Stream,
}

/// A call that its tenant's rate limits and the fair queue have admitted.
#[derive(Debug, Default)]
pub struct TenantCall {
    meter: Meter,
    bill: Option<Bill>,
    permit: Option<Permit>,
}

impl TenantCall {
    /// Charges a call to its tenant's limits, and waits until it may start.
    ///
    /// # Errors
    /// The tenant is over a limit, or the call has queued for too long. It was not executed.
    pub async fn admit<M: Sync, T: Tenant + 'static>(
        request: &Request<M>,
        tenant: &Arc<T>,
        work: TenantWork,
    ) -> Result<Self, Status> {
        let Some(Admitter { queue, limiter }) = request.extensions().get() else {
            return Ok(Self::default());
        };
        let (meter, headers) = (Meter::admit_tenant(tenant, limiter)?, request.metadata().as_ref());
        // A store that forwards a call to a log does not know the tenant, so the call counts here.
        let bill = Some(Bill::open(Arc::clone(tenant.account()), false));
        let (kind, bytes) = match work {
            TenantWork::Write(bytes) => (write_kind(bytes), bytes),
            TenantWork::Scan => (Kind::Scan, 0),
            TenantWork::Stream => return Ok(Self { meter, bill, permit: None }),
        };
        meter.count(bytes);
        bill.iter().for_each(|bill| bill.received(bytes));
        if !queue.is_enabled() || is_elastic_write(headers, kind) {
            return Ok(Self { meter, bill, permit: None });
        }
        let time_limit = headers.get(TIMEOUT).and_then(time_left);
        let permit = queue.wait(&**tenant, (kind, cost(kind, bytes, 0)), bytes, time_limit).await?;
        Ok(Self { meter, bill, permit: Some(permit) })
    }

    /// Runs the call's work in its tenant's class, and then frees its capacity in the fair queue.
    ///
    /// # Errors
    /// The error of `work`.
    pub async fn run<R>(&mut self, work: impl Future<Output = Result<R, Status>>) -> Result<R, Status> {
        let permit = self.permit.take();
        let result = self.meter.in_class(work).await?;
        permit.into_iter().for_each(Permit::succeed);
        Ok(result)
    }

    /// Charges the bytes of a response to the tenant's account and traffic limit.
    pub fn count(&self, bytes: usize) {
        self.bill.iter().for_each(|bill| bill.streamed(bytes));
        self.meter.count(bytes);
    }
}
