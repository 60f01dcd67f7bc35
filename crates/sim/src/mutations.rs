//! Mutation testing: deliberate bugs in the Raft core, in flow control and in the runtime. A mutant that survives shows a gap in the
//! models, the invariants or the tests.
//!
//! Each file in `crates/sim/mutations` defines one mutation: a description, the invariants of which it violates at
//! least one, the model that detects it, and text replacements in the core's sources. `pontoon-mutants` applies them
//! one at a time to a copy of the sources, and a test checks that each still applies.
//!
//! The mutations in `crates/sim/mutations/flow` have no `breaks:` and `model:` lines, because the tests of
//! `pontoon-flow` must detect them.
//!
//! Those in `crates/sim/mutations/nodes` restore real bugs of the node, the transport and the log store, which
//! `pontoon-node-sim` must detect. Instead of the two lines they have `fixed by:`, with the commit that fixed the bug.
//!
//! ```text
//! A short description of the bug.
//!
//! breaks: an invariant, another invariant
//! model: the model that detects the bug
//! file: crates/raft-core/src/…
//! --- before
//! text that occurs exactly once
//! --- after
//! the replacement
//! --- file another/file.rs        (optional; for the edits that follow)
//! --- before
//! …
//! --- end
//! ```

use std::path::{Path, PathBuf};
use std::{fmt, fs, io};

/// One text replacement that a mutation makes in a source file.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Edit {
    /// The path of the source file to edit, relative to the repository root.
    pub file: String,
    /// The source text that the mutation replaces, which must occur exactly once in the file.
    pub before: String,
    /// The source text that replaces `before`.
    pub after: String,
}

/// One deliberate bug, which the model checker or a test must detect.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Mutation {
    /// The mutation's file name, without the extension.
    pub name: String,
    /// A description of the deliberate bug.
    pub story: String,
    /// The invariants of which the mutant violates at least one. Empty unless it mutates the Raft core.
    pub breaks: Vec<String>,
    /// The name of the model whose search detects the bug. Empty unless it mutates the Raft core.
    pub model: String,
    /// The commit that fixed the bug. Empty unless it mutates the runtime.
    pub fixed_by: String,
    /// The source edits that introduce the bug.
    pub edits: Vec<Edit>,
}

/// A mutation cannot be read or no longer applies.
#[derive(Debug)]
pub enum MutationError {
    /// A file cannot be read or written.
    Io(PathBuf, io::Error),
    /// The mutation file has a syntax error.
    Malformed(String, &'static str),
    /// The text to replace does not occur exactly once. The mutation must be updated to match the sources.
    Misfit {
        /// The mutation's name.
        name: String,
        /// The source file that the mutation edits.
        file: String,
        /// The source text that the mutation should replace.
        before: String,
        /// The number of times that the text to replace occurs in the file.
        found: usize,
    },
}

impl fmt::Display for MutationError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Io(path, error) => write!(f, "{}: {error}", path.display()),
            Self::Malformed(name, what) => write!(f, "mutation {name}: {what}"),
            Self::Misfit { name, file, before, found } => write!(
                f,
                "mutation {name} must be adapted to the sources: its text occurs {found} times in {file}, not \
                 once; edit {name}.txt in crates/sim/mutations so that it introduces the same bug again:\n{before}"
            ),
        }
    }
}

impl std::error::Error for MutationError {}

/// Loads all mutations of the Raft core from the repository at `root`, sorted by name.
///
/// # Errors
/// A mutation file is unreadable or malformed.
pub fn all(root: &Path) -> Result<Vec<Mutation>, MutationError> {
    let mutations = load(root.join("crates/sim/mutations"))?;
    match mutations.iter().find(|mutation| mutation.breaks.is_empty() || mutation.model.is_empty()) {
        Some(mutation) => {
            Err(MutationError::Malformed(mutation.name.clone(), "`breaks:` and `model:` are needed"))
        }
        None => Ok(mutations),
    }
}

/// Loads all mutations of flow control from the repository at `root`, sorted by name.
///
/// # Errors
/// A mutation file is unreadable or malformed.
pub fn of_flow_control(root: &Path) -> Result<Vec<Mutation>, MutationError> {
    load(root.join("crates/sim/mutations/flow"))
}

/// Loads all mutations of the runtime from the repository at `root`, sorted by name.
///
/// # Errors
/// A mutation file is unreadable or malformed.
pub fn of_runtime(root: &Path) -> Result<Vec<Mutation>, MutationError> {
    let mutations = load(root.join("crates/sim/mutations/nodes"))?;
    match mutations.iter().find(|mutation| mutation.fixed_by.is_empty()) {
        Some(mutation) => Err(MutationError::Malformed(mutation.name.clone(), "`fixed by:` is needed")),
        None => Ok(mutations),
    }
}

fn load(directory: PathBuf) -> Result<Vec<Mutation>, MutationError> {
    let io = |error| MutationError::Io(directory.clone(), error);
    let mut mutations = Vec::new();
    for file in fs::read_dir(&directory).map_err(io)? {
        let path = file.map_err(io)?.path();
        if path.extension().is_some_and(|extension| extension == "txt") {
            let name = path.file_stem().unwrap_or_default().to_string_lossy().into_owned();
            let text = fs::read_to_string(&path).map_err(|error| MutationError::Io(path, error))?;
            mutations.push(parse(&name, &text)?);
        }
    }
    mutations.sort_by(|a, b| a.name.cmp(&b.name));
    Ok(mutations)
}

fn parse(name: &str, text: &str) -> Result<Mutation, MutationError> {
    let malformed = |what| MutationError::Malformed(name.to_owned(), what);
    let mut mutation = Mutation { name: name.to_owned(), ..Mutation::default() };
    let mut file = None;
    let mut lines = text.lines().peekable();
    while let Some(line) = lines.next_if(|line| !line.starts_with("--- ")) {
        if let Some(breaks) = line.strip_prefix("breaks: ") {
            mutation.breaks = breaks.split(", ").map(str::to_owned).collect();
        } else if let Some(model) = line.strip_prefix("model: ") {
            model.clone_into(&mut mutation.model);
        } else if let Some(commit) = line.strip_prefix("fixed by: ") {
            commit.clone_into(&mut mutation.fixed_by);
        } else if let Some(path) = line.strip_prefix("file: ") {
            file = Some(path.to_owned());
        } else {
            mutation.story.push_str(line);
            mutation.story.push(' ');
        }
    }
    mutation.story = mutation.story.trim().to_owned();
    while let Some(line) = lines.next() {
        if let Some(path) = line.strip_prefix("--- file ") {
            file = Some(path.to_owned());
            continue;
        }
        match line {
            "--- end" => break,
            "--- before" => {}
            _ => return Err(malformed("expected `--- before`, `--- file` or `--- end`")),
        }
        let file = file.clone().ok_or_else(|| malformed("no `file:`"))?;
        let before = take(&mut lines);
        if lines.next() != Some("--- after") {
            return Err(malformed("expected `--- after`"));
        }
        let after = take(&mut lines);
        mutation.edits.push(Edit { file, before, after });
    }
    if mutation.story.is_empty() {
        return Err(malformed("a description is needed"));
    }
    if mutation.edits.is_empty()
        || mutation.edits.iter().any(|e| e.before.trim().is_empty() || e.before == e.after)
    {
        return Err(malformed("it changes nothing"));
    }
    Ok(mutation)
}

fn take<'a>(lines: &mut std::iter::Peekable<impl Iterator<Item = &'a str>>) -> String {
    let mut text = Vec::new();
    while let Some(line) = lines.next_if(|line| !line.starts_with("--- ")) {
        text.push(line);
    }
    text.join("\n")
}

impl Mutation {
    /// Checks that every text to replace occurs exactly once below `root`.
    ///
    /// # Errors
    /// A file is unreadable, or a text does not occur exactly once.
    pub fn fits(&self, root: &Path) -> Result<(), MutationError> {
        self.edits.iter().try_for_each(|edit| self.edited(root, edit).map(drop))
    }

    /// Applies the mutation to the sources below `root`, which should be a copy.
    ///
    /// # Errors
    /// A file cannot be read or written, or a text does not occur exactly once.
    pub fn apply(&self, root: &Path) -> Result<(), MutationError> {
        for edit in &self.edits {
            let text = self.edited(root, edit)?;
            let path = root.join(&edit.file);
            fs::write(&path, text).map_err(|error| MutationError::Io(path, error))?;
        }
        Ok(())
    }

    fn edited(&self, root: &Path, edit: &Edit) -> Result<String, MutationError> {
        let path = root.join(&edit.file);
        let text = fs::read_to_string(&path).map_err(|error| MutationError::Io(path, error))?;
        let found = text.matches(&edit.before).count();
        if found != 1 {
            return Err(MutationError::Misfit {
                name: self.name.clone(),
                file: edit.file.clone(),
                before: edit.before.clone(),
                found,
            });
        }
        Ok(text.replace(&edit.before, &edit.after))
    }
}
