//! Rewrites the generated unary calls to use `proto/src/unary.rs`, which explains why.

/// Returns `code` with its unary calls rewritten.
pub fn shortened(code: &str) -> Result<String, String> {
    let code =
        each(code, "            self.inner\n                .ready()", "(req, path, codec).await", |call| {
            if !call.contains("self.inner.unary(") {
                return Some(call.to_owned());
            }
            let path = between(call, "from_static(", ")")?.trim().trim_end_matches(',');
            Some(format!(
                "            crate::unary::ask(&mut self.inner, request.into_request(), {path}).await"
            ))
        })?;
    each(
        &code,
        "                    #[allow(non_camel_case_types)]\n",
        "Box::pin(fut)\n                }\n",
        |arm| {
            if !arm.contains("grpc.unary(") {
                return Some(arm.to_owned());
            }
            let method = between(arm, "let fut = async move {\n", "(&inner, request)")?.trim();
            Some(format!(
                "                    let limits = crate::unary::Limits {{
                        accepted: self.accept_compression_encodings,
                        sent: self.send_compression_encodings,
                        decoded_bytes_max: self.max_decoding_message_size,
                        encoded_bytes_max: self.max_encoding_message_size,
                    }};
                    let inner = self.inner.clone();
                    crate::unary::answer(limits, req, move |request| async move {{
                        {method}(&inner, request).await
                    }})
                }}\n"
            ))
        },
    )
}

fn between<'a>(text: &'a str, begin: &str, end: &str) -> Option<&'a str> {
    text.split_once(begin)?.1.split_once(end).map(|(found, _)| found)
}

/// Replaces every span of `code` that runs from `begin` to the next `end` with the result of `replace`.
fn each(
    code: &str,
    begin: &str,
    end: &str,
    replace: impl Fn(&str) -> Option<String>,
) -> Result<String, String> {
    let (mut new, mut rest) = (String::with_capacity(code.len()), code);
    while let Some(at) = rest.find(begin) {
        new.push_str(&rest[..at]);
        let len = rest[at..].find(end).ok_or_else(|| format!("no {end:?} follows {begin:?}"))? + end.len();
        let part = &rest[at..at + len];
        new.push_str(&replace(part).ok_or_else(|| format!("the generated code is not as expected: {part}"))?);
        rest = &rest[at + len..];
    }
    Ok(new + rest)
}
