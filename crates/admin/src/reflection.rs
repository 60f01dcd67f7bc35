//! gRPC server reflection, for tools such as `grpcurl`.

use std::sync::LazyLock;

use axum::Router;
use http::Request;
use prost::Message as _;
use tonic::service::Routes;
use tonic_reflection::server::Builder;
use tower::ServiceExt as _;

/// The package of the services that only the peer listener serves.
const PEER_PACKAGE: &str = "pontoon.peer.v1";

/// The parts of protobuf's `FileDescriptorSet` that name its services.
#[derive(prost::Message)]
struct Files {
    #[prost(message, repeated, tag = "1")]
    files: Vec<File>,
}

#[derive(prost::Message)]
struct File {
    #[prost(string, tag = "2")]
    package: String,
    #[prost(message, repeated, tag = "6")]
    services: Vec<Service>,
}

#[derive(prost::Message)]
struct Service {
    #[prost(string, tag = "1")]
    name: String,
}

/// Returns the full names of Pontoon's and etcd's services on the client listeners.
fn client_services() -> Vec<String> {
    // The builder reports descriptors that cannot be decoded.
    let files = Files::decode(pontoon_proto::DESCRIPTORS).unwrap_or_default().files;
    let served = files.iter().filter(|file| file.package != PEER_PACKAGE);
    served.flat_map(|file| file.services.iter().map(|it| format!("{}.{}", file.package, it.name))).collect()
}

/// The gRPC reflection services. They are built on first use, because the decoded protobuf descriptors take
/// megabytes.
static SERVICES: LazyLock<Routes> = LazyLock::new(|| {
    let builder = |version: &str| {
        let builder = Builder::configure()
            .register_encoded_file_descriptor_set(pontoon_proto::DESCRIPTORS)
            .register_encoded_file_descriptor_set(tonic_health::pb::FILE_DESCRIPTOR_SET)
            .with_service_name("grpc.health.v1.Health")
            .with_service_name(format!("grpc.reflection.{version}.ServerReflection"));
        client_services().into_iter().fold(builder, Builder::with_service_name)
    };
    match (builder("v1").build_v1(), builder("v1alpha").build_v1alpha()) {
        (Ok(v1), Ok(v1alpha)) => Routes::new(v1).add_service(v1alpha),
        (Err(error), _) | (_, Err(error)) => {
            tracing::error!(%error, "the descriptors in this build cannot be read; it has no reflection");
            Routes::default()
        }
    }
});

/// Adds the v1 and v1alpha reflection services.
pub(crate) fn add_to(router: Router) -> Router {
    let service = tower::service_fn(|request: Request<axum::body::Body>| SERVICES.clone().oneshot(request));
    router
        .route_service("/grpc.reflection.v1.ServerReflection/{*method}", service)
        .route_service("/grpc.reflection.v1alpha.ServerReflection/{*method}", service)
}
