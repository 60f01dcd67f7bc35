//! The dialer's TLS support: `pontoon-tls` with the `tls` feature, and a plaintext-only substitute without it.

#[cfg(not(feature = "tls"))]
pub(crate) use self::disabled::{ClientTls, ConnectError, channel_over};
#[cfg(feature = "tls")]
pub(crate) use pontoon_tls::{ClientTls, ConnectError, channel_over};

#[cfg(not(feature = "tls"))]
mod disabled {
    use std::io;

    use hyper_util::rt::TokioIo;
    use tokio::io::{AsyncRead, AsyncWrite};
    use tonic::transport::{Channel, Endpoint, Error};

    /// An uninhabited stand-in for builds without the `tls` feature, so `TransportConfig::tls` is always
    /// `None`.
    #[derive(Clone, Debug)]
    pub enum ClientTls {}

    pub(crate) type ConnectError = std::convert::Infallible;

    impl ClientTls {
        pub(crate) async fn connect<S>(&self, _host: &str, _socket: S) -> Result<S, ConnectError> {
            match *self {}
        }
    }

    /// Opens a gRPC channel over an established connection. The channel does not reconnect.
    pub(crate) async fn channel_over(
        endpoint: Endpoint,
        connection: impl AsyncRead + AsyncWrite + Send + Unpin + 'static,
    ) -> Result<Channel, Error> {
        let mut connection = Some(TokioIo::new(connection));
        let connector = tower::service_fn(move |_| {
            std::future::ready(connection.take().ok_or_else(|| io::Error::from(io::ErrorKind::NotConnected)))
        });
        endpoint.connect_with_connector(connector).await
    }
}
