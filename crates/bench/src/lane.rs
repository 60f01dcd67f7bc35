//! The protocols by which a client reaches its store: gRPC over a shared connection, or JSON over HTTP/1.1.

use std::borrow::Cow;

use anyhow::anyhow;
use pontoon_common::Endpoint;
use pontoon_proto::etcdserverpb::compare::{CompareResult, CompareTarget, TargetUnion};
use pontoon_proto::etcdserverpb::request_op::Request as Op;
use pontoon_proto::etcdserverpb::{
    Compare, PutRequest, PutResponse, RangeRequest, RangeResponse, RequestOp, TxnRequest, TxnResponse,
};
use tonic::client::Grpc;

use super::wire::Keyspace;
use super::{BenchArgs, json, stock, wire};
use pontoon_cli::tools::{Dialer, StoreChannel};

const RANGE: &str = "/etcdserverpb.KV/Range";
const PUT: &str = "/etcdserverpb.KV/Put";
const TXN: &str = "/etcdserverpb.KV/Txn";

/// A route to one store over one protocol, with the connection and prebuilt request parts that its clients
/// share.
#[expect(
    clippy::large_enum_variant,
    reason = "there are few connections, and boxing would add an indirection to every request"
)]
pub(super) enum Lane {
    Grpc { connection: wire::Connection, range: wire::Call, put: wire::Call, txn: wire::Call },
    Json { dialer: Dialer, address: Endpoint },
    Stock(StoreChannel),
}

impl Lane {
    pub(super) async fn open(dialer: &Dialer, address: &Endpoint, args: &BenchArgs) -> anyhow::Result<Self> {
        if args.stock_client {
            return dialer.channel(address).await.map(Self::Stock);
        }
        if args.json {
            return Ok(Self::Json { dialer: dialer.clone(), address: address.clone() });
        }
        Ok(Self::Grpc {
            connection: wire::Connection::open(dialer, address).await.map_err(|why| anyhow!(why))?,
            range: wire::Call::new(address, RANGE)?,
            put: wire::Call::new(address, PUT)?,
            txn: wire::Call::new(address, TXN)?,
        })
    }
}

/// The handle through which one client sends its requests, one at a time.
pub(super) enum Caller<'a> {
    Grpc { caller: wire::Caller<'a>, range: &'a wire::Call, put: &'a wire::Call, txn: &'a wire::Call },
    Json(json::Caller),
    Stock(Grpc<StoreChannel>),
}

impl<'a> Caller<'a> {
    pub(super) fn new(lane: &'a Lane) -> Self {
        match lane {
            Lane::Grpc { connection, range, put, txn } => {
                Self::Grpc { caller: wire::Caller::new(connection), range, put, txn }
            }
            Lane::Json { dialer, address } => Self::Json(json::Caller::new(dialer, address)),
            Lane::Stock(channel) => Self::Stock(Grpc::new(channel.clone())),
        }
    }

    pub(super) async fn range(
        &mut self,
        keyspace: Keyspace<'_>,
        request: &RangeRequest,
    ) -> Result<(), Cow<'static, str>> {
        match self {
            Self::Grpc { caller, range, .. } => caller.call(range, keyspace, request).await,
            Self::Json(caller) => caller.call("/v3/kv/range", keyspace, &json::range(request)).await,
            Self::Stock(client) => {
                stock::call::<_, RangeResponse>(client, RANGE, keyspace, request.clone()).await
            }
        }
    }

    pub(super) async fn put(
        &mut self,
        keyspace: Keyspace<'_>,
        request: &PutRequest,
    ) -> Result<(), Cow<'static, str>> {
        match self {
            Self::Grpc { caller, put, .. } => caller.call(put, keyspace, request).await,
            Self::Json(caller) => caller.call("/v3/kv/put", keyspace, &json::put(request)).await,
            Self::Stock(client) => {
                stock::call::<_, PutResponse>(client, PUT, keyspace, request.clone()).await
            }
        }
    }

    /// Sends a transaction that puts the key if it exists, and otherwise reads it.
    pub(super) async fn renew(
        &mut self,
        keyspace: Keyspace<'_>,
        put: PutRequest,
    ) -> Result<(), Cow<'static, str>> {
        let range = RangeRequest { key: put.key.clone(), ..RangeRequest::default() };
        match self {
            Self::Grpc { caller, txn, .. } => caller.call(txn, keyspace, &renewal(put, range)).await,
            Self::Json(caller) => caller.call("/v3/kv/txn", keyspace, &json::renewal(&put, &range)).await,
            Self::Stock(client) => {
                stock::call::<_, TxnResponse>(client, TXN, keyspace, renewal(put, range)).await
            }
        }
    }
}

fn renewal(put: PutRequest, range: RangeRequest) -> TxnRequest {
    let is_there = Compare {
        result: CompareResult::Greater.into(),
        target: CompareTarget::Create.into(),
        key: put.key.clone(),
        target_union: Some(TargetUnion::CreateRevision(0)),
        ..Compare::default()
    };
    let op = |op| vec![RequestOp { request: Some(op) }];
    TxnRequest {
        compare: vec![is_there],
        success: op(Op::RequestPut(put)),
        failure: op(Op::RequestRange(range)),
    }
}
