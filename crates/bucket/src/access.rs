//! Builds the client for an object storage URL. Credentials and settings are looked up as the services' own clients do.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use object_store::aws::{AmazonS3Builder, AmazonS3ConfigKey, AwsCredential, Checksum};
use object_store::azure::{AzureConfigKey, MicrosoftAzureBuilder};
use object_store::client::CredentialProvider;
use object_store::gcp::{GoogleCloudStorageBuilder, GoogleConfigKey};
use object_store::{BackoffConfig, ObjectStore, RetryConfig};

use crate::Env;
use crate::directory::Directory;
use crate::error::BucketError;
use crate::http::Connector;
use crate::place::{Addressing, BucketUrl, Service, endpoint_url};
use crate::profile::Profile;

/// The retry timeout of a request. Temporary credentials must be valid for at least this long.
const RETRY_TIMEOUT: Duration = Duration::from_secs(120);
/// The longest back-off between retries of a request, and so the longest delay after an outage has ended.
const BACKOFF_MAX: Duration = Duration::from_secs(2);

/// Returns a retry policy that is limited only by time. `object_store`'s default limit of ten attempts would
/// give up after a few seconds.
fn retries() -> RetryConfig {
    let backoff = BackoffConfig { max_backoff: BACKOFF_MAX, base: 3.0, ..BackoffConfig::default() };
    RetryConfig { backoff, max_retries: usize::MAX, retry_timeout: RETRY_TIMEOUT }
}

/// Creates the client for a location.
pub(crate) fn open(place: &BucketUrl, env: &Env<'_>) -> Result<Arc<dyn ObjectStore>, BucketError> {
    let env = |name: &str| env(name).filter(|value| !value.is_empty());
    let http = || Connector::new(&env).map_err(|error| BucketError::new(place, error));
    match place.service {
        Service::S3 => s3(place, &env, http()?),
        Service::Google => google(place, &env, http()?),
        Service::Directory => Ok(Arc::new(Directory(place.bucket.clone().into()))),
        Service::Azure => azure(place, &env, http()?),
    }
}

fn reaching(http: Connector, place: &BucketUrl, endpoint: Option<&str>) -> Result<Connector, BucketError> {
    http.reaching(endpoint).map_err(|why| BucketError::new(place, why))
}

fn s3(place: &BucketUrl, env: &Env<'_>, http: Connector) -> Result<Arc<dyn ObjectStore>, BucketError> {
    let profile = Profile::load(env).map_err(|why| BucketError::new(place, why))?;
    let setting = |names: &[&str], setting: &str| {
        names.iter().find_map(|name| env(name)).or_else(|| profile.get(setting).map(str::to_owned))
    };
    let region = place.region.clone().or_else(|| setting(&["AWS_REGION", "AWS_DEFAULT_REGION"], "region"));
    let region = region.unwrap_or_else(|| "us-east-1".into());
    let endpoint = match &place.endpoint {
        Some(endpoint) => Some(endpoint.clone()),
        None => setting(&["AWS_ENDPOINT_URL_S3", "AWS_ENDPOINT_URL"], "endpoint_url")
            .map(|url| endpoint_url(&url))
            .transpose()
            .map_err(|error| BucketError::new(place, error))?,
    };
    // `object_store` knows only the domain `amazonaws.com`, under which the regions in China do not exist.
    let in_china = |service: &str| {
        region.starts_with("cn-").then(|| format!("https://{service}.{region}.amazonaws.com.cn"))
    };
    // By default, avoid virtual-hosted URLs for a bucket name with a dot, because the server's `*.HOST`
    // certificate would not match.
    let by_host = match place.addressing {
        Addressing::Auto => endpoint.is_none() && !place.bucket.contains('.'),
        Addressing::Path => false,
        Addressing::Virtual => true,
    };
    let (endpoint, sts_endpoint) =
        (endpoint.or_else(|| in_china("s3")), env("AWS_ENDPOINT_URL_STS").or_else(|| in_china("sts")));
    let mut builder = AmazonS3Builder::new()
        .with_bucket_name(&place.bucket)
        .with_region(region)
        .with_virtual_hosted_style_request(by_host)
        .with_http_connector(reaching(http, place, endpoint.as_deref())?)
        .with_retry(retries());
    // A bucket with Object Lock rejects uploads without a checksum. The setting that turns it off is that of the AWS clients.
    let checksums = setting(&["AWS_REQUEST_CHECKSUM_CALCULATION"], "request_checksum_calculation");
    if !checksums.is_some_and(|when| when.eq_ignore_ascii_case("when_required")) {
        builder = builder.with_checksum_algorithm(Checksum::SHA256);
    }
    if let Some(endpoint) = endpoint {
        let (scheme, host) = endpoint.split_once("://").unwrap_or(("https", &endpoint));
        let url = if by_host { format!("{scheme}://{}.{host}", place.bucket) } else { endpoint.clone() };
        builder = builder.with_endpoint(url);
    }
    // `object_store` does not export the type of these settings' keys.
    for (key, value) in
        [("aws_server_side_encryption", place.sse), ("aws_sse_kms_key_id", place.sse_kms_key.as_deref())]
    {
        if let Some(value) = value {
            let key = key
                .parse()
                .map_err(|error: object_store::Error| BucketError::new(place, error.to_string()))?;
            builder = builder.with_config(key, value);
        }
    }
    if let Some(endpoint) = sts_endpoint {
        builder = builder.with_config(AmazonS3ConfigKey::StsEndpoint, endpoint);
    }
    let builder = s3_credentials(builder, place, &profile, env)?;
    builder.build().map(|s3| Arc::new(s3) as _).map_err(|error| BucketError::new(place, error.to_string()))
}

/// Looks for credentials in the order of the AWS clients: the environment, a web identity, the profile files, the container
/// endpoint, and, only if requested, the instance metadata service.
fn s3_credentials(
    mut builder: AmazonS3Builder,
    place: &BucketUrl,
    profile: &Profile,
    env: &Env<'_>,
) -> Result<AmazonS3Builder, BucketError> {
    if let Some(key) = env("AWS_ACCESS_KEY_ID") {
        let secret = env("AWS_SECRET_ACCESS_KEY").ok_or_else(|| {
            BucketError::new(place, "AWS_ACCESS_KEY_ID is set, and AWS_SECRET_ACCESS_KEY is not; set both")
        })?;
        builder = builder.with_access_key_id(key).with_secret_access_key(secret);
        return Ok(match env("AWS_SESSION_TOKEN") {
            Some(token) => builder.with_token(token),
            None => builder,
        });
    }
    let mut pass_on = |names: &[(&str, AmazonS3ConfigKey)]| {
        for (name, key) in names {
            if let Some(value) = env(name) {
                builder = std::mem::take(&mut builder).with_config(*key, value);
            }
        }
    };
    if env("AWS_WEB_IDENTITY_TOKEN_FILE").is_some() && env("AWS_ROLE_ARN").is_some() {
        pass_on(&[
            ("AWS_WEB_IDENTITY_TOKEN_FILE", AmazonS3ConfigKey::WebIdentityTokenFile),
            ("AWS_ROLE_ARN", AmazonS3ConfigKey::RoleArn),
            ("AWS_ROLE_SESSION_NAME", AmazonS3ConfigKey::RoleSessionName),
        ]);
        return Ok(builder);
    }
    if of_profile(profile).is_some() {
        let variables =
            ["HOME", "AWS_PROFILE", "AWS_DEFAULT_PROFILE", "AWS_CONFIG_FILE", "AWS_SHARED_CREDENTIALS_FILE"];
        let known = variables.into_iter().filter_map(|name| Some((name, env(name)?))).collect();
        return Ok(builder.with_credentials(Arc::new(FromFiles { known })));
    }
    if let Some((file, role)) = profile.get("web_identity_token_file").zip(profile.get("role_arn")) {
        let session = profile.get("role_session_name").unwrap_or("pontoon");
        return Ok(builder
            .with_config(AmazonS3ConfigKey::WebIdentityTokenFile, file)
            .with_config(AmazonS3ConfigKey::RoleArn, role)
            .with_config(AmazonS3ConfigKey::RoleSessionName, session));
    }
    let has = |name: &str| env(name).is_some();
    if has("AWS_CONTAINER_CREDENTIALS_RELATIVE_URI")
        || (has("AWS_CONTAINER_CREDENTIALS_FULL_URI") && has("AWS_CONTAINER_AUTHORIZATION_TOKEN_FILE"))
    {
        pass_on(&[
            ("AWS_CONTAINER_CREDENTIALS_RELATIVE_URI", AmazonS3ConfigKey::ContainerCredentialsRelativeUri),
            ("AWS_CONTAINER_CREDENTIALS_FULL_URI", AmazonS3ConfigKey::ContainerCredentialsFullUri),
            ("AWS_CONTAINER_AUTHORIZATION_TOKEN_FILE", AmazonS3ConfigKey::ContainerAuthorizationTokenFile),
        ]);
        return Ok(builder);
    }
    if env("AWS_EC2_METADATA_DISABLED").is_some_and(|off| off.eq_ignore_ascii_case("false")) {
        pass_on(&[("AWS_EC2_METADATA_SERVICE_ENDPOINT", AmazonS3ConfigKey::MetadataEndpoint)]);
        return Ok(builder);
    }
    let unsupported = ["role_arn", "sso_session", "sso_start_url", "credential_process"];
    if let Some(setting) = unsupported.into_iter().find(|setting| profile.get(setting).is_some()) {
        let why = format!(
            "the profile {:?} gets its credentials through {setting}, which is not supported; export them with `aws configure \
             export-credentials --format env`, or use an access key or a web identity",
            profile.name
        );
        return Err(BucketError::new(place, why));
    }
    if has("AWS_CONTAINER_CREDENTIALS_FULL_URI") {
        let why = "AWS_CONTAINER_CREDENTIALS_FULL_URI needs AWS_CONTAINER_AUTHORIZATION_TOKEN_FILE; write the token to a file, \
                   and name it there";
        return Err(BucketError::new(place, why));
    }
    Err(BucketError::new(
        place,
        format!(
            "there are no credentials: set AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY, or keep them in ~/.aws/credentials (the \
             profile {:?} has none); for the role of this machine set AWS_EC2_METADATA_DISABLED=false",
            profile.name
        ),
    ))
}

fn of_profile(profile: &Profile) -> Option<AwsCredential> {
    Some(AwsCredential {
        key_id: profile.get("aws_access_key_id")?.to_owned(),
        secret_key: profile.get("aws_secret_access_key")?.to_owned(),
        token: profile.get("aws_session_token").map(str::to_owned),
    })
}

/// Rereads the profile files for each request, because credentials are rotated there while a store keeps running.
#[derive(Debug)]
struct FromFiles {
    /// The environment variables that locate the AWS profile files and select the profile.
    known: Vec<(&'static str, String)>,
}

#[async_trait]
impl CredentialProvider for FromFiles {
    type Credential = AwsCredential;

    async fn get_credential(&self) -> object_store::Result<Arc<AwsCredential>> {
        let env =
            |name: &str| self.known.iter().find(|(known, _)| *known == name).map(|(_, value)| value.clone());
        let credential = Profile::load(&env).and_then(|profile| {
            of_profile(&profile)
                .ok_or_else(|| "the AWS credentials file has no credentials any more".to_owned())
        });
        credential
            .map(Arc::new)
            .map_err(|why| object_store::Error::Generic { store: "S3", source: why.into() })
    }
}

fn google(place: &BucketUrl, env: &Env<'_>, http: Connector) -> Result<Arc<dyn ObjectStore>, BucketError> {
    let mut builder = GoogleCloudStorageBuilder::new()
        .with_bucket_name(&place.bucket)
        .with_http_connector(reaching(http, place, place.endpoint.as_deref())?)
        .with_retry(retries());
    if let Some(endpoint) = &place.endpoint {
        builder = builder.with_config(GoogleConfigKey::BaseUrl, endpoint);
    }
    let account = env("GOOGLE_SERVICE_ACCOUNT").or_else(|| env("GOOGLE_SERVICE_ACCOUNT_PATH"));
    let usual =
        env("HOME").map(|home| Path::new(&home).join(".config/gcloud/application_default_credentials.json"));
    if let Some(path) = account {
        builder = builder.with_service_account_path(path);
    } else if let Some(key) = env("GOOGLE_SERVICE_ACCOUNT_KEY") {
        builder = builder.with_service_account_key(key);
    } else if let Some(path) = env("GOOGLE_APPLICATION_CREDENTIALS") {
        builder = builder.with_application_credentials(path);
    } else if let Some(path) = usual.filter(|path| path.exists()) {
        builder = builder.with_application_credentials(path.display().to_string());
    } else if env("GCE_METADATA_HOST").is_none() {
        return Err(BucketError::new(
            place,
            "there are no credentials: set GOOGLE_APPLICATION_CREDENTIALS to the file of a service account; for the account of \
             this machine set GCE_METADATA_HOST",
        ));
    }
    builder.build().map(|gs| Arc::new(gs) as _).map_err(|error| BucketError::new(place, error.to_string()))
}

/// Returns a setting of an Azure Storage connection string, such as `AccountName=a;AccountKey=k`.
fn connection_setting(connection: &str, name: &str) -> Option<String> {
    let mut settings = connection.split(';').filter_map(|setting| setting.split_once('='));
    settings.find(|(key, _)| key.trim().eq_ignore_ascii_case(name)).map(|(_, value)| value.trim().to_owned())
}

/// Returns the Blob Storage endpoint of a connection string, if it names one or a domain.
fn connection_endpoint(connection: &str) -> Option<String> {
    let setting = |name| connection_setting(connection, name);
    setting("BlobEndpoint").or_else(|| {
        let scheme = setting("DefaultEndpointsProtocol").unwrap_or_else(|| "https".to_owned());
        Some(format!("{scheme}://{}.blob.{}", setting("AccountName")?, setting("EndpointSuffix")?))
    })
}

fn azure(place: &BucketUrl, env: &Env<'_>, http: Connector) -> Result<Arc<dyn ObjectStore>, BucketError> {
    let account = env("AZURE_STORAGE_ACCOUNT_NAME").or_else(|| env("AZURE_STORAGE_ACCOUNT"));
    // A connection string is complete in itself, so it is never mixed with the settings of another account.
    let connection = env("AZURE_STORAGE_CONNECTION_STRING").filter(|_| account.is_none()).unwrap_or_default();
    let endpoint = place.endpoint.clone().or_else(|| connection_endpoint(&connection));
    // A connection string with a shared access signature names the account only in its endpoint.
    let in_endpoint =
        || Some(connection_endpoint(&connection)?.split_once("://")?.1.split_once('.')?.0.to_owned());
    let account = account.or_else(|| connection_setting(&connection, "AccountName")).or_else(in_endpoint);
    let mut builder = MicrosoftAzureBuilder::new()
        .with_container_name(&place.bucket)
        .with_http_connector(reaching(http, place, endpoint.as_deref())?)
        .with_retry(retries());
    if let Some(endpoint) = endpoint {
        builder = builder.with_endpoint(endpoint);
    }
    let ways = [
        ("AZURE_STORAGE_ACCOUNT_KEY", AzureConfigKey::AccessKey),
        ("AZURE_STORAGE_SAS_KEY", AzureConfigKey::SasKey),
        ("AZURE_CLIENT_SECRET", AzureConfigKey::ClientSecret),
        ("AZURE_FEDERATED_TOKEN_FILE", AzureConfigKey::FederatedTokenFile),
        ("IDENTITY_ENDPOINT", AzureConfigKey::MsiEndpoint),
    ];
    let settings = [
        ("AZURE_STORAGE_ACCOUNT_NAME", AzureConfigKey::AccountName),
        ("AZURE_CLIENT_ID", AzureConfigKey::ClientId),
        ("AZURE_TENANT_ID", AzureConfigKey::AuthorityId),
        ("AZURE_AUTHORITY_HOST", AzureConfigKey::AuthorityHost),
    ];
    // The Azure CLI has other names for three of the variables.
    let env = |name: &str| match name {
        "AZURE_STORAGE_ACCOUNT_NAME" => account.clone(),
        "AZURE_STORAGE_ACCOUNT_KEY" => connection_setting(&connection, "AccountKey")
            .or_else(|| env(name))
            .or_else(|| env("AZURE_STORAGE_KEY")),
        "AZURE_STORAGE_SAS_KEY" => connection_setting(&connection, "SharedAccessSignature")
            .or_else(|| env(name))
            .or_else(|| env("AZURE_STORAGE_SAS_TOKEN")),
        // Workload identity sets this URL with a trailing slash, which would be doubled.
        "AZURE_AUTHORITY_HOST" => env(name).map(|url| url.trim_end_matches('/').to_owned()),
        _ => env(name),
    };
    let has = |names: &[&str]| names.iter().all(|name| env(name).is_some());
    let application = ["AZURE_CLIENT_ID", "AZURE_TENANT_ID"];
    let is_known = ways[..2].iter().any(|(name, _)| has(&[*name]))
        || (has(&application) && ways[2..4].iter().any(|(name, _)| has(&[*name])))
        || has(&["IDENTITY_ENDPOINT"]);
    if !is_known {
        return Err(BucketError::new(
            place,
            "there are no credentials: set AZURE_STORAGE_ACCOUNT_NAME and AZURE_STORAGE_ACCOUNT_KEY; for the identity of this \
             machine set IDENTITY_ENDPOINT",
        ));
    }
    for (name, key) in ways.into_iter().chain(settings) {
        if let Some(value) = env(name) {
            builder = builder.with_config(key, value);
        }
    }
    builder.build().map(|az| Arc::new(az) as _).map_err(|error| BucketError::new(place, error.to_string()))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn refusal(place: &str, env: &[(&str, &str)]) -> Option<String> {
        let place = place.parse().expect("a place");
        let env =
            |name: &str| env.iter().find(|(known, _)| *known == name).map(|(_, value)| (*value).to_owned());
        open(&place, &env).err().map(|error| error.to_string())
    }

    /// Without configured credentials, the client must not query the cloud's metadata service for the
    /// machine's identity.
    #[test]
    fn credentials_come_only_from_sources_that_the_environment_names() {
        let here = "?endpoint=http://127.0.0.1:1";
        for (place, hint) in
            [("s3://b", "AWS_ACCESS_KEY_ID"), ("gs://b", "GOOGLE_APPLICATION"), ("az://b", "AZURE_STORAGE")]
        {
            let refused = refusal(&format!("{place}{here}"), &[("HOME", "/nonexistent")]).expect("refused");
            assert!(refused.contains("there are no credentials") && refused.contains(hint), "{refused}");
        }
        let half = refusal(&format!("s3://b{here}"), &[("AWS_ACCESS_KEY_ID", "a")]).expect("refused");
        assert!(half.contains("set both"), "{half}");
        let keys = [("AWS_ACCESS_KEY_ID", "a"), ("AWS_SECRET_ACCESS_KEY", "b")];
        assert_eq!(refusal(&format!("s3://b{here}"), &keys), None);
    }

    #[test]
    fn a_profile_with_an_unsupported_source_is_named_and_a_web_identity_is_used() {
        let dir = tempfile::tempdir().expect("a directory");
        let path = dir.path().join("config").display().to_string();
        let config =
            "[profile default]\nsso_session = s\n[profile web]\nrole_arn = r\nweb_identity_token_file = f\n";
        std::fs::write(&path, config).expect("written");
        let place = "s3://b?endpoint=http://127.0.0.1:1";
        let refused = refusal(place, &[("AWS_CONFIG_FILE", &path)]).expect("refused");
        assert!(refused.contains("through sso_session, which is not supported"), "{refused}");
        let web = [
            ("AWS_CONFIG_FILE", &*path),
            ("AWS_PROFILE", "web"),
            ("AWS_ENDPOINT_URL_STS", "http://127.0.0.1:1"),
        ];
        assert_eq!(refusal(place, &web), None);
    }
}
