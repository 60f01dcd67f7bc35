//! Calls through tonic's own channel and codec with their defaults, as clients such as the `etcd-client` crate make them.

use std::borrow::Cow;

use http::uri::PathAndQuery;
use pontoon_cli::tools::StoreChannel;
use prost::Message;
use tonic::client::Grpc;
use tonic::metadata::MetadataMap;
use tonic::{Extensions, Request};
use tonic_prost::ProstCodec;

use super::wire::Keyspace;

/// Makes one unary call, and decodes its response as `R`.
pub(super) async fn call<Q: Message + 'static, R: Message + Default + 'static>(
    client: &mut Grpc<StoreChannel>,
    path: &'static str,
    keyspace: Keyspace<'_>,
    request: Q,
) -> Result<(), Cow<'static, str>> {
    let headers = keyspace.map(|(name, value)| (name.clone(), value.clone())).into_iter().collect();
    let request = Request::from_parts(MetadataMap::from_headers(headers), Extensions::new(), request);
    client.ready().await.map_err(|error| error.to_string())?;
    let response =
        client.unary::<Q, R, _>(request, PathAndQuery::from_static(path), ProstCodec::default()).await;
    response.map(drop).map_err(|status| format!("{:?}: {}", status.code(), status.message()).into())
}
