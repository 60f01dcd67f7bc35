//! Names the failed case of a test that runs several on one cluster.

/// Runs one case of a test. If the case panics, this prints its call, which a helper's panic location does not reveal.
#[macro_export]
macro_rules! case {
    ($call:expr) => {{
        let _case = $crate::Case(stringify!($call));
        $call;
    }};
}

/// The guard of [`case!`].
#[derive(Debug)]
pub struct Case(pub &'static str);

impl Drop for Case {
    fn drop(&mut self) {
        if std::thread::panicking() {
            eprintln!("the failed case: {}", self.0);
        }
    }
}
