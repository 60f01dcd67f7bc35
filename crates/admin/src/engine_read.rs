//! Reads of the storage engine for the admin API.

use pontoon_kv::{StoreError, outcome};
use tonic::Status;

/// Runs `read` on the blocking pool, because engine reads may wait for the disk.
pub(crate) async fn blocking<T: Send + 'static>(
    read: impl FnOnce() -> Result<T, StoreError> + Send + 'static,
) -> Result<T, Status> {
    let done = tokio::task::spawn_blocking(read).await;
    done.map_err(|error| outcome::internal(error.to_string()))?.map_err(|error| match error.as_withheld() {
        Some(reason) => Status::unavailable(reason.to_string()),
        None => outcome::internal(error.to_string()),
    })
}

#[cfg(test)]
mod tests {
    use tonic::Code;

    use super::*;

    #[tokio::test]
    async fn a_withheld_state_is_unavailable_and_no_internal_error() {
        for (error, code) in [
            (StoreError::withheld(), Code::Unavailable),
            (StoreError::removed(), Code::Unavailable),
            (StoreError::stopped(), Code::Internal),
        ] {
            assert_eq!(blocking(|| Err::<(), _>(error)).await.unwrap_err().code(), code);
        }
    }
}
