//! Keyspace names: `NAMESPACE-NAME-TAG-UID`.
//!
//! The name is the only record of ownership that Pontoon and its backups hold. `TAG` is a hash of the namespace's name followed by
//! a hash of its UID, so the owner is known after the resource is gone, and a later namespace of the same name is another owner.
//! `UID` is the start of the resource's UID, so a recreated resource gets a new keyspace, and a controller that is killed after the
//! creation finds the same one again. A tenant chooses only the part before `TAG`.
//!
//! Up to release 0.4, all of `TAG` was a hash of the namespace's name. Such a *legacy* tag does not identify an owner.
//!
//! A shard's keyspace appends `-RESOURCE`, which has no further hyphen. `TAG` and `UID` differ in length, so a shard never has
//! the name of a main keyspace.

use ring::digest::{SHA256, digest};

const LABEL_BYTES_MAX: usize = 63;
const TAG_BYTES: usize = 8;
const UID_DIGITS: usize = 8;

/// A namespace. One that is deleted and created again has another UID.
#[derive(Clone, Copy, Debug)]
pub struct Tenant<'a> {
    pub namespace: &'a str,
    pub uid: &'a str,
}

fn hash(text: &str, bytes: usize) -> String {
    hex::encode(&digest(&SHA256, text.as_bytes()).as_ref()[..bytes])
}

impl Tenant<'_> {
    pub fn tag(self) -> String {
        hash(self.namespace, TAG_BYTES / 2) + &hash(self.uid, TAG_BYTES / 2)
    }

    pub fn legacy_tag(self) -> String {
        hash(self.namespace, TAG_BYTES)
    }
}

/// The name of a resource's keyspace. It is also a valid name for a Service, which must start with a letter.
/// It stays valid with a suffix of `reserved_bytes`.
pub fn keyspace_name(namespace: &str, name: &str, tag: &str, uid: &str, reserved_bytes: usize) -> String {
    let uid: String = uid.chars().filter(char::is_ascii_hexdigit).take(UID_DIGITS).collect();
    let suffix = format!("-{tag}-{uid}");
    let letter = if namespace.starts_with(|c: char| c.is_ascii_digit()) { "k" } else { "" };
    let mut prefix = format!("{letter}{namespace}-{}", name.replace('.', "-"));
    prefix.truncate(LABEL_BYTES_MAX.saturating_sub(suffix.len() + reserved_bytes));
    prefix + &suffix
}

/// Returns the `TAG` in the name of a main keyspace or of a shard.
pub fn tag_in(keyspace: &str) -> Option<&str> {
    let is_hex =
        |part: &str, digits| part.len() == digits && part.bytes().all(|byte| byte.is_ascii_hexdigit());
    let mut parts = keyspace.rsplit('-').skip(1);
    let part = parts.next()?;
    let tag = if is_hex(part, UID_DIGITS) { parts.next()? } else { part };
    is_hex(tag, 2 * TAG_BYTES).then_some(tag)
}

/// Whether the keyspace was created for a resource of this tenant.
pub fn belongs_to(keyspace: &str, tenant: Tenant<'_>) -> bool {
    tag_in(keyspace) == Some(&tenant.tag())
}

/// Whether the name has the form of a keyspace that was created in a namespace of another name.
pub fn belongs_to_another(keyspace: &str, namespace: &str) -> bool {
    tag_in(keyspace).is_some_and(|tag| !tag.starts_with(&hash(namespace, TAG_BYTES / 2)))
}

/// Whether the keyspace was created for a resource as a shard of the keyspace `main`.
pub fn is_shard_of(keyspace: &str, main: &str) -> bool {
    keyspace.rsplit_once('-').is_some_and(|(start, _)| start == main)
        && tag_in(main).is_some_and(|tag| tag_in(keyspace) == Some(tag))
}

/// Whether two keyspaces were created for resources of the same namespace and name, whatever the UIDs of both.
pub fn differ_at_most_in_uids(one: &str, other: &str) -> bool {
    fn without_uids(keyspace: &str) -> Option<&str> {
        let (start, _) = keyspace.rsplit_once('-')?;
        start.strip_suffix(tag_in(keyspace)?.get(TAG_BYTES..)?)
    }
    without_uids(one).is_some_and(|one| Some(one) == without_uids(other))
}

#[cfg(test)]
mod tests {
    use super::*;

    const UID: &str = "7c1e90ab-0000-4000-8000-000000000000";

    fn tenant(namespace: &str) -> Tenant<'_> {
        Tenant { namespace, uid: "first" }
    }

    fn name_in(namespace: &str, name: &str, reserved_bytes: usize) -> String {
        keyspace_name(namespace, name, &tenant(namespace).tag(), UID, reserved_bytes)
    }

    #[test]
    fn the_format_is_stable() {
        // Retained keyspaces and backups depend on the format. The tags come from `printf default | sha256sum` and
        // `printf first | sha256sum`.
        assert_eq!(name_in("default", "a.b", 0), "default-a-b-37a8eec1a7937b64-7c1e90ab");
        assert_eq!(tenant("default").legacy_tag(), "37a8eec1ce19687d");
    }

    #[test]
    fn long_and_numeric_names_make_service_names() {
        let namespace = "1".repeat(63);
        let name = name_in(&namespace, &"x".repeat(200), 0);
        assert!(name.len() == 63 && name.starts_with('k') && belongs_to(&name, tenant(&namespace)), "{name}");
    }

    #[test]
    fn a_keyspace_belongs_to_one_namespace() {
        let (first, second) = (name_in("a-b", "c", 0), name_in("a", "b-c", 0));
        assert!(belongs_to(&first, tenant("a-b")) && !belongs_to(&first, tenant("a")));
        assert!(belongs_to(&second, tenant("a")) && !belongs_to(&second, tenant("a-b")));
        assert!(!differ_at_most_in_uids(&first, &second));
        assert!(!belongs_to(&name_in("a", &format!("{}-x", tenant("b").tag()), 0), tenant("b")));
        assert!(!belongs_to("default", tenant("default")) && !belongs_to("pontoon-audit", tenant("pontoon")));
    }

    #[test]
    fn a_later_namespace_of_the_same_name_inherits_nothing() {
        let later = Tenant { namespace: "a", uid: "second" };
        let own = keyspace_name("a", "c", &later.tag(), "22222222", 0);
        for earlier in [name_in("a", "c", 0), keyspace_name("a", "c", &later.legacy_tag(), UID, 0)] {
            assert!(!belongs_to(&earlier, later) && differ_at_most_in_uids(&earlier, &own), "{earlier}");
        }
    }

    #[test]
    fn a_shard_belongs_to_the_namespace_of_its_main_keyspace() {
        // A tenant chooses the resource's name and the shard's, and may imitate a tag or a UID in both.
        let tag = tenant("b").tag();
        for name in ["c".to_owned(), tag.clone(), format!("{tag}-7c1e90ab")] {
            for resource in ["events", "7c1e90ab", &tag] {
                let main = name_in("a", &name, 1 + resource.len());
                let shard = format!("{main}-{resource}");
                assert!(belongs_to(&shard, tenant("a")) && belongs_to_another(&shard, "b"), "{shard}");
                assert!(is_shard_of(&shard, &main) && !differ_at_most_in_uids(&shard, &main), "{shard}");
            }
        }
        assert!(!is_shard_of(&name_in("a", "c-events", 0), &name_in("a", "c", 0)));
        assert!(!is_shard_of("granted-old", "granted"));
    }
}
