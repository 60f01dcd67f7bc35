//! The schedule of a resource's certificates. It does no I/O; times are seconds since 1970.

use std::time::Duration;

use crate::failure::{Failure, Result};
use crate::resource::{Certificate, Credentials, Layout};
use crate::units;

const LIFETIME_DEFAULT: Duration = Duration::from_secs(365 * 86_400);
const LIFETIME_MIN: Duration = Duration::from_secs(30);
/// The maximum numbers of client certificates and of CAs that stay valid after they have been replaced. They
/// are needed because a keyspace accepts at most 64 certificates and 4 CAs in total.
const REPLACED_CLIENTS_MAX: usize = 8;
const REPLACED_CAS_MAX: usize = 1;

pub struct Schedule {
    pub lifetime: Duration,
    /// The seconds for which a certificate stays valid after it has been replaced. `None` means an eighth of
    /// its lifetime, so that it is revoked before `pontoon status` would warn of its expiry.
    overlap: Option<i64>,
}

pub fn lifetime_of(certificate: &Certificate) -> i64 {
    certificate.expiry_time.0.as_second() - certificate.issued_time.0.as_second()
}

/// A certificate is renewed after two thirds of its lifetime.
pub fn renewal_time(certificate: &Certificate) -> i64 {
    certificate.expiry_time.0.as_second() - lifetime_of(certificate) / 3
}

impl Schedule {
    pub fn new(spec: &Credentials) -> Result<Self> {
        let parse = |field, text: &Option<String>| {
            text.as_deref().map(|text| units::duration(field, text)).transpose()
        };
        let lifetime = parse("credentials.lifetime", &spec.lifetime)?.unwrap_or(LIFETIME_DEFAULT);
        if lifetime < LIFETIME_MIN {
            return Err(Failure::invalid("credentials.lifetime: the minimum is 30s"));
        }
        // For Cluster API, keep a replaced certificate valid until it expires. Each machine copies the
        // certificate once, and uses that copy until the next rollout.
        let until_expiry = (spec.layout == Layout::ClusterApi).then_some(pontoon_tls::issue::LIFETIME_MAX);
        let overlap = parse("credentials.overlap", &spec.overlap)?.or(until_expiry);
        Ok(Self { lifetime, overlap: overlap.map(|overlap| overlap.as_secs() as i64) })
    }

    /// The time of a certificate's next event: its renewal, or its revocation if it has been replaced.
    pub fn next_event(&self, certificate: &Certificate) -> i64 {
        let Some(replaced) = &certificate.replaced_time else { return renewal_time(certificate) };
        let overlap = self.overlap.unwrap_or_else(|| lifetime_of(certificate) / 8);
        (replaced.0.as_second() + overlap).min(certificate.expiry_time.0.as_second())
    }

    /// Records that the Secret now holds the certificates whose public key digests are `current`. Returns the
    /// digests of the replaced certificates that must now be revoked. `certificates` is in order of issue.
    pub fn settle(&self, certificates: &mut [Certificate], current: &[String], now: i64) -> Vec<String> {
        let (mut clients_left, mut cas_left) = (REPLACED_CLIENTS_MAX, REPLACED_CAS_MAX);
        let mut revoked = Vec::new();
        for certificate in certificates.iter_mut().rev() {
            if current.contains(&certificate.key_sha256) {
                (certificate.delivered, certificate.replaced_time) = (true, None);
                continue;
            }
            certificate.replaced_time.get_or_insert(units::time(now));
            let left = if certificate.is_ca { &mut cas_left } else { &mut clients_left };
            // Never keep an undelivered certificate: its private key was lost when the controller stopped.
            if certificate.delivered && now < self.next_event(certificate) && *left > 0 {
                *left -= 1;
            } else {
                revoked.push(certificate.key_sha256.clone());
            }
        }
        revoked
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn certificate(key: &str, delivered: bool) -> Certificate {
        let (issued_time, expiry_time) = (units::time(0), units::time(2400));
        Certificate {
            key_sha256: key.into(),
            is_ca: false,
            issued_time,
            expiry_time,
            delivered,
            replaced_time: None,
        }
    }

    fn schedule(layout: Layout) -> Schedule {
        Schedule::new(&Credentials { layout, ..Credentials::default() }).unwrap()
    }

    #[test]
    fn a_replaced_certificate_is_revoked_after_the_overlap() {
        let (schedule, current) = (schedule(Layout::Generic), ["new".to_owned()]);
        let mut all = [certificate("old", true), certificate("lost", false), certificate("new", false)];
        assert_eq!(schedule.next_event(&all[0]), 1600);
        assert_eq!(schedule.settle(&mut all, &current, 1600), ["lost"]);
        assert!(all[2].delivered);
        assert_eq!(schedule.settle(&mut all[..1], &current, 1899), [""; 0]);
        assert_eq!(schedule.settle(&mut all[..1], &current, 1900), ["old"]);
    }

    #[test]
    fn cluster_api_keeps_a_replaced_certificate_until_it_expires() {
        let (schedule, mut all) = (schedule(Layout::ClusterApi), [certificate("old", true)]);
        assert_eq!(schedule.settle(&mut all, &[], 1600), [""; 0]);
        assert_eq!(schedule.next_event(&all[0]), 2400);
    }

    #[test]
    fn the_oldest_go_when_too_many_are_replaced() {
        let mut all: Vec<_> = (0..10).map(|n| certificate(&n.to_string(), true)).collect();
        assert_eq!(schedule(Layout::Generic).settle(&mut all, &[], 1), ["1", "0"]);
    }
}
