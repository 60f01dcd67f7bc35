//! The deprecated `pontoon.v1.Turns` service. Stores of earlier releases poll it to steer their throttle.

use http::{Request, Response};
use pontoon_kv::Keyspace;
use pontoon_proto::v1 as api;
use tonic::Status;
use tonic::body::Body;

use crate::borrowing::Others;

/// Reports that no tenant waits here, so an older store never throttles on this store's behalf.
#[derive(Clone, Debug, Default)]
pub(crate) struct Turns(());

#[tonic::async_trait]
impl api::turns_server::Turns for Turns {
    async fn get_waits(
        &self,
        _: tonic::Request<api::GetWaitsRequest>,
    ) -> Result<tonic::Response<api::GetWaitsResponse>, Status> {
        Ok(tonic::Response::new(api::GetWaitsResponse::default()))
    }
}

// `forward.rs` and `allowance.rs` still call the hooks below, which do nothing. Remove them together with those calls.

#[derive(Debug)]
pub(crate) struct Serving;

impl Serving {
    pub(crate) fn end(self, response: Response<Body>) -> Response<Body> {
        response
    }
}

impl Turns {
    pub(crate) fn serving<B>(&self, _: &Keyspace, _: &Request<B>) -> Serving {
        Serving
    }

    pub(crate) async fn share_out(self) {}

    pub(crate) async fn ask_others(self, _: Others) {}
}
