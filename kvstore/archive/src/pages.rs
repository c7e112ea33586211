//! Cuts a sorted listing into pages that end with a whole folder.

use crate::names::{KeyName, ObjectName, Scope};

/// Maximum number of paths in a page that no node has written. Further ones are left out.
const MAX_FOREIGN: usize = 10_000;

/// A part of a listing.
#[derive(Default)]
pub(crate) struct Listing {
    /// The folder after which it begins.
    pub after: Option<Scope>,
    /// It ends with the folder that contains the object with this number.
    most: usize,
    /// Path and size of each object.
    pub objects: Vec<(String, u64)>,
    /// The paths that could not be read, and why. Their contents are unknown.
    pub unlisted: Vec<(String, std::io::Error)>,
    last: Option<Scope>,
    foreign: usize,
    /// Further folders follow.
    pub is_full: bool,
}

impl Listing {
    pub fn new(after: Option<Scope>, most: usize) -> Self {
        Self { after, most, ..Self::default() }
    }

    /// Returns a path between those of the folder before the page and those of the next one. `0` follows `/` in ASCII.
    pub fn start(&self) -> Option<String> {
        self.after.map(|after| if after.session.is_some() { format!("{after}0") } else { format!("{after}/keys0") })
    }

    /// Returns the folder after which the next page begins.
    pub fn next(&self) -> Option<Scope> {
        self.last.filter(|_| self.is_full)
    }

    /// Adds the next object, unless it belongs to the next page.
    pub fn push(&mut self, path: String, bytes: u64) {
        let key = || KeyName::parse(&path).map(|key| Scope { namespace: key.namespace, session: None });
        let folder = ObjectName::parse(&path).map(|name| name.copy.scope()).or_else(key);
        if folder.is_some() && folder != self.last && self.objects.len() >= self.most && self.last.is_some() {
            self.is_full = true;
            return;
        }
        self.foreign += usize::from(folder.is_none());
        self.last = folder.or(self.last);
        if folder.is_some() || self.foreign <= MAX_FOREIGN {
            self.objects.push((path, bytes));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::names::{CopyId, NameHash};

    #[test]
    fn pages_have_every_path_once_and_split_no_folder() {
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
            let (mut after, mut all) = (None, Vec::new());
            loop {
                let mut page = Listing::new(after, most);
                let start = page.start().unwrap_or_default();
                for path in paths.iter().filter(|path| **path > start) {
                    if !page.is_full {
                        page.push(path.clone(), 1);
                    }
                }
                assert!(page.objects.len() <= most + 2);
                after = page.next();
                all.extend(page.objects.into_iter().map(|(path, _)| path));
                if after.is_none() {
                    break;
                }
            }
            assert_eq!(all, paths, "pages of {most}");
        }
    }
}
