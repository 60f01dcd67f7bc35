//! The sort order, filter and scroll position of the group table, controlled by the keyboard.

use super::GroupRow;
use super::keyboard::Key;

/// The sort column.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum Sort {
    #[default]
    Cost,
    Writes,
    Queue,
    Name,
    Leader,
}

impl Sort {
    pub(super) const fn name(self) -> &'static str {
        match self {
            Self::Cost => "cost",
            Self::Writes => "writes",
            Self::Queue => "queue",
            Self::Name => "name",
            Self::Leader => "leader",
        }
    }

    const fn next(self) -> Self {
        match self {
            Self::Cost => Self::Name,
            Self::Name => Self::Leader,
            Self::Leader => Self::Writes,
            Self::Writes => Self::Queue,
            Self::Queue => Self::Cost,
        }
    }
}

/// The effect of a key press.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum KeyAction {
    Quit,
    /// The screen needs a redraw.
    Changed,
}

/// The state of the group table.
#[derive(Clone, Debug, Default)]
pub(super) struct View {
    pub(super) sort: Sort,
    pub(super) reversed: bool,
    pub(super) filter: String,
    /// Whether the user is typing the filter.
    pub(super) typing: bool,
    /// The scroll offset, in groups.
    pub(super) offset: usize,
}

impl View {
    /// Handles a key press. `page` is the scroll distance of `PageUp` and `PageDown`.
    pub(super) fn press(&mut self, key: Key, page: usize) -> KeyAction {
        match key {
            Key::Enter => self.typing = false,
            Key::Escape if self.typing || !self.filter.is_empty() => {
                (self.typing, self.offset) = (false, 0);
                self.filter.clear();
            }
            Key::Escape => return KeyAction::Quit,
            Key::Backspace if self.typing => _ = self.filter.pop(),
            Key::Char(c) if self.typing => {
                self.filter.push(c);
                self.offset = 0;
            }
            Key::Char('q') => return KeyAction::Quit,
            Key::Char('s') => (self.sort, self.offset) = (self.sort.next(), 0),
            Key::Char('r') => (self.reversed, self.offset) = (!self.reversed, 0),
            Key::Char('/') => self.typing = true,
            Key::ArrowUp | Key::Char('k') => self.offset = self.offset.saturating_sub(1),
            Key::ArrowDown | Key::Char('j') => self.offset += 1,
            Key::PageUp => self.offset = self.offset.saturating_sub(page),
            Key::PageDown | Key::Char(' ') => self.offset += page,
            _ => {}
        }
        KeyAction::Changed
    }

    /// Returns the visible groups, at most `page`, and the number of groups that match the filter.
    pub(super) fn choose<'a>(&mut self, groups: &'a [GroupRow], page: usize) -> (Vec<&'a GroupRow>, usize) {
        let mut wanted: Vec<_> = groups.iter().filter(|group| group.group.contains(&self.filter)).collect();
        let rate = |group: &GroupRow| group.entries_per_second.unwrap_or(0.0);
        wanted.sort_by(|a, b| {
            let order = match self.sort {
                Sort::Cost => b.cpu_cores().total_cmp(&a.cpu_cores()).then(rate(b).total_cmp(&rate(a))),
                Sort::Writes => rate(b).total_cmp(&rate(a)),
                Sort::Queue => b.queue_wait_p99_us.cmp(&a.queue_wait_p99_us),
                Sort::Name => a.group.cmp(&b.group),
                Sort::Leader => a.leader.cmp(&b.leader),
            };
            let order = if self.reversed { order.reverse() } else { order };
            order.then_with(|| a.group_id.cmp(&b.group_id))
        });
        let all = wanted.len();
        self.offset = self.offset.min(all.saturating_sub(page));
        (wanted.into_iter().skip(self.offset).take(page).collect(), all)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn groups() -> Vec<GroupRow> {
        let group = |(id, (name, rate, leader)): (usize, (&str, f64, &str))| GroupRow {
            group: name.into(),
            group_id: id as u64,
            kind: "kv",
            leader: Some(leader.into()),
            term: 1,
            replicas: 3,
            applied: Some(100 - id as u64),
            entries_per_second: Some(rate),
            queue_wait_p99_us: None,
            cost: None,
        };
        [("b", 5.0, "n1"), ("a", 9.0, "n2"), ("ab", 0.0, "n1")].into_iter().enumerate().map(group).collect()
    }

    fn shown(view: &mut View, page: usize) -> String {
        let groups = groups();
        let (shown, all) = view.choose(&groups, page);
        let names: Vec<_> = shown.iter().map(|group| group.group.as_str()).collect();
        format!("{} of {all}", names.join(" "))
    }

    #[test]
    fn keys_sort_filter_and_scroll() {
        let mut view = View::default();
        assert_eq!(shown(&mut view, 9), "a b ab of 3");
        view.press(Key::Char('r'), 9);
        assert_eq!(shown(&mut view, 9), "ab b a of 3");
        view.press(Key::Char('r'), 9);
        view.press(Key::Char('s'), 9);
        assert_eq!(shown(&mut view, 2), "a ab of 3");
        view.press(Key::ArrowDown, 2);
        view.press(Key::PageDown, 2);
        assert_eq!(shown(&mut view, 2), "ab b of 3", "not beyond the end");
        for key in [Key::Char('/'), Key::Char('q'), Key::Backspace, Key::Char('b'), Key::Enter] {
            assert_eq!(view.press(key, 2), KeyAction::Changed);
        }
        assert_eq!(shown(&mut view, 2), "ab b of 2");
        assert_eq!(view.press(Key::Escape, 2), KeyAction::Changed, "it clears the filter first");
        assert_eq!(shown(&mut view, 9), "a ab b of 3");
        assert_eq!(view.press(Key::Char('q'), 2), KeyAction::Quit);
    }
}
