//! What each cause of failed requests means: whose it is, its problem's name, and the advice.

use pontoon_proto::FailureCause;
use pontoon_proto::FailureCause::{
    Certificate, Deadline, Denied, DiskFull, Handshake, KeyspaceLimit, Login, NoLeader, Overload, Plaintext,
    Quota, RateLimit, StoreCertificate, Timeout, TooLarge, Unavailable,
};

/// Fewer failures of one cause are not reported: clients retry, and single failures are normal.
pub(super) const FAILURES_MIN: u64 = 3;

/// The party that can remove a [`FailureCause`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Side {
    Limits,
    Client,
    Stores,
}

pub(super) fn side(cause: FailureCause) -> Side {
    match cause {
        RateLimit | KeyspaceLimit | Quota => Side::Limits,
        TooLarge | Login | Denied | Certificate | StoreCertificate | Deadline | Plaintext | Handshake => {
            Side::Client
        }
        _ => Side::Stores,
    }
}

pub(super) fn problem_name(cause: FailureCause) -> &'static str {
    match cause {
        RateLimit => "rate-limited",
        KeyspaceLimit | Quota => "keyspace-limit-reached",
        TooLarge => "requests-too-large",
        Login => "logins-refused",
        Denied => "access-denied",
        Certificate | StoreCertificate | Plaintext => "certificates-refused",
        Handshake => "handshakes-fail",
        Overload => "requests-shed",
        _ => "requests-fail",
    }
}

/// Returns the cause as a clause, and the recommended action.
pub(super) fn advice(cause: FailureCause, keyspace: &str) -> (&'static str, String) {
    let limit = format!("`pontoon keyspace set {keyspace}");
    match cause {
        RateLimit => (
            "it is over its rate limit",
            format!("send less, or raise the limit: {limit} --requests N/s` or `--traffic SIZE/s`"),
        ),
        KeyspaceLimit => (
            "it is at its limit on watches, leases, connections or the size of a list",
            format!("`pontoon keyspace describe {keyspace}` shows its limits and usage, and {limit}` raises a limit"),
        ),
        Quota => (
            "its storage quota has no room for the writes",
            format!("delete what is not needed and compact, or raise the quota: {limit} --storage SIZE`"),
        ),
        TooLarge => (
            "the requests or their responses are too large",
            "send smaller requests and paginate lists, or raise --max-request-bytes, --max-txn-ops or --answers-bytes-max"
                .to_owned(),
        ),
        Login => (
            "their logins are refused",
            "check the clients' user names, passwords and tokens: one is missing, wrong or expired".to_owned(),
        ),
        Denied => (
            "permission is denied",
            "check the roles of the clients' users, and that their certificates or tokens belong to this keyspace".to_owned(),
        ),
        Certificate => (
            "client certificates are refused as missing, expired, revoked or untrusted",
            format!(
                "`pontoon keyspace certificates list {keyspace}` shows the accepted ones, and `pontoon keyspace credentials \
                 {keyspace}` issues a new one"
            ),
        ),
        StoreCertificate => (
            "clients reject the store's certificate",
            "give the clients the cluster's current ca.pem, and check that the certificate names the host that they dial: \
             `pontoon init --renew --san HOST` adds a name"
                .to_owned(),
        ),
        Overload => (
            "a store is overloaded and answers \"too many requests\"",
            "open fewer requests, watches or connections at a time, or add memory or stores; \
             `pontoon_admission_rejected_total` names the exhausted pool"
                .to_owned(),
        ),
        DiskFull => ("the disks of its stores are full", "free disk space: writes resume automatically".to_owned()),
        NoLeader => (
            "it has no stable leader",
            "`pontoon events` shows the elections and what preceded them, and `pontoon status --wide` each connection".to_owned(),
        ),
        Timeout => (
            "they time out",
            format!("`pontoon explain {keyspace}` divides the latency into its parts; compare it with the clients' deadlines"),
        ),
        Unavailable => (
            "its replica is unavailable",
            "use another store meanwhile, and read the log of these stores".to_owned(),
        ),
        Deadline => ("they time out, because their deadlines are shorter than a second", "give the clients longer deadlines".to_owned()),
        Plaintext => (
            "clients speak plaintext to a TLS listener",
            "give the clients https:// endpoints and the cluster's ca.pem".to_owned(),
        ),
        Handshake => (
            "their TLS handshakes fail",
            "the evidence has what they sent; correct the clients, or the proxy in front of the stores".to_owned(),
        ),
        _ => ("a store has an internal error", "read the log of these stores".to_owned()),
    }
}
