//! Credentials, joins and the audit log.
