//! The HTTP status and JSON body of an error.
//!
//! The error body differs between etcd's releases, and some clients understand only one of the two forms. So
//! the body has the fields of both.

use http::{HeaderMap, StatusCode};
use tonic::{Code, Status};

use super::print;

/// The HTTP status of a gRPC code.
pub(super) fn http_status(code: Code) -> StatusCode {
    match code {
        Code::Ok => StatusCode::OK,
        Code::InvalidArgument | Code::OutOfRange | Code::FailedPrecondition => StatusCode::BAD_REQUEST,
        Code::Unauthenticated => StatusCode::UNAUTHORIZED,
        Code::PermissionDenied => StatusCode::FORBIDDEN,
        Code::NotFound => StatusCode::NOT_FOUND,
        Code::AlreadyExists | Code::Aborted => StatusCode::CONFLICT,
        Code::ResourceExhausted => StatusCode::TOO_MANY_REQUESTS,
        Code::Cancelled => StatusCode::REQUEST_TIMEOUT,
        Code::Unknown | Code::Internal | Code::DataLoss => StatusCode::INTERNAL_SERVER_ERROR,
        Code::Unimplemented => StatusCode::NOT_IMPLEMENTED,
        Code::Unavailable => StatusCode::SERVICE_UNAVAILABLE,
        Code::DeadlineExceeded => StatusCode::GATEWAY_TIMEOUT,
    }
}

/// Checks the gRPC status in a response's headers or trailers.
///
/// # Errors
/// The status, if it is not OK.
pub(super) fn check(trailers: &HeaderMap) -> Result<(), Status> {
    match Status::from_header_map(trailers) {
        Some(status) if status.code() != Code::Ok => Err(status),
        _ => Ok(()),
    }
}

/// The body of a call that has failed.
pub(super) fn of_call(status: &Status) -> Vec<u8> {
    of_call_with(status.message(), status.code())
}

pub(super) fn of_call_with(message: &str, code: Code) -> Vec<u8> {
    let mut out = Vec::with_capacity(2 * message.len() + 48);
    out.extend_from_slice(b"{\"error\":");
    print::text(message, &mut out);
    out.extend_from_slice(b",\"message\":");
    print::text(message, &mut out);
    out.extend_from_slice(format!(",\"code\":{}}}", code as i32).as_bytes());
    out
}

/// The last message of a stream that has failed.
pub(super) fn of_stream(status: &Status) -> Vec<u8> {
    let (code, http) = (status.code() as i32, http_status(status.code()));
    let mut out = format!("{{\"error\":{{\"grpc_code\":{code},\"http_code\":{},\"message\":", http.as_u16())
        .into_bytes();
    print::text(status.message(), &mut out);
    let reason = http.canonical_reason().unwrap_or_default();
    out.extend_from_slice(format!(",\"http_status\":\"{reason}\",\"code\":{code}}}}}\n").as_bytes());
    out
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn error_bodies_have_the_fields_of_old_and_new_etcd() {
        let status = Status::not_found("etcdserver: requested lease not found");
        let text = "etcdserver: requested lease not found";
        assert_eq!(
            String::from_utf8(of_call(&status)).expect("text"),
            format!(r#"{{"error":"{text}","message":"{text}","code":5}}"#)
        );
        assert_eq!(
            String::from_utf8(of_stream(&Status::unavailable("transport is closing"))).expect("text"),
            "{\"error\":{\"grpc_code\":14,\"http_code\":503,\"message\":\"transport is closing\",\
             \"http_status\":\"Service Unavailable\",\"code\":14}}\n"
        );
    }

    #[test]
    fn grpc_codes_map_to_the_http_statuses_of_etcd() {
        let of = |code: i32| http_status(Code::from_i32(code)).as_u16();
        let wanted = [200, 408, 500, 400, 504, 404, 409, 403, 429, 400, 409, 400, 501, 500, 503, 500, 401];
        assert_eq!((0..17).map(of).collect::<Vec<_>>(), wanted);
    }
}
