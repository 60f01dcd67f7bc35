//! `pontoon.v1.Connections`: sheds a store's client connections.

use pontoon_gateway::{Relay, ShedAmount};
use pontoon_proto::v1::connections_client::ConnectionsClient;
use pontoon_proto::v1::connections_server::Connections;
use pontoon_proto::v1::{ShedConnectionsRequest, ShedConnectionsResponse};
use pontoon_tls::ConnectionInfo;
use tonic::{Code, Request, Response, Status};

use crate::AdminService;

fn amount(request: &ShedConnectionsRequest) -> Result<ShedAmount, Status> {
    match (request.count, request.percent) {
        (count @ 1.., 0) => Ok(ShedAmount::Count(usize::try_from(count).unwrap_or(usize::MAX))),
        (0, percent @ 1..=100) => Ok(ShedAmount::Percent(percent as usize)),
        _ => Err(Status::invalid_argument("give either a count above 0, or a percentage from 1 to 100")),
    }
}

#[tonic::async_trait]
impl Connections for AdminService {
    async fn shed_connections(
        &self,
        mut request: Request<ShedConnectionsRequest>,
    ) -> Result<Response<ShedConnectionsResponse>, Status> {
        let (amount, store) = (amount(request.get_ref())?, self.resolve_store(&request.get_ref().store)?);
        if store.id() == self.store.node.store() {
            let caller = request.extensions().get::<ConnectionInfo>().map(|info| info.belongings.id());
            let shed = self.connections.shed(amount, caller);
            return Ok(Response::new(ShedConnectionsResponse { name: store.name, ..shed }));
        }
        let name = &store.name;
        if Relay::hops(&request) > 0 || !self.store.node.transport().is_linked(store.id()) {
            return Err(Status::unavailable(format!(
                "this store does not reach store {name}; give its address with --endpoints, or see `pontoon status`"
            )));
        }
        request.get_mut().store = format!("{:016x}", store.store);
        self.relay.pass_on(&mut request);
        let shed = ConnectionsClient::new(self.channel_to(store.store)?).shed_connections(request).await;
        shed.map_err(|status| match status.code() {
            Code::Unimplemented => Status::failed_precondition(format!(
                "store {name} runs a release that cannot shed connections; upgrade it first"
            )),
            _ => status,
        })
    }
}
