//! gRPC server reflection, for tools such as `grpcurl`.

use std::sync::LazyLock;

use axum::Router;
use http::Request;
use tonic::service::Routes;
use tonic_reflection::server::Builder;
use tower::ServiceExt as _;

/// The gRPC reflection services. They are built on first use, because the decoded protobuf descriptors take
/// megabytes.
static SERVICES: LazyLock<Routes> = LazyLock::new(|| {
    let builder = || {
        Builder::configure()
            .register_encoded_file_descriptor_set(pontoon_proto::DESCRIPTORS)
            .register_encoded_file_descriptor_set(tonic_health::pb::FILE_DESCRIPTOR_SET)
    };
    match (builder().build_v1(), builder().build_v1alpha()) {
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
