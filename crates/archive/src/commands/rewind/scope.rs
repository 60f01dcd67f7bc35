//! The keys that a rewind covers.

const REGISTRY: &str = "/registry/";

/// The keys that [`rewind_scope`](crate::rewind_scope) covers. The default covers all.
#[derive(Clone, Debug, Default)]
#[non_exhaustive]
pub struct RewindScope {
    /// Covers the keys with any of these prefixes.
    pub prefixes: Vec<String>,
    /// Covers this Kubernetes namespace and all objects in it, under the API server's default prefix `/registry`.
    pub kubernetes_namespace: Option<String>,
    /// Set this if the target time was computed from the current one, as for `10m ago`. The rewind then fails if it may cover
    /// keys that an earlier run has recovered.
    pub is_relative: bool,
}

impl RewindScope {
    /// Returns sorted, disjoint prefixes under which all covered keys lie.
    pub(super) fn ranges(&self) -> Vec<&str> {
        let namespace = self.kubernetes_namespace.as_ref().map(|_| REGISTRY);
        let mut all: Vec<_> = self.prefixes.iter().map(String::as_str).chain(namespace).collect();
        all.sort_unstable();
        all.dedup_by(|next, kept| next.starts_with(*kept));
        if all.is_empty() { vec![""] } else { all }
    }

    pub(super) fn covers(&self, key: &[u8]) -> bool {
        self.prefixes.iter().any(|prefix| key.starts_with(prefix.as_bytes()))
            || self
                .kubernetes_namespace
                .as_ref()
                .map_or(self.prefixes.is_empty(), |name| is_in_namespace(key, name))
    }
}

/// Objects are stored as `/registry/[GROUP/]RESOURCE/[NAMESPACE/]NAME`, and the name of a group has a dot.
fn is_in_namespace(key: &[u8], namespace: &str) -> bool {
    let Some(path) = std::str::from_utf8(key).ok().and_then(|key| key.strip_prefix(REGISTRY)) else {
        return false;
    };
    match path.split('/').collect::<Vec<_>>()[..] {
        ["namespaces", name] => name == namespace,
        [resource, name, _] => name == namespace && !resource.contains('.'),
        [_, _, name, _] => name == namespace,
        _ => false,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_namespace_covers_its_objects_and_nothing_else() {
        let scope = RewindScope {
            kubernetes_namespace: Some("shop".into()),
            prefixes: vec!["/registry/x".into()],
            is_relative: false,
        };
        for (key, is_covered) in [
            ("namespaces/shop", true),
            ("configmaps/shop/a", true),
            ("services/specs/shop/a", true),
            ("example.com/widgets/shop/a", true),
            ("xs/a", true),
            ("namespaces/shop2", false),
            ("configmaps/other/shop", false),
            ("clusterroles/shop", false),
            ("example.com/shop/a", false),
        ] {
            assert_eq!(scope.covers(format!("/registry/{key}").as_bytes()), is_covered, "{key}");
        }
        assert_eq!(scope.ranges(), [REGISTRY]);
        assert!(RewindScope::default().covers(b"any"));
    }
}
