//! Keyspace names: `NAMESPACE-NAME-TAG-UID`.
//!
//! The name is the only record of ownership that Pontoon and its backups hold. `TAG` is a hash of the namespace, so the owner is
//! known after the resource is gone. `UID` is the start of the resource's UID, so a recreated resource gets a new keyspace, and a
//! controller that is killed after the creation finds the same one again. A tenant chooses only the part before `TAG`.

use ring::digest::{SHA256, digest};

use crate::units::hex;

const LABEL_BYTES_MAX: usize = 63;
const TAG_BYTES: usize = 8;
const UID_DIGITS: usize = 8;

fn tag(namespace: &str) -> String {
    hex(&digest(&SHA256, namespace.as_bytes()).as_ref()[..TAG_BYTES])
}

/// The name of a resource's keyspace. It is also a valid name for a Service, which must start with a letter.
pub fn keyspace_name(namespace: &str, name: &str, uid: &str) -> String {
    let uid: String = uid.chars().filter(char::is_ascii_hexdigit).take(UID_DIGITS).collect();
    let suffix = format!("-{}-{uid}", tag(namespace));
    let letter = if namespace.starts_with(|c: char| c.is_ascii_digit()) { "k" } else { "" };
    let mut prefix = format!("{letter}{namespace}-{}", name.replace('.', "-"));
    prefix.truncate(LABEL_BYTES_MAX - suffix.len());
    prefix + &suffix
}

/// Whether the keyspace was created for a resource of this namespace.
pub fn belongs_to(keyspace: &str, namespace: &str) -> bool {
    keyspace.rsplit('-').nth(1) == Some(&tag(namespace))
}

/// Whether the name has the form of a keyspace that was created for a resource of another namespace.
pub fn belongs_to_another(keyspace: &str, namespace: &str) -> bool {
    let is_tag =
        |part: &str| part.len() == 2 * TAG_BYTES && part.bytes().all(|byte| byte.is_ascii_hexdigit());
    keyspace.rsplit('-').nth(1).is_some_and(is_tag) && !belongs_to(keyspace, namespace)
}

/// Whether two keyspaces were created for resources of the same namespace and name, whatever their UIDs.
pub fn differ_at_most_in_uid(one: &str, other: &str) -> bool {
    one.rsplit_once('-').zip(other.rsplit_once('-')).is_some_and(|((one, _), (other, _))| one == other)
}

#[cfg(test)]
mod tests {
    use super::*;

    const UID: &str = "7c1e90ab-0000-4000-8000-000000000000";

    #[test]
    fn the_format_is_stable() {
        // The name format must not change, because retained keyspaces and backups depend on it. The tag is
        // the start of `printf default | sha256sum`.
        assert_eq!(keyspace_name("default", "a.b", UID), "default-a-b-37a8eec1ce19687d-7c1e90ab");
    }

    #[test]
    fn long_and_numeric_names_make_service_names() {
        let name = keyspace_name(&"1".repeat(63), &"x".repeat(200), UID);
        assert!(name.len() == 63 && name.starts_with('k') && belongs_to(&name, &"1".repeat(63)), "{name}");
    }

    #[test]
    fn a_keyspace_belongs_to_one_namespace() {
        let (first, second) = (keyspace_name("a-b", "c", UID), keyspace_name("a", "b-c", UID));
        assert!(belongs_to(&first, "a-b") && !belongs_to(&first, "a"));
        assert!(belongs_to(&second, "a") && !belongs_to(&second, "a-b"));
        assert!(!belongs_to(&keyspace_name("a", &format!("{}-x", tag("b")), UID), "b"));
        assert!(!belongs_to("default", "default") && !belongs_to("pontoon-audit", "pontoon"));
    }
}
