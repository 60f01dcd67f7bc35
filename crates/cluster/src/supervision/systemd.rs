//! The readiness notification of `Type=notify` units (`sd_notify(3)`).

/// Sends `READY=1` to the service manager, if it has set `NOTIFY_SOCKET`.
pub fn notify_ready() {
    if let Err(error) = sd_notify::notify(&[sd_notify::NotifyState::Ready]) {
        tracing::warn!(%error, "cannot send READY=1 to NOTIFY_SOCKET");
    }
}
