//! Cuts a sorted listing into pages.
//!
//! A large archive must be read in pieces, but a session would look damaged if a piece contained only some of its
//! objects. Every page therefore ends with a whole folder.

use kvkeep_core::{Error, ErrorKind, Result};

use crate::names::{KeyName, ObjectName, Scope};

/// Maximum number of paths in a page that no node has written. Further ones are left out.
const MAX_FOREIGN: usize = 10_000;

/// An entry of a listing.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct ListedObject {
    pub path: String,
    pub bytes: u64,
    /// When it was stored, in milliseconds since 1970 on the storage's clock.
    pub stored_ms: u64,
}

impl ListedObject {
    /// Returns the entries of two listings in order, each once.
    pub fn union(mut all: Vec<Self>, others: Vec<Self>) -> Vec<Self> {
        all.extend(others);
        all.sort();
        all.dedup_by(|a, b| a.path == b.path);
        all
    }
}

/// A part of a listing.
#[derive(Default)]
pub(crate) struct Listing {
    /// The path after which it begins.
    pub start: Option<String>,
    /// It can end after any path.
    has_marks: bool,
    /// The storage has not sorted the paths, so that pages would miss some.
    pub is_unsorted: bool,
    /// It ends with the folder that contains the object with this number.
    most: usize,
    pub objects: Vec<ListedObject>,
    /// The paths that could not be read, and why. Their contents are unknown.
    pub unlisted: Vec<(String, std::io::Error)>,
    last: Option<Scope>,
    foreign: usize,
    /// Further folders follow.
    pub is_full: bool,
}

impl Listing {
    pub fn new(after: Option<Scope>, most: usize) -> Self {
        // This path lies between those of the folder before the page and those of the next one. `0` follows `/` in ASCII.
        let start =
            after.map(|after| if after.session.is_some() { format!("{after}0") } else { format!("{after}/keys0") });
        Self { start, most, ..Self::default() }
    }

    pub fn of_marks(start: Option<String>, most: usize) -> Self {
        Self { start, most, has_marks: true, ..Self::default() }
    }

    /// Fails if a subfolder could not be read.
    pub fn whole(self) -> Result<Self> {
        match self.unlisted.first() {
            Some((path, cause)) => Err(unlisted(path, cause)),
            None => Ok(self),
        }
    }

    /// Returns the folder after which the next page begins.
    pub fn next(&self) -> Option<Scope> {
        self.last.filter(|_| self.is_full)
    }

    /// Adds the next object, unless it belongs to the next page.
    pub fn push(&mut self, object: ListedObject) {
        let path = &object.path;
        // Some stores ignore where a listing should begin.
        if self.start.as_ref().is_some_and(|start| path <= start) {
            return;
        }
        if self.has_marks {
            self.is_unsorted |= self.objects.last().is_some_and(|last| last.path > *path);
            self.is_full = self.objects.len() >= self.most;
            return self.objects.extend((!self.is_full).then_some(object));
        }
        let key = || KeyName::parse(path).map(|key| Scope { namespace: key.namespace, session: None });
        let folder = ObjectName::parse(path).map(|name| name.copy.scope()).or_else(key);
        self.is_unsorted |= folder.is_some() && folder < self.last;
        if folder.is_some() && folder != self.last && self.objects.len() >= self.most && self.last.is_some() {
            self.is_full = true;
            return;
        }
        self.foreign += usize::from(folder.is_none());
        self.last = folder.or(self.last);
        if folder.is_some() || self.foreign <= MAX_FOREIGN {
            self.objects.push(object);
        }
    }
}

/// The error for a subfolder that cannot be listed.
pub(crate) fn unlisted(path: &str, cause: &std::io::Error) -> Error {
    let message = "a folder of the archive cannot be listed: check its access rights";
    Error::new(ErrorKind::Unavailable, message).with("path", path).with("cause", cause)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::names::{CopyId, NameHash};

    #[test]
    fn pages_have_every_path_once_and_split_no_folder_even_if_the_store_ignores_their_start() {
        let mut paths = vec!["v1/foreign".to_owned()];
        for namespace in [1, 2].map(|n| NameHash([n; 16])) {
            paths.push(KeyName { namespace, id: kvkeep_crypto::KeyId([7; 8]) }.to_string());
            for (session, written_ms) in [(0, 1), (3, 1), (3, 2), (3, 3), (4, 1)] {
                let copy = CopyId { namespace, session: NameHash([session; 16]), uid: 5 };
                paths.push(ObjectName { written_ms, ..ObjectName::first_of(copy) }.to_string());
            }
        }
        paths.sort();
        for most in 1..=paths.len() {
            let mut after = None;
            let mut all = Vec::new();
            loop {
                let mut page = Listing::new(after, most);
                for path in &paths {
                    if !page.is_full {
                        page.push(ListedObject { path: path.clone(), bytes: 1, stored_ms: 0 });
                    }
                }
                assert!(page.objects.len() <= most + 2 && !page.is_unsorted);
                after = page.next();
                all.extend(page.objects.into_iter().map(|object| object.path));
                if after.is_none() {
                    break;
                }
            }
            assert_eq!(all, paths, "pages of {most}");
        }
        let mut reversed = Listing::new(None, usize::MAX);
        paths.into_iter().rev().for_each(|path| reversed.push(ListedObject { path, bytes: 1, stored_ms: 0 }));
        assert!(reversed.is_unsorted);
    }
}
