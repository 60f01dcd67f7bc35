//! Query strings.

use std::collections::BTreeMap;
use std::str::FromStr;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;

use crate::error::ApiError;

/// The parameters of one request. The last value of a repeated parameter wins.
#[derive(Clone, Debug, Default)]
pub(crate) struct Query(BTreeMap<String, String>);

impl Query {
    pub(crate) fn parse(text: &str) -> Self {
        Self(form_urlencoded::parse(text.as_bytes()).into_owned().collect())
    }

    /// A parameter; empty if it is not there.
    pub(crate) fn text(&self, name: &str) -> &str {
        self.0.get(name).map_or("", String::as_str)
    }

    /// A number; `default` if there is none.
    pub(crate) fn number<T: FromStr>(&self, name: &str, default: T) -> Result<T, ApiError> {
        match self.text(name) {
            "" => Ok(default),
            text => text.parse().map_err(|_| ApiError::bad(format!("{name} is {text:?}; give a number"))),
        }
    }

    /// A store id in hex; `None` if the parameter is absent.
    pub(crate) fn store(&self, name: &str) -> Result<Option<u64>, ApiError> {
        match self.text(name) {
            "" => Ok(None),
            text => u64::from_str_radix(text, 16).map(Some).map_err(|_| {
                ApiError::bad(format!("{name} is {text:?}; give the id of a store, 16 hexadecimal digits"))
            }),
        }
    }

    /// Base64-encoded bytes; empty if the parameter is absent.
    pub(crate) fn bytes(&self, name: &str) -> Result<Vec<u8>, ApiError> {
        decode(name, self.text(name))
    }
}

/// Reads base64.
pub(crate) fn decode(name: &str, text: &str) -> Result<Vec<u8>, ApiError> {
    STANDARD.decode(text).map_err(|_| ApiError::bad(format!("{name} is not base64")))
}

/// Encodes a key or a value, which may be binary, as base64.
pub(crate) fn encode(bytes: &[u8]) -> String {
    STANDARD.encode(bytes)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parameters_are_read_as_browsers_write_them() {
        let query = Query::parse("search=a+b%26c&offset=50&key=%2Fw%3D%3D&store=00ab&odd&=x&bad=%ff");
        assert_eq!((query.text("search"), query.text("odd"), query.text("none")), ("a b&c", "", ""));
        assert_eq!(query.number("offset", 0).expect("a number"), 50);
        assert_eq!(query.number("limit", 7).expect("the default"), 7);
        assert_eq!(query.bytes("key").expect("bytes"), [0xff]);
        assert_eq!(query.store("store").expect("an id"), Some(0xab));
        assert!(query.number::<u32>("search", 0).is_err() && query.bytes("odd").expect("none").is_empty());
        assert!(query.store("search").is_err() && query.bytes("search").is_err());
        assert_eq!(query.text("bad"), "\u{fffd}");
        assert_eq!(Query::parse("a=1&a=2").text("a"), "2");
    }
}
