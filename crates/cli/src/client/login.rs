//! The operator token of this process. It comes from `--token-file`, the environment or the configuration file, and never from a
//! command-line argument, which every user of the machine can read.

use std::os::unix::fs::MetadataExt as _;
use std::path::Path;

use pontoon_common::{OperatorToken, UsageError};
use tonic::metadata::{Ascii, MetadataValue};
use tonic::service::Interceptor;
use tonic::{Request, Status};

use crate::Global;

/// The file mode bit that makes a file world-readable.
const READ_BY_OTHERS: u32 = 0o004;

/// An interceptor that adds the operator token, if any, to each request.
#[derive(Clone, Debug, Default)]
pub struct Login {
    token: Option<MetadataValue<Ascii>>,
    /// The time for which a store may wait for a pending change, if the command repeats the call by itself.
    pub(crate) wait_ms: Option<u64>,
}

impl Interceptor for Login {
    fn call(&mut self, mut request: Request<()>) -> Result<Request<()>, Status> {
        if let Some(token) = &self.token {
            request.metadata_mut().insert("authorization", token.clone());
        }
        if let Some(wait_ms) = self.wait_ms {
            request.metadata_mut().insert(pontoon_proto::metadata::WAIT_MS, wait_ms.into());
        }
        Ok(request)
    }
}

impl Login {
    /// Loads the token from the flags, the environment or the configuration file. A token file takes precedence over a literal
    /// token.
    ///
    /// # Errors
    /// The file is unreadable, is world-readable, or holds no token.
    pub(crate) fn new(global: &Global) -> Result<Self, UsageError> {
        let (text, from) = match (&global.token_file, &global.token) {
            (Some(path), _) => (read(path)?, format!("the token file {}", path.display())),
            (None, Some(text)) => {
                (text.clone(), "PONTOON_TOKEN (or `token` in the configuration file)".to_owned())
            }
            (None, None) => return Ok(Self::default()),
        };
        let token = OperatorToken::parse(text.trim()).ok_or_else(|| {
            UsageError::new(format!(
                "{from} holds no token; a token is one word that begins with ptn_; `pontoon operator token new NAME` creates one"
            ))
        })?;
        let value = MetadataValue::try_from(format!("Bearer {}", token.text()));
        let mut value = value.map_err(|_| UsageError::new(format!("{from} holds no token")))?;
        value.set_sensitive(true);
        Ok(Self { token: Some(value), wait_ms: None })
    }

    /// The id of the token, if there is one.
    pub(crate) fn token_id(&self) -> Option<u64> {
        let text = self.token.as_ref()?.to_str().ok()?;
        OperatorToken::parse(text.strip_prefix("Bearer ")?).map(|token| token.id())
    }
}

fn read(path: &Path) -> Result<String, UsageError> {
    let shown = path.display();
    refuse_if_open(path, "the token file")?;
    pontoon_platform::text::read(path).map_err(|error| {
        UsageError::new(format!("cannot read the token file {shown}: {error}; correct --token-file"))
    })
}

/// Rejects a file that holds a secret and is world-readable.
pub(crate) fn refuse_if_open(path: &Path, what: &str) -> Result<(), UsageError> {
    match std::fs::metadata(path) {
        Ok(file) if file.mode() & READ_BY_OTHERS != 0 => Err(UsageError::new(format!(
            "{what} {0} holds a token, and every user of this machine can read it; run `chmod 600 {0}`",
            path.display()
        ))),
        // Ignore an I/O error here. The caller reports it when it reads the file.
        _ => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use std::fs::Permissions;
    use std::os::unix::fs::PermissionsExt as _;

    use super::*;

    #[test]
    fn a_world_readable_token_file_is_rejected_with_the_fix() {
        let file = tempfile::NamedTempFile::new().expect("a file");
        std::fs::write(file.path(), "ptn_x\n").expect("written");
        let mode =
            |mode| std::fs::set_permissions(file.path(), Permissions::from_mode(mode)).expect("changed");
        mode(0o644);
        let refused = read(file.path()).expect_err("others can read it").to_string();
        assert!(refused.contains("run `chmod 600 "), "{refused}");
        mode(0o640);
        assert_eq!(read(file.path()).expect("group access is allowed"), "ptn_x\n");
    }
}
