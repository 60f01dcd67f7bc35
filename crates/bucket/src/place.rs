//! Object storage URLs: `s3://BUCKET/PREFIX`, with further settings in the query string.

use std::fmt;
use std::str::FromStr;

use object_store::path::Path;

/// An object storage service.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Service {
    S3,
    Google,
    Azure,
    /// A local directory, whose path is in `BucketUrl::bucket`. No URL selects it.
    Directory,
}

impl Service {
    const fn scheme(self) -> &'static str {
        match self {
            Self::S3 => "s3",
            Self::Google => "gs",
            Self::Azure => "az",
            Self::Directory => "file",
        }
    }
}

/// The S3 addressing style.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum Addressing {
    /// Uses `Path` if the endpoint is custom or the bucket's name contains a dot, and `Virtual` otherwise.
    #[default]
    Auto,
    /// `https://HOST/BUCKET`.
    Path,
    /// `https://BUCKET.HOST`.
    Virtual,
}

/// The values of S3's header `x-amz-server-side-encryption`.
const SERVER_SIDE_ENCRYPTIONS: [&str; 3] = ["AES256", "aws:kms", "aws:kms:dsse"];

/// A bucket, and a prefix in it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct BucketUrl {
    pub(crate) service: Service,
    pub(crate) bucket: String,
    pub(crate) prefix: Path,
    pub(crate) endpoint: Option<String>,
    pub(crate) region: Option<String>,
    pub(crate) addressing: Addressing,
    /// Whether new objects are compressed.
    pub(crate) compresses: bool,
    /// The server-side encryption that uploads to S3 request.
    pub(crate) sse: Option<&'static str>,
    /// The id or ARN of its KMS key.
    pub(crate) sse_kms_key: Option<String>,
}

impl BucketUrl {
    pub(crate) fn directory(path: &std::path::Path) -> Self {
        Self {
            service: Service::Directory,
            bucket: path.display().to_string(),
            prefix: Path::default(),
            endpoint: None,
            region: None,
            addressing: Addressing::Auto,
            compresses: false,
            sse: None,
            sse_kms_key: None,
        }
    }

    /// Whether `text` is an object storage URL, and not a directory.
    #[must_use]
    pub fn is_meant(text: &str) -> bool {
        let text = text.trim();
        text.contains("://") || ["s3:", "gs:", "az:"].iter().any(|scheme| text.starts_with(scheme))
    }

    /// Overrides the endpoint URL and the region with those that are given.
    ///
    /// # Errors
    /// The endpoint is not a valid URL.
    pub fn with(self, endpoint: Option<&str>, region: Option<&str>) -> Result<Self, String> {
        Ok(Self {
            endpoint: endpoint.map(endpoint_url).transpose()?.or(self.endpoint),
            region: region.map(str::to_owned).or(self.region),
            ..self
        })
    }

    /// Returns the location with `directory` appended to its prefix.
    #[must_use]
    pub fn below(&self, directory: &str) -> Self {
        Self { prefix: self.prefix.clone().join(directory), ..self.clone() }
    }

    /// Returns the options as the query of a URL, with its `?`; empty without options.
    #[must_use]
    pub fn options(&self) -> String {
        let addressing = match self.addressing {
            Addressing::Auto => None,
            Addressing::Path => Some("path"),
            Addressing::Virtual => Some("virtual"),
        };
        let options = [
            ("endpoint", self.endpoint.as_deref()),
            ("region", self.region.as_deref()),
            ("addressing", addressing),
            ("sse", self.sse),
            ("sse-kms-key", self.sse_kms_key.as_deref()),
        ];
        let given = options.into_iter().filter_map(|(name, value)| Some(format!("&{name}={}", value?)));
        given.collect::<String>().replacen('&', "?", 1)
    }
}

/// Formats the location as a URL, without the settings in its query string.
impl fmt::Display for BucketUrl {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.service {
            Service::Directory => f.write_str(&self.bucket)?,
            service => write!(f, "{}://{}", service.scheme(), self.bucket)?,
        }
        match self.prefix.as_ref() {
            "" => Ok(()),
            prefix => write!(f, "/{prefix}"),
        }
    }
}

/// Validates the endpoint URL of an object storage server, and returns it without trailing slashes.
pub(crate) fn endpoint_url(text: &str) -> Result<String, String> {
    let text = text.trim().trim_end_matches('/');
    let host = text.strip_prefix("http://").or_else(|| text.strip_prefix("https://"));
    match host {
        Some(host) if !host.is_empty() && !host.contains(['?', '#', ' ', '@']) => Ok(text.to_owned()),
        _ => Err(format!("the endpoint {text:?} is not a URL; write http://HOST:PORT or https://HOST")),
    }
}

impl FromStr for BucketUrl {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let text = text.trim();
        let (scheme, rest) = text.split_once("://").ok_or_else(|| {
            format!("{text:?} is not an object storage URL; write s3://BUCKET/PREFIX, with two slashes")
        })?;
        let service = match scheme.to_ascii_lowercase().as_str() {
            "s3" => Service::S3,
            "gs" => Service::Google,
            "az" => Service::Azure,
            _ => {
                return Err(format!(
                    "{scheme}:// is not a supported object storage scheme; write s3://BUCKET/PREFIX, or gs:// or az://; the \
                     server's URL goes into --endpoint-url"
                ));
            }
        };
        let (path, settings) = rest.split_once('?').unwrap_or((rest, ""));
        let (bucket, prefix) = path.split_once('/').unwrap_or((path, ""));
        let is_name = |b: u8| b.is_ascii_alphanumeric() || b"-_.".contains(&b);
        if bucket.is_empty() || !bucket.bytes().all(is_name) {
            return Err(format!(
                "{text:?} names no bucket; write {scheme}://BUCKET/PREFIX; a bucket has letters, digits, `-` and `.`"
            ));
        }
        let prefix = Path::parse(prefix.trim_matches('/')).map_err(|error| {
            format!("the prefix {prefix:?} cannot be used ({error}); use letters, digits, `-` and `/`")
        })?;
        let mut place = Self {
            service,
            bucket: bucket.to_owned(),
            prefix,
            endpoint: None,
            region: None,
            addressing: Addressing::Auto,
            compresses: false,
            sse: None,
            sse_kms_key: None,
        };
        for setting in settings.split('&').filter(|setting| !setting.is_empty()) {
            match setting.split_once('=').unwrap_or((setting, "")) {
                ("endpoint", url) => place.endpoint = Some(endpoint_url(url)?),
                ("region", region) if !region.is_empty() => place.region = Some(region.to_owned()),
                ("addressing", "path") => place.addressing = Addressing::Path,
                ("addressing", "virtual") => place.addressing = Addressing::Virtual,
                ("addressing", "auto") => place.addressing = Addressing::Auto,
                ("compression", name @ ("lz4" | "none")) => place.compresses = name == "lz4",
                ("sse", name) if SERVER_SIDE_ENCRYPTIONS.contains(&name) => {
                    place.sse = SERVER_SIDE_ENCRYPTIONS.into_iter().find(|known| *known == name);
                }
                ("sse-kms-key", key) if !key.is_empty() => place.sse_kms_key = Some(key.to_owned()),
                _ => {
                    return Err(format!(
                        "unknown setting {setting:?}; the settings are endpoint=URL, region=NAME, addressing=path|virtual|auto, \
                         compression=lz4|none, sse=AES256|aws:kms|aws:kms:dsse and sse-kms-key=ID"
                    ));
                }
            }
        }
        if place.sse.is_some() && service != Service::S3 {
            return Err(format!(
                "sse= is a setting of S3; {scheme}:// always encrypts objects on the server"
            ));
        }
        if place.sse_kms_key.is_some() && !place.sse.is_some_and(|sse| sse.starts_with("aws:kms")) {
            return Err("sse-kms-key= needs sse=aws:kms or sse=aws:kms:dsse".to_owned());
        }
        Ok(place)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn common_url_forms_are_parsed() {
        let shown = |text: &str| text.parse::<BucketUrl>().map(|place| place.to_string());
        assert_eq!(shown("s3://b"), Ok("s3://b".into()));
        assert_eq!(shown(" S3://b/a/c/ "), Ok("s3://b/a/c".into()));
        assert_eq!(shown("gs://b/x"), Ok("gs://b/x".into()));
        let place: BucketUrl =
            "s3://b/x?endpoint=http://127.0.0.1:9000/&region=eu&addressing=path".parse().expect("a place");
        assert_eq!(place.endpoint.as_deref(), Some("http://127.0.0.1:9000"));
        assert_eq!((place.region.as_deref(), place.addressing), (Some("eu"), Addressing::Path));
        assert_eq!(place.below("k").to_string(), "s3://b/x/k");
        for (wrong, says) in [
            ("s3:/b/x", "two slashes"),
            ("s3://", "no bucket"),
            ("s3:///x", "no bucket"),
            ("s3://a b/x", "no bucket"),
            ("s3://b/a//b", "cannot be used"),
            ("s3://b/../b", "cannot be used"),
            ("https://b.s3.amazonaws.com/x", "s3://BUCKET/PREFIX"),
            ("s3://b?endpoint=127.0.0.1:9000", "http://HOST:PORT"),
            ("s3://b?regoin=eu", "unknown setting"),
            ("s3://b?sse=aes", "sse=AES256"),
            ("s3://b?sse=AES256&sse-kms-key=k", "needs sse=aws:kms"),
            ("gs://b?sse=AES256", "a setting of S3"),
        ] {
            let error = wrong.parse::<BucketUrl>().expect_err(wrong);
            assert!(error.contains(says), "{wrong}: {error}");
        }
        assert!(
            BucketUrl::is_meant("s3:/b")
                && BucketUrl::is_meant("https://x")
                && !BucketUrl::is_meant("/var/s3")
        );
    }
}
