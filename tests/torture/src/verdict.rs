//! Compares measurements with their bounds.

/// Prints a benchmark's measurements with their bounds, and counts the bounds that were missed.
#[derive(Debug, Default)]
pub(crate) struct Verdict {
    missed: usize,
}

impl Verdict {
    pub(crate) fn at_most(&mut self, what: &str, measured: f64, bound: f64) {
        self.line(what, measured, "at most", bound, measured <= bound);
    }

    pub(crate) fn at_least(&mut self, what: &str, measured: f64, bound: f64) {
        self.line(what, measured, "at least", bound, measured >= bound);
    }

    fn line(&mut self, what: &str, measured: f64, rule: &str, bound: f64, holds: bool) {
        println!("{} {what}: {measured:.3} ({rule} {bound})", if holds { "ok    " } else { "MISSED" });
        self.missed += usize::from(!holds);
    }

    pub(crate) fn holds(&self) -> bool {
        self.missed == 0
    }
}
