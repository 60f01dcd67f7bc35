//! Errors as one-line messages with advice.

use std::error::Error;

use object_store::Error as StoreError;

use crate::place::BucketUrl;
use crate::seal::SealError;

/// A failed object storage operation.
#[derive(Clone, Debug, thiserror::Error)]
#[error("{place}: {what}")]
pub struct BucketError {
    place: String,
    what: String,
    missing: bool,
    unusable: bool,
}

impl BucketError {
    pub(crate) fn new(place: &BucketUrl, what: impl Into<String>) -> Self {
        Self { place: place.to_string(), what: what.into(), missing: false, unusable: false }
    }

    pub(crate) fn unusable(place: &BucketUrl, what: String) -> Self {
        Self { unusable: true, ..Self::new(place, what) }
    }

    pub(crate) fn sealed(place: &BucketUrl, name: &str, error: &SealError) -> Self {
        Self::unusable(place, format!("{name} cannot be read: {error}"))
    }

    pub(crate) fn of(place: &BucketUrl, name: &str, error: &StoreError) -> Self {
        let text = with_causes(error);
        let code = element(&text, "Code");
        let is_bucket = code == Some("NoSuchBucket") || text.contains("ContainerNotFound");
        let what = match (code, error) {
            _ if is_bucket => format!("there is no bucket {}; create it first", place.bucket),
            (_, StoreError::NotFound { .. }) => format!("there is no {name}"),
            (Some("InvalidAccessKeyId" | "SignatureDoesNotMatch" | "InvalidToken" | "ExpiredToken"), _) => {
                format!(
                    "the credentials are refused ({}); check the access key, its secret and the session token",
                    code.unwrap_or_default()
                )
            }
            (Some(code @ ("AuthenticationFailed" | "InvalidAuthenticationInfo")), _) => {
                format!(
                    "the credentials are refused ({code}); check the account's name and key, and this machine's clock"
                )
            }
            (Some(code @ ("InvalidObjectState" | "BlobArchived")), _) => format!(
                "{name} is in an archive storage class ({code}); restore it there, and exclude the backup from the lifecycle \
                 rule that archives objects"
            ),
            (Some("RequestTimeTooSkewed"), _) => {
                "the clock of this machine differs too much from the server's; correct the clock".to_owned()
            }
            (
                Some(
                    "PermanentRedirect"
                    | "AuthorizationHeaderMalformed"
                    | "IllegalLocationConstraintException",
                ),
                _,
            ) => {
                format!(
                    "the bucket {} is in another region; set it with --region or AWS_REGION",
                    place.bucket
                )
            }
            _ if text.contains("redirect without LOCATION") => {
                format!(
                    "the bucket {} is in another region; set it with --region or AWS_REGION",
                    place.bucket
                )
            }
            (_, StoreError::PermissionDenied { .. } | StoreError::Unauthenticated { .. }) => format!(
                "{} is not allowed ({}); the credentials need the rights to list, read, write and delete there",
                if name.is_empty() { "that" } else { name },
                code.or_else(|| element(&text, "Message")).unwrap_or("access denied")
            ),
            (Some(code), _) => {
                format!("{name} failed: {code}: {}", element(&text, "Message").unwrap_or("no message"))
            }
            _ => format!("{name} failed: {}", innermost(error)),
        };
        let missing = matches!(error, StoreError::NotFound { .. }) && !is_bucket;
        Self { missing, ..Self::new(place, what) }
    }

    /// Whether the only problem is that the object does not exist.
    #[must_use]
    pub fn is_missing(&self) -> bool {
        self.missing
    }

    /// Whether the service has responded, but the stored data is damaged or unsupported, so that a retry
    /// cannot help.
    #[must_use]
    pub fn is_unusable(&self) -> bool {
        self.unusable
    }
}

/// Formats an error and its causes, one per line.
fn with_causes(error: &StoreError) -> String {
    let mut text = error.to_string();
    let mut cause = error.source();
    while let Some(error) = cause {
        text = format!("{text}\n{error}");
        cause = error.source();
    }
    text
}

fn innermost(error: &StoreError) -> String {
    let mut innermost: &dyn Error = error;
    while let Some(cause) = innermost.source() {
        innermost = cause;
    }
    // Keep the message to one short line, whatever the server sent.
    let text: String =
        innermost.to_string().chars().map(|c| if c.is_control() { ' ' } else { c }).take(300).collect();
    text.trim().to_owned()
}

/// The first line of an XML element in a service's response. Azure appends a request id and a time to each message.
fn element<'a>(text: &'a str, name: &str) -> Option<&'a str> {
    let start = text.find(&format!("<{name}>"))? + name.len() + 2;
    let length = text[start..].find("</")?;
    let text = text[start..start + length].lines().next()?;
    (text.len() <= 300 && !text.contains(char::is_control)).then_some(text)
}
