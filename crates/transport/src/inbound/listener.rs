//! The transport's own peer listener, for a host without a gRPC server.

use std::sync::Arc;

use tokio::net::TcpListener;

use crate::inbound::service::{PeerService, incoming, server_builder};
use crate::shared::Shared;

/// The interval between checks of the TLS files for renewed certificates.
#[cfg(feature = "tls")]
const RELOAD_INTERVAL: std::time::Duration = std::time::Duration::from_secs(5);

/// Serves the peers until the transport stops.
#[inline]
pub(crate) async fn serve(
    shared: Arc<Shared>,
    listener: TcpListener,
) -> Result<(), Box<dyn std::error::Error + Send + Sync>> {
    let (service, stop) = (PeerService::new(Arc::clone(&shared)), shared.stop.clone().cancelled_owned());
    #[cfg(feature = "tls")]
    if let Some(dialer) = &shared.config.tls {
        let tls = dialer.peer_listener()?;
        let reload = pontoon_tls::watch(vec![tls.reloader(), dialer.reloader()], RELOAD_INTERVAL);
        shared.handle.spawn(shared.stop.clone().run_until_cancelled_owned(reload));
        let connections = pontoon_tls::accept(listener, Some(tls));
        return Ok(server_builder()
            .add_service(service)
            .serve_with_incoming_shutdown(connections, stop)
            .await?);
    }
    let service = if shared.config.allow_plaintext { service } else { service.for_loopback_only() };
    Ok(server_builder().add_service(service).serve_with_incoming_shutdown(incoming(listener), stop).await?)
}
