//! Tests against mocks of single responses: checksums, proxies, redirects, errors and Azure's credentials.

use bytes::Bytes;
use pontoon_bucket::Bucket;

/// Serves each connection with `respond`, which gets the request's head in lower case. It returns the status and any further
/// headers, optionally followed by an empty line and a body.
fn mock(respond: impl Fn(&str) -> String + Send + 'static) -> String {
    use std::io::{BufRead as _, BufReader, Write as _};
    let listener = std::net::TcpListener::bind("127.0.0.1:0").expect("a port");
    let address = listener.local_addr().expect("bound");
    std::thread::spawn(move || {
        for mut stream in listener.incoming().flatten() {
            let lines =
                BufReader::new(&stream).lines().map_while(Result::ok).take_while(|line| !line.is_empty());
            let response = respond(&lines.collect::<Vec<_>>().join("\n").to_lowercase());
            let (head, body) = response.split_once("\r\n\r\n").unwrap_or((&response, ""));
            let _ = write!(
                stream,
                "HTTP/1.1 {head}\r\nETag: \"1\"\r\nContent-Length: {}\r\nConnection: close\r\n\r\n{body}",
                body.len()
            );
        }
    });
    format!("http://{address}")
}

/// Uploads an empty object to `endpoint`, with dummy credentials and through `proxy`.
async fn put_at(endpoint: &str, proxy: Option<String>) -> Result<(), String> {
    let env = |name: &str| match name {
        "AWS_ACCESS_KEY_ID" | "AWS_SECRET_ACCESS_KEY" => Some("dummy".to_owned()),
        "HTTP_PROXY" | "HTTPS_PROXY" => proxy.clone(),
        _ => None,
    };
    let bucket = Bucket::open(&format!("s3://b?endpoint={endpoint}").parse().expect("a place"), None, &env)
        .expect("opens");
    bucket.put("a", Bytes::new()).await.map_err(|error| error.to_string())
}

fn ok_if(is_ok: bool) -> String {
    if is_ok { "200 OK" } else { "400 Bad Request" }.to_owned()
}

#[tokio::test(flavor = "multi_thread")]
async fn uploads_have_a_checksum_and_pass_proxies_and_redirects() {
    let locked = mock(|head| ok_if(head.contains("\nx-amz-checksum-sha256: ")));
    assert_eq!(put_at(&locked, None).await, Ok(()));
    let moved = mock(move |_| format!("307 Temporary Redirect\r\nLocation: {locked}/b/a"));
    assert_eq!(put_at(&moved, None).await, Ok(()));
    let proxy =
        mock(|head| ok_if(head.starts_with("put http://") && head.contains("proxy-authorization: basic")));
    let refusing = mock(|_| ok_if(false));
    assert_eq!(put_at(&refusing, Some(proxy.replace("//", "//ann:dummy@"))).await, Ok(()));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_tunnel_has_the_proxys_login_and_a_refusal_names_the_proxy() {
    let (sender, heads) = std::sync::mpsc::channel();
    let proxy = mock(move |head| {
        let _ = sender.send(head.to_owned());
        "407 Proxy Authentication Required".to_owned()
    });
    let endpoint = mock(|_| ok_if(false)).replace("http:", "https:");
    let refused = put_at(&endpoint, Some(proxy.replace("//", "//ann:p%40ss@"))).await.expect_err("refused");
    assert!(refused.contains(&format!("the proxy {proxy}")) && !refused.contains("ann:"), "{refused}");
    let head = heads.recv().expect("a request");
    assert!(head.starts_with("connect 127.0.0.1:") && head.contains("basic yw5uonbac3m="), "{head}");
}

#[tokio::test(flavor = "multi_thread")]
async fn uploads_request_the_server_side_encryption_of_the_url_and_downloads_do_not() {
    let arn = "arn:aws:kms:eu-west-1:1:key/k";
    for (settings, headers) in [
        (String::new(), String::new()),
        ("&sse=AES256".to_owned(), ": aes256".to_owned()),
        (format!("&sse=aws:kms&sse-kms-key={arn}"), format!("-aws-kms-key-id: {arn},: aws:kms")),
    ] {
        // S3 rejects these headers on a download.
        let strict = mock(move |head| {
            let mut found: Vec<_> =
                head.lines().filter_map(|it| it.strip_prefix("x-amz-server-side-encryption")).collect();
            found.sort_unstable();
            ok_if(found.join(",") == if head.starts_with("put ") { &headers[..] } else { "" })
        });
        let env = |name: &str| {
            ["AWS_ACCESS_KEY_ID", "AWS_SECRET_ACCESS_KEY"].contains(&name).then(|| "dummy".to_owned())
        };
        let url = format!("s3://b?endpoint={strict}{settings}").parse().expect("a place");
        let bucket = Bucket::open(&url, None, &env).expect("opens").below("history");
        bucket.put("a", Bytes::new()).await.expect(&settings);
        bucket.get("a").await.expect(&settings);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_service_that_is_busy_from_the_first_request_on_is_waited_for() {
    let begun = std::time::Instant::now();
    let busy =
        mock(move |_| if begun.elapsed().as_secs() < 8 { "503 Slow Down".into() } else { ok_if(true) });
    assert_eq!(put_at(&busy, None).await, Ok(()));
}

fn error(status: &str, code: &str, message: &str) -> String {
    format!("{status}\r\n\r\n<Error><Code>{code}</Code><Message>{message}</Message></Error>")
}

#[tokio::test(flavor = "multi_thread")]
async fn a_stalled_upload_is_retried_and_other_errors_name_their_cause() {
    let has_failed = std::sync::atomic::AtomicBool::new(false);
    let stalling = mock(move |_| match has_failed.swap(true, std::sync::atomic::Ordering::Relaxed) {
        true => ok_if(true),
        false => error("400 Bad Request", "RequestTimeout", "idle"),
    });
    assert_eq!(put_at(&stalling, None).await, Ok(()));
    for (status, code, expected) in [
        ("403 Forbidden", "InvalidObjectState", "is in an archive storage class"),
        ("400 Bad Request", "InvalidInput", "InvalidInput: The cause."),
    ] {
        let refusing = mock(move |_| error(status, code, "The cause.\nRequestId:1"));
        let refused = put_at(&refusing, None).await.expect_err("refused");
        assert!(refused.contains(expected), "{refused}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn an_azure_connection_string_names_the_endpoint_and_the_credentials() {
    for (credentials, expected) in [
        ("AccountName=ann;AccountKey=ZHVtbXk=", "authorization: sharedkey ann:"),
        ("SharedAccessSignature=sv=1&sig=dummy", "sig=dummy"),
    ] {
        let service = mock(move |head| ok_if(head.starts_with("put /c/a") && head.contains(expected)));
        let connection = format!("BlobEndpoint={service};{credentials};");
        let env = |name: &str| (name == "AZURE_STORAGE_CONNECTION_STRING").then(|| connection.clone());
        let bucket = Bucket::open(&"az://c".parse().expect("a place"), None, &env).expect("opens");
        bucket.put("a", Bytes::new()).await.expect("stored");
    }
}
