//! Finds which of a group's pieces (full and incremental backups) can be restored, and which pieces each
//! restore needs. A piece is *reachable*, and can be restored, if a sequence of pieces without gaps leads to
//! it from a full copy.

use std::collections::BTreeMap;

use pontoon_kv::archive::Moment;

use crate::format::piece::{Kind, Piece};

/// A full or incremental backup in a [`Chain`], with its connection to the earlier ones.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Link {
    pub(crate) piece: Piece,
    pub(crate) bytes: u64,
    /// Whether an unbroken sequence of backups leads from a full copy to this one.
    pub(crate) is_reachable: bool,
    /// The index of the previous backup in the sequence that leads from a full copy to this one.
    previous: Option<usize>,
}

/// One group's full and incremental backups, sorted by the Raft position at which they end. Among those that
/// end at the same position, the ones that can be restored come last.
#[derive(Debug)]
pub(crate) struct Chain {
    pub(crate) links: Vec<Link>,
}

impl Chain {
    pub(crate) fn new(mut pieces: Vec<(Piece, u64)>) -> Self {
        pieces.sort_unstable_by_key(|(piece, _)| (piece.at, piece.kind != Kind::Whole, piece.at_ms));
        // Maps each Raft position to the index in `links` of a restorable backup that ends there. A full copy
        // is preferred, so that a restore reads fewer backups.
        let mut reached: BTreeMap<Moment, usize> = BTreeMap::new();
        let mut links = Vec::with_capacity(pieces.len());
        for same_moment in pieces.chunk_by(|a, b| a.0.at == b.0.at) {
            let start = links.len();
            for &(piece, bytes) in same_moment {
                let previous = match piece.kind {
                    Kind::Whole => None,
                    Kind::Changes => reached.get(&piece.after).copied(),
                    Kind::Complete => {
                        reached.last_key_value().filter(|(at, _)| piece.follows(**at)).map(|(_, n)| *n)
                    }
                };
                let is_reachable = piece.kind == Kind::Whole || previous.is_some();
                links.push(Link { piece, bytes, is_reachable, previous });
            }
            links[start..].sort_by_key(|link| link.is_reachable);
            if let Some(first) = (start..links.len()).find(|n| links[*n].is_reachable) {
                reached.insert(links[first].piece.at, first);
            }
        }
        Self { links }
    }

    /// The group's newest backup; `None` if no unbroken sequence of backups leads to it from a full copy.
    pub(crate) fn tip(&self) -> Option<Piece> {
        self.links.last().filter(|link| link.is_reachable).map(|link| link.piece)
    }

    /// Returns the backups that lead from a full copy to the one at index `n`, with their lengths. That
    /// backup must be reachable from a full copy.
    pub(crate) fn path(&self, n: usize) -> Vec<(Piece, u64)> {
        let backwards = std::iter::successors(Some(n), |n| self.links[*n].previous);
        let mut path: Vec<_> = backwards.map(|n| (self.links[n].piece, self.links[n].bytes)).collect();
        path.reverse();
        path
    }
}

#[cfg(test)]
mod tests {
    use super::Kind::{Changes, Complete, Whole};
    use super::*;
    use crate::format::piece::tests::piece;

    fn path_to_tip(pieces: &[(Kind, u64, u64)]) -> Option<Vec<u64>> {
        let chain = Chain::new(pieces.iter().map(|&(kind, after, at)| (piece(kind, after, at), 1)).collect());
        chain.tip()?;
        Some(chain.path(chain.links.len() - 1).iter().map(|(piece, _)| piece.at.index).collect())
    }

    #[test]
    fn a_piece_whose_response_was_lost_does_not_fork_the_chain() {
        let pieces = [(Whole, 0, 10), (Changes, 10, 20), (Changes, 10, 27), (Changes, 27, 30)];
        assert_eq!(path_to_tip(&pieces), Some(vec![10, 27, 30]));
    }

    #[test]
    fn pieces_of_two_leaders_make_one_chain() {
        let pieces =
            [(Whole, 0, 10), (Changes, 10, 20), (Complete, 20, 25), (Changes, 20, 27), (Changes, 25, 30)];
        assert_eq!(path_to_tip(&pieces), Some(vec![10, 20, 25, 30]));
    }

    #[test]
    fn a_gap_ends_at_the_next_full_copy() {
        assert_eq!(path_to_tip(&[(Whole, 0, 10), (Complete, 20, 30)]), None);
        assert_eq!(path_to_tip(&[(Whole, 0, 10), (Changes, 20, 30), (Whole, 0, 30)]), Some(vec![30]));
        assert_eq!(path_to_tip(&[(Changes, 20, 30)]), None);
    }
}
